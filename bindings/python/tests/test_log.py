"""A log handler that blocks costs messages, and nothing else."""

from __future__ import annotations

from collections.abc import Callable

from conftest import LONG, Program, wait_until
from leasehold import Client

Run = Callable[..., Program]
BLOCKING_HANDLER = f"""
import logging
is_blocked, may_continue = threading.Event(), threading.Event()
class Handler(logging.Handler):
    def emit(self, record):
        is_blocked.set()
        may_continue.wait()
        os.write(1, f"{{record.getMessage()}}\\n".encode())
logging.getLogger("leasehold").addHandler(Handler())
client = leasehold.connect(addresses)

def cause_warning(group):
    # A shard that is not released in time is lost. It has a client of its own, because one client sums up its losses.
    with leasehold.connect(addresses) as holder, holder.shards(group, 1, ttl={LONG}, grace_period=0) as worker:
        next(worker)

cause_warning(name + "/first")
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
    wait_until(lambda: client.holder(name) is None)


def test_dropped_messages_are_counted_and_the_latest_ones_are_kept(run: Run) -> None:
    program = run(
        BLOCKING_HANDLER
        + """
# Warnings are limited, but each opened port is logged.
for _ in range(10):
    agent = leasehold.Agent(listen="127.0.0.1:0", discover="127.0.0.1:1", expect=3)
    for _ in range(102):
        agent.serve_http("127.0.0.1:0")
    agent.close()
cause_warning(name + "/last")
may_continue.set()
sys.stdin.read()
"""
    )
    assert "/first" in program.line()
    dropped, _, notice = program.line().partition(" ")
    assert int(dropped) >= 21 and notice.startswith("log messages were dropped")
    while "/last" not in program.line():
        pass
    assert program.end() == (0, "")


def test_exit_waits_for_the_last_messages(run: Run) -> None:
    program = run(
        BLOCKING_HANDLER
        + """
import atexit
cause_warning(name + "/last")
# `logging` waits only for a message that a handler has got already.
logging.getLogger("leasehold").addFilter(lambda record: time.sleep(0.1) or True)
atexit.register(may_continue.set)
atexit.register(lambda: began.append(time.monotonic()))
""",
        "import atexit; began = []; atexit.register(lambda: os.write(1, b'%f\\n' % (time.monotonic() - began[0])))\n",
    )
    messages = []
    while "shard" in (line := program.line()):
        if "is lost" in line:
            messages.append(line)
    # It waits for a second, which may be too little on a busy machine.
    assert float(line) >= 1 or (len(messages) == 2 and "/last" in messages[1])
