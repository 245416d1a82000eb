"""The executor calls that run under a lease's block: `run_in_executor`, and so `to_thread` and `sync_to_async`.

A cancellation or a timeout ends the `await`, but not the call. If the block then released its lease, the next holder
would work beside that call. So the name stays held until every call that began in the block has ended (`src/lease.rs`).

Nothing tells afterwards that a task has left a call behind: a timeout that the block catches leaves no trace. So the
calls are counted when they begin. A context variable has the open blocks, also in the tasks that they create, and the
event loop's method `run_in_executor` is wrapped.

Rejected: letting the lease of a cancelled block expire. Each visitor who disconnects would block the name for a ttl.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from ._lease import Lease

PATIENCE_SECONDS = 60.0
"""How long a block keeps its name after a normal end. A task that it has left may wait for ever, as for a queue."""

_PRUNE_AFTER_MIN = 16


def follow(lease: Lease) -> None:
    """Counts the executor calls of the block that begins now."""
    loop = asyncio._get_running_loop()
    if loop is None:
        return

    if not isinstance(loop.run_in_executor, _RunInExecutor):
        loop.run_in_executor = _RunInExecutor(loop.run_in_executor)  # type: ignore[method-assign, assignment]
    _push(lease)


class _Link(NamedTuple):
    """A block in a context. It is never taken out there, because a block can end in another context."""

    lease: weakref.ref[Lease]
    outer: _Link | None
    pushes_until_pruning: int


_innermost: ContextVar[_Link | None] = ContextVar("leasehold_blocks", default=None)


def _open_blocks() -> Iterator[Lease]:
    link = _innermost.get()
    while link is not None:
        if (lease := link.lease()) is not None and not lease._native.is_given_up:
            yield lease
        link = link.outer


def _push(lease: Lease) -> None:
    """Also drops the blocks that have ended. The work for each block is constant on average."""
    outer = _innermost.get()
    pushes = _PRUNE_AFTER_MIN if outer is None else outer.pushes_until_pruning - 1
    if pushes == 0:
        still_open = list(_open_blocks())
        outer, pushes = None, max(len(still_open), _PRUNE_AFTER_MIN)
        for each in still_open:
            outer = _Link(weakref.ref(each), outer, pushes)
    _innermost.set(_Link(weakref.ref(lease), outer, pushes))


class _RunInExecutor:
    """Replaces the method of one event loop."""

    def __init__(self, original: Callable[..., asyncio.Future[Any]]) -> None:
        self._original = original

    def __call__(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        leases = list(_open_blocks())
        if not leases:
            return self._original(executor, func, *args)

        call = _ExecutorCall(leases, executor)
        try:
            call.begin()
            # The loop's own pool is out of reach, so its function is wrapped. A process pool couldn't pickle that.
            if executor is None:
                future = self._original(None, partial(call.run, func), *args)
                future.add_done_callback(call.end_unless_started)
                return future
            return self._original(call, func, *args)
        except BaseException:
            call.end_unless_started()
            raise


class _ExecutorCall:
    """One call, from its submission until it has ended or can no longer begin."""

    def __init__(self, leases: list[Lease], executor: Executor) -> None:
        self._leases = leases
        self._executor = executor
        self._turn = threading.Lock()
        """Taken once: by the start of the call, or by a cancellation or a failure that comes before it."""

    def begin(self) -> None:
        for lease in self._leases:
            lease._native.add_thread()

    def run(self, function: Callable[..., Any], *args: Any) -> Any:
        """Runs in a thread of the loop's own pool."""
        if not self._turn.acquire(blocking=False):
            return None
        try:
            return function(*args)
        finally:
            self._end()

    def submit(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Stands in for the method of the program's executor."""
        future = self._executor.submit(function, *args)
        self._turn.acquire()
        future.add_done_callback(self._end)
        return future

    def end_unless_started(self, *_: object) -> None:
        if self._turn.acquire(blocking=False):
            self._end()

    def _end(self, *_: object) -> None:
        for lease in self._leases:
            lease._native.remove_thread()
