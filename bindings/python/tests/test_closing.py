"""Closing an agent or client, and the end of a process: no lease is released under running work, and each call ends."""

from __future__ import annotations

import asyncio
import gc
import re
import subprocess
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, Agents, Program, connect, free_addresses, revoke, wait_until
from leasehold import Client
from leasehold.testing import TestCluster

Run = Callable[..., Program]
GEVENT = "from gevent import monkey; monkey.patch_all()\n"

DAEMON_THREADS = f"""
client, working = leasehold.connect(addresses), threading.Semaphore(0)
lock = lambda suffix: client.lock(f"{{name}}/{{suffix}}", ttl={LONG})

def work(*_):
    working.release()
    time.sleep({LONG})
def in_block(manager):
    with manager:
        work()
async def in_task():
    async with lock("task"):
        work()

worker = client.shards(name + "/group", 1, ttl={LONG})
checked, read, polled, given = (lock(suffix).acquire() for suffix in ("checked", "read", "polled", "given"))
jobs = [
    lambda: in_block(lock("block")),
    lambda: in_block(given),
    lambda: in_block(next(worker)),
    lambda: work(lock("acquired").acquire()),
    lambda: work(checked.check()),
    lambda: work(read.token),
    lambda: work(polled.lost.wait(0)),
    lambda: asyncio.run(in_task()),
]
for job in jobs:
    threading.Thread(target=job, daemon=True).start()
    working.acquire()

# No work runs under these.
own = lock("own").acquire()
ended = threading.Thread(target=lock("ended").acquire, daemon=True)
ended.start()
ended.join()
"""


def held(client: Client, name: str) -> set[str]:
    return {each.removeprefix(f"{name}/") for each, _ in client.leases(f"{name}/")}


@pytest.mark.parametrize("end", ["pass", "with client: sys.exit()"])
def test_lease_of_a_daemon_thread_is_lost_and_left_to_expire(client: Client, name: str, run: Run, end: str) -> None:
    report = "import atexit; atexit.register(lambda: print(checked.lost.reason.reason, checked.remaining))\n"
    program = run(DAEMON_THREADS + end, QUIET + report)
    assert program.line() == "stopped 0.0"
    assert program.end() == (0, "")
    assert held(client, name) == {"block", "given", "group/shards/0", "acquired", "checked", "read", "polled", "task"}


def test_lease_of_a_greenlet_is_left_to_expire(client: Client, name: str, run: Run) -> None:
    code = f"""
        import gevent, gevent.event
        client, works = leasehold.connect(addresses), gevent.event.Event()
        def work():
            with client.lock(name + "/greenlet", ttl={LONG}):
                works.set()
                gevent.sleep({LONG})
        greenlet = gevent.spawn(work)
        works.wait()
        client.lock(name + "/own", ttl={LONG}).acquire().check()
    """
    code, errors = run(code, GEVENT).end()
    assert code == 0 and len(errors.splitlines()) == 1
    assert f'"{name}/greenlet" is left to expire, because no release has come' in errors
    assert held(client, name) == {"greenlet"}


WRITER = f"""
client, holds = leasehold.connect(addresses), threading.Event()
def in_new_thread(call):
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join()
def request(lease):
    with contextlib.suppress(leasehold.LeaseLost):
        {{request}}
def write():
    with contextlib.suppress(leasehold.LeaseLost), client.lock(name, ttl={LONG}) as lease:
        holds.set()
        lease.lost.wait()
        in_new_thread(lambda: request(lease))
threading.Thread(target=write, daemon=True).start()
holds.wait()
"""
ASYNC_WRITER = f"""
client = leasehold.connect(addresses)
async def write(holds):
    with contextlib.suppress(leasehold.LeaseLost):
        async with client.lock(name, ttl={LONG}) as lease:
            holds.set()
            try:
                await asyncio.Event().wait()
            finally:
                assert not await asyncio.to_thread(lease.owned)
async def main():
    writer = asyncio.create_task(write(holds := asyncio.Event()))
    await holds.wait()
    await client.aclose()
    await writer
asyncio.run(main())
"""
FAILING_CHECKS = (
    "assert not (lease.owned() or lease.remaining) and lease.lost.is_set() and lease.lost.wait(0); lease.check()"
)


