"""A signal handler can raise an exception at any moment, and no lease outlives its block."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from conftest import LONG, Program, wait_until_free
from leasehold import Client

# Python runs signal handlers when a Python function starts and after a native one has returned. A profiler is called
# at the same places, so it can raise the exception at each of them in turn, where a timer would need luck.
INTERRUPT_EVERYWHERE = """
import itertools
client = leasehold.connect(addresses)
kept = []  # Tracebacks keep the variables of their frames alive.

def interrupt(frame, event, _):
    global countdown
    # A coroutine of asyncio itself doesn't survive every interruption.
    if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("leasehold"):
        countdown -= 1
        if countdown < 0:
            raise KeyboardInterrupt

def with_lock(lock):
    with lock as lease:
        kept.append(lease)

def with_lease(lock):
    with lock.acquire() as lease:
        kept.append(lease)

def decorated(lock):
    lock(lambda: None)()

def async_with_lock(lock):
    async def work():
        async with lock as lease:
            kept.append(lease)
    asyncio.run(work())

for step in itertools.count():
    lock, countdown = client.lock(f"{{name}}/{{step}}", ttl={ttl}), step
    kept.append(lock)
    try:
        sys.setprofile(interrupt)
        {way}(lock)
    except KeyboardInterrupt as error:
        kept.append(error)
    finally:
        sys.setprofile(None)
    if countdown >= 0:
        break
print(step, flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("way", ["with_lock", "with_lease", "decorated", "async_with_lock"])
def test_interruption_at_every_step_leaves_no_lease(
    client: Client, name: str, run: Callable[[str], Program], way: str
) -> None:
    program = run(INTERRUPT_EVERYWHERE.format(way=way, ttl=LONG))
    assert int(program.line()) > 20
    wait_until_free(client, name)


def test_real_signals_leave_no_lease(client: Client, name: str, run: Callable[[str], Program]) -> None:
    """The alarms are spread over the time that a block takes on this machine."""
    program = run(f"""
        client = leasehold.connect(addresses)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        started = time.monotonic()
        with client.lock(name):
            pass
        duration, kept = time.monotonic() - started, []
        for step in range(1, 101):
            lock = client.lock(f"{{name}}/{{step}}", ttl={LONG})
            try:
                signal.setitimer(signal.ITIMER_REAL, min(duration, 0.05) * step / 100)
                with lock as lease:
                    kept.append(lease)
                while True:
                    time.sleep(0.001)
            except KeyboardInterrupt as error:
                kept += [lock, error]
        print("done", flush=True)
        sys.stdin.read()
    """)
    assert program.line() == "done"
    wait_until_free(client, name)
