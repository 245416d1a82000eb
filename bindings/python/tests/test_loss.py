"""A lease that is lost ends the work that it protects."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import weakref

import leasehold
import pytest
from conftest import LONG, PATIENCE, Agents, connect, revoke, wait_until
from leasehold import Client, Lease
from leasehold.testing import TestCluster


def test_lost_lease_is_an_exception_and_an_event(client: Client, other: Client, name: str) -> None:
    with pytest.raises(leasehold.LeaseLost, match="maintenance"), client.lock(name, ttl=LONG) as lease:
        assert not lease.lost.is_set() and not lease.lost.wait(timeout=0.01)
        revoke(other, lease)
        assert lease.lost.wait(timeout=PATIENCE)
        assert not lease.owned() and lease.remaining == 0
        with pytest.raises(leasehold.LeaseLost, match="other revoked it"):
            lease.check()
    # An exception of the block is more important.
    with pytest.raises(KeyError), client.lock(name, ttl=LONG) as lease:
        revoke(other, lease)
        lease.lost.wait()
        raise KeyError


def revoke_at_agent(agent: leasehold.Agent, lease: Lease) -> None:
    """Returns when a release of the agent would have been applied: its later requests have been."""
    agent.revoke(lease.name, "maintenance")
    assert lease.lost.wait(PATIENCE)
    agent.lock("another name").acquire().release()
    assert lease.lost.reason.reason == "revoked"


@pytest.mark.parametrize("kind", ["lock", "lease", "failed transfer", "shard"])
def test_revoked_lease_is_released_at_the_end_of_its_block(leasehold_cluster: TestCluster, kind: str) -> None:
    agent = leasehold_cluster.agent(0)
    block = next(agent.shards("orders", 1, ttl=LONG)) if kind == "shard" else agent.lock("orders", ttl=LONG)

    with pytest.raises(leasehold.LeaseLost), block.acquire() if kind == "lease" else block as lease:
        if kind == "failed transfer":
            with pytest.raises(leasehold.Unavailable):
                lease.transfer()
        revoke_at_agent(agent, lease)
        assert [holder.token for holder in agent.inspect(lease.name).holders] == [lease.token]

    assert lease.token not in [holder.token for holder in agent.inspect(lease.name).holders]


def test_revoked_lease_expires_if_its_block_goes_on(client: Client, other: Client, name: str) -> None:
    with pytest.raises(leasehold.LeaseLost), client.lock(name, ttl=2):
        other.revoke(name, "maintenance")
        assert other.lock(name).acquire(blocking_timeout=PATIENCE)


def test_close_leaves_a_revoked_block_of_another_thread_its_name(leasehold_cluster: TestCluster) -> None:
    agent = leasehold_cluster.agent(0)
    with pytest.raises(leasehold.LeaseLost), agent.lock("orders", ttl=LONG) as lease:
        revoke_at_agent(agent, lease)
        closing = threading.Thread(target=agent.close)
        closing.start()
        closing.join()
        assert leasehold_cluster.agent(1).holder("orders") is not None


def test_thread_that_waits_for_a_loss_ends_at_the_release(client: Client, name: str) -> None:
    with client.lock(name) as lease:
        waiting = threading.Thread(target=lease.lost.wait)
        waiting.start()
    waiting.join(timeout=PATIENCE)
    assert not waiting.is_alive()


def test_loss_cancels_an_asyncio_block(client: Client, other: Client, name: str) -> None:
    async def work() -> None:
        ended = False
        with pytest.raises(leasehold.LeaseLost, match="maintenance"):
            async with client.lock(name, ttl=LONG) as lease:
                await other.arevoke(name, "maintenance")
                with pytest.raises(leasehold.LeaseLost):
                    lease.extend()
                try:
                    await asyncio.wait_for(asyncio.Event().wait(), PATIENCE)
                finally:
                    ended = not lease.owned()
        assert ended
        # The task itself is not cancelled.
        await asyncio.sleep(0)
        async with client.lock(name) as lease:
            await lease.arelease()
            await lease.lost
            await asyncio.sleep(0.01)

    asyncio.run(work())


def test_cancelled_task_stays_cancelled(client: Client, other: Client, name: str) -> None:
    async def hold(entered: asyncio.Event) -> None:
        async with client.lock(name):
            entered.set()
            await asyncio.Event().wait()

    async def work() -> None:
        entered = asyncio.Event()
        task = asyncio.create_task(hold(entered))
        await entered.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await other.aholder(name) is None

    asyncio.run(work())


def test_lease_ends_without_the_cluster(mortal_agents: Agents, name: str) -> None:
    """All agents are killed. The holder knows by its own clock when the lease ends."""
    client = connect(mortal_agents.addresses)
    lease = client.lock(name, ttl=1.5).acquire()
    assert isinstance(lease, Lease)
    mortal_agents.kill_agents()
    assert lease.lost.wait(timeout=PATIENCE)
    assert "no renewal was answered" in str(lease.lost.reason)


def test_release_without_an_answer_has_an_unknown_effect(mortal_agents: Agents, name: str) -> None:
    with connect(mortal_agents.addresses) as client:
        lease = client.lock(name, ttl=LONG).acquire()
        assert isinstance(lease, Lease)
        for agent in mortal_agents.agents.values():
            os.kill(agent.process.pid, signal.SIGSTOP)
            os.waitpid(agent.process.pid, os.WUNTRACED)
        with pytest.raises(leasehold.UnknownEffect, match="the name is free within"):
            lease.release()
        assert not lease.owned()
        for agent in mortal_agents.agents.values():
            os.kill(agent.process.pid, signal.SIGCONT)


def test_lease_survives_the_death_of_an_agent(mortal_agents: Agents, name: str) -> None:
    with connect(mortal_agents.addresses) as client, client.lock(name, ttl=LONG) as lease:
        for number in range(3):
            mortal_agents.agents[number].kill()
            mortal_agents.restart(number)
            lease.check()
        lease.extend()


@pytest.mark.parametrize("call", ["release", "arelease", "check", "extend", "aextend", "transfer", "__enter__"])
def test_loss_keeps_the_error_of_the_job(client: Client, other: Client, name: str, call: str) -> None:
    lease = client.lock(name, ttl=LONG).acquire()
    revoke(other, lease)
    failure = ConnectionError("the database is gone")

    async def job() -> None:
        try:
            raise failure
        finally:
            await getattr(lease, call)()

    with pytest.raises(leasehold.LeaseLost) as lost:
        asyncio.run(job())
    assert lost.value.__context__ is failure and not lost.value.__suppress_context__
    assert (lost.value.name, lost.value.token, lost.value.reason) == (name, lease.token, "revoked")


def test_only_the_first_release_reports_the_loss(client: Client, other: Client, name: str) -> None:
    lease = client.lock(name, ttl=LONG).acquire()
    revoke(other, lease)
    with pytest.raises(leasehold.LeaseLost):
        lease.release()
    with pytest.raises(leasehold.LeaseLost), client.lock(f"{name}-block", ttl=LONG) as of_block:
        revoke(other, of_block)

    for released in (lease, of_block):
        released.release()
        asyncio.run(released.arelease())
        assert released.lost.reason.reason == "revoked"


def test_only_the_program_frees_a_name_that_it_has_lost_in_an_outage(leasehold_cluster: TestCluster) -> None:
    client = leasehold_cluster.client()
    released, in_block, abandoned, collected = (
        client.lock(name, ttl=8).acquire() for name in ("released", "block", "abandoned", "collected")
    )
    for index in range(3):
        leasehold_cluster.kill(index)

    with pytest.raises(leasehold.LeaseLost), in_block:
        collected.lost.wait()
    with pytest.raises(leasehold.LeaseLost):
        released.release()
    with pytest.raises(leasehold.LeaseLost), abandoned:
        pass
    reference = weakref.ref(collected)
    del collected
    wait_until(lambda: reference() is None)

    for index in range(3):
        leasehold_cluster.restart(index)
    ends = {}
    with leasehold_cluster.agent(0).watch("", prefix=True, since=0) as changes:
        for change in changes:
            if change.kind == "ended":
                ends[change.name] = change.reason
            if len(ends) == 4:
                break
    assert ends == {"released": "released", "block": "released", "abandoned": "expired", "collected": "expired"}
