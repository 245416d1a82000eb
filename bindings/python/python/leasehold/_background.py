"""`Background`: the singletons and shard workers of one agent or client, and the wait for the end of the program.

The library decides when a singleton asks again (`src/lease/terms.rs`). Each term is an ordinary block of a lock.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import inspect
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from . import _native
from ._errors import Cancelled, Error, LeaseLost
from ._lease import Lease
from ._lock import Lock
from ._shards import Shard, ShardWorker

_GRACE_SECONDS = 10.0
"""How long all closes together wait for recalled work. `wait` closes, and then the `with` around it."""

Work = Callable[[Any], Any]
"""A function or a coroutine function that gets a lease."""

_logger = logging.getLogger("leasehold")


def check_work(work: object) -> None:
    if inspect.iscoroutine(work):
        work.close()
    if not callable(work) or inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError(f"the work must be a function or an `async def` that takes the lease, not {work!r}")


def _is_async(work: Work) -> bool:
    return inspect.iscoroutinefunction(work) or inspect.iscoroutinefunction(type(work).__call__)


def _call(work: Work, lease: Lease) -> None:
    if inspect.iscoroutine(result := work(lease)):
        result.close()
        raise TypeError("the work has returned a coroutine, which nobody awaits; give an `async def` instead")


async def _acall(work: Work, lease: Lease) -> None:
    """The work gets a task of its own. Otherwise a cancellation inside it would look like that of its loop."""
    task = asyncio.ensure_future(work(lease))
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.cancel()
        await task
        raise

    if task.cancelled():
        raise RuntimeError("the work was cancelled, or has awaited a cancelled task")
    task.result()


class _Term:
    """One block of work under a lease, from its acquire to its release."""

    def __init__(self) -> None:
        self.lease: Lease | None = None
        self.was_recalled = False
        self.was_interrupted = False
        self.ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        # So that no waiter can cancel it.
        self.ended.set_running_or_notify_cancel()
        self.thread = threading.get_ident()


_own_term: ContextVar[_Term | None] = ContextVar("term", default=None)
"""The term whose work runs this code. A close from there can't wait for it."""


