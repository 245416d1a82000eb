"""`ends_with_process=True`: a killed process frees its name at once, and a living one never does.

No ttl passes in these tests, so only an executor can free a name.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import leasehold
import pytest
from conftest import LONG, PATIENCE, Program, wait_for_waiters, wait_until
from leasehold import Client
from test_per_host import Fleet
from test_per_host import fleet as fleet

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux proves the end of a process")

Run = Callable[..., Program]
PRELUDE = f"""
options = dict(ttl={LONG}, ends_with_process=True)
def hold():
    print(os.getpid(), flush=True)
    os.read(0, 1)
    os._exit(0)
"""
CONNECTED = PRELUDE + "client = leasehold.connect(addresses)\n"


def kill(program: Program) -> None:
    """Not `Program.kill`, which ends the input of its forked children."""
    program.process.kill()
    program.process.wait()


def wait_until_free(client: Client, name: str) -> None:
    wait_until(lambda: client.holder(name) is None)


def assert_kept(run: Run, client: Client, name: str) -> None:
    """When the name of a killed witness is free, the agent has looked at all wills."""
    witness = run(CONNECTED + "with client.lock(name + '-witness', **options): hold()")
    witness.line()
    kill(witness)
    wait_until_free(client, f"{name}-witness")
    assert client.holder(name) is not None


HOLDERS = {
    "lock": "with client.lock(name, **options): hold()",
    "set": "with client.lock_all([name, name + '-other'], **options): hold()",
    "campaign": "with client.election(name).campaign('me', **options): hold()",
    "thread": "def work():\n    with client.lock(name, **options): hold()\nthreading.Thread(target=work).start()\n"
    "time.sleep(options['ttl'])",
    "asyncio": "async def work():\n    async with client.lock(name, **options): hold()\nasyncio.run(work())",
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_killed_holder_frees_its_name(run: Run, other: Client, name: str, holder: str) -> None:
    program = run(CONNECTED + HOLDERS[holder])
    program.line()
    assert other.holder(name) is not None
    kill(program)
    other.lock(name, blocking_timeout=PATIENCE).acquire().release()


def test_killed_waiter_leaves_the_queue(run: Run, other: Client, name: str) -> None:
    with other.lock(name, ttl=LONG):
        waiter = run(CONNECTED + HOLDERS["lock"])
        wait_for_waiters(other, name, 1)
        kill(waiter)
        wait_for_waiters(other, name, 0)


LIVING = {
    "paused": "print(os.getpid(), flush=True); os.kill(os.getpid(), signal.SIGSTOP)",
    # Only in a child, which has no threads that would miss their descriptors.
    "without descriptors": "os.fork() and os._exit(0); os.closerange(3, 4096); hold()",
    "only a child": "os.fork() and os._exit(0); hold()",
    "only a grandchild": "os.fork() and os._exit(0); os.setsid(); os.fork() and os._exit(0); hold()",
}


@pytest.mark.parametrize("life", LIVING)
def test_living_process_keeps_its_lease(run: Run, other: Client, name: str, life: str) -> None:
    program = run(CONNECTED + f"lease = client.lock(name, **options).acquire()\n{LIVING[life]}")
    survivor = int(program.line())
    os.waitid(os.P_PID, program.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    assert_kept(run, other, name)

    os.kill(survivor, signal.SIGKILL)
    wait_until_free(other, name)


def test_closed_will_frees_nothing_and_its_number_is_not_written_to(
    run: Run, other: Client, name: str, tmp_path: Path
) -> None:
    innocent = tmp_path / "innocent"
    program = run(
        CONNECTED
        + f"""
first = client.lock(name, **options).acquire()
file = open({str(innocent)!r}, "wb")
(will,) = [fd for fd in os.listdir("/proc/self/fd") if os.path.realpath(f"/proc/self/fd/{{fd}}").endswith(".will")]
os.dup2(file.fileno(), int(will))
second = client.lock(name + "-second", **options).acquire()
os.write(int(will), b"mine")
hold()
"""
    )
    program.line()
    assert_kept(run, other, name)
    assert innocent.read_bytes() == b"mine"

    kill(program)
    wait_until_free(other, name)
    wait_until_free(other, f"{name}-second")


def test_forked_child_has_a_will_of_its_own(run: Run, other: Client, name: str) -> None:
    parent = run(
        CONNECTED
        + """
lease = client.lock(name, **options).acquire()
if os.fork() == 0:
    with leasehold.connect(addresses).lock(name + "-child", **options): hold()
os.read(0, 1)
"""
    )
    os.kill(int(parent.line()), signal.SIGKILL)
    wait_until_free(other, f"{name}-child")
    assert_kept(run, other, name)


def test_subprocess_keeps_no_lease(run: Run, other: Client, name: str) -> None:
    program = run(
        CONNECTED
        + "import subprocess\nwith client.lock(name, **options): subprocess.Popen('cat', close_fds=False); hold()"
    )
    program.line()
    kill(program)
    wait_until_free(other, name)


def assert_agent_frees_the_name(run: Run, client: Client, connect: str) -> None:
    holder = run(PRELUDE + f"with leasehold.{connect}().lock('db', **options): hold()")
    holder.line()
    assert client.holder("db") is not None
    kill(holder)
    wait_until_free(client, "db")


def test_local_cluster_frees_the_name_also_with_a_named_folder(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))
    with TemporaryDirectory(dir="/dev/shm") as folder:
        monkeypatch.setenv("LEASEHOLD_WILL_DIR", folder)
        with leasehold.local() as client:
            assert_agent_frees_the_name(run, client, "local")

            # The agent finds a folder that was deleted, and made again by the next holder.
            wait_until(lambda: not os.listdir(folder))
            os.rmdir(folder)
            assert_agent_frees_the_name(run, client, "local")


def test_agent_of_the_host_frees_the_name_of_a_worker(run: Run, fleet: Fleet) -> None:
    with leasehold.per_host() as client:
        fleet.init()
        assert_agent_frees_the_name(run, client, "per_host")
