"""`watchdog=True`: before anybody else gets the lease, the program has given it up, or has been killed.

Each holder is a process of its own.
"""

from __future__ import annotations

import os
import signal
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, Program, wait_for_waiters, wait_until_free
from leasehold import Client

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the watchdog")

Run = Callable[..., Program]
TTL = 3
HOLDER = f"""
import contextlib, gc
client = leasehold.connect(addresses)
options = dict(ttl={TTL}, watchdog=True)
"""


def assert_killed(program: Program) -> None:
    """Not `end`, which closes the input that the program waits for."""
    assert program.process.wait(PATIENCE) == -signal.SIGKILL, program.end()


def pause_sqlite_writer(run: Run, path: Path, journal: str, watchdog: bool) -> tuple[Program, list[str]]:
    """Stops a writer between its check and its commit. Returns it, and the rows that it has acknowledged."""
    writer = run(f"""
        import sqlite3
        database = sqlite3.connect({str(path)!r})
        database.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = {journal}; CREATE TABLE rows (key)")
        with leasehold.connect(addresses).lock(name, ttl={TTL}, watchdog={watchdog}) as lease:
            for key in "first", "second", "late":
                with database:
                    database.execute("INSERT INTO rows VALUES (?)", [key])
                    lease.check()
                    if key == "late":
                        os.kill(os.getpid(), signal.SIGSTOP)
                print(key, flush=True)
    """)
    os.waitid(os.P_PID, writer.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    return writer, [writer.line(), writer.line()]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_successor_of_a_paused_writer_takes_sqlite_over(
    run: Run, other: Client, name: str, tmp_path: Path, journal: str
) -> None:
    writer, acknowledged = pause_sqlite_writer(run, tmp_path / "db", journal, watchdog=True)
    with other.lock(name, ttl=LONG), closing(sqlite3.connect(tmp_path / "db", timeout=PATIENCE)) as database:
        # A writer that still lived would commit now.
        os.kill(writer.pid, signal.SIGCONT)
        with database:
            database.execute("INSERT INTO rows VALUES ('next')")
        assert [key for (key,) in database.execute("SELECT key FROM rows ORDER BY rowid")] == [*acknowledged, "next"]
    assert_killed(writer)


def test_paused_writer_without_a_watchdog_locks_its_successor_out_of_sqlite(
    run: Run, other: Client, name: str, tmp_path: Path
) -> None:
    pause_sqlite_writer(run, tmp_path / "db", "WAL", watchdog=False)
    with (
        other.lock(name, ttl=LONG),
        closing(sqlite3.connect(tmp_path / "db", timeout=0)) as database,
        pytest.raises(sqlite3.OperationalError, match="database is locked"),
    ):
        database.execute("INSERT INTO rows VALUES ('next')")


STRANDED_TASK = """
async def work():
    async with client.lock(name, **options):
        loop.stop()
        await asyncio.Event().wait()
loop = asyncio.new_event_loop()
task = loop.create_task(work())
loop.run_forever()
loop.close()
"""
AFTER_REVOCATION = """
lease = client.lock(name, **options).acquire()
client.revoke(name, "maintenance")
lease.lost.wait()
with contextlib.suppress(leasehold.LeaseLost):
    {}
"""
NOT_GIVING_UP = {
    "revocation": "lease = client.lock_all([name], **options).acquire(); client.revoke(name, 'maintenance')",
    "close": "client.lock_any([name], **options).acquire(); client.close()",
    "campaign": "client.election(name).campaign(watchdog=True).acquire(); client.close()",
    "garbage": "client.lock(name, renew=False, **options).__enter__(); del client; gc.collect()",
    "exit hooks": "client.lock(name, **options).acquire(); import atexit; atexit._run_exitfuncs()",
    "exit of a child": "client.lock(name, renew=False, **options).acquire(); os.fork() or sys.exit()",
    "stranded task": STRANDED_TASK,
    "failed transfer": AFTER_REVOCATION.format("lease.transfer()"),
    "failed entry": AFTER_REVOCATION.format("with lease: pass"),
    "failed async entry": AFTER_REVOCATION.format("asyncio.run(lease.__aenter__())"),
}


@pytest.mark.parametrize("case", NOT_GIVING_UP)
def test_holder_that_does_not_give_up_is_killed_before_the_next_grant(
    run: Run, other: Client, name: str, case: str
) -> None:
    holder = run(f"{HOLDER}{NOT_GIVING_UP[case]}\nprint('holds', flush=True)\nsys.stdin.read()\nos._exit(0)")
    assert holder.line() == "holds"
    with other.lock(name, ttl=LONG):
        # A holder that still lived would exit with 0 now.
        assert holder.end()[0] == -signal.SIGKILL


GIVING_UP = {
    "block": "with client.lock(name, **options): pass",
    "revocation": "with client.lock(name, **options) as lease: client.revoke(name, 'why'); lease.lost.wait()",
    "close": "lease = client.lock(name, **options).acquire(); client.close(); lease.release()",
    "no waiter": "with client.lock(name, **options) as lease: lease.transfer()",
}


@pytest.mark.parametrize("case", GIVING_UP)
def test_holder_that_gives_up_lives(run: Run, case: str) -> None:
    expected = "leasehold.LeaseLost, leasehold.Unavailable"
    holder = run(f"{HOLDER}with contextlib.suppress({expected}):\n    {GIVING_UP[case]}\ntime.sleep({TTL})")
    code, errors = holder.end()
    assert code == 0, errors


def test_holder_that_transfers_lives(run: Run, other: Client, name: str) -> None:
    holder = run(f"""{HOLDER}
lease = client.lock(name, **options).acquire()
print("holds", flush=True)
while not client.holder(name).waiters:
    time.sleep(0.01)
lease.transfer()
time.sleep({TTL})
""")
    assert holder.line() == "holds"
    with other.lock(name, ttl=LONG):
        assert holder.end() == (0, "")


def test_loss_warns_of_the_watchdog(run: Run) -> None:
    holder = run(f"""{HOLDER}
import logging
logging.basicConfig(stream=sys.stdout)
lease = client.lock(name, ttl={LONG}, watchdog=True).acquire()
client.close()
sys.stdin.read()
""")
    assert "watchdog kills this process" in holder.line()


def test_exit_leaves_the_name_held(run: Run, other: Client, name: str) -> None:
    assert run(f"{HOLDER}client.lock(name, ttl={LONG}, watchdog=True).acquire()").end()[0] == 0
    assert other.holder(name) is not None


def test_grant_of_a_cancelled_acquire_is_released(run: Run, other: Client, name: str) -> None:
    with other.lock(name, ttl=LONG):
        waiter = run(f"""{HOLDER}
async def main():
    task = asyncio.create_task(client.lock(name, ttl={LONG}, watchdog=True).aacquire())
    await asyncio.sleep(0)
    while client.holder(name).agent != client.name:  # The task can't take its lease meanwhile.
        time.sleep(0.01)
    task.cancel()
asyncio.run(main())
sys.stdin.read()
""")
        wait_for_waiters(other, name, 1)
    wait_until_free(other, name)
    assert waiter.end()[0] == 0


def test_forked_child_has_a_watchdog_of_its_own(run: Run) -> None:
    parent = run(f"""{HOLDER}
with client.lock(name, ttl={LONG}, watchdog=True):
    if os.fork() == 0:
        leasehold.connect(addresses).lock(name + "/child", renew=False, **options).acquire()
        time.sleep({PATIENCE})
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
""")
    assert int(parent.line()) == -signal.SIGKILL
    assert parent.end()[0] == 0


def test_ttl_without_a_margin_is_rejected(client: Client, name: str) -> None:
    with pytest.raises(leasehold.Rejected, match=r"(?s)watchdog.*ttl"):
        client.lock(name, ttl=1.5, watchdog=True).acquire()
    assert client.holder(name) is None


@pytest.mark.parametrize(("end", "exit_code"), [("close()", 0), ("kill(0)", -signal.SIGKILL)])
def test_only_the_end_of_a_test_cluster_disarms_its_leases(run: Run, end: str, exit_code: int) -> None:
    program = run(f"""
        import leasehold.testing
        cluster = leasehold.testing.TestCluster(1)
        for holder in cluster.agent(0), cluster.client():
            holder.lock(holder.name, ttl={TTL}, watchdog=True).acquire()
        cluster.{end}
        time.sleep({TTL})
    """)
    assert program.end()[0] == exit_code


def test_log_says_once_that_a_watchdog_is_armed(run: Run) -> None:
    code = f"""{HOLDER}
for _ in range(2):
    client.lock(name, **options).acquire().release()
"""
    exit_code, errors = run(code, "import logging; logging.basicConfig(level='INFO')\n").end()
    assert exit_code == 0 and errors.count("a watchdog is armed") == 1
