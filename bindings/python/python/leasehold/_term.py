"""`Term`: the work of a loop under one lease, from the grant to the release.

A term is a block, as that of `with` or `async with`. The library decides how it has ended (`src/lease/terms.rs`).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import logging
import os
import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from . import _events, _native
from ._errors import LeaseLost
from ._lease import Lease
from ._owners import Mode, Owner
from ._signals import ends_program, is_return
from ._task_guard import TaskGuard, is_cancelling

Work = Callable[[Any], Any]
"""A function or a coroutine function that gets a lease."""

own_term: ContextVar[Term | None] = ContextVar("term", default=None)
"""The term whose work runs this code. A close from there can't wait for it."""

_logger = logging.getLogger("leasehold")


class Term:
    def __init__(self, lease: Lease, mode: Mode, on_end: Callable[[Term, _native.TermEnd], None]) -> None:
        self.lease = lease
        self.thread = threading.get_ident()
        """The thread that must run for the term to end."""
        self.ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        # So that no waiter can cancel it.
        self.ended.set_running_or_notify_cancel()

        self._mode = mode
        self._on_end = on_end
        self._pid = os.getpid()
        self._ending = threading.Lock()
        """Taken once, by the first end."""
        self._task: asyncio.Task[None] | None = None
        self._forget_event_loop: Callable[[], object] | None = None
        lease._native.begin_work()

    def run(self, work: Work, hand_over: Callable[[Term, Awaitable[object]], None]) -> None:
        """Calls the work in this thread. If it returns an awaitable, `hand_over` finds an event loop for that."""
        try:
            self._enter()
            result = work(self.lease)
            if inspect.isawaitable(result):
                hand_over(self, result)
                return
            if inspect.isgenerator(result) or inspect.isasyncgen(result):
                raise TypeError("the work has returned a generator, which nobody runs; let it iterate by itself")
        except BaseException as error:
            # The work has forked, and this is the child.
            if self._pid != os.getpid():
                raise
            self._end_after(error)
        else:
            self._end_after(None)

    def start_on(self, loop: asyncio.AbstractEventLoop, begin: Callable[[], Awaitable[object]]) -> None:
        """Awaits the result of `begin` in a new task. Any thread can call this."""

        def create_task() -> None:
            self._task = loop.create_task(self._arun(begin), name=self.lease.name)
            # A task that is cancelled before its first step runs no code.
            self._task.add_done_callback(lambda _: self._end(has_error=True))

        self._forget_event_loop = _events.on_close(loop, lambda: self._end(has_error=True, is_stranded=True))
        loop.call_soon_threadsafe(create_task)

    async def _arun(self, begin: Callable[[], Awaitable[object]]) -> None:
        guard = TaskGuard(self.lease._native)
        try:
            self._enter()
            await begin()
        except BaseException as error:
            # A task that is cancelled from outside, as at the end of `asyncio.run`, has no fault to report.
            was_cancelled = isinstance(error, asyncio.CancelledError) and is_cancelling()
            if guard.end() and isinstance(error, asyncio.CancelledError):
                self._end(has_error=False, is_cut_short=True)
            elif was_cancelled or isinstance(error, GeneratorExit):
                self._end(has_error=True)
            elif ends_program(error):
                self._end(has_error=True)
                raise
            else:
                self._end_after(error)
        else:
            guard.end()
            self._end_after(None)

    def _enter(self) -> None:
        self.thread = threading.get_ident()
        own_term.set(self)
        self.lease._check_at_entry()
        Owner.current().record(self.lease, self._mode, has_block=True)

    def _end_after(self, error: BaseException | None) -> None:
        """Whatever the work has raised ends only this term."""
        is_own_loss = isinstance(error, LeaseLost) and self.lease._native.has_ended()
        has_error = not (error is None or is_return(error) or is_own_loss)
        try:
            if has_error:
                is_cancellation = isinstance(error, asyncio.CancelledError)
                what = "was cancelled, or has awaited a cancelled task" if is_cancellation else "has failed"
                _logger.error("the work under %r %s", self.lease.name, what, exc_info=error)
        finally:
            self._end(has_error=has_error, is_cut_short=is_own_loss)

    def _end(self, *, has_error: bool, is_cut_short: bool = False, is_stranded: bool = False) -> None:
        """Begins the release, and doesn't wait. A task that `is_stranded` in a closed event loop has closed nothing."""
        if self._pid != os.getpid() or not self._ending.acquire(blocking=False):
            return
        if self._forget_event_loop is not None:
            self._forget_event_loop()

        end = self.lease._native.end_work(has_error)
        if is_stranded:
            self.lease._native.abandon()
        else:
            self.lease._release_block(end.exit_code, is_cut_short=is_cut_short)

        # The process may exit as soon as the term has ended, so that comes last.
        self._on_end(self, end)
        self.ended.set_result(None)
