"""A log handler that blocks costs messages, and nothing else."""

from __future__ import annotations

from collections.abc import Callable

from conftest import LONG, Program, wait_until_free
from leasehold import Client

Run = Callable[..., Program]
BLOCKING_HANDLER = f"""
import logging
is_blocked, may_continue = threading.Event(), threading.Event()
class Handler(logging.Handler):
    def emit(self, record):
        is_blocked.set()
        may_continue.wait()
        print(record.getMessage(), flush=True)
logging.getLogger("leasehold").addHandler(Handler())
client = leasehold.connect(addresses)

def cause_warnings(name, count):
    with client.lock(name, ttl={LONG}):
        while count:
            try:
                with client.lock(name, ttl={LONG}, blocking_timeout=0.2):
                    pass
            except leasehold.Error as error:
                count -= "itself" in str(error)

cause_warnings(name, 1)
lease = client.lock(name, ttl={LONG}).acquire()
is_blocked.wait()
"""


def test_tasks_and_the_release_at_the_exit_do_not_wait_for_a_handler(
    run: Run, client: Client, name: str
) -> None:
    program = run(
        BLOCKING_HANDLER
        + """
async def main():
    async with client.lock(name + "/task"):
        print("granted", flush=True)
asyncio.run(main())
"""
    )
    assert program.line() == "granted"
    wait_until_free(client, name)


def test_dropped_messages_are_counted_and_the_latest_ones_are_kept(run: Run) -> None:
    program = run(
        BLOCKING_HANDLER
        + """
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor(50) as pool:
    list(pool.map(lambda number: cause_warnings(f"{name}/{number}", 21), range(50)))
cause_warnings(name + "/last", 1)
may_continue.set()
sys.stdin.read()
"""
    )
    assert "itself" in program.line()
    dropped, _, notice = program.line().partition(" ")
    assert int(dropped) >= 51 and notice.startswith("log messages were dropped")
    while "/last" not in program.line():
        pass
    assert program.end() == (0, "")


def test_exit_waits_for_the_last_messages(run: Run) -> None:
    program = run(
        BLOCKING_HANDLER
        + """
import atexit
cause_warnings(name + "/last", 1)
# `logging` waits only for a message that a handler has got already.
logging.getLogger("leasehold").addFilter(lambda record: time.sleep(0.1) or True)
atexit.register(may_continue.set)
"""
    )
    assert "itself" in program.line()
    assert "/last" in program.line()
