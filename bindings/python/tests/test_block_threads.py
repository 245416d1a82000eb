"""A block that ends before an executor call keeps the name until that call ends."""

import asyncio
import contextvars
import multiprocessing
import os
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress

import leasehold
import pytest
from asgiref.sync import sync_to_async
from conftest import LONG, PATIENCE, QUIET, revoke, wait_until, wait_until_free
from leasehold import _background, _block_threads

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="the watchdog needs Linux")


class Write:
    """Blocking work, which never touches the lease, and ends when the test lets it."""

    def __init__(self):
        self.has_begun, self.may_end = threading.Event(), threading.Event()

    def __call__(self):
        self.has_begun.set()
        assert self.may_end.wait(PATIENCE)

    async def begun(self):
        while not self.has_begun.is_set():
            await asyncio.sleep(0.005)


@pytest.fixture
def write():
    write = Write()
    yield write
    write.may_end.set()


def assert_kept_until_the_end_of(write, lease, other):
    try:
        assert not lease.owned() and lease.lost and lease.remaining == 0
        with suppress(leasehold.LeaseLost):
            lease.release()
        # A release would be ahead of these calls of the same client.
        leasehold.Cluster(lease._handle).lock(lease.name + "/probe").acquire().release()
        assert other.holder(lease.name).token == lease.token
    finally:
        write.may_end.set()
    wait_until_free(other, lease.name)


async def directly(write):
    await asyncio.to_thread(write)


async def shielded(write):
    await asyncio.shield(asyncio.to_thread(write))


async def gathered(write):
    await asyncio.gather(asyncio.sleep(LONG), asyncio.to_thread(write))


async def with_wait_for(write):
    await asyncio.wait_for(asyncio.to_thread(write), LONG)


async def in_the_pool_of_the_loop(write):
    await asyncio.get_running_loop().run_in_executor(None, write)


async def in_an_own_pool(write):
    await asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), write)


async def as_django_does(write):
    await sync_to_async(write)()


CALLS = [directly, shielded, gathered, with_wait_for, in_the_pool_of_the_loop, in_an_own_pool, as_django_does]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("block", ["async with lock", "async with lease", "with lock", "stack"])
def test_cancelled_block_keeps_the_name(client, other, name, write, call, block):
    lock, leases = client.lock(name, ttl=LONG), []

    async def work():
        async with AsyncExitStack() as stack:
            if block == "async with lock":
                async with lock as lease:
                    leases.append(lease)
                    await call(write)
            elif block == "async with lease":
                async with await lock.aacquire() as lease:
                    leases.append(lease)
                    await call(write)
            elif block == "with lock":
                with lock as lease:
                    leases.append(lease)
                    await call(write)
            else:
                leases.append(await stack.enter_async_context(lock))
                await call(write)

    async def main():
        task = asyncio.create_task(work())
        await write.begun()
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() and leases[0].lost.reason.reason == "released"
        assert_kept_until_the_end_of(write, leases[0], other)

    asyncio.run(main())


async def times_out(write):
    """`asyncio.timeout` does the same."""
    task = asyncio.current_task()
    canceller = asyncio.create_task(write.begun())
    canceller.add_done_callback(lambda _: task.cancel())
    with suppress(asyncio.CancelledError):
        await asyncio.to_thread(write)


async def wait_for_times_out(write):
    while not write.has_begun.is_set():
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(write), 0.05)


async def shield_times_out(write):
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.shield(asyncio.to_thread(write)), 0.05)


async def wait_times_out(write):
    write.task = asyncio.create_task(asyncio.to_thread(write))
    await asyncio.wait([write.task], timeout=0.05)


async def cancels_its_task(write):
    write.task = asyncio.create_task(asyncio.to_thread(write))
    await write.begun()
    write.task.cancel()


async def shield_is_cancelled(write):
    shield = asyncio.shield(asyncio.to_thread(write))
    asyncio.get_running_loop().call_later(0.05, shield.cancel)
    with suppress(asyncio.CancelledError):
        await shield


async def other_part_of_gather_fails(write):
    async def fail():
        await write.begun()
        raise ZeroDivisionError

    with suppress(ZeroDivisionError):
        await asyncio.gather(asyncio.to_thread(write), fail())


async def leaves_its_task(write):
    write.task = asyncio.create_task(in_an_own_pool(write))
    await write.begun()


WAYS_TO_GIVE_UP = [
    leaves_its_task,
    times_out,
    wait_for_times_out,
    shield_times_out,
    shield_is_cancelled,
    wait_times_out,
    other_part_of_gather_fails,
    cancels_its_task,
]


@pytest.mark.parametrize("give_up", WAYS_TO_GIVE_UP)
def test_timeout_inside_nested_blocks_keeps_both_names(client, other, name, write, give_up):
    async def main():
        async with client.lock(name, ttl=LONG) as outer, client.lock(f"inner/{name}", ttl=LONG) as inner:
            await give_up(write)
        assert other.holder(inner.name).token == inner.token
        assert_kept_until_the_end_of(write, outer, other)
        wait_until_free(other, inner.name)

    asyncio.run(main())


def test_revoked_block_keeps_the_name(client, other, name, write):
    async def main():
        with pytest.raises(leasehold.LeaseLost, match="maintenance"):
            async with client.lock(name, ttl=LONG) as lease:
                await asyncio.to_thread(lambda: (revoke(other, lease), write()))
        assert lease.lost.reason.reason == "revoked"
        assert_kept_until_the_end_of(write, lease, other)

    asyncio.run(main())


