"""`Caller`: the code that calls `__enter__` or `__exit__` of a lock itself, without `with` or `ExitStack`."""

from __future__ import annotations

from types import FrameType
from typing import NamedTuple

ENTER = frozenset({"__enter__", "__aenter__"})
EXIT = frozenset({"__exit__", "__aexit__"})


class Caller(NamedTuple):
    """What tells the direct calls of one block from those of another."""

    wrappers: tuple[int, ...]
    """The ids of the context managers that have passed the call on, beginning with the lock's own caller."""
    frame: FrameType | None
    """The call of the function that has entered or left the lock or its outermost wrapper."""
    instruction: int

    @staticmethod
    def find(frame: FrameType | None, methods: frozenset[str]) -> Caller:
        """`frame` has called one of these methods of a lock."""
        wrappers = []
        while frame is not None and frame.f_code.co_name in methods and frame.f_code.co_argcount:
            wrappers.append(id(frame.f_locals.get(frame.f_code.co_varnames[0])))
            frame = frame.f_back
        # A frame keeps its variables alive, such as an object that enters in `__init__` and leaves in `__del__`.
        if frame is None or not _can_leave(frame, has_wrapper=bool(wrappers)):
            return Caller(tuple(wrappers), None, 0)
        return Caller(tuple(wrappers), frame, frame.f_lasti)

    def has_same_wrapper(self, other: Caller) -> bool:
        return bool(self.wrappers) and self.wrappers[:1] == other.wrappers[:1]

    def nests_with(self, other: Caller) -> bool:
        """Whether one call of a function has entered and leaves the same object. Its blocks nest, as those of `with`.

        The loop of a thread pool makes both calls with one instruction, and for any number of jobs.
        """
        is_same_call = self.frame is not None and self.frame is other.frame
        return is_same_call and self.wrappers == other.wrappers and self.instruction != other.instruction


def _can_leave(frame: FrameType, *, has_wrapper: bool) -> bool:
    """Whether the function calls `__exit__` by its name, or may have the wrapper in a `with` statement."""
    names = frame.f_code.co_names
    if frame.f_globals.get("__name__") == "contextlib":
        return False
    return not EXIT.isdisjoint(names) or (has_wrapper and ENTER.isdisjoint(names))
