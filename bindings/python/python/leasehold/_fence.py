"""`Fence`: lets a protected resource reject writers whose lease has ended."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TypeVar

from . import _native
from ._arguments import expanded_path
from ._events import wait
from ._greenlets import waiting_hub
from ._processes import close_after_fork

_T = TypeVar("_T")


def _can_block() -> bool:
    """A greenlet must switch instead. While Python finalizes, a thread that never runs again may have the fence."""
    return waiting_hub() is None and not sys.is_finalizing()


class Fence:
    """Admits a fencing token unless a larger one was admitted before. It belongs to the resource that you protect.

    Without a path, the fence is in memory. With one, it is in this file, and processes can share it. Keep the file
    with the resource. A second file with the suffix `.lock` is used for locking. Several users can share a fence in a
    folder that all of them may write, unless it has the sticky bit, as `/tmp` has.

    Only for exclusive leases: shared leases and permits are held at the same time.
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        path = None if path is None else expanded_path(path)
        self._native = _native.Fence(path) if _can_block() else wait(_native.Fence.start_new(path))
        if path is not None:
            for suffix in ("", ".lock", ".new"):
                close_after_fork(os.path.realpath(path) + suffix)

    def admit(self, token: int) -> None:
        """Admits the token of a write, or raises `StaleToken`. Call it directly before the write."""
        if _can_block():
            self._native.admit(token)
        else:
            wait(self._native.start_admit(token)).end()

    def admit_then(self, token: int, write: Callable[[], _T]) -> _T:
        """Admits the token and calls `write` before another token can be admitted, even in another process.

        `write` must not use the same fence, because it would wait for itself.
        """
        if _can_block():
            return self._native.admit_then(token, write)
        admission = wait(self._native.start_admit(token))
        try:
            return write()
        finally:
            admission.end()

    @property
    def largest(self) -> int | None:
        """The largest admitted token."""
        return self._native.largest() if _can_block() else wait(self._native.start_largest())