def test_thread_that_waits_for_the_loss_ends_with_the_block(client, other, name, write):
    async def main():
        async with client.lock(name, ttl=LONG) as lease:
            task = asyncio.create_task(asyncio.to_thread(lambda: (write.has_begun.set(), lease.lost.wait())))
            await write.begun()
            task.cancel()

    asyncio.run(main())
    wait_until_free(other, name)


def test_call_in_a_process_pool_keeps_the_name(client, other, name, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    async def main(pool):
        async with client.lock(name, ttl=LONG) as lease:
            read = asyncio.get_running_loop().run_in_executor(pool, pipe.read_text)
        with pipe.open("w") as writer:
            assert other.holder(name).token == lease.token
            writer.write("result")
        assert await read == "result"

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        asyncio.run(main(pool))
    wait_until_free(other, name)


async def after(event, write):
    await event.wait()
    await asyncio.to_thread(write)


def test_block_without_a_running_call_frees_the_name_before_it_ends(client, other, name, write):
    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        lock = client.lock(name, ttl=LONG)
        async with lock:
            assert await asyncio.to_thread(lambda word: word, word="result") == "result"
            with pytest.raises(ZeroDivisionError):
                await asyncio.to_thread(lambda: 1 / 0)
        assert other.holder(name) is None

        # Its call begins after the block. From then on, it has the only thread.
        async with lock:
            background = asyncio.create_task(after(has_left := asyncio.Event(), write))
        has_left.set()
        await write.begun()
        assert other.holder(name) is None

        closed_pool = ThreadPoolExecutor(1)
        closed_pool.shutdown()
        async with lock:
            with pytest.raises(RuntimeError, match="shutdown"):
                await asyncio.get_running_loop().run_in_executor(closed_pool, int)
        assert other.holder(name) is None

        never_run = []
        with pytest.raises(asyncio.TimeoutError):
            async with lock:
                await asyncio.wait_for(asyncio.to_thread(never_run.append, True), 0.01)
        assert other.holder(name) is None

        write.may_end.set()
        await background
        return never_run

    assert asyncio.run(main()) == []


def test_close_by_the_task_of_the_block_keeps_the_name(client, other, name, write):
    async def main():
        async with client.lock(name, ttl=LONG) as lease:
            await wait_times_out(write)
        await client.aclose()
        assert other.holder(name).token == lease.token
        write.may_end.set()

    asyncio.run(main())
    wait_until_free(other, name)


def test_context_forgets_the_blocks_that_have_ended(client, name):
    async def main():
        async with client.lock(f"{name}/outer") as outer:
            for _ in range(50):
                async with client.lock(name):
                    pass
            assert list(_block_threads._open_blocks()) == [outer]

        length, link = 0, contextvars.copy_context()[_block_threads._innermost]
        while link is not None:
            length, link = length + 1, link.outer
        assert length <= 20

    asyncio.run(main())


SLOW_THREAD = """
    leasehold._block_threads.PATIENCE_SECONDS = {patience}
    async def main():
        async with leasehold.connect(addresses).lock(name, ttl=4, watchdog=True):
            write = asyncio.create_task(asyncio.to_thread(time.sleep, {seconds}))
            await asyncio.wait([write], timeout=0.1)
        await write
        print("the thread has ended", flush=True)
        await asyncio.sleep(4)
    asyncio.run(main())
"""


@on_linux
def test_thread_that_outlasts_the_ttl_causes_no_kill(client, name, run):
    program = run(SLOW_THREAD.format(patience=LONG, seconds=6), QUIET)
    assert program.line() == "the thread has ended"
    assert program.end() == (0, "")
    assert client.holder(name) is None


@on_linux
def test_call_that_outlasts_a_normal_end_lets_the_lease_expire_without_a_kill(client, name, run):
    program = run(SLOW_THREAD.format(patience=0.1, seconds=6))
    assert program.line() == "the thread has ended"
    assert client.holder(name) is None
    code, errors = program.end()
    assert code == 0 and "is left to expire, because an executor call" in errors


def test_call_keeps_the_name_of_a_cancelled_term_without_a_limit(client, other, name, write, monkeypatch, caplog):
    monkeypatch.setattr(_block_threads, "PATIENCE_SECONDS", 0.01)
    monkeypatch.setattr(_background, "_GRACE_SECONDS", 0.01)

    async def main():
        client.singleton(name, lambda _: directly(write), ttl=LONG)
        await write.begun()
        token = other.holder(name).token

        closing = asyncio.create_task(client.aclose())
        while "because an executor call" not in caplog.text:
            await asyncio.sleep(0.01)
        assert "stays held" in caplog.text and other.holder(name).token == token
        write.may_end.set()
        await closing

    asyncio.run(main())


def test_call_keeps_the_name_of_a_failed_block_without_a_limit(client, other, name, write, monkeypatch, caplog):
    monkeypatch.setattr(_block_threads, "PATIENCE_SECONDS", 0.01)

    async def main():
        with pytest.raises(ZeroDivisionError):
            async with client.lock(name, ttl=LONG) as lease:
                await leaves_its_task(write)
                raise ZeroDivisionError
        wait_until(lambda: "stays held" in caplog.text)
        assert_kept_until_the_end_of(write, lease, other)

    asyncio.run(main())
