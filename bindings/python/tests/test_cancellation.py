"""asyncio and anyio: a lease ends with its block, wherever a cancellation arrives."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, suppress

import anyio
import leasehold
import pytest
from conftest import LONG, Agents, connect, wait_for_waiters, wait_until, wait_until_free
from leasehold import Client, Lease, Lock

Work = Callable[[Lock, list[Lease]], Awaitable[None]]
"""Takes a lease and gives it up. The list keeps the lease, so that no garbage collection releases it."""


def cancel_at_next_await() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()


async def acquire(lock: Lock, kept: list[Lease]) -> Lease:
    lease = await lock.aacquire()
    assert lease is not None
    kept.append(lease)
    return lease


async def cancelled_release(lock: Lock, kept: list[Lease]) -> None:
    lease = await acquire(lock, kept)
    cancel_at_next_await()
    await lease.arelease()


async def release_that_never_starts(lock: Lock, kept: list[Lease]) -> None:
    lease = await acquire(lock, kept)
    release = asyncio.create_task(lease.arelease())
    release.cancel()
    await release


async def release_without_time(lock: Lock, kept: list[Lease]) -> None:
    lease = await acquire(lock, kept)
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(lease.arelease(), 0)


async def cancelled_transfer(lock: Lock, kept: list[Lease]) -> None:
    lease = await acquire(lock, kept)
    cancel_at_next_await()
    await lease.atransfer()


async def cancelled_end_of_block(lock: Lock, kept: list[Lease]) -> None:
    async with lock as lease:
        kept.append(lease)
        cancel_at_next_await()


async def cancelled_end_of_lease_block(lock: Lock, kept: list[Lease]) -> None:
    async with await acquire(lock, kept):
        cancel_at_next_await()


async def cancelled_exit_stack(lock: Lock, kept: list[Lease]) -> None:
    async with AsyncExitStack() as stack:
        kept.append(await stack.enter_async_context(lock))
        cancel_at_next_await()


async def cancelled_twice(lock: Lock, kept: list[Lease]) -> None:
    async with lock as lease:
        kept.append(lease)
        try:
            cancel_at_next_await()
            await asyncio.Event().wait()
        finally:
            cancel_at_next_await()


async def cancelled_scope(lock: Lock, kept: list[Lease]) -> None:
    """anyio cancels every `await` in a cancelled scope."""
    with anyio.CancelScope() as scope:
        async with lock as lease:
            kept.append(lease)
            scope.cancel()
            await anyio.sleep_forever()
    assert scope.cancelled_caught


async def release_in_task_group(lock: Lock, kept: list[Lease]) -> None:
    lease = await acquire(lock, kept)
    async with anyio.create_task_group() as group:
        group.cancel_scope.cancel()
        group.start_soon(lease.arelease)


@pytest.mark.parametrize(
    "work",
    [
        cancelled_release,
        release_that_never_starts,
        release_without_time,
        cancelled_transfer,
        cancelled_end_of_block,
        cancelled_end_of_lease_block,
        cancelled_exit_stack,
        cancelled_twice,
        cancelled_scope,
        release_in_task_group,
    ],
)
def test_cancelled_release_finishes(client: Client, name: str, work: Work) -> None:
    locks, kept = [client.lock(f"{name}/{number}", ttl=LONG) for number in range(20)], []

    async def work_on_all() -> None:
        for result in await asyncio.gather(*(work(lock, kept) for lock in locks), return_exceptions=True):
            assert result is None or isinstance(result, asyncio.CancelledError), result

    asyncio.run(work_on_all())
    assert len(kept) == 20
    wait_until_free(client, name)
    assert not any(lease.owned() for lease in kept)


def test_cancelled_release_keeps_the_result_of_a_job(client: Client, name: str) -> None:
    lock = client.lock(name, cron="@yearly", retry_failed=True)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancelled_end_of_block(lock, []))
    with pytest.raises(leasehold.AlreadyRan, match="ran on"), lock:
        pass


def test_release_is_a_coroutine_that_does_nothing_before_it_runs(client: Client, name: str) -> None:
    lease = client.lock(name).acquire()
    assert lease is not None
    assert inspect.iscoroutinefunction(lease.arelease) and inspect.iscoroutinefunction(Lease.arelease)
    assert list(inspect.signature(lease.arelease).parameters) == ["exit_code"]
    release = lease.arelease()
    assert inspect.iscoroutine(release) and lease.owned()
    asyncio.run(release)
    assert client.holder(name) is None


def test_close_that_never_starts_finishes(agents: Agents, name: str) -> None:
    client = connect(agents.addresses)
    lease = client.lock(name, ttl=LONG).acquire()

    async def close() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(client.aclose(), 0)

    asyncio.run(close())
    with pytest.raises(leasehold.LeaseLost, match="closed"):
        lease.release()


def test_refused_transfer_leaves_the_block_guarded(client: Client, name: str) -> None:
    async def work() -> None:
        async with client.lock(name) as lease:
            with pytest.raises(leasehold.Rejected):
                await lease.atransfer("")
            client.close()
            await asyncio.Event().wait()

    with pytest.raises(leasehold.LeaseLost, match="closed"):
        asyncio.run(work())


def test_asynchronous_generator_ends_its_lease(client: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)

    async def generate() -> AsyncIterator[Lease]:
        async with lock as lease:
            yield lease

    async def work() -> None:
        async with aclosing(generate()) as generator:
            await anext(generator)
        assert await client.aholder(name) is None
        # asyncio finishes an abandoned generator in another task.
        async for lease in generate():  # noqa: B007
            break
        await lease.lost
        # And one that is still alive when the loop ends.
        unfinished.append(generate())
        await anext(unfinished[0])

    unfinished: list[AsyncIterator[Lease]] = []
    asyncio.run(work())
    wait_until_free(client, name)


def test_closed_coroutine_ends_its_lease(client: Client, name: str) -> None:
    """As the garbage collector closes it. It can't wait any more."""

    async def hold(entered: asyncio.Event) -> None:
        async with client.lock(name, ttl=LONG):
            entered.set()
            await asyncio.Event().wait()

    async def work() -> None:
        coroutine = hold(entered := asyncio.Event())
        task = asyncio.create_task(coroutine)
        await entered.wait()
        coroutine.close()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(work())
    wait_until_free(client, name)


