"""`Blocks`: the `with` blocks of a lock that have not ended, and which of them an `__exit__` belongs to.

A shared lock object has a lease for each block, and Python doesn't tell `__exit__` which block ends. The thread or task
doesn't tell it either: generators take turns in one thread, FastAPI enters a dependency in one thread and leaves it in
another, and asyncio finishes an abandoned generator in a new task. Releasing the wrong lease would leave running work
without protection.

But `with` and `ExitStack` look up `__exit__` directly before they call `__enter__`, and keep it until the block ends.
So each lookup makes a new `Exit`, and `__enter__` pairs its block with the one of its caller.

Other code looks `__exit__` up when the block ends. If its `Caller` doesn't tell the block either, no lease is released
until all blocks that it can have meant have ended. So a Python that looks up in a new way can only delay a release.
"""

from __future__ import annotations

import opcode
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from types import FrameType, MethodType, TracebackType
from typing import TYPE_CHECKING, Any

from . import _native
from ._callers import ENTER, EXIT, Caller
from ._lease import Lease
from ._log_limit import LogLimit
from ._owners import Owner
from ._task_guard import TaskGuard

_ambiguous_exits = LogLimit()

if TYPE_CHECKING:
    from ._lock import Lock


@dataclass(eq=False)
class Block:
    """A `with` block that has not ended."""

    lease: Lease
    guard: TaskGuard | None
    owner: Owner
    caller: Caller | None
    """`None` if the block is paired with an `Exit`."""


EndBlock = Callable[
    [Block | None, "type[BaseException] | None", BaseException | None, "_native.Call[None] | None"], Any
]
"""Ends a block, given its exception with its type, and the release, if that has begun."""

_unpaired_exits: weakref.WeakValueDictionary[int, Exit] = weakref.WeakValueDictionary()
"""The last lookup of each frame, by the frame's id."""

_WITH_LOOKUPS = ("BEFORE_ASYNC_WITH", "LOAD_SPECIAL")
"""The instructions with which `async with`, and `with` since Python 3.14, look up before another one enters."""
_STACK_ENTRIES = (ExitStack.enter_context.__code__, AsyncExitStack.enter_async_context.__code__)


def _looking_frame(frame: FrameType | None) -> FrameType | None:
    """The frame for which this one looks `__exit__` up. The `ExitStack` of Python 3.15 has helper functions for it."""
    caller = frame
    while caller is not None and caller.f_globals.get("__name__") in ("contextlib", "inspect"):
        if caller.f_code in _STACK_ENTRIES:
            return caller
        caller = caller.f_back
    return frame


def find_entry(lock: Lock) -> Exit | Caller:
    """The exit that belongs to the running `__enter__`, which calls this. Without one, the caller of that."""
    frame = sys._getframe(1).f_back
    found = _unpaired_exits.pop(id(frame), None)
    if frame is not None and found is not None and found.is_for_entry(lock, frame):
        return found
    return Caller.find(frame, ENTER)


class ExitMethod:
    """The attribute `__exit__` or `__aexit__` of `Lock`."""

    def __init__(self, end_block: EndBlock) -> None:
        self._end_block = end_block

    def __get__(self, lock: Lock | None, owner: type | None = None) -> Any:
        frame = _looking_frame(sys._getframe().f_back)
        exit_ = _unpaired_exits[id(frame)] = Exit(self._end_block, lock, frame)
        return exit_ if lock is None else MethodType(exit_, lock)


class Exit:
    """One lookup of `__exit__` or `__aexit__`: on a lock, or on its class as by `ExitStack` before Python 3.15."""

    __name__ = "__exit__"

    def __init__(self, end_block: EndBlock, lock: Lock | None, frame: FrameType | None) -> None:
        self._end_block = end_block
        self._lock = lock
        self._frame = frame
        self._instruction = 0 if frame is None else frame.f_lasti
        self._block: Block | None = None
        self._native: _native.Lease | None = None

    def is_for_entry(self, lock: Lock, frame: FrameType) -> bool:
        """Whether this lookup belongs to the `__enter__` that the frame calls now."""
        looking, self._frame = self._frame, None
        if looking is not frame or (self._lock is not None and self._lock is not lock):
            return False
        # Any other lookup may be for an earlier block. One instruction does both for the `with` of compiled code.
        return (
            self._instruction == frame.f_lasti
            or opcode.opname[frame.f_code.co_code[self._instruction]] in _WITH_LOOKUPS
            or frame.f_code in _STACK_ENTRIES
        )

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
            return self._end_block(block, kind, error, release)
        caller = Caller.find(sys._getframe().f_back, EXIT)
        return self._end_block(lock._blocks.remove_unpaired(caller), kind, error, None)


class Blocks:
    """The open blocks of one lock."""

    def __init__(self) -> None:
        self._open: dict[Block, bool] = {}
        self._unmatched_exits = 0
        self._maybe_ended: set[Block] = set()
        """Each unmatched exit has ended one of these."""
        self._has_warned = False
        # Reentrant, because the garbage collector can finish a generator at any time.
        self._unpaired_lock = threading.RLock()

    def add(self, block: Block, entry: Exit | Caller) -> None:
        self._open[block] = True
        if isinstance(entry, Exit):
            entry.pair(block)

    def remove(self, block: Block) -> bool:
        return self._open.pop(block, False)

    def remove_unpaired(self, caller: Caller) -> Block | None:
        """The block that ends when a program calls `__exit__` itself.

        `None` if it can be one of several. Then their leases are released when all of them have ended.
        """
        with self._unpaired_lock:
            candidates = self._candidates(caller)
            self._maybe_ended.update(candidates)
            self._unmatched_exits += 1
            if len(self._maybe_ended) <= self._unmatched_exits:
                ended = self._maybe_ended
            else:
                ended = set(candidates) if len(candidates) == 1 else set()
            self._unmatched_exits -= len(ended)
            self._maybe_ended = self._maybe_ended - ended
            for block in ended:
                self.remove(block)
        if not ended:
            self._warn_once(candidates[0].lease.name)
            return None
        for block in ended - {candidates[-1]}:
            block.lease._release_block(1)
            if block.guard is not None:
                block.guard.end()
        return candidates[-1]

    def _candidates(self, caller: Caller) -> list[Block]:
        """The blocks that a direct call of `__exit__` can mean, the innermost one last."""
        blocks = list(self._open.copy())
        unpaired = [(block, block.caller) for block in blocks if block.caller is not None]
        if unpaired:
            nested = [block for block, entered in unpaired if caller.nests_with(entered)]
            wrapped = [block for block, entered in unpaired if caller.has_same_wrapper(entered)]
            return nested[-1:] or wrapped or [block for block, _ in unpaired]
        owner = Owner.current()
        own = [block for block in blocks if block.owner.is_same(owner)]
        if not own:
            raise RuntimeError("this lock has no block to leave; call `__enter__` first, or use `with`")
        if len(own) > 1:
            raise RuntimeError(
                "`__exit__` can mean any of several `with` blocks of this lock, so none was left; "
                "to end one early, call `release()` on its lease"
            )
        return own

    def _warn_once(self, name: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _ambiguous_exits.warn(
                "a direct call of `__exit__` can mean any of several blocks of the lock on %r, so their leases are "
                "held until all of them have ended; use a lock object for each block, or `acquire()` and `release()`",
                name,
            )
