"""asyncio: many tasks wait without threads, and leave the queue when they are cancelled."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from functools import partial

import leasehold
import pytest
from conftest import LONG, PATIENCE, Agents, wait_for_waiters
from leasehold import Client, _events


def test_hundred_tasks_take_turns(agents: Agents, name: str) -> None:
    """More than asyncio has threads."""

    async def work() -> None:
        async with await leasehold.aconnect(agents.addresses, connect_within=PATIENCE) as client:
            lock, inside = client.lock(name), []

            async def enter() -> int:
                async with lock as lease:
                    assert not inside
                    inside.append(lease)
                    await asyncio.sleep(0)
                    inside.remove(lease)
                    return lease.token

            tokens = await asyncio.gather(*(enter() for _ in range(100)))
            assert len(set(tokens)) == 100
            assert not await lock.alocked()

    asyncio.run(work())


def test_calls_that_end_together_wake_their_loop_once() -> None:
    loop, woken, wakings = asyncio.new_event_loop(), [], []
    with closing(loop):
        keys = [_events.begin_wait(loop, partial(woken.append, number), lambda: None) for number in range(3)]
        _events.end_wait(keys[1])

        loop.call_soon_threadsafe = wakings.append
        _events._deliver(keys)
        (wake_all,) = wakings
        wake_all()
    assert woken == [0, 2]


def test_interrupted_loop_wakes_the_other_calls_when_it_runs_again() -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with closing(asyncio.new_event_loop()) as loop:
        woken = loop.create_future()
        wakes = [interrupt, partial(woken.set_result, "woken")]
        _events._deliver([_events.begin_wait(loop, wake, lambda: None) for wake in wakes])
        with pytest.raises(KeyboardInterrupt):
            loop.run_forever()
        assert loop.run_until_complete(asyncio.wait_for(woken, PATIENCE)) == "woken"


def test_cancelled_task_leaves_the_queue(client: Client, other: Client, name: str) -> None:
    async def work() -> None:
        changes = await other.awatch(name)
        async with client.lock(name) as lease:
            waiting = asyncio.create_task(other.lock(name).aacquire())
            await asyncio.to_thread(wait_for_waiters, client, name, 1)
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(waiting, 0)
            await asyncio.to_thread(wait_for_waiters, client, name, 0)
            assert await other.lock(name).aacquire(blocking=False) is None
            await lease.aextend()
        kinds = []
        async for change in changes:
            kinds.append(change.kind)
            if change.kind == "ended":
                break
        assert kinds == ["granted", "queued", "left_queue", "ended"]

    asyncio.run(work())


def test_cancellation_at_any_moment_leaves_no_lease(client: Client, name: str) -> None:
    async def work() -> None:
        lock = client.lock(name, ttl=LONG)
        for step in range(50):
            with suppress(asyncio.TimeoutError):
                lease = await asyncio.wait_for(lock.aacquire(), step / 2_000)
                assert lease is not None
                await lease.arelease()
        # A lease that was left behind would be renewed for ever.
        async with lock:
            pass

    asyncio.run(asyncio.wait_for(work(), PATIENCE))


def test_event_loop_can_be_replaced(client: Client, name: str) -> None:
    async def work() -> bool:
        lease = await client.lock(name).aacquire()
        assert lease is not None
        await lease.arelease()
        return lease.lost.is_set()

    assert [asyncio.run(work()) for _ in range(3)] == [True] * 3


def test_lease_is_handed_over_to_a_waiting_task(client: Client, other: Client, name: str) -> None:
    async def work() -> None:
        async with client.lock(name) as lease:
            with pytest.raises(leasehold.Unavailable):
                await lease.atransfer("other")
            waiting = asyncio.create_task(other.lock(name).aacquire())
            while (holder := await client.aholder(name)) is None or holder.waiters == 0:
                await asyncio.sleep(0.01)
            await lease.atransfer("other")
            next_lease = await waiting
            # The block is not cancelled.
            await asyncio.sleep(0.05)
        assert next_lease is not None and next_lease.token > lease.token
        await next_lease.arelease()

    asyncio.run(work())
