"""Makes the file calls of a start on another thread than that of an event loop.

Each call gets a thread of its own, because all threads of the loop's executor may be waiting for locks.
"""

from __future__ import annotations

import asyncio
import functools
import queue
import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import ParamSpec, TypeVar

from ._greenlets import OwnThread

_P = ParamSpec("_P")
_T = TypeVar("_T")


async def in_thread(function: Callable[[], _T]) -> _T:
    """Calls the function while the loop goes on. After a cancellation, its result is dropped."""
    if sys.is_finalizing():
        return function()
    return await asyncio.wrap_future(_start(function))


def outside_loop(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """For a step of a synchronous call, such as `Agent()`.

    The caller still waits, as it does for the native half. But servers such as `langgraph dev` raise an error for a
    file call on the thread of their loop.
    """

    @functools.wraps(function)
    def call(*args: _P.args, **keywords: _P.kwargs) -> _T:
        if sys.is_finalizing() or asyncio._get_running_loop() is None:
            return function(*args, **keywords)

        # They can also forbid the lock on which a pending `Future.result` waits.
        done: queue.SimpleQueue[Future[_T]] = queue.SimpleQueue()
        _start(lambda: function(*args, **keywords)).add_done_callback(done.put)
        return done.get().result()

    return call


def _start(function: Callable[[], _T]) -> Future[_T]:
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    # Python 3.12 starts no thread in an exit hook.
    with suppress(RuntimeError):
        OwnThread(target=run, name="leasehold-files", daemon=True).start()
        return future
    run()
    return future
