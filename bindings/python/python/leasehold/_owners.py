"""`Owner`: the thread, greenlet or asyncio task that has acquired a lease.

An owner that asks for a lock which it holds waits for itself. `src/own_leases.rs` tells it so.
"""

from __future__ import annotations

import asyncio
import math
import threading
import weakref
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from ._greenlets import current_greenlet
from ._names import NAME_CHARACTERS_MAX, Names

if TYPE_CHECKING:
    from ._lease import Lease

_PRUNE_AFTER_MIN = 64
_UNINDEXED_MAX = 1024
"""A task may make no further request."""
_SAMPLE_SIZE = 8
"""How many of its own leases on one name a request looks at. One is enough, unless it is of another cluster."""
_OUTER_BLOCKS = object()
"""In place of a task, for the `with` blocks outside all tasks."""


def current_thread() -> Any:
    """The thread or greenlet that runs this code."""
    greenlet = current_greenlet()
    return threading.current_thread() if greenlet is None else greenlet


class Mode(NamedTuple):
    """How a lease shares its name."""

    shared: bool
    permits: int | None


class Owner(NamedTuple):
    """The references are weak, so that a lease keeps no thread and no task alive."""

    thread: weakref.ref[Any]
    """The thread or greenlet."""
    task: weakref.ref[asyncio.Task[Any]] | None

    @staticmethod
    def current() -> Owner:
        # `current_task` would raise an error outside an event loop.
        loop = asyncio._get_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        return Owner(weakref.ref(current_thread()), None if task is None else weakref.ref(task))

    def ids(self, *, blocks_thread: bool = False) -> tuple[int, int | None]:
        """For the native half. A call that blocks its thread stands for all tasks of that thread."""
        return id(self.thread()), None if self.task is None or blocks_thread else id(self.task())

    def is_same(self, other: Owner) -> bool:
        # A task can run greenlets, as SQLAlchemy does.
        return self.task == other.task and (self.task is not None or self.thread == other.thread)

    def record(self, lease: Lease, mode: Mode, *, has_block: bool) -> None:
        """Notes that the current owner has acquired the lease."""
        thread = self.thread()
        if (holdings := _holdings.get(thread)) is None:
            holdings = _holdings[thread] = _Holdings()
        task = _OUTER_BLOCKS if has_block and self.task is None else self.task
        holdings.add_later(task, _Holding(weakref.ref(lease), mode))

    def leases_in_the_way(
        self, names: Names, mode: Mode, *, blocks_thread: bool
    ) -> tuple[str, list[int], str] | None:
        """The current owner's description, its tokens and a name, if a queued request would wait for these leases."""
        holdings = _holdings.get(self.thread())
        if holdings is None:
            return None
        holdings.catch_up(None if blocks_thread else (self.task, _OUTER_BLOCKS))
        if holdings.is_empty():
            return None

        tokens: list[int] = []
        common_name = ""
        for part in _parts(names):
            count = len(tokens)
            for name, by_task in holdings.overlapping(part):
                if found := self._tokens_in_the_way(by_task, mode, blocks_thread):
                    tokens += found
                    common_name = name
            if names.is_any and len(tokens) == count:
                return None
        return (self._describe(blocks_thread), tokens, common_name) if tokens else None

    def _tokens_in_the_way(self, by_task: _ByTask, mode: Mode, blocks_thread: bool) -> list[int]:
        """A call that blocks its thread also stops the other tasks of that thread. A `with` block around an event loop
        can't end while a task of that loop waits.
        """
        tasks = list(by_task) if blocks_thread else [self.task, _OUTER_BLOCKS]

        # The cluster reports the oldest holders, so the other tokens would not be compared.
        oldest: list[_Holding] = []
        for task in tasks:
            oldest += _keep_valid(by_task, task, _SAMPLE_SIZE)
            if len(oldest) >= _SAMPLE_SIZE:
                break

        has_same_mode = all(holding.mode == mode for holding in oldest)
        if mode.permits is not None and has_same_mode and _has_fewer_than(mode.permits, by_task, tasks):
            return []
        # A second shared lease waits only behind an exclusive request, and that waits for the first one.
        return [token for holding in oldest if (token := holding.valid_token()) is not None]

    def _describe(self, blocks_thread: bool) -> str:
        task = None if self.task is None or blocks_thread else self.task()
        if task is not None:
            return f"the task {task.get_name()!r}"
        thread = self.thread()
        kind = "thread" if isinstance(thread, threading.Thread) else "greenlet"
        return f"the {kind} {getattr(thread, 'name', thread)!r}"


class _Holding(NamedTuple):
    lease: weakref.ref[Lease]
    mode: Mode

    def valid_token(self) -> int | None:
        lease = self.lease()
        return lease._native.token if lease is not None and lease._native.remaining() > 0 else None


