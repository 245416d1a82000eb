"""`OwnEventLoop`: where the coroutines of a loop run if the program has no event loop for them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress


class OwnEventLoop:
    """It lasts from term to term, because work may keep its connections. It has a thread only while it has tasks."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._has_thread = False
        self._has_new_callback = False
        self._is_closing = False

    def use(self, schedule: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        """Runs the event loop until the callback that `schedule` adds, and all tasks, have ended."""
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
            if not self._has_thread:
                threading.Thread(target=self._run, args=(self._loop,), name=self._name, daemon=True).start()
                self._has_thread = True
            schedule(self._loop)
            self._has_new_callback = True

    def close(self) -> None:
        """Closes the event loop when it has no tasks."""
        with self._lock:
            self._is_closing = True
            self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._is_closing and not self._has_thread and self._loop is not None:
            self._loop.close()
            self._loop = None

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        asyncio.set_event_loop(loop)
        while True:
            with self._lock:
                task = next(iter(asyncio.all_tasks(loop)), None)
                if task is None and not self._has_new_callback:
                    self._has_thread = False
                    self._close_if_idle()
                    return
                self._has_new_callback = False

            # Without a task, one round runs the new callbacks.
            if task is None:
                loop.call_soon(loop.stop)
            else:
                task.add_done_callback(lambda _: loop.stop())

            # asyncio passes these on from any task, which keeps them as its result, too.
            with suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()
