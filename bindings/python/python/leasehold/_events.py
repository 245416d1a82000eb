"""Events of the native half: ended calls that asyncio or gevent waits for.

The threads of the native half must never wait for the GIL, because they renew the leases. So a thread of Python's
fetches their events.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeVar

from . import _greenlets, _log, _native

_T = TypeVar("_T")

_SWEEP_SECONDS = 1.0
"""How often the thread looks for event loops that were closed while a task waited."""


class _LoopWait(NamedTuple):
    """An event loop's wait for a native call."""

    loop: asyncio.AbstractEventLoop
    abandon: Callable[[], object]
    """Cleans up if the loop is closed first."""


_keys = itertools.count()
_callbacks: dict[int, Callable[[], object]] = {}
_loop_waits: dict[int, _LoopWait] = {}
_is_started = False


def start() -> None:
    """Starts this thread and the one for log messages, unless they run."""
    global _is_started
    if not _is_started:
        _greenlets.start_real_thread(_handle_events, "leasehold-events")
        _greenlets.start_real_thread(_log.forward_messages, "leasehold-log")
        _is_started = True


def _handle_events() -> None:
    swept = time.monotonic()
    while True:
        for key in _native.next_events():
            callback = _callbacks.pop(key, None)
            if callback is not None:
                _call(callback)
        if time.monotonic() - swept >= _SWEEP_SECONDS:
            _call(_abandon_closed_loops)
            swept = time.monotonic()
        callback = None  # It can refer to a task.


def _call(function: Callable[[], object]) -> None:
    """Every waiting task and greenlet needs this thread, so it survives an error."""
    try:
        function()
    except Exception:
        traceback.print_exc()


def _abandon_closed_loops() -> None:
    for key, waiting in _loop_waits.copy().items():
        if waiting.loop.is_closed() and _loop_waits.pop(key, None) is not None:
            _callbacks.pop(key, None)
            waiting.abandon()


def _reset_after_fork() -> None:
    global _is_started
    _callbacks.clear()
    _loop_waits.clear()
    _is_started = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)


def _subscribe(call: _native.Call[_T], key: int, callback: Callable[[], object]) -> None:
    start()
    _callbacks[key] = callback
    call.notify(key)


def wait(call: _native.Call[_T], timeout: float | None = None) -> _T:
    """Waits for the result of a native call, in a thread or a greenlet. An interruption cancels the call."""
    key = None
    try:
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


def on_end(
    call: _native.Call[_T], callback: Callable[[], None], on_closed_loop: Callable[[], None] | None = None
) -> Callable[[], None]:
    """Calls `callback` in the running event loop when the native call has ended.

    Returns a function that the caller must call in the end. It cancels the call, unless its result was taken. If the
    loop is closed before that, another thread cancels the call, and calls `on_closed_loop`.
    """
    loop = asyncio.get_running_loop()
    key = next(_keys)

    def wake() -> None:
        try:
            loop.call_soon_threadsafe(callback)
        except RuntimeError:
            call.cancel()  # The loop was closed.

    def abandon() -> None:
        call.cancel()
        if on_closed_loop is not None:
            on_closed_loop()

    def stop() -> None:
        call.cancel()
        _callbacks.pop(key, None)
        _loop_waits.pop(key, None)

    _loop_waits[key] = _LoopWait(loop, abandon)
    _subscribe(call, key, wake)
    return stop


async def result(call: _native.Call[_T]) -> _T:
    """Waits for the result of a native call. If the asyncio task is cancelled, so is the call."""
    stop: Callable[[], object] = call.cancel
    try:
        ended = asyncio.get_running_loop().create_future()
        stop = on_end(call, lambda: None if ended.done() else ended.set_result(None))
        await ended
        return call.wait()
    finally:
        stop()
