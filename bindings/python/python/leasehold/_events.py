"""Events of the native half: ended calls that asyncio or gevent waits for.

The threads of the native half must never wait for the GIL, because they renew the leases. So a thread of Python's
fetches their events.

After the exit hooks, Python finalizes the objects that are left: it closes generators, and calls `__del__`. No other
thread runs any more, and none can start. So a call then blocks its thread, also in asyncio, and has a time limit.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeVar

from . import _forks, _greenlets, _held_leases, _log, _native
from ._errors import Unavailable

_T = TypeVar("_T")

_SWEEP_SECONDS = 1.0
"""How often the thread looks for event loops that were closed while a task waited, and for ended leases."""
_FINALIZING_SECONDS = 15.0
"""How long a call may wait while Python finalizes. A lease with the default ttl expires earlier."""


class _LoopWait(NamedTuple):
    """An event loop's wait for a native event."""

    loop: asyncio.AbstractEventLoop
    wake: Callable[[], object]
    abandon: Callable[[], object]


_keys = itertools.count()
_callbacks: dict[int, Callable[[], object]] = {}
_loop_waits: dict[int, _LoopWait] = {}
_is_started = False
_is_postponed = False


def start() -> None:
    """Starts this thread and the one for log messages, unless they run, or this is the master of uWSGI.

    uWSGI doesn't repair the GIL after a fork. A new worker would hang for ever, if a thread of the master had the GIL
    or waited for it.
    """
    global _is_postponed
    _forks.notice()
    if not _forks.is_uwsgi_master():
        _is_postponed = False
        _start_threads()
    elif not _is_postponed:
        _is_postponed = True
        _native.print_warnings()


def _start_threads() -> None:
    global _is_started
    if not _is_started and not sys.is_finalizing():
        _greenlets.start_real_thread(_handle_events, "leasehold-events")
        _greenlets.start_real_thread(_log.forward_messages, "leasehold-log")
        _is_started = True


def _handle_events() -> None:
    swept = time.monotonic()
    while True:
        _deliver(_native.next_events())
        if time.monotonic() - swept >= _SWEEP_SECONDS:
            _call(_abandon_closed_loops)
            _call(_held_leases.sweep)
            swept = time.monotonic()


def _deliver(keys: list[int]) -> None:
    by_loop: dict[asyncio.AbstractEventLoop, list[_LoopWait]] = {}
    for key in keys:
        if (waiting := _loop_waits.get(key)) is not None:
            by_loop.setdefault(waiting.loop, []).append(waiting)
        elif (callback := _callbacks.pop(key, None)) is not None:
            _call(callback)

    # Each waking of a loop is a system call, and hands the GIL over.
    for loop, waits in by_loop.items():
        _call(partial(_wake_loop, loop, waits))


def _wake_loop(loop: asyncio.AbstractEventLoop, waits: list[_LoopWait]) -> None:
    left = iter(waits)

    def wake_all() -> None:
        try:
            for waiting in left:
                waiting.wake()
        except BaseException:
            # A program can run its loop again after Ctrl-C, and no event comes twice.
            loop.call_soon(wake_all)
            raise

    try:
        loop.call_soon_threadsafe(wake_all)
    except RuntimeError:
        _abandon_closed_loops()


def _call(function: Callable[[], object]) -> None:
    """Every waiting task and greenlet needs this thread, so it survives an error."""
    try:
        function()
    except Exception:
        traceback.print_exc()


def _abandon_closed_loops() -> None:
    for key, waiting in _loop_waits.copy().items():
        if waiting.loop.is_closed() and _loop_waits.pop(key, None) is not None:
            waiting.abandon()


def _reset_after_fork() -> None:
    global _is_started, _is_postponed
    _callbacks.clear()
    _loop_waits.clear()
    _is_started = False
    _is_postponed = False


_forks.reset_in_child(_reset_after_fork)


def _subscribe(call: _native.Call[_T], key: int, callback: Callable[[], object]) -> None:
    _start_threads()
    _callbacks[key] = callback
    call.notify(key)


def wait(call: _native.Call[_T], timeout: float | None = None) -> _T:
    """Waits for the result of a native call, in a thread or a greenlet. An interruption cancels the call."""
    key = None
    try:
        _forks.notice()
        if _is_postponed:
            start()

        if sys.is_finalizing() and (timeout is None or timeout > _FINALIZING_SECONDS):
            return _wait_while_finalizing(call)
        hub = _greenlets.waiting_hub()
        if hub is None:
            return call.wait(timeout)
        key = next(_keys)
        _greenlets.wait(hub, None if timeout is None else max(0.0, timeout), partial(_subscribe, call, key))
        return call.wait(0)
    except BaseException:
        call.cancel()
        if key is not None:
            _callbacks.pop(key, None)
        raise


def _wait_while_finalizing(call: _native.Call[_T]) -> _T:
    try:
        return call.wait(_FINALIZING_SECONDS)
    except TimeoutError:
        raise Unavailable(
            f"Python is exiting, so this call was cancelled after {_FINALIZING_SECONDS:g} seconds; "
            "make it before the program ends, instead of in `__del__` or in an unfinished generator"
        ) from None


def begin_wait(loop: asyncio.AbstractEventLoop, wake: Callable[[], object], abandon: Callable[[], object]) -> int:
    """Returns a key for a native event, after which `wake` runs in the event loop. The caller must call `end_wait`.

    If the loop is closed before that, another thread calls `abandon`.
    """
    _forks.notice()
    _start_threads()
    key = next(_keys)
    _loop_waits[key] = _LoopWait(loop, wake, abandon)
    return key


def end_wait(key: int) -> None:
    """`wake` may still run once, if its event has come."""
    _loop_waits.pop(key, None)


def on_close(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> Callable[[], object]:
    """Calls `callback` in another thread if the event loop is closed. Returns a function that ends this."""
    return partial(end_wait, begin_wait(loop, lambda: None, callback))


def call_at_end(call: _native.Call[_T], callback: Callable[[], object]) -> None:
    """Calls `callback` when the native call has ended, in the thread for events. So it must not block."""
    _subscribe(call, next(_keys), callback)


async def result(call: _native.Call[_T], timeout: float | None = None) -> _T:
    """Waits for the result of a native call. If the asyncio task is cancelled, so is the call."""
    key = timer = None
    try:
        if sys.is_finalizing():
            return wait(call, timeout)
        loop = asyncio.get_running_loop()
        ended = loop.create_future()

        def wake() -> None:
            if not ended.done():
                ended.set_result(None)

        key = begin_wait(loop, wake, call.cancel)
        call.notify(key)
        if timeout is not None:
            timer = loop.call_later(timeout, wake)
        await ended
        return call.wait(0)
    finally:
        call.cancel()
        if key is not None:
            end_wait(key)
        if timer is not None:
            timer.cancel()
