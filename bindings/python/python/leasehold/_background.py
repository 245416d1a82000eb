"""`Background`: the loops of one agent or client, their stop, and the wait for the end of the program."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from . import _exit, _forks, _native
from ._errors import Cancelled
from ._signals import at_ending_signal
from ._term import Term, own_term

if TYPE_CHECKING:
    from ._loop import Loop

_GRACE_SECONDS = 10.0
"""How long all closes together wait for recalled work. `wait` closes, and then the `with` around it."""

_logger = logging.getLogger("leasehold")

_running: dict[Background, None] = {}
"""Those with loops or terms. So the garbage collector ends none of them."""
_forks.reset_in_child(_running.clear)


def _stop_all() -> None:
    """All work of the process has the same grace period."""
    running = list(_running)
    for background in running:
        background._recall()
    for background in running:
        background.stop()


class Background:
    def __init__(self, handle: _native.Handle) -> None:
        self._handle = handle
        self._pid = os.getpid()
        self._grace_end: float | None = None
        self._loops: dict[Loop, None] = {}
        self._terms: dict[Term, None] = {}
        self._waits: set[_native.Call[None]] = set()
        self._refusal: Exception | None = None

    @property
    def _is_stopping(self) -> bool:
        return self._grace_end is not None

    def start(self, loop: Loop) -> None:
        _exit.stop_first(_stop_all)
        self._loops[loop] = _running[self] = None
        # Checked after the loop was added, so that a stop in another thread can't miss it.
        if self._is_stopping:
            loop.end()
        else:
            loop.start()

    def remove(self, loop: Loop) -> None:
        self._loops.pop(loop, None)
        self._forget_if_idle()

    def add_term(self, term: Term) -> None:
        self._terms[term] = _running[self] = None
        # Checked after the term was added, for the same reason.
        if self._is_stopping:
            term.lease._native.recall()

    def remove_term(self, term: Term) -> None:
        self._terms.pop(term, None)
        self._forget_if_idle()

    def _forget_if_idle(self) -> None:
        if not self._loops and not self._terms:
            _running.pop(self, None)
            # Another thread may have added one in between.
            if self._loops or self._terms:
                _running[self] = None

    def give_up(self, name: str, refusal: Exception) -> None:
        if not self._is_stopping:
            _logger.error("this process can't get %r, and does no more work under it: %s", name, refusal)
            self.end_waits(refusal)

    def end_waits(self, cause: Exception | None = None) -> None:
        """Ends the present waits. With a cause, it also ends all later ones."""
        if not self._is_stopping:
            self._refusal = self._refusal or cause
        for call in self._waits.copy():
            call.cancel()

    def end_held_up_loops(self) -> None:
        """Ends the loops whose event loop belongs to this thread, which is about to block."""
        for loop in list(self._loops):
            loop.end_if_held_up()

    def _recall(self) -> tuple[list[Term], float]:
        """Ends the loops, and recalls their work. Returns it with its seconds of grace. A forked child has none."""
        if self._pid != os.getpid():
            return [], 0.0

        if self._grace_end is None:
            self._grace_end = time.monotonic() + _GRACE_SECONDS
        for loop in list(self._loops):
            loop.end()

        # Stuck work has had its grace period.
        terms = [term for term in list(self._terms) if not term.lease._native.is_stuck()]
        for term in terms:
            term.lease._native.recall()
        return terms, max(0.0, self._grace_end - time.monotonic())

    def stop(self) -> None:
        """Recalls the work, and waits for it. Work in the caller's own thread can't end meanwhile."""
        terms, left = self._recall()
        if ends := [term.ended for term in terms if term.thread != threading.get_ident()]:
            concurrent.futures.wait(ends, left)

    async def astop(self) -> None:
        terms, left = self._recall()
        if ends := [asyncio.wrap_future(term.ended) for term in terms if term is not own_term.get()]:
            await asyncio.wait(ends, timeout=left)

    @contextmanager
    def waiting(self) -> Iterator[_native.Call[None]]:
        """A call that ends at a close, and that SIGTERM, Ctrl-C and a refusal cancel. Raises that refusal."""
        call = self._handle.ended()
        self._waits.add(call)
        try:
            if self._refusal is not None:
                call.cancel()
            with at_ending_signal(self.end_waits), suppress(Cancelled):
                yield call
        finally:
            self._waits.discard(call)

        if self._refusal is not None:
            raise self._refusal
