"""`BlockThreads`: the calls of `asyncio.to_thread` that run under a lease's block.

A cancellation or a timeout ends the `await`, but not the thread. If the block then released its lease, the next holder
would work beside that thread. So the lease counts these threads, and `src/lease.rs` keeps the name until they end.

Nothing tells afterwards that a task has left a thread behind: a timeout that the block catches leaves no trace. So the
calls are seen when they begin. A context variable has the open blocks, also in the tasks that they create, and the
event loop's method `run_in_executor` is wrapped. The wrapper passes every other call on unchanged.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, NamedTuple

from . import _native

PATIENCE_SECONDS = 60.0
"""How long a lease is renewed for its threads after its block. One of them may wait for ever, as for a queue."""

_PRUNE_AFTER_MIN = 16
_TIMED_WAITS = (asyncio.wait.__code__, asyncio.wait_for.__code__)


class BlockThreads:
    """The calls under one lease."""

    def __init__(self, lease: _native.Lease, task: asyncio.Task[Any]) -> None:
        self._lease = lease
        self._task = weakref.ref(task)
        self._calls: dict[_ThreadCall, bool] = {}
        """For each call that hasn't ended, whether the block's task is known to have waited for it."""

    @classmethod
    def follow(cls, lease: _native.Lease) -> BlockThreads | None:
        """Call it when a block begins, and keep the result as long as the lease. `None` outside an asyncio task."""
        loop = asyncio._get_running_loop()
        if loop is None or (task := asyncio.current_task(loop)) is None:
            return None

        if not isinstance(loop.run_in_executor, _RunInExecutor):
            loop.run_in_executor = _RunInExecutor(loop.run_in_executor)  # type: ignore[method-assign, assignment]
        threads = cls(lease, task)
        _push(threads)
        return threads

    def forget_background_calls(self) -> None:
        """For a block that ends without an exception. A task that it leaves running on purpose doesn't delay it."""
        for call, was_awaited in self._calls.copy().items():
            if not was_awaited and not call.is_abandoned():
                self._remove(call)

    def _add(self, call: _ThreadCall) -> None:
        task = self._task()
        is_awaited = task is not None and (task is call.task or _is_in_timed_wait(task) or _is_wrapped(call.task))
        self._calls[call] = is_awaited
        self._lease.add_thread()

    def _remove(self, call: _ThreadCall) -> None:
        # The call's thread and the event loop can both come here.
        if self._calls.pop(call, None) is not None:
            self._lease.remove_thread()


def _is_in_timed_wait(task: asyncio.Task[Any]) -> bool:
    """`wait`, and `wait_for` around `shield`, give up on another task without cancelling it."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        if getattr(awaited, "cr_code", None) in _TIMED_WAITS:
            return True
        awaited = getattr(awaited, "cr_await", None)
    return False


def _is_wrapped(task: asyncio.Task[Any] | None) -> bool:
    """`shield` and `gather` can end while this task goes on. Only their callbacks show that they wait for it."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return any(getattr(callback, "__module__", None) == "asyncio.tasks" for callback, _ in callbacks)


class _Link(NamedTuple):
    """A block in a context. It is never taken out there, because a block can end in another context."""

    threads: weakref.ref[BlockThreads]
    outer: _Link | None
    pushes_until_pruning: int


_innermost: ContextVar[_Link | None] = ContextVar("leasehold_blocks", default=None)


def _open_blocks() -> Iterator[BlockThreads]:
    link = _innermost.get()
    while link is not None:
        if (threads := link.threads()) is not None and not threads._lease.is_given_up:
            yield threads
        link = link.outer


def _push(threads: BlockThreads) -> None:
    """Also drops the blocks that have ended. The work for each block is constant on average."""
    outer = _innermost.get()
    pushes = _PRUNE_AFTER_MIN if outer is None else outer.pushes_until_pruning - 1
    if pushes == 0:
        still_open = list(_open_blocks())
        outer, pushes = None, max(len(still_open), _PRUNE_AFTER_MIN)
        for each in still_open:
            outer = _Link(weakref.ref(each), outer, pushes)
    _innermost.set(_Link(weakref.ref(threads), outer, pushes))


class _RunInExecutor:
    """Replaces the method of one event loop."""

    def __init__(self, original: Callable[..., asyncio.Future[Any]]) -> None:
        self._original = original

    def __call__(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        # `to_thread` gives `partial(context.run, ...)`. Other calls include asyncio's own, such as `getaddrinfo`.
        is_to_thread = isinstance(func, partial) and isinstance(getattr(func.func, "__self__", None), Context)
        if not is_to_thread or executor is not None or not (blocks := list(_open_blocks())):
            return self._original(executor, func, *args)
        return _ThreadCall(partial(func, *args), blocks).start(partial(self._original, None))


class _ThreadCall:
    """One call of `to_thread`, from its submission until it has ended or can no longer begin."""

    def __init__(self, function: Callable[[], Any], blocks: list[BlockThreads]) -> None:
        self._function = function
        self._blocks = blocks
        self.task = asyncio.current_task()
        self._future: asyncio.Future[Any] | None = None
        self._turn = threading.Lock()
        """Taken once: by the thread that begins, or by a cancellation that comes before it."""

    def start(self, submit: Callable[[Callable[[], Any]], asyncio.Future[Any]]) -> asyncio.Future[Any]:
        try:
            for block in self._blocks:
                block._add(self)
            self._future = submit(self._run)
        except BaseException:
            self._end_unless_begun()
            raise
        self._future.add_done_callback(self._end_unless_begun)
        return self._future

    def is_abandoned(self) -> bool:
        """Whether its task is cancelled. Python 3.10 tells that only once the cancellation has reached the future."""
        is_cancelling = hasattr(self.task, "cancelling") and self.task is not None and self.task.cancelling() > 0
        return is_cancelling or (self._future is not None and self._future.cancelled())

    def _run(self) -> Any:
        if not self._turn.acquire(blocking=False):
            return None
        try:
            return self._function()
        finally:
            self._end()

    def _end_unless_begun(self, *_: object) -> None:
        if self._turn.acquire(blocking=False):
            self._end()

    def _end(self) -> None:
        for block in self._blocks:
            block._remove(self)