class Background:
    def __init__(self, handle: _native.Handle) -> None:
        self._handle = handle
        self._pid = os.getpid()
        self._grace_end: float | None = None
        self._ends: list[Callable[[], object]] = []
        """Each ends the wait of one loop for its next lease."""
        self._terms: dict[_Term, Lease] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._waits: set[_native.Call[None]] = set()
        self._refusal: Exception | None = None

    @property
    def _is_stopping(self) -> bool:
        return self._grace_end is not None

    def start_singleton(self, lock: Lock, work: Work) -> None:
        terms = lock._as_singleton()
        self._add_loop(lock.cancel)

        def repeat() -> None:
            while not self._is_stopping:
                with self._term(lock.name, terms) as term, lock as lease, self._working(term, lease):
                    _call(work, lease)

        async def arepeat() -> None:
            while not self._is_stopping:
                with self._term(lock.name, terms) as term:
                    async with lock as lease:
                        with self._working(term, lease):
                            await _acall(work, lease)

        self._start(lock.name, arepeat if _is_async(work) else repeat)

    def start_shards(self, worker: ShardWorker, work: Work) -> None:
        self._add_loop(worker._stop_iterating)

        def serve(shard: Shard) -> None:
            with self._term(shard.name) as term, shard, self._working(term, shard):
                _call(work, shard)

        async def aserve(shard: Shard) -> None:
            with self._term(shard.name) as term:
                async with shard:
                    with self._working(term, shard):
                        await _acall(work, shard)

        def hand_out() -> None:
            for shard in worker:
                self._start(shard.name, serve, shard)

        async def ahand_out() -> None:
            try:
                async for shard in worker:
                    self._start(shard.name, aserve, shard)
            except Error as refusal:
                self._give_up(worker.group, refusal)

            # The end of an event loop of its own would cancel the work.
            await self._wait_for([term for term in self._terms.copy() if term.thread == threading.get_ident()])

        self._start(worker.group, ahand_out if _is_async(work) else hand_out)

    def _add_loop(self, end: Callable[[], object]) -> None:
        # Later than the hook that closes the agents and clients, so it runs before that.
        if not self._ends:
            atexit.register(self.stop)
        self._ends.append(end)

    def _start(self, name: str, function: Callable[..., Any], *args: object) -> None:
        """A coroutine gets a task of the running event loop. Without one, it gets a thread, as a function does."""

        def run() -> None:
            with self._reporting_refusal(name):
                function(*args)

        async def arun() -> None:
            with self._reporting_refusal(name):
                await function(*args)

        if not _is_async(function):
            threading.Thread(target=run, name=name, daemon=True).start()
        elif (loop := asyncio._get_running_loop()) is None:
            threading.Thread(target=lambda: asyncio.run(arun()), name=name, daemon=True).start()
        else:
            task = loop.create_task(arun(), name=name)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    @contextmanager
    def _reporting_refusal(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as refusal:
            self._give_up(name, refusal)

    def _give_up(self, name: str, refusal: Exception) -> None:
        if not self._is_stopping:
            _logger.error("this process can't get %r, and does no more work under it: %s", name, refusal)
            self._refusal = self._refusal or refusal
            self._end_waits()

    @contextmanager
    def _term(self, name: str, terms: _native.Terms | None = None) -> Iterator[_Term]:
        """Around a block. Logs a failure of its work. Only an error of the acquire passes."""
        term, has_failed = _Term(), False
        try:
            yield term
        except (Exception, SystemExit) as error:
            if term.lease is None and not isinstance(error, LeaseLost):
                raise
            has_failed = not (isinstance(error, LeaseLost) and (term.was_recalled or term.lease is None))
            if has_failed:
                _logger.exception("the work under %r has failed", name)
        finally:
            # It may log, and the process may exit as soon as the term has ended.
            if terms is not None:
                terms.end(has_failed, term.was_interrupted)
            self._terms.pop(term, None)
            term.ended.set_result(None)

    @contextmanager
    def _working(self, term: _Term, lease: Lease) -> Iterator[None]:
        """Inside that block."""
        term.lease = self._terms[term] = lease
        _own_term.set(term)
        # Checked after the term was added, so that a stop in another thread can't miss it.
        if self._is_stopping:
            lease._native.recall()
        try:
            yield
        finally:
            term.was_recalled = lease.recalled.is_set()
            term.was_interrupted = lease._native.is_interrupted()

    def _recall(self) -> tuple[list[_Term], float]:
        """Ends the loops, and recalls their work. Returns it with its seconds of grace. A forked child has none."""
        if self._pid != os.getpid():
            return [], 0.0

        if self._grace_end is None:
            self._grace_end = time.monotonic() + _GRACE_SECONDS
        if self._ends:
            atexit.unregister(self.stop)
        while self._ends:
            self._ends.pop()()

        terms = self._terms.copy()
        for lease in terms.values():
            lease._native.recall()
        return list(terms), max(0.0, self._grace_end - time.monotonic())

    def stop(self) -> None:
        """Recalls the work, and waits for it. Work in the caller's own thread can't end meanwhile."""
        terms, left = self._recall()
        if ends := [term.ended for term in terms if term.thread != threading.get_ident()]:
            concurrent.futures.wait(ends, left)

    async def astop(self) -> None:
        terms, left = self._recall()
        await self._wait_for([term for term in terms if term is not _own_term.get()], left)

    @staticmethod
    async def _wait_for(terms: list[_Term], timeout: float | None = None) -> None:
        if terms:
            await asyncio.wait([asyncio.wrap_future(term.ended) for term in terms], timeout=timeout)

    def _end_waits(self, *_: object) -> None:
        for call in self._waits.copy():
            call.cancel()

    @contextmanager
    def waiting(self) -> Iterator[_native.Call[None]]:
        """A call that ends at a close, and that SIGTERM, Ctrl-C and a refusal cancel. Raises that refusal."""
        call = self._handle.ended()
        self._waits.add(call)
        # Python lets only the main thread handle signals.
        signals = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
        earlier = {number: signal.signal(number, self._end_waits) for number in signals}
        try:
            if self._refusal is not None:
                call.cancel()
            with suppress(Cancelled):
                yield call
        finally:
            self._waits.discard(call)
            for number, handler in earlier.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)

        if self._refusal is not None:
            raise self._refusal
