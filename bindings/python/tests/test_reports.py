"""Lists of leases, holders, waiters and members, and the fields of errors."""

from __future__ import annotations

import asyncio
import importlib.metadata
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress

import leasehold
import pytest
from conftest import LONG, Agents, connect, revoke, wait_for_waiters, wait_until
from leasehold import Client, Waiter


def test_leases_of_several_pages_are_listed(client: Client, name: str) -> None:
    """A page has 1000 leases, and ends between the two holders of the last name."""
    names = [f"{name}/{number:04}" for number in [*range(1000), 999]]

    async def acquire_all() -> list[leasehold.Lease]:
        return await asyncio.gather(*(client.lock(each, shared=True, ttl=LONG).aacquire() for each in names))

    expected = sorted((lease.name, lease.token) for lease in asyncio.run(acquire_all()))
    assert [(each, holder.token) for each, holder in client.leases(name)] == expected
    assert [each for each, _ in asyncio.run(client.aleases(f"{name}/000"))] == names[:10]
    assert set(names) <= {each for each, _ in client.leases()}
    assert client.leases(f"{name}/none") == []


def test_holders_and_waiters_of_a_name_are_listed(client: Client, other: Client, name: str) -> None:
    assert client.inspect(name) == leasehold.NameReport(name, [], 0, [], 0)
    with ThreadPoolExecutor() as pool:
        with client.lock(name, shared=True) as first, other.lock(name, shared=True) as second:
            pool.submit(other.lock(name, ttl=300)(print))
            wait_for_waiters(client, name, 1)
            pool.submit(client.lock(name, ttl=400, permits=2)(print))
            wait_for_waiters(client, name, 2)
            report = client.inspect(name)
            assert asyncio.run(other.ainspect(name)) == report
    holders = [(holder.agent, holder.token) for holder in report.holders]
    assert holders == [(client.name, first.token), ("other", second.token)]
    assert report.waiters == [Waiter("other", 1, 300, False, None), Waiter(client.name, 2, 400, False, 2)]
    assert (report.holder_count, report.waiter_count) == (2, 2)


def test_lost_lease_has_its_name_token_and_reason(client: Client, other: Client, name: str) -> None:
    revoked, released, stopped = (client.lock(f"{name}/{number}", ttl=LONG).acquire() for number in range(3))
    revoke(other, revoked)
    released.release()
    with pytest.raises(leasehold.LeaseLost) as at_release:
        revoked.release()
    assert (at_release.value.name, at_release.value.reason) == (revoked.name, "revoked")
    client.close()
    for lease, reason in ((revoked, "revoked"), (released, "released"), (stopped, "stopped")):
        # As a process pool returns it.
        lost = pickle.loads(pickle.dumps(lease.lost.reason))
        assert (lost.name, lost.token, lost.reason) == (lease.name, lease.token, reason)
        assert str(lost).startswith(f'the lease on "{lease.name}" (token {lease.token}) is lost: ')


def test_members_are_those_that_run_until_a_dead_one_is_removed(mortal_agents: Agents) -> None:
    with connect(mortal_agents.addresses) as client:
        members = client.members()
        assert sorted(member.agent for member in members) == ["agent-0", "agent-1", "agent-2"]
        assert sorted(member.role for member in members) == ["follower", "follower", "leader"]
        assert asyncio.run(client.amembers())[0].node == members[0].node
        with pytest.raises(leasehold.Rejected, match="(?s)no member .*agent-9.*the members are .*agent-0"):
            client.remove_member("agent-9")
        leader = next(member for member in client.members() if member.role == "leader")
        for spelling in (leader, leader.agent, leader.address, leader.node):
            with pytest.raises(leasehold.Rejected) as refused:
                asyncio.run(client.aremove_member(spelling))
            assert "no member" not in str(refused.value)
        mortal_agents.agents[2].kill()

        def is_removed() -> bool:
            # It is refused until the leader has noticed the death.
            with suppress(leasehold.Error):
                client.remove_member("agent-2")
                return True
            return False

        wait_until(is_removed)
        assert sorted(member.agent for member in client.members()) == ["agent-0", "agent-1"]


def test_closed_watch_ends_for_every_reader(client: Client, name: str) -> None:
    async def read(changes: leasehold.Watch) -> list[str]:
        async with aclosing(changes):
            return [change.kind async for change in changes]

    with ThreadPoolExecutor() as pool:
        with client.watch(name) as changes, client.election(name).observe() as leaders:
            assert next(leaders) is None
            readers = [
                pool.submit(list, changes),
                pool.submit(asyncio.run, read(changes)),
                pool.submit(list, leaders),
            ]
            wait_until(lambda: all(reader.running() for reader in readers))
            assert client.holder(name) is None
        assert [reader.result() for reader in readers] == [[], [], []]
    with client.lock(name):
        assert list(changes) == []


def test_version_is_that_of_the_wheel() -> None:
    assert leasehold.__version__ == importlib.metadata.version("leasehold")


def test_lease_shows_its_watchdog_and_when_it_expires(client: Client, other: Client, name: str) -> None:
    has_watchdog = sys.platform == "linux"
    with client.lock(f"{name}/a", ttl=600), client.lock(f"{name}/b", ttl=600, watchdog=has_watchdog):
        holders = [holder for _, holder in other.leases(name)]
        assert [holder.watchdog for holder in holders] == [False, has_watchdog]
        for holder in (*holders, *other.inspect(f"{name}/a").holders):
            assert holder.expires_in is not None and 300 < holder.expires_in <= 607
        assert other.holder(f"{name}/a") == holders[0]


def test_watch_says_that_a_holder_fell_silent(client: Client, other: Client, name: str) -> None:
    with other.watch(name) as watch:
        client.lock(name, ttl=2, renew=False).acquire()
        granted, ended = next(watch), next(watch)
    assert (granted.cause, ended.reason, ended.cause) == (None, "expired", "silent")