@pytest.mark.parametrize(
    ("first", "code"),
    [
        ("", WRITER.format(request=FAILING_CHECKS)),
        ("", WRITER.format(request="lease.extend()") + "client.close()"),
        (GEVENT, WRITER.format(request=FAILING_CHECKS)),
        ("", ASYNC_WRITER),
        ("", WRITER.format(request="lease.token")),
    ],
    ids=["exit", "close", "gevent", "asyncio", "token"],
)
def test_request_during_the_close_costs_no_handover(
    client: Client, name: str, run: Run, first: str, code: str
) -> None:
    def is_handed_over() -> bool:
        exit_code, errors = run(f"import contextlib\nname += '/{time.monotonic()}'\n{code}", first).end()

        # On a busy machine, the writer can miss its second.
        assert exit_code == 0 and (not errors or "no release has come within" in errors), errors
        return not errors

    attempts = []
    wait_until(lambda: attempts.append(None) or is_handed_over())
    assert len(held(client, name)) == len(attempts) - 1


def test_close_spares_the_blocks_of_other_threads_and_tasks(client: Client, other: Client, name: str) -> None:
    may_end, entered = threading.Event(), []

    def in_thread() -> None:
        with client.lock(f"{name}/thread", ttl=LONG):
            entered.append("thread")
            may_end.wait()

    async def in_task() -> None:
        async with client.lock(f"{name}/task", ttl=LONG):
            entered.append("task")
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(may_end.wait)

    async def main(pool: ThreadPoolExecutor) -> None:
        blocks = [asyncio.wrap_future(pool.submit(in_thread)), asyncio.create_task(in_task())]
        try:
            await asyncio.wrap_future(pool.submit(client.lock(f"{name}/idle thread", ttl=LONG).acquire))
            await asyncio.to_thread(wait_until, lambda: len(entered) == 2)
            assert len(held(other, name)) == 3
            await client.aclose()
        finally:
            may_end.set()
        for error in await asyncio.gather(*blocks, return_exceptions=True):
            assert isinstance(error, leasehold.LeaseLost) and error.reason == "stopped"

    with ThreadPoolExecutor() as pool:
        asyncio.run(main(pool))
    assert held(other, name) == {"thread", "task", "idle thread"}


@pytest.mark.parametrize("use", [lambda lease: lease.check(), lambda lease: lease.token, lambda lease: not lease.lost])
def test_close_releases_only_what_no_running_thread_or_task_has_used(
    client: Client, other: Client, name: str, use: Callable[[leasehold.Lease], object]
) -> None:
    async def acquire(suffix: str) -> leasehold.Lease:
        return await client.lock(f"{name}/{suffix}", ttl=LONG).aacquire()

    async def work(lease: leasehold.Lease, seconds: float) -> None:
        use(lease)
        await asyncio.sleep(seconds)

    async def main() -> None:
        use(await acquire("own"))
        await asyncio.create_task(work(await asyncio.create_task(acquire("ended task")), 0))
        ended = threading.Thread(target=use, args=[await acquire("ended thread")])
        ended.start()
        ended.join()

        task = asyncio.create_task(work(await acquire("task"), LONG))
        await asyncio.to_thread(use, await acquire("thread"))
        await client.aclose()
        task.cancel()

    asyncio.run(main())
    assert held(other, name) == {"task", "thread"}


@pytest.mark.parametrize("end", ["revoke", "close"])
def test_lease_of_acquire_keeps_its_name_until_its_release(client: Client, other: Client, name: str, end: str) -> None:
    lease = client.lock(name, ttl=LONG).acquire()
    if end == "revoke":
        revoke(other, lease)
        # A release would be ahead of these calls.
        client.lock(f"{name}/probe").acquire().release()
    else:
        with ThreadPoolExecutor() as pool:
            pool.submit(client.close).result()
    assert lease.lost and other.holder(name).token == lease.token

    if end == "revoke":
        with pytest.raises(leasehold.LeaseLost):
            lease.release()
        assert other.holder(name) is None


