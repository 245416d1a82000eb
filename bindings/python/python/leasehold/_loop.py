"""`Loop`: takes one lease after the other from a singleton or a shard worker, and begins a term for each.

The library decides when the next lease comes (`src/lease/terms.rs`), so a loop only waits for a native call. That needs
no thread. An `async def` waits in the event loop that has registered it.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from . import _events, _greenlets, _native
from ._errors import Cancelled, Rejected
from ._lease import Lease
from ._lock import Lock
from ._own_event_loop import OwnEventLoop
from ._shards import ShardWorker
from ._term import Term, Work
from ._watch import _Stream

if TYPE_CHECKING:
    from ._background import Background

_LOOK_SECONDS = 0.1
"""How often a thread looks whether the event loop that it waits for has ended."""


def check_work(work: object) -> None:
    """Refuses what would otherwise fail only in its first term."""
    if inspect.iscoroutine(work):
        work.close()
    if not callable(work) or inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError(f"the work must be a function or an `async def` that takes the lease, not {work!r}")

    # A decorator may add arguments, so its own signature counts. Some built-in functions have none.
    try:
        signature = inspect.signature(work, follow_wrapped=False)
    except ValueError:
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise TypeError(
            f"the work {work!r} can't be called with the lease as its only argument: {error}; "
            "give it one parameter for the lease, and bind any others with a lambda or `functools.partial`"
        ) from None


def _is_async(work: Work) -> bool:
    return inspect.iscoroutinefunction(work) or inspect.iscoroutinefunction(type(work).__call__)


def _stays_blocked(loop: asyncio.AbstractEventLoop | None, seconds: float) -> bool:
    """Waits until the event loop has run a callback, or has ended. True if that takes longer than this time."""
    if loop is None:
        return False

    has_run, deadline = threading.Event(), time.monotonic() + seconds
    with suppress(RuntimeError):  # It is closed.
        loop.call_soon_threadsafe(has_run.set)
    while loop.is_running() and not has_run.wait(_LOOK_SECONDS):
        if time.monotonic() > deadline:
            return True
    return False


class Singleton(_Stream[Lease]):
    """The leases of a lock, each after the term of the one before."""

    def __init__(self, lock: Lock) -> None:
        lock._note_use()
        self._terms = lock._handle.terms(lock._names, lock._options)
        super().__init__(lock._handle, self._terms)
        self._lock = lock
        self._mode = lock._mode

    def _from_fields(self, native: _native.Lease) -> Lease:
        lease = self._lock._accept(native)
        self._terms.begin()
        return lease

    def _note_end(self, end: _native.TermEnd) -> None:
        self._terms.end(end)

    def _stop_iterating(self) -> None:
        self.close()
        self._terms.cancel_grant()


class Loop:
    def __init__(self, background: Background, name: str, leases: Singleton | ShardWorker, work: Work) -> None:
        self.name = name
        self._background = background
        self._leases = leases
        self._work = work
        self._event_loop = asyncio._get_running_loop()
        self._event_loop_thread = threading.get_ident()
        self._own_event_loop = OwnEventLoop(name)
        self._last_event_loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._forget_event_loop: Callable[[], object] | None = None

    def start(self) -> None:
        if self._event_loop is None or not _is_async(self._work):
            self._ask()
        else:
            self._task = self._event_loop.create_task(self._ask_in_task(self._event_loop), name=self.name)
            self._task.add_done_callback(lambda _: self._end_with_event_loop())
            self._forget_event_loop = _events.on_close(self._event_loop, self._end_with_event_loop)

    def end(self) -> None:
        """Takes no more leases. The terms under way go on."""
        self._leases._stop_iterating()
        self._own_event_loop.close()
        if self._forget_event_loop is not None:
            self._forget_event_loop()
        self._background.remove(self)

    def end_if_held_up(self) -> None:
        """For a call that blocks this thread until the program ends, so that its event loop never runs again."""
        if self._task is not None and self._event_loop_thread == threading.get_ident():
            self._end_with_event_loop()

    def _end_with_event_loop(self) -> None:
        if not self._leases._is_closed:
            self.end()
            cause = (
                f"the event loop that has registered {self.name!r} has ended, or has cancelled its task, so this "
                "process does no more work under it; keep that event loop running, as with `await cluster.wait_async()`"
            )
            self._background.end_waits(Rejected(cause))

    def _ask(self) -> None:
        with self._reporting_refusal():
            call = self._leases._fill()
            # Only its own thread can start a greenlet, and one that waits costs little.
            if _greenlets.has_patched_threads():
                self._start_thread(call)
            else:
                _events.call_at_end(call, partial(self._start_thread, call))

    def _start_thread(self, call: _native.Call[bool]) -> None:
        with self._reporting_refusal():
            if self._leases._is_closed:
                raise Cancelled
            threading.Thread(target=self._run_term, args=(call,), name=self.name, daemon=True).start()

    def _run_term(self, call: _native.Call[bool]) -> None:
        """A new thread for each term, so that no broken connection of one term reaches the next."""
        term = None
        with self._reporting_refusal():
            goes_on = _events.wait(call)
            # Work that has returned an awaitable will do so again, so it takes no lease while that can't begin.
            _stays_blocked(self._last_event_loop, math.inf)
            term = self._begin_term(call, goes_on=goes_on)
            self._ask()
        if term is not None:
            threading.current_thread().name = term.lease.name
            term.run(self._work, self._hand_over)

    def _hand_over(self, term: Term, awaitable: Awaitable[object]) -> None:
        def start(loop: asyncio.AbstractEventLoop) -> None:
            self._last_event_loop = loop
            term.start_on(loop, lambda: awaitable)

        # Otherwise the name would stay held for ever, under work that has never begun.
        if _stays_blocked(self._event_loop, term.lease.ttl):
            self._last_event_loop = self._event_loop
            if inspect.iscoroutine(awaitable):
                awaitable.close()
            raise TimeoutError("the event loop that must await the work is blocked; find the call that blocks it")

        if self._event_loop is not None and self._event_loop.is_running():
            start(self._event_loop)
        else:
            self._own_event_loop.use(start)

    async def _ask_in_task(self, event_loop: asyncio.AbstractEventLoop) -> None:
        with self._reporting_refusal():
            while True:
                call = self._leases._fill()
                if term := self._begin_term(call, goes_on=await _events.result(call)):
                    term.start_on(event_loop, partial(self._work, term.lease))

    def _begin_term(self, call: _native.Call[bool], *, goes_on: bool) -> Term | None:
        self._leases._calls.discard(call)
        if not goes_on:
            raise Cancelled

        # An agent that tries to leave accepts no lease, but may go on.
        with suppress(Rejected):
            if element := self._leases._take():
                term = Term(self._leases._from_fields(element[0]), self._leases._mode, self._end_term)
                self._background.add_term(term)
                return term
        return None

    def _end_term(self, term: Term, end: _native.TermEnd) -> None:
        if isinstance(self._leases, Singleton):
            self._leases._note_end(end)
        self._background.remove_term(term)

    @contextmanager
    def _reporting_refusal(self) -> Iterator[None]:
        """No error of the loop itself stays silent (rule L14)."""
        try:
            yield
        except Cancelled:
            self.end()
        except Exception as refusal:
            self.end()
            self._background.give_up(self.name, refusal)
