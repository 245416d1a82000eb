"""Watches, observers and elections."""

from __future__ import annotations

from conftest import with_short_timeout
from leasehold import Client, Leader


def test_watch_reports_changes_in_order(client: Client, other: Client, name: str) -> None:
    changes = other.watch(name)
    with client.lock(name, metadata="a") as lease:
        pass
    granted, ended = next(changes), next(changes)
    assert (granted.kind, granted.token, granted.metadata) == ("granted", lease.token, b"a")
    assert (ended.kind, ended.agent, ended.reason) == ("ended", client.name, "released")
    # Another watch continues there.
    assert next(client.watch(name[:-1], prefix=True, since=granted.index)) == ended
    own = client.watch(name)
    with client.lock(name):
        # The client's agent may learn of the grant a moment after the client.
        assert next(own).kind == "granted"
        current = next(client.watch(name, current=True))
        assert current.kind == "current_leases" and current.leases and current.leases[0][0] == name


def test_watch_ends_with_its_client(client: Client, name: str) -> None:
    changes = client.watch(name)
    client.close()
    assert list(changes) == []


def test_election_has_one_leader(client: Client, other: Client, name: str) -> None:
    leaders = client.election(name).observe()
    assert next(leaders) is None
    with client.election(name).campaign("10.0.0.1:80") as leadership:
        expected = Leader(client.name, leadership.token, b"10.0.0.1:80")
        assert next(leaders) == expected == other.election(name).leader()
        campaign = other.election(name).campaign
        assert with_short_timeout(lambda timeout: campaign("b", blocking_timeout=timeout).acquire()) is None
    assert next(leaders) is None
    with other.election(name).campaign("10.0.0.2:80"):
        leader = next(leaders)
        assert leader is not None and leader.agent == "other" and leader.token > expected.token
