"""A lease that is lost ends the work that it protects."""

from __future__ import annotations

import asyncio
import os
import signal
import threading

import leasehold
import pytest
from conftest import LONG, PATIENCE, Agents, connect, revoke
from leasehold import Client, Lease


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
