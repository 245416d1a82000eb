"""Stops the loops at the exit of the process, while Python still works.

Before it calls the functions of `atexit`, Python shuts all executors down, and with them asyncio's lookups. So the work
needs its grace period earlier, in a hook of `threading`. Those hooks run in reverse order, and before Python waits for
the program's other threads.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable
from contextlib import suppress

from ._file_calls import outside_loop

_BEFORE_POOLS = 100
"""A priority among the finalizers of `multiprocessing`, which end its pools and queues."""

_registered_by: int | None = None
"""A process id, because a forked child has no finalizers."""


def stop_first(stop: Callable[[], None]) -> None:
    """Calls the function at the exit, before anything is shut down. It may be called again later."""
    global _registered_by
    if _registered_by != os.getpid():
        _registered_by = os.getpid()
        _register(stop)


@outside_loop
def _register(stop: Callable[[], None]) -> None:
    # For a program whose other threads outlast the main thread.
    atexit.register(stop)

    # Such a thread may also start the first loop. It is too late for a hook of `threading` then.
    with suppress(RuntimeError):
        # The import adds their own hooks, which must come first.
        from concurrent.futures import process, thread
        from multiprocessing import util

        def is_program(other: threading.Thread) -> bool:
            is_executor = other in thread._threads_queues or other in process._threads_wakeups
            return not (other.daemon or is_executor or other is threading.main_thread())

        def stop_unless_program_goes_on() -> None:
            if not any(map(is_program, threading.enumerate())):
                stop()

        threading._register_atexit(stop_unless_program_goes_on)  # type: ignore[attr-defined]

        # A child of `multiprocessing` runs its finalizers before either kind of hook.
        util.Finalize(None, stop, exitpriority=_BEFORE_POOLS)
