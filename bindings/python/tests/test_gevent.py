"""gevent: other greenlets run while one waits, and timeouts and kills end the wait or the lease."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from conftest import LONG, Program, free_addresses, wait_for_waiters, wait_until_free
from leasehold import Client

Run = Callable[..., Program]
PATCH = "from gevent import monkey; monkey.patch_all()\n"
CONNECT = "import gevent\nclient = leasehold.connect(addresses)\n"
HELPERS = """
def until(condition):
    while not condition():
        gevent.sleep(0.01)
def has_waiters(count):
    return lambda: client.inspect(name).waiter_count == count
"""


@pytest.mark.parametrize(
    ("first", "start"),
    [(PATCH, CONNECT), ("", CONNECT), ("", CONNECT + PATCH)],
    ids=["patched", "not_patched", "patched_after_connecting"],
)
def test_greenlets_take_turns(run: Run, first: str, start: str) -> None:
    code = """
lock, inside = client.lock(name), []
def turn():
    with lock as lease:
        assert not inside
        inside.append(lease)
        gevent.sleep(0.001)
        inside.remove(lease)
        lease.extend()
        return lease.token
# More than gevent has threads. All of them wait at the same time.
with lock:
    greenlets = [gevent.spawn(turn) for _ in range(30)]
    until(has_waiters(30))
print(len({greenlet.get() for greenlet in greenlets}), flush=True)
"""
    program = run(start + HELPERS + code, first)
    assert program.line() == "30"
    assert program.end() == (0, "")


def test_timeouts_and_kills_end_the_wait_or_the_lease(client: Client, name: str, run: Run) -> None:
    code = f"""
lock, kept = client.lock(name, ttl={LONG}), []
def hold(lock):
    with lock as lease:
        kept.append(lease)
        gevent.sleep({LONG})

holder = gevent.spawn(hold, lock)
until(lambda: kept)
for end in (lambda waiter: waiter.kill(), lambda waiter: lock.cancel()):
    waiter = gevent.spawn(gevent.util.wrap_errors(leasehold.Cancelled, hold), lock)
    until(has_waiters(1))
    end(waiter)
    print(type(waiter.get()).__name__)
    until(has_waiters(0))
print(gevent.with_timeout(0.05, lock.acquire, timeout_value="timeout"), kept[0].lost.wait(0.01))
lost = gevent.spawn(kept[0].lost.wait)
holder.kill()
print(lost.get(), len(kept))

# In the block, and during its release.
for number in range(20):
    with gevent.Timeout(None, False) as timeout, client.lock(f"{{name}}/{{number}}", ttl={LONG}) as lease:
        kept.append(lease)
        gevent.get_hub().loop.run_callback(gevent.getcurrent().throw, timeout)
        if number % 2:
            gevent.sleep({LONG})
    gevent.sleep(0)
print(any(lease.owned() for lease in kept), flush=True)
sys.stdin.read()
"""
    program = run(CONNECT + "import gevent.util\n" + HELPERS + code, PATCH)
    assert [program.line() for _ in range(5)] == [
        "GreenletExit",
        "Cancelled",
        "timeout False",
        "True 1",
        "False",
    ]
    wait_until_free(client, name)
    assert program.end() == (0, "")


def test_only_greenlet_waits_and_ctrl_c_ends_that(client: Client, name: str, run: Run) -> None:
    with client.lock(name, ttl=LONG):
        program = run(CONNECT + "gevent.sleep(0)\nclient.lock(name).acquire()", PATCH)
        wait_for_waiters(client, name, 1)
        program.process.send_signal(2)
        code, errors = program.end()
        assert code != 0 and "KeyboardInterrupt" in errors and "LoopExit" not in errors
        wait_for_waiters(client, name, 0)


def test_agent_watch_and_warnings_work_with_greenlets(run: Run, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    program = run(
        f"""
        import gevent, gevent.queue, logging
        warnings = gevent.queue.Queue()
        class Handler(logging.Handler):
            def emit(self, record):
                warnings.put((record.getMessage(), gevent.get_hub()))
        logging.getLogger("leasehold").addHandler(Handler())
        settings = dict(listen={address!r}, founders={address!r}, data_dir={str(tmp_path)!r}, danger_holders_gone=True)
        with leasehold.Agent("a", **settings) as agent:
            changes = agent.watch(name)
            first_change = gevent.spawn(next, changes)
            gevent.sleep(0)
            def nest():
                with agent.lock(name), agent.lock(name):
                    pass
            nested = gevent.spawn(nest)
            nested.name = "transfer"
            text, hub = next(warning for warning in warnings if "itself" in warning[0])
            print(first_change.get().kind, hub is gevent.get_hub(), text, flush=True)
            nested.kill()
        """,
        PATCH,
    )
    assert program.line().startswith("granted True the greenlet 'transfer' waits for")
    assert program.end() == (0, "")


def test_greenlets_take_turns_at_a_fence(run: Run, tmp_path: Path) -> None:
    """A write can switch to a greenlet that uses the same fence, or another one in the same file."""
    program = run(
        f"""
        import gevent, gevent.event
        memory, path = leasehold.Fence.in_memory(), {str(tmp_path / "fence")!r}
        for open_fence in (lambda: memory, lambda: leasehold.Fence(path)):
            order, writing = [], gevent.event.Event()
            def write():
                writing.set()
                try:
                    gevent.sleep({LONG})
                finally:
                    order.append("first")
            first = gevent.spawn(open_fence().admit_then, 1, write)
            writing.wait()
            second = gevent.spawn(lambda: open_fence().admit_then(2, lambda: order.append("second")))
            print(gevent.with_timeout(0.05, lambda: open_fence().largest, timeout_value="waits"), end=" ")
            first.kill()
            second.get()
            try:
                open_fence().admit(1)
            except leasehold.StaleToken:
                print(*order, open_fence().largest, flush=True)
        """,
        PATCH,
    )
    assert [program.line(), program.line()] == ["waits first second 2"] * 2
    assert program.end() == (0, "")


def test_eventlet_is_refused_by_name(run: Run) -> None:
    patch = "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()\n"
    code, errors = run("leasehold.connect(addresses)", patch).end()
    assert code == 1 and "Rejected: eventlet" in errors
