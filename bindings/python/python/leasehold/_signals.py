"""The handlers of `wait` for SIGTERM and Ctrl-C, and how to tell the exception of a signal from that of the work."""

from __future__ import annotations

import inspect
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

_ENDING = (signal.SIGTERM, signal.SIGINT)

_callbacks: list[Callable[[], None]] = []
_earlier_handlers: dict[signal.Signals, Any] = {}
_forking = threading.local()
"""Has the thread's signal mask during a fork."""


@contextmanager
def at_ending_signal(callback: Callable[[], None]) -> Iterator[None]:
    """SIGTERM and Ctrl-C call the function during the block. Python lets only the main thread handle signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    _callbacks.append(callback)
    try:
        for number in _ENDING:
            _earlier_handlers.setdefault(number, signal.getsignal(number))
            signal.signal(number, _handle)
        yield
    finally:
        # A forked child has none.
        if callback in _callbacks:
            _callbacks.remove(callback)
        if not _callbacks:
            _restore_handlers()


def _handle(*_: object) -> None:
    for callback in _callbacks.copy():
        callback()


def _restore_handlers() -> None:
    for number, handler in _earlier_handlers.items():
        if signal.getsignal(number) is _handle:
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
    _earlier_handlers.clear()


def _before_fork() -> None:
    """A signal must wait until the child has its own handlers. Otherwise an early `terminate()` would be lost."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDING) if _earlier_handlers else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    try:
        _callbacks.clear()
        _restore_handlers()
    finally:
        _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)


def is_return(error: BaseException | None) -> bool:
    """Whether the work has ended with `sys.exit(0)`, as a command of click does. A signal handler cuts it short."""
    return isinstance(error, SystemExit) and error.code in (0, None) and not ends_program(error)


def ends_program(error: BaseException) -> bool:
    """Whether a signal has raised it to end the program, in whatever code ran at that moment."""
    if isinstance(error, Exception) or threading.current_thread() is not threading.main_thread():
        return False

    # Python's own handler has no frame.
    if isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        return True

    # Only a signal handler is given the frame that it has interrupted.
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    for caller, frame in pairwise(frames):
        names, rest, _, values = inspect.getargvalues(frame)
        arguments = [values.get(name) for name in names]
        if isinstance(others := values.get(rest or ""), tuple):
            arguments += others
        if any(argument is caller for argument in arguments):
            return True
    return False