_ByTask = dict[object, list[_Holding]]
_Part = tuple[str, bool]
"""A name, and whether it is the root of a subtree."""


def _parts(names: Names) -> list[_Part]:
    return [(name, False) for name in names.names] + [(root, True) for root in names.subtrees]


def _keep_valid(by_task: _ByTask, task: object, limit: float = math.inf) -> list[_Holding]:
    """The task's oldest valid holdings. Forgets the ended ones among them, so that no request looks at those again."""
    holdings = by_task.get(task, [])
    valid: list[_Holding] = []
    seen = 0
    while seen < len(holdings) and len(valid) < limit:
        if holdings[seen].valid_token() is not None:
            valid.append(holdings[seen])
        seen += 1

    holdings[:seen] = valid
    if not holdings:
        by_task.pop(task, None)
    return valid


def _has_fewer_than(count: int, by_task: _ByTask, tasks: list[object]) -> bool:
    """Whether the tasks have fewer valid holdings. Looks at each holding only if their number can't tell."""
    recorded = 0
    for holdings in filter(None, map(by_task.get, tasks)):
        # Otherwise a task that takes and releases its last permit would always reach the count.
        while holdings and holdings[-1].valid_token() is None:
            holdings.pop()
        recorded += len(holdings)
    return recorded < count or sum(len(_keep_valid(by_task, task)) for task in tasks) < count


def _roots_above(name: str) -> Iterator[str]:
    """`a/b` and `a` for `a/b/c`."""
    while name := name.rpartition("/")[0]:
        yield name


class _Holdings:
    """The leases that one thread or greenlet has acquired. No other one uses this object, so it needs no lock.

    A request looks only at the leases that overlap it, so its cost doesn't grow with the others. Most leases end before
    their owner's next request, so a lease enters the index only then.
    """

    def __init__(self) -> None:
        self._by_part: dict[_Part, _ByTask] = {}
        self._below: dict[str, dict[_Part, _ByTask]] = {}
        """For each root, the entries of `_by_part` that are below it."""
        self._additions_until_pruning = _PRUNE_AFTER_MIN
        self._unindexed: _ByTask = {}
        self._unindexed_count = 0

    def add_later(self, task: object, holding: _Holding) -> None:
        if self._unindexed_count >= _UNINDEXED_MAX:
            self.catch_up(None)
        self._unindexed.setdefault(task, []).append(holding)
        self._unindexed_count += 1
        self._count_addition()

    def catch_up(self, tasks: Iterable[object] | None) -> None:
        """Adds the valid leases of these tasks to the index, or those of all."""
        for task in list(self._unindexed) if tasks is None else tasks:
            for holding in self._unindexed.pop(task, ()):
                self._unindexed_count -= 1
                if (lease := holding.lease()) is not None and holding.valid_token() is not None:
                    for part in _parts(Names(tuple(lease.names), tuple(lease.subtrees))):
                        self.add(part, task, holding)

    def is_empty(self) -> bool:
        """Whether the index is."""
        return not self._by_part

    def overlapping(self, part: _Part) -> Iterator[tuple[str, _ByTask]]:
        """The holdings that have a name in common with the part, each with that name."""
        name, is_subtree = part
        # The call that uses the name refuses these.
        if not isinstance(name, str) or len(name) > NAME_CHARACTERS_MAX:
            return

        for covering in [(name, False), (name, True), *((root, True) for root in _roots_above(name))]:
            if by_task := self._by_part.get(covering):
                yield name, by_task
        if is_subtree:
            for below, by_task in list(self._below.get(name, {}).items()):
                if any(_keep_valid(by_task, task, 1) for task in list(by_task)):
                    yield below[0], by_task
                else:
                    self._remove(below)

    def add(self, part: _Part, task: object, holding: _Holding) -> None:
        if (by_task := self._by_part.get(part)) is None:
            by_task = self._by_part[part] = {}
            for root in _roots_above(part[0]):
                self._below.setdefault(root, {})[part] = by_task
        by_task.setdefault(task, []).append(holding)
        self._count_addition()

    def _count_addition(self) -> None:
        self._additions_until_pruning -= 1
        if self._additions_until_pruning <= 0:
            self._prune()

    def _remove(self, part: _Part) -> None:
        self._by_part.pop(part, None)
        for root in _roots_above(part[0]):
            parts = self._below.get(root, {})
            parts.pop(part, None)
            if not parts:
                self._below.pop(root, None)

    def _prune(self) -> None:
        """Forgets the leases that have ended. The work for each acquire is constant on average."""
        count = 0
        for part, by_task in list(self._by_part.items()):
            count += sum(len(_keep_valid(by_task, task)) for task in list(by_task))
            if not by_task:
                self._remove(part)
        self._additions_until_pruning = max(count, _PRUNE_AFTER_MIN)


_holdings: weakref.WeakKeyDictionary[Any, _Holdings] = weakref.WeakKeyDictionary()
