"""`Fence`: lets a protected resource reject writers whose lease has ended."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import AsyncContextDecorator, ContextDecorator
from typing import TypeVar

from . import _native
from ._arguments import expanded_path
from ._events import wait
from ._greenlets import waiting_hub
from ._log_limit import LogLimit
from ._processes import close_after_fork

_T = TypeVar("_T")
_PENDING_FUTURES = LogLimit()


def _can_block() -> bool:
    """A greenlet must switch instead. While Python finalizes, a thread that never runs again may have the fence."""
    return waiting_hub() is None and not sys.is_finalizing()


def _runs_later(write: object) -> TypeError:
    return TypeError(
        f"{write!r} gives a coroutine or a generator, which would write outside the fence; give "
        "`admit_then` a plain function that finishes its write, and in asyncio call "
        "`await asyncio.to_thread(fence.admit_then, token, function)`"
    )


def _call_to_end(write: Callable[[], _T]) -> _T:
    """Calls `write`, and refuses a result whose work is still to come. Only the result gives a lambda away."""
    result = write()
    if isinstance(result, Future | asyncio.Future):
        # No error, because the future may be other work that follows a finished write.
        if not result.done():
            _PENDING_FUTURES.warn("%r returns a future that runs outside the fence; if that writes, wait for it", write)
    elif isinstance(result, Coroutine | Generator):
        result.close()
        raise _runs_later(write)
    # `@contextmanager` hides its generator in a `ContextDecorator`.
    elif inspect.isawaitable(result) or isinstance(result, AsyncGenerator | ContextDecorator | AsyncContextDecorator):
        raise _runs_later(write)
    return result


class Fence:
    """Admits a fencing token unless a larger one was admitted before. It belongs to the resource that you protect.

    The fence is in the file at `path`, which its first use creates, and processes can share it. Keep the file with the
    resource. A second file with the suffix `.lock` is used for locking. Several users can share a fence in a folder
    that all of them may write, unless it has the sticky bit, as `/tmp` has.

    Each lease name needs its own fence. Only for exclusive leases: shared leases and permits are held at the same time.

    A call waits while another process writes. A signal ends that wait only if its handler raises, as at Ctrl-C.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        # `None` may come from a variable that is not set.
        if path is None:
            raise TypeError(
                "a fence needs the path of its file, not `None`; for a resource in the memory of this process, "
                "use `Fence.in_memory()`"
            )

        path = expanded_path(path)
        self._open(path)
        for suffix in ("", ".lock", ".new"):
            close_after_fork(os.path.realpath(path) + suffix)

    @classmethod
    def in_memory(cls) -> Fence:
        """A fence for a resource in the memory of this process. It refuses no writer in another process."""
        fence = cls.__new__(cls)
        fence._open(None)
        return fence

    def _open(self, path: str | None) -> None:
        self._native = _native.Fence(path) if _can_block() else wait(_native.Fence.start_new(path))

    def admit(self, token: int) -> None:
        """Admits the token, or raises `StaleToken`. Call it before a new holder's first read.

        It doesn't protect a write that follows it, because the next holder can come in between: use `admit_then`.
        """
        if _can_block():
            self._native.admit(token)
        else:
            wait(self._native.start_admit(token)).end()

    def admit_then(self, token: int, write: Callable[[], _T]) -> _T:
        """Admits the token and calls `write` before another token can be admitted, even in another process.

        The write must be complete when `write` returns, so flush or close your file in it. A coroutine or a generator
        raises `TypeError`. In asyncio, use `await asyncio.to_thread(fence.admit_then, token, write)`.

        `write` must not use the same fence, because it would wait for itself.
        """
        kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
        if any(is_kind(write) for is_kind in kinds):
            raise _runs_later(write)

        if _can_block():
            return self._native.admit_then(token, lambda: _call_to_end(write))
        admission = wait(self._native.start_admit(token))
        try:
            return _call_to_end(write)
        finally:
            admission.end()

    @property
    def largest(self) -> int | None:
        """The largest admitted token."""
        return self._native.largest() if _can_block() else wait(self._native.start_largest())
