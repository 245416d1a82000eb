"""`Blocks`: the `with` blocks of a lock that have not ended, and which of them an `__exit__` belongs to.

A shared lock object has a lease for each block, and Python doesn't tell `__exit__` which block ends. The thread or task
doesn't tell it either: generators take turns in one thread, FastAPI enters a dependency in one thread and leaves it in
another, and asyncio finishes an abandoned generator in a new task. Releasing the wrong lease would leave running work
without protection.

But `with` and `ExitStack` look up `__exit__` directly before they call `__enter__`, from the same frame, and keep it
until the block ends. So each lookup makes a new `Exit`, and `__enter__` pairs its block with it.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType, MethodType, TracebackType
from typing import TYPE_CHECKING, Any

from . import _native
from ._lease import Lease
from ._owners import Owner
from ._task_guard import TaskGuard

if TYPE_CHECKING:
    from ._lock import Lock


@dataclass(eq=False)
class Block:
    """A `with` block that has not ended."""

    lease: Lease
    guard: TaskGuard | None
    owner: Owner
    is_paired: bool


EndBlock = Callable[[Block | None, "type[BaseException] | None", "_native.Call[None] | None"], Any]
"""Ends a block, given the type of its exception and the release, if that has begun."""

_unpaired_exits: weakref.WeakValueDictionary[int, Exit] = weakref.WeakValueDictionary()
"""The last lookup of each frame, by the frame's id."""


class ExitMethod:
    """The attribute `__exit__` or `__aexit__` of `Lock`."""

    def __init__(self, end_block: EndBlock) -> None:
        self._end_block = end_block

    def __get__(self, lock: Lock | None, owner: type | None = None) -> Any:
        frame = sys._getframe().f_back
        exit_ = _unpaired_exits[id(frame)] = Exit(self._end_block, lock, frame)
        return exit_ if lock is None else MethodType(exit_, lock)


class Exit:
    """One lookup of `__exit__` or `__aexit__`: on a lock by `with`, or on its class by `ExitStack`."""

    __name__ = "__exit__"

    def __init__(self, end_block: EndBlock, lock: Lock | None, frame: FrameType | None) -> None:
        self._end_block = end_block
        self._lock = lock
        self._frame = frame
        self._line = None if frame is None else frame.f_lineno
        self._block: Block | None = None
        self._native: _native.Lease | None = None

    @staticmethod
    def looked_up_for(lock: Lock) -> Exit | None:
        """The exit that belongs to the running `__enter__`, which calls this. `None` if a program calls that itself."""
        frame = sys._getframe(1).f_back
        found = _unpaired_exits.pop(id(frame), None)
        if frame is None or found is None or found._frame is not frame:
            return None
        found._frame = None
        is_with_statement = found._lock is lock and found._line == frame.f_lineno
        return found if is_with_statement or found._lock is None else None

    def pair(self, block: Block) -> None:
        self._block = block
        # An exit of the class can be called with any lock.
        if self._lock is not None:
            self._native = block.lease._native

    @_native.ReleasingMethod.exit
    def __call__(
        self,
        lock: Lock,
        /,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        release: _native.Call[None] | None = None,
    ) -> Any:
        block, self._block, self._native, self._frame = self._block, None, None, None
        if block is not None and lock._blocks.remove(block):
            return self._end_block(block, kind, release)
        return self._end_block(lock._blocks.remove_unpaired(), kind, None)


class Blocks:
    """The open blocks of one lock."""

    def __init__(self) -> None:
        self._open: dict[Block, bool] = {}
        self._unmatched_exits = 0
        # Reentrant, because the garbage collector can finish a generator at any time.
        self._unpaired_lock = threading.RLock()

    def add(self, block: Block, exit_: Exit | None) -> None:
        self._open[block] = True
        if exit_ is not None:
            exit_.pair(block)

    def remove(self, block: Block) -> bool:
        return self._open.pop(block, False)

    def remove_unpaired(self) -> Block | None:
        """The block that ends when a program calls `__exit__` itself: the innermost one of its thread or task, or else
        the only one that was entered in the same way.

        `None` if it can be one of several. Then their leases are released when all of them have ended.
        """
        owner = Owner.current()
        with self._unpaired_lock:
            blocks = list(self._open.copy())
            unpaired = [block for block in blocks if not block.is_paired]
            own = [block for block in unpaired or blocks if block.owner.is_same(owner)]
            if own:
                ended = own[-1]
            elif not unpaired:
                raise RuntimeError("this lock has no block to leave; call `__enter__` first, or use `with`")
            elif len(unpaired) > self._unmatched_exits + 1:
                self._unmatched_exits += 1
                return None
            else:
                ended = unpaired[-1]
            self.remove(ended)
            others = [block for block in unpaired if block is not ended]
            if len(others) <= self._unmatched_exits:
                self._unmatched_exits = 0
                for block in others:
                    self.remove(block)
                    block.lease._native.release(1)
                    if block.guard is not None:
                        block.guard.end()
            return ended