def test_revoked_lease_that_nothing_refers_to_keeps_its_name(client: Client, other: Client, name: str) -> None:
    """As with redis-py, a program can drop the result of `acquire`, and go on working."""
    lease = weakref.ref(client.lock(name, ttl=LONG).acquire())
    revoke(other, lease())
    wait_until(lambda: gc.collect() is not None and lease() is None)

    # A release would be ahead of these calls.
    client.lock(f"{name}/probe").acquire().release()
    assert other.holder(name) is not None


def test_close_releases_more_leases_than_can_be_under_way(client: Client, other: Client, name: str) -> None:
    async def main() -> None:
        for first in range(0, 5000, 500):
            locks = (client.lock(f"{name}/{number}", ttl=LONG) for number in range(first, first + 500))
            await asyncio.gather(*(lock.aacquire() for lock in locks))

    asyncio.run(main())
    client.close()
    assert held(other, name) == set()


def test_lease_is_released_if_its_work_ends_in_time(agents: Agents, other: Client, name: str) -> None:
    def is_released() -> bool:
        client, lease_name, works = connect(agents.addresses), f"{name}/{time.monotonic()}", threading.Event()

        def work() -> None:
            with client.lock(lease_name, ttl=LONG) as lease:
                works.set()
                lease.lost.wait()
                assert other.holder(lease_name).token == lease.token

        with ThreadPoolExecutor() as pool:
            block = pool.submit(work)
            assert works.wait(PATIENCE)
            client.close()
            assert isinstance(block.exception(), leasehold.LeaseLost)
        return other.holder(lease_name) is None

    # On a busy machine, the thread can miss its second.
    wait_until(is_released)


def test_data_directory_stays_locked_while_a_thread_may_work(run: Run, tmp_path: Path) -> None:
    """A successor with that directory would end the lease at once."""
    (address,) = free_addresses(1)
    settings = {"listen": address, "founders": address, "data_dir": str(tmp_path), "danger_holders_gone": True}
    code = f"""
        works = threading.Event()
        def work():
            with agent.lock(name, ttl={LONG}):
                works.set()
                time.sleep({LONG})
        agent = leasehold.Agent("a", **{settings!r})
        threading.Thread(target=work, daemon=True).start()
        works.wait()
    """
    program = run(code, "import atexit; atexit.register(lambda: print('closed', flush=True) or sys.stdin.read())\n")
    assert program.line() == "closed"
    with pytest.raises(leasehold.NothingHappened, match="another"):
        leasehold.Agent("a", **settings)
    assert program.end()[0] == 0
    with leasehold.Agent("a", **settings) as successor:
        wait_until(lambda: not successor.leases())


def test_later_exit_hook_can_wait_for_a_daemon_thread(run: Run) -> None:
    code = f"""
        client, works = leasehold.connect(addresses), threading.Event()
        def work():
            try:
                with client.lock(name, ttl={LONG}) as lease:
                    works.set()
                    lease.lost.wait()
            except leasehold.LeaseLost as lost:
                print(lost.reason)
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        works.wait()
    """
    program = run(code, "import atexit; atexit.register(lambda: thread.join())\n")
    assert program.line() == "stopped"
    assert program.end() == (0, "")


IN_FINALIZER = """
{before}
class Finalizer:
    def __del__(self):
        try:
            assert sys.is_finalizing()
            {call}
            os.write(1, b"done\\n")
        except leasehold.Error as error:
            os.write(1, f"{{type(error).__name__}}: {{error}}\\n".encode())
finalizer = Finalizer()
"""
CONNECT = "client = leasehold.connect(addresses)\n"
NEW_LOCK = "leasehold.connect(addresses).lock(name)"
IN_TASK = f"""
async def enter():
    async with {NEW_LOCK}:
        pass
"""


