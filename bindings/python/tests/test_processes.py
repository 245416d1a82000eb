"""Processes that fork, are interrupted, or end."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from conftest import QUIET, Program, free_addresses, wait_for_waiters
from leasehold import Client

Run = Callable[..., Program]


def test_forked_child_has_no_lease_and_can_connect(client: Client, name: str, run: Run) -> None:
    program = run("""
        client = leasehold.connect(addresses)
        lock = client.lock(name)
        lease = lock.acquire()
        fence = leasehold.Fence.in_memory()
        if os.fork() == 0:
            try:
                lease.check()
            except leasehold.LeaseLost as lost:
                print(lost)
            print(lease.owned(), lease.remaining, lease.lost.wait())
            for call in (lease.release, lock.acquire, client.close, lambda: fence.admit(1)):
                try:
                    call()
                except leasehold.Error as error:
                    print(type(error).__name__, error)
            del lease, lock, client, fence
            own = leasehold.connect(addresses)
            print(own.lock(name).acquire(blocking=False))
            print(own.lock(name + "-child").acquire().owned(), flush=True)
            sys.exit()
        os.wait()
        print("parent", lease.owned(), lease.token, flush=True)
        lease.release()
    """)
    assert "forked from process" in program.line()
    assert program.line().startswith("help: connect here")
    assert program.line() == "False 0.0 True"
    for start in ("LeaseLost", "Rejected", "Rejected", "Rejected"):
        line = program.line()
        assert line.startswith(start) and f"process {program.pid}" in line
        assert program.line().startswith("help: connect")
    assert [program.line(), program.line()] == ["None", "True"]
    assert program.line().startswith("parent True")
    assert program.end() == (0, "")
    # The child has released its lease when it ended.
    assert client.lock(f"{name}-child").acquire(blocking=False)


def test_many_forks_never_share_a_lease(name: str, run: Run) -> None:
    """As the workers of gunicorn, which fork from a process that has used a lease. With the random numbers of their
    parent, all would have the same lease id."""
    program = run("""
        with leasehold.connect(addresses) as client, client.lock(name):
            pass
        for _ in range(4):
            if os.fork() == 0:
                with leasehold.connect(addresses) as client, client.lock(name) as lease:
                    print(lease.token, flush=True)
                os._exit(0)
        for _ in range(4):
            assert os.wait()[1] == 0
    """)
    assert len({program.line() for _ in range(4)}) == 4
    assert program.end() == (0, "")


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_children_of_multiprocessing_release_their_leases(
    client: Client, name: str, run: Run, method: str, tmp_path: Path
) -> None:
    module = tmp_path / "work.py"
    module.write_text("""
import leasehold
def hold(addresses, name):
    global lease
    lease = leasehold.connect(addresses).lock(name).acquire()
    return lease.token
