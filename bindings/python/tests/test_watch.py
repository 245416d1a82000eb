"""Watches, observers and elections."""

from __future__ import annotations

import asyncio

import pytest
from conftest import LONG, with_short_timeout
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


@pytest.mark.parametrize("prefix", [True, False])
def test_watch_reports_all_current_leases(client: Client, name: str, prefix: bool) -> None:
    async def acquire(number: int) -> int:
        lock = client.lock(f"{name}/{number}" if prefix else name, ttl=LONG, shared=True)
        return (await lock.aacquire()).token

    async def main() -> None:
        tokens = [token for _ in range(3) for token in await asyncio.gather(*map(acquire, range(400)))]
        await client.lock(f"{name}-longer", ttl=LONG).aacquire()
        async with await client.awatch(f"{name}/" if prefix else name, prefix=prefix, current=True) as changes:
            # A cancelled wait loses nothing.
            patience = 0.0001
            while not (await asyncio.wait([current := asyncio.create_task(anext(changes))], timeout=patience))[0]:
                current.cancel()
                patience *= 2
            assert sorted(holder.token for _, holder in current.result().leases) == sorted(tokens)

            token = await acquire(400)
            assert (await anext(changes)).token == token

    asyncio.run(main())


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