@pytest.mark.parametrize(
    ("before", "call", "result"),
    [
        (CONNECT + "lease = client.lock(name).acquire()", "lease.release()", "LeaseLost: .* closed"),
        (CONNECT, "client.lock(name).acquire()", "Rejected: .*no effect"),
        ("", f"{NEW_LOCK}.acquire().release()", "done"),
        (IN_TASK, "asyncio.SelectorEventLoop().run_until_complete(enter())", "done"),
        ("fence = leasehold.Fence.in_memory()", "fence.admit_then(2, int); fence.admit(1)", "StaleToken"),
        (
            "",
            f"lock = {NEW_LOCK}; lock.acquire(); leasehold._events._FINALIZING_SECONDS = 0.1; lock.acquire()",
            "Unavailable: Python is exiting",
        ),
    ],
    ids=["release", "closed_client", "new_client", "asyncio", "fence", "endless_wait"],
)
def test_call_in_a_finalizer_ends_with_its_result(run: Run, before: str, call: str, result: str) -> None:
    program = run(IN_FINALIZER.format(before=before, call=call), QUIET)
    assert re.match(result, program.line())
    assert program.end() == (0, "")


@pytest.mark.parametrize(
    "start",
    ["next(generator := rows())", "(loop := asyncio.new_event_loop()).run_until_complete(anext(it := async_rows()))"],
    ids=["sync", "async"],
)
def test_unfinished_generator_ends_quietly(client: Client, name: str, run: Run, start: str) -> None:
    program = run(f"""
        client = leasehold.connect(addresses)
        def rows():
            with client.lock(name + "/rows", ttl={LONG}):
                yield
        async def async_rows():
            async with client.lock(name + "/async_rows", ttl={LONG}):
                yield
        {start}
    """)
    assert program.end() == (0, "")
    assert held(client, name) == set()


@pytest.mark.parametrize("leasehold_cluster", [1], indirect=True)
@pytest.mark.parametrize("kind", ["agent", "client"])
def test_call_on_something_closed_says_that_it_had_no_effect(leasehold_cluster: TestCluster, kind: str) -> None:
    closed = leasehold_cluster.client() if kind == "client" else leasehold_cluster.agent(0)
    lease = closed.lock("x", ttl=LONG).acquire()
    closed.close()
    for call in (lease.check, lease.extend, lease.transfer, lease.release):
        with pytest.raises(leasehold.LeaseLost, match="closed" if kind == "client" else "stopped"):
            call()
    calls = [closed.lock("x").acquire, closed.lock("x", blocking=False).acquire, closed.lock("x").locked]
    calls += [closed.lock_all(["x", "y"]).acquire, lambda: asyncio.run(closed.lock("x").aacquire())]
    calls += [closed.leases, closed.waiters, closed.members, closed.election("x").leader]
    calls += [lambda: closed.inspect("x"), lambda: closed.is_current("x", 1), lambda: closed.revoke("x", "why")]
    calls += [lambda: closed.remove_member("x"), lambda: closed.shards("x", 1), lambda: closed.watch("x")]
    for call in calls:
        with pytest.raises(leasehold.Rejected, match="no effect"):
            call()


def test_process_ends_with_the_cause_although_its_disk_hangs(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, library = Path(__file__).parents[3] / "tests/real_hosts/slow_syncs.c", tmp_path / "slow_syncs.so"
    subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("SYNC_DELAY_FILE", str(tmp_path / "delay"))
    program = run(f"""
        agent = leasehold.Agent(discover={free_addresses(1)!r}, data_dir={str(tmp_path / "data")!r})
        agent.init(holders_gone=True)
        agent.lock(name).acquire()
        with open({str(tmp_path / "next")!r}, "w") as file:
            file.write("{1000 * LONG}")
        os.rename(file.name, os.environ["SYNC_DELAY_FILE"])
    """)
    code, errors = program.end()
    assert code == 0 and re.search("the disk hangs, and has not finished|has not stopped .* check the disk", errors)