""")
    program = run(f"""
        sys.path.insert(0, {str(tmp_path)!r})
        from work import hold
        client = leasehold.connect(addresses)
        lease = client.lock("parent of " + name).acquire()
        context = multiprocessing.get_context({method!r})
        child = context.Process(target=hold, args=(addresses, name))
        child.start()
        child.join()
        print(child.exitcode, lease.owned(), flush=True)
    """)
    assert program.line() == "0 True"
    assert program.end() == (0, "")
    assert client.lock(name).acquire(blocking=False)


def test_ctrl_c_ends_a_wait_and_leaves_the_queue(client: Client, name: str, run: Run) -> None:
    with client.lock(name):
        program = run("""
            with leasehold.connect(addresses) as client:
                print("connected", flush=True)
                try:
                    client.lock(name).acquire()
                except KeyboardInterrupt:
                    print("interrupted", flush=True)
                    sys.stdin.read()
        """)
        assert program.line() == "connected"
        queued = wait_for_waiters(client, name, 1)
        program.process.send_signal(signal.SIGINT)
        assert program.line() == "interrupted"
        assert queued
        wait_for_waiters(client, name, 0)


def test_ctrl_c_in_a_block_releases_the_lease(client: Client, name: str, run: Run) -> None:
    program = run("""
        with leasehold.connect(addresses) as client, client.lock(name):
            print("locked", flush=True)
            while True: time.sleep(0.1)
    """)
    assert program.line() == "locked"
    program.process.send_signal(signal.SIGINT)
    code, errors = program.end()
    assert code != 0 and "KeyboardInterrupt" in errors
    assert client.lock(name).acquire(blocking=False)


def test_daemon_threads_that_wait_end_quietly(run: Run) -> None:
    code = """
        client = leasehold.connect(addresses)
        lease = client.lock(name).acquire()
        threading.Thread(target=client.lock(name).acquire, daemon=True).start()
        threading.Thread(target=lease.lost.wait, daemon=True).start()
        threading.Thread(target=lambda: list(client.watch(name)), daemon=True).start()
    """
    exit_code, errors = run(code).end()
    assert exit_code == 0 and len(errors.splitlines()) == 1 and "is left to expire" in errors


@pytest.mark.parametrize(
    "end", ["pass", "sys.exit(0)", "raise SystemExit(0)", "os.kill(os.getpid(), signal.SIGINT)"]
)
def test_process_that_ends_releases_its_leases(client: Client, name: str, run: Run, end: str) -> None:
    """Also after a task has waited."""
    program = run(f"""
        signal.signal(signal.SIGINT, lambda *_: sys.exit(0))
        client = leasehold.connect(addresses)
        lease = client.lock(name).acquire()
        async def wait():
            asyncio.create_task(client.lock(name).aacquire())
            await asyncio.sleep(0.05)
        asyncio.run(wait())
        print("locked", flush=True)
        {end}
    """)
    assert program.line() == "locked"
    assert program.end() == (0, "")
    assert client.lock(name).acquire(blocking=False)


def test_killed_process_loses_its_lease_after_the_ttl(client: Client, name: str, run: Run) -> None:
    changes = client.watch(name)
    program = run("""
        lease = leasehold.connect(addresses).lock(name, ttl=1.5).acquire()
        print(lease.token, flush=True)
        while True: time.sleep(0.1)
    """)
    token = int(program.line())
    program.kill()
    ended = next(change for change in changes if change.kind == "ended" and change.token == token)
    assert ended.reason == "expired"
    lease = client.lock(name).acquire()
    assert lease is not None and lease.token > token


def test_forked_child_keeps_no_port_and_no_file_lock(run: Run, tmp_path: Path) -> None:
    program = run(f"""
        address = {free_addresses(1)[0]!r}
        def start():
            return leasehold.Agent("a", listen=address, founders=address, data_dir={str(tmp_path / "data")!r},
                danger_holders_gone=True)
        fence = leasehold.Fence({str(tmp_path / "fence")!r})
        agent = start()
        agent.ready()
        reader, writer = os.pipe()
        if os.fork() == 0:
            os.close(writer)
            os.read(reader, 1)  # Until the parent ends.
            os._exit(0)
        agent.close()
        with start() as agent, agent.lock(name) as lease:
            fence.admit(lease.token)
        print("restarted", flush=True)
    """, QUIET)
    assert program.line() == "restarted"
    assert program.end() == (0, "")


@pytest.mark.skipif(sys.platform != "linux", reason="reads the threads from /proc")
def test_only_a_crowd_of_clients_gets_more_workers(client: Client, name: str, run: Run) -> None:
    program = run(r"""
        from pathlib import Path

        def crowd_switches():
            count = 0
            for path in Path("/proc/self/task").glob("*/status"):
                try:
                    lines = path.read_text().splitlines()
                except OSError:
                    continue  # The thread has ended.
                if "leasehold-crowd" in lines[0]:
                    count += sum(int(line.split()[1]) for line in lines if "ctxt_switches" in line)
            return count

        for _ in range(1001):
            leasehold.connect(addresses).close()
        print(crowd_switches())

        # A client counts until it is dropped. Closed ones need no sockets.
        crowd = []
        for _ in range(1000):
            crowd.append(leasehold.connect(addresses))
            crowd[-1].close()

        late = leasehold.connect(addresses)
        lease = late.lock(name, ttl=600).acquire()
        before = crowd_switches()
        for _ in range(100):
            late.holder(name)
        print(crowd_switches() - before, lease.owned())
    """)
    assert program.line() == "0"
    switches, is_owned = program.line().split()
    assert int(switches) >= 20 and is_owned == "True"
    assert program.end() == (0, "")
    # The end of the process has released the lease.
    assert client.lock(name).acquire(blocking=False)