def test_closed_event_loop_leaves_no_lease_and_no_waiter(client: Client, other: Client, name: str) -> None:
    async def hold() -> None:
        async with client.lock(f"{name}/held", ttl=LONG):
            await asyncio.Event().wait()

    def have_started() -> bool:
        return bool(other.inspect(f"{name}/awaited").waiters and other.holder(f"{name}/held"))

    with other.lock(f"{name}/awaited", ttl=LONG):
        loop = asyncio.new_event_loop()
        tasks = [
            loop.create_task(hold()),
            loop.create_task(client.lock(f"{name}/awaited", ttl=LONG).aacquire()),
        ]
        loop.run_until_complete(loop.run_in_executor(None, wait_until, have_started))
        loop.close()
        wait_for_waiters(other, f"{name}/awaited", 0)
    wait_until_free(other, name)
    assert not any(task.done() for task in tasks)


def test_acquire_without_an_event_loop_leaves_no_lease(client: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)
    with pytest.raises(RuntimeError, match="event loop") as kept:
        lock.aacquire().send(None)
    # A request that was left behind would get its turn between these.
    for _ in range(3):
        with lock:
            pass
    assert kept.tb is not None and client.holder(name) is None


def test_cancelled_wait_for_a_change_loses_none(client: Client, name: str) -> None:
    async def work() -> None:
        changes, witness = await client.awatch(name), await client.awatch(name)
        for _ in range(5):
            waiting = asyncio.ensure_future(anext(changes))
            await asyncio.sleep(0)
            # The loop doesn't run meanwhile, so the change arrives before the cancellation.
            with client.lock(name) as lease:
                pass
            with ThreadPoolExecutor(1) as thread:
                assert [thread.submit(next, witness).result().kind for _ in range(2)] == ["granted", "ended"]
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            granted, ended = await anext(changes), await anext(changes)
            assert (granted.kind, granted.token, ended.kind) == ("granted", lease.token, "ended")

    asyncio.run(work())
