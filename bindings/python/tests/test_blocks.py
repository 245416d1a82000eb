"""Each block of a shared lock object ends its own lease, whichever thread or task leaves it."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from typing import Any, TypeVar

import leasehold
import pytest
from conftest import LONG, revoke, wait_until_free
from leasehold import Client, Lease, Lock

T = TypeVar("T")


def in_another_thread(function: Callable[..., T], *args: object) -> T:
    with ThreadPoolExecutor() as pool:
        return pool.submit(function, *args).result()


def with_statement(lock: Lock) -> Generator[Lease, None, None]:
    with lock as lease:
        yield lease


def exit_stack(lock: Lock) -> Generator[Lease, None, None]:
    with ExitStack() as stack:
        yield stack.enter_context(lock)


async def async_with_statement(lock: Lock) -> AsyncGenerator[Lease, None]:
    async with lock as lease:
        yield lease


async def async_exit_stack(lock: Lock) -> AsyncGenerator[Lease, None]:
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(lock)


Generate = Callable[[Lock], Generator[Lease, None, None]]


@pytest.mark.parametrize("generate", [with_statement, exit_stack])
def test_generators_end_their_own_leases(client: Client, name: str, generate: Generate) -> None:
    lock = client.lock(name, permits=3)
    generators = [generate(lock) for _ in range(3)]
    leases = [next(generator) for generator in generators]
    generators[0].close()
    assert [lease.owned() for lease in leases] == [False, True, True]
    in_another_thread(list, generators[1])
    assert [lease.owned() for lease in leases] == [False, False, True]
    del generators
    assert client.holder(name) is None


@pytest.mark.parametrize("generate", [async_with_statement, async_exit_stack])
def test_asynchronous_generators_end_their_own_leases(
    client: Client, name: str, generate: Callable[[Lock], AsyncGenerator[Lease, None]]
) -> None:
    async def work() -> None:
        lock = client.lock(name, shared=True)
        generators = [generate(lock) for _ in range(3)]
        leases = [await anext(generator) for generator in generators]
        await generators[0].aclose()
        assert [lease.owned() for lease in leases] == [False, True, True]
        await asyncio.ensure_future(generators[1].aclose())
        assert [lease.owned() for lease in leases] == [False, False, True]
        await generators[2].aclose()

    asyncio.run(work())
    wait_until_free(client, name)


def test_block_with_a_lost_lease_does_not_end_the_next_one(client: Client, other: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)
    first, second = with_statement(lock), with_statement(lock)
    revoke(other, lost := next(first))
    with pytest.raises(leasehold.LeaseLost):
        lost.release()
    lease = next(second)
    with pytest.raises(leasehold.LeaseLost, match="maintenance"):
        next(first)
    assert lease.owned()
    second.close()
    assert not lease.owned()


def test_direct_calls_of_one_function_nest(client: Client, name: str) -> None:
    lock = client.lock(name, shared=True)
    leases = [lock.__enter__(), lock.__enter__(), in_another_thread(lock.__enter__)]
    for expected in ([True, False, True], [False, False, True], [False, False, False]):
        lock.__exit__(None, None, None)
        assert [lease.owned() for lease in leases] == expected
    with pytest.raises(RuntimeError, match="no block to leave"):
        lock.__exit__(None, None, None)


def test_direct_calls_of_unknown_blocks_end_no_lease_early(client: Client, name: str) -> None:
    lock = client.lock(name, shared=True, ttl=LONG)
    leases = [in_another_thread(lock.__enter__) for _ in range(2)]
    lock.__exit__(None, None, None)
    assert all(lease.owned() for lease in leases)
    lock.__exit__(None, None, None)
    assert not any(lease.owned() for lease in leases)
    wait_until_free(client, name)


class Wrapper:
    """A context manager of a program, which passes both calls on."""

    def __init__(self, lock: Lock) -> None:
        self.lock = lock

    def __enter__(self) -> Lease:
        return self.lock.__enter__()

    def __exit__(self, *error: Any) -> None:
        self.lock.__exit__(*error)


@pytest.mark.parametrize("wrap", [lambda lock: lock, Wrapper], ids=["lock", "wrapper"])
def test_exit_stacks_of_one_thread_end_their_own_leases(
    client: Client, name: str, wrap: Callable[[Lock], AbstractContextManager[Lease]]
) -> None:
    lock, stacks = client.lock(name, permits=3, ttl=LONG), [ExitStack() for _ in range(3)]
    leases = [stack.enter_context(wrap(lock)) for stack in stacks]
    for index, expected in ((1, [True, False, True]), (0, [False, False, True]), (2, [False] * 3)):
        stacks[index].close()
        assert [lease.owned() for lease in leases] == expected


def test_with_blocks_of_a_shared_wrapper_end_their_own_leases(client: Client, name: str) -> None:
    wrapper = Wrapper(client.lock(name, permits=4, ttl=LONG))
    generators = [with_statement(wrapper) for _ in range(2)]
    leases = [next(generator) for generator in generators]
    with wrapper as outer:
        with wrapper as inner:
            in_another_thread(list, generators[0])
            assert [lease.owned() for lease in [*leases, outer, inner]] == [False, True, True, True]
        assert outer.owned() and not inner.owned()
    generators[1].close()
    assert client.holder(name) is None


def pushed(lock: Lock, stacks: list[ExitStack]) -> list[Lease]:
    return [(lock.__enter__(), stack.push(lock))[0] for stack in stacks]


def called_back(lock: Lock, stacks: list[ExitStack]) -> list[Lease]:
    return [(lock.__enter__(), stack.callback(lock.__exit__, None, None, None))[0] for stack in stacks]


def called_back_on_the_class(lock: Lock, stacks: list[ExitStack]) -> list[Lease]:
    return [(lock.__enter__(), stack.callback(Lock.__exit__, lock, None, None, None))[0] for stack in stacks]


def with_one_wrapper(lock: Lock, stacks: list[ExitStack]) -> list[Lease]:
    wrapper = Wrapper(lock)
    return [stack.enter_context(wrapper) for stack in stacks]


@pytest.mark.parametrize("enter", [pushed, called_back, called_back_on_the_class, with_one_wrapper])
def test_exit_that_can_mean_several_blocks_releases_none_early(
    client: Client, name: str, caplog: pytest.LogCaptureFixture, enter: Callable[..., list[Lease]]
) -> None:
    lock, stacks = client.lock(name, permits=3, ttl=LONG), [ExitStack() for _ in range(2)]
    leases = enter(lock, stacks)
    stacks[0].close()
    with lock:
        pass
    assert all(lease.owned() for lease in leases) and client.holder(name).holders == 2
    assert "use a lock object for each block" in caplog.text
    stacks[1].close()
    wait_until_free(client, name)


def test_loop_of_a_pool_does_not_nest_the_blocks_of_its_jobs(client: Client, name: str) -> None:
    wrapper = Wrapper(client.lock(name, permits=2, ttl=LONG))
    enter, leave = (wrapper.__enter__, ()), (wrapper.__exit__, (None, None, None))

    def pool(*calls: Any) -> list[Any]:
        return [function(*arguments) for function, arguments in calls]

    first, second, _ = pool(enter, enter, leave)
    assert first.owned() and second.owned()


def test_direct_call_leaves_none_of_several_with_blocks(client: Client, name: str) -> None:
    lock = client.lock(name, shared=True, ttl=LONG)
    with lock as outer, lock as inner:
        with pytest.raises(RuntimeError, match="several `with` blocks"):
            lock.__exit__(None, None, None)
        assert outer.owned() and inner.owned()


def test_block_does_not_keep_the_object_alive_that_ends_it(client: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)

    class Guard:
        def __init__(self) -> None:
            lock.__enter__()

        def __del__(self) -> None:
            lock.__exit__(None, None, None)

    Guard()
    gc.collect()
    assert client.holder(name) is None


def test_block_can_be_left_and_entered_again_by_direct_calls(client: Client, name: str) -> None:
    lock = client.lock(name)
    with lock as first:
        lock.__exit__(None, None, None)
        second = lock.__enter__()
        assert not first.owned() and second.owned()
    assert client.holder(name) is None


def test_block_entered_under_a_timeout_can_be_left(client: Client, name: str) -> None:
    async def work() -> None:
        lock = client.lock(name)
        await asyncio.wait_for(lock.__aenter__(), LONG)
        await asyncio.wait_for(lock.__aexit__(None, None, None), LONG)

    asyncio.run(work())
    assert client.holder(name) is None


def test_lease_is_a_context_manager(client: Client, other: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)
    lease = lock.acquire()
    assert lease is not None
    with lease as entered:
        assert entered is lease and lease.owned()
    assert not lock.locked()
    with pytest.raises(leasehold.LeaseLost, match="released"), lease:
        pytest.fail("the block has run without a lease")
    with pytest.raises(leasehold.LeaseLost, match="maintenance"), lock.acquire() as lease:
        revoke(other, lease)
    job = client.lock(f"{name}/job", cron="@yearly")
    with pytest.raises(KeyError), ExitStack() as stack:
        stack.enter_context(job.acquire())
        raise KeyError
    with pytest.raises(leasehold.AlreadyRan, match="exit code 1"), job:
        pass


def test_loss_cancels_the_block_of_a_lease(client: Client, other: Client, name: str) -> None:
    async def work() -> None:
        async with await client.lock(name, ttl=LONG).aacquire() as lease:
            revoke(other, lease)
            await asyncio.Event().wait()

    with pytest.raises(leasehold.LeaseLost, match="maintenance"):
        asyncio.run(work())


def test_decorated_functions_run_under_the_lock(client: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)

    @lock
    def divide(dividend: int, *, by: int) -> tuple[int, bool]:
        """Divides."""
        return dividend // by, lock.locked()

    @lock
    async def is_locked() -> bool:
        await asyncio.sleep(0)
        return await lock.alocked()

    @lock
    def generate() -> Generator[object, object, None]:
        yield (yield lock.locked())

    @lock
    async def generate_asynchronously() -> AsyncGenerator[object, object]:
        try:
            yield (yield await lock.alocked())
        except KeyError:
            yield "caught"

    async def work() -> None:
        assert await is_locked() and not await lock.alocked()
        generator = generate_asynchronously()
        assert await anext(generator) is True and await generator.asend("sent") == "sent"
        assert await generator.athrow(KeyError()) == "caught" and await lock.alocked()
        assert [value async for value in generator] == [] and not await lock.alocked()

    assert (divide.__name__, divide.__doc__) == ("divide", "Divides.")
    assert divide(6, by=2) == (3, True) and not lock.locked()
    with pytest.raises(ZeroDivisionError):
        divide(1, by=0)
    generator = generate()
    assert not lock.locked() and next(generator) is True and generator.send("sent") == "sent"
    generator.close()
    assert not lock.locked()
    asyncio.run(work())
    with pytest.raises(TypeError, match="would run without the lock"):
        lock(lambda: asyncio.sleep(0))()


def test_lock_above_a_context_manager_is_refused(client: Client, name: str) -> None:
    def body() -> Generator[None]:
        yield

    with pytest.raises(TypeError, match="would run without the lock"):
        client.lock(name)(contextmanager(body))


def test_manual_exit_leaves_the_with_block_of_its_thread_alone(client: Client, name: str) -> None:
    lock = client.lock(name, permits=2)
    manual = in_another_thread(lock.__enter__)
    with lock as running:
        lock.__exit__(None, None, None)
        running.check()
        with pytest.raises(leasehold.LeaseLost):
            manual.check()
