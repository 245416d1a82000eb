"""`TaskGuard`: ends an `async with` block when its lease is lost, and the lease when the block can never end."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from . import _events, _native


class TaskGuard:
    """Cancels the current asyncio task when a lease is lost, as `asyncio.timeout` does after some time."""

    def __init__(self, lease: _native.Lease) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._lease = lease
        self._task = task
        self._cancelling = _cancelling(task)
        self._has_cancelled = False
        self._has_ended = False
        self._key = _events.begin_wait(task.get_loop(), self._cancel_task, self._release_if_stranded)
        lease.notify_loss(self._key)

    def _cancel_task(self) -> None:
        if not self._has_ended and not self._lease.is_given_up:
            self._has_cancelled = True
            self._task.cancel()

    def _release_if_stranded(self) -> None:
        """A task of a closed event loop never leaves its block."""
        if not self._task.done():
            self._lease.abandon()

    def is_in_its_task(self) -> bool:
        """Whether the task that has entered the block runs this code. Another one can finish a generator."""
        try:
            return asyncio.current_task() is self._task
        except RuntimeError:  # No event loop runs in this thread.
            return False

    def end(self) -> bool:
        """Returns whether this guard, and nothing else, has cancelled the current task."""
        self._has_ended = True
        _events.end_wait(self._key)
        if not self._has_cancelled or not self.is_in_its_task():
            return False
        if sys.version_info >= (3, 11):
            self._task.uncancel()
        return _cancelling(self._task) <= self._cancelling


def is_cancelling() -> bool:
    """Whether the current task has been asked to cancel."""
    task = asyncio.current_task()
    return task is not None and _cancelling(task) > 0


def _cancelling(task: asyncio.Task[Any]) -> int:
    """How many requests to cancel the task are pending. Python 3.10 doesn't count them."""
    return task.cancelling() if sys.version_info >= (3, 11) else 0
