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
from contextlib import suppress
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, Agents, Program, connect, free_addresses, revoke, wait_until
from leasehold import Client
from leasehold.testing import TestCluster

Run = Callable[..., Program]
GEVENT = "from gevent import monkey; monkey.patch_all()\n"

DAEMON_THREAD = f"""
client, works = leasehold.connect(addresses), threading.Event()
def work():
    with client.lock(name + "/block", ttl={LONG}):
        works.set()
        time.sleep({LONG})
threading.Thread(target=work, daemon=True).start()
works.wait()
acquired = client.lock(name + "/acquired", ttl={LONG}).acquire()
"""


def held(client: Client, name: str) -> set[str]:
    return {each.removeprefix(f"{name}/") for each, _ in client.leases(f"{name}/")}


@pytest.mark.parametrize("end", ["pass", "with client: sys.exit()"])
def test_exit_beside_a_daemon_thread_releases_nothing(client: Client, name: str, run: Run, end: str) -> None:
    report = "import atexit; atexit.register(lambda: print(acquired.lost.reason.reason, acquired.remaining))\n"
    program = run(DAEMON_THREAD + end, QUIET + report)
    assert program.line() == "stopped 0.0"
    assert program.end() == (0, "")
    assert held(client, name) == {"block", "acquired"}


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
@pytest.mark.parametrize("end", ["pass", "client.close()"])
def test_script_without_threads_frees_its_names(client: Client, name: str, run: Run, first: str, end: str) -> None:
    code = f"""
        import gc
        def main():
            client = leasehold.connect(addresses)
            client.lock(name + "/plain", ttl={LONG}).acquire()
            client.lock(name + "/yielding", ttl={LONG}, yield_to=lambda waiter: False).acquire()
            {end}
        main()
        gc.collect()
    """
    assert run(code, first).end() == (0, "")
    assert held(client, name) == set()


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
            assert len(held(other, name)) == 3
        finally:
            may_end.set()
        for error in await asyncio.gather(*blocks, return_exceptions=True):
            assert isinstance(error, leasehold.LeaseLost) and error.reason == "stopped"

    with ThreadPoolExecutor() as pool:
        asyncio.run(main(pool))
    wait_until(lambda: held(other, name) == {"idle thread"})


def test_block_is_renewed_after_its_own_close_until_it_ends(client: Client, other: Client, name: str) -> None:
    changes, leaders = client.watch(f"{name}/none"), client.election(f"{name}/none").observe()
    with pytest.raises(leasehold.LeaseLost, match="closed"), client.lock(f"{name}/block", ttl=3) as lease:
        client.lock(f"{name}/acquired", ttl=6).acquire()
        client.close()
        assert not lease.owned()
        assert list(changes) == [] and not any(leaders)

        # The longer ttl has passed.
        wait_until(lambda: other.holder(f"{name}/acquired") is None)
        assert other.holder(lease.name).token == lease.token
    assert held(other, name) == set()


def test_release_in_finally_records_what_with_records(client: Client, name: str) -> None:
    def run_job(suffix: str, job: Callable[[], object], *exit_code: int) -> bool:
        """Returns whether the run counts as failed."""
        lock = client.lock(f"{name}/{suffix}", cron="@yearly", retry_failed=True)
        lease = lock.acquire()
        with suppress(ZeroDivisionError):
            try:
                job()
            finally:
                lease.release(*exit_code)
        return lock.acquire() is not None

    assert run_job("bad", lambda: 1 / 0)
    assert not run_job("good", int) and not run_job("explicit", lambda: 1 / 0, 0)
    try:
        raise KeyError
    except KeyError:
        assert not run_job("good in a handler", int) and run_job("bad in a handler", lambda: 1 / 0)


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


def test_exit_releases_more_leases_than_can_be_under_way(client: Client, name: str, run: Run) -> None:
    program = run(f"""
        client = leasehold.connect(addresses)
        async def main():
            for first in range(0, 5000, 500):
                locks = (client.lock(f"{{name}}/{{number}}", ttl={LONG}) for number in range(first, first + 500))
                await asyncio.gather(*(lock.aacquire() for lock in locks))
        asyncio.run(main())
    """, QUIET)
    assert program.end() == (0, "")
    assert held(client, name) == set()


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


def test_closed_agent_keeps_its_directory_only_for_a_block(name: str, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    settings = {"listen": address, "founders": address, "data_dir": str(tmp_path), "danger_holders_gone": True}
    agent = leasehold.Agent("a", **settings)
    acquired = agent.lock(f"{name}/acquired").acquire()
    with pytest.raises(leasehold.LeaseLost), agent.lock(f"{name}/block"):
        agent.close()
        assert agent.stopped(0)
        with pytest.raises(leasehold.NothingHappened):
            leasehold.Agent("a", **settings)
    agent.close()

    with leasehold.Agent("a", **settings) as successor:
        assert [holder.token for _, holder in successor.leases()] == [acquired.token]


def test_block_is_renewed_while_a_later_exit_hook_waits_for_it(run: Run) -> None:
    code = """
        client, works = leasehold.connect(addresses), threading.Event()
        def work():
            with contextlib.suppress(leasehold.LeaseLost), client.lock(name, ttl=2) as lease:
                works.set()
                lease.lost.wait()
                time.sleep(4)
                with leasehold.connect(addresses) as other:
                    print(other.holder(name) is not None)
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        works.wait()
    """
    program = run(code, "import atexit, contextlib; atexit.register(lambda: thread.join())\n")
    assert program.line() == "True"
    assert program.end() == (0, "")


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
