"""`Owner`: the thread, greenlet or asyncio task that has acquired a lease.

An owner that asks for a lock which it holds waits for itself. `src/own_leases.rs` tells it so.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

from ._greenlets import current_greenlet

if TYPE_CHECKING:
    from ._lease import Lease

_PRUNE_AFTER_MIN = 64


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
        try:
            task = asyncio.current_task()
        except RuntimeError:  # No event loop runs in this thread.
            task = None
        greenlet = current_greenlet()
        thread = threading.current_thread() if greenlet is None else greenlet
        return Owner(weakref.ref(thread), None if task is None else weakref.ref(task))

    def is_same(self, other: Owner) -> bool:
        # A task can run greenlets, as SQLAlchemy does.
        return self.task == other.task and (self.task is not None or self.thread == other.thread)

    def record(self, lease: Lease, mode: Mode, *, has_block: bool) -> None:
        """Notes that the current owner has acquired the lease."""
        holding = _Holding(weakref.ref(lease), mode, has_block)
        _holdings.setdefault(self.thread(), _Holdings()).add(lease.name, self.task, holding)

    def leases_in_the_way(
        self, name: str, mode: Mode, *, blocks_thread: bool
    ) -> tuple[str, list[int]] | None:
        """The current owner's description and the tokens of its leases, if a queued request would wait for them.

        A call that blocks its thread also stops the other tasks of that thread. A `with` block around an event loop
        can't end while a task of that loop waits.
        """
        holdings = _holdings.get(self.thread())
        by_task = {} if holdings is None else holdings.by_name.get(name, {})
        if blocks_thread:
            held = [holding for holdings in list(by_task.values()) for holding in holdings]
        else:
            around_loop = [] if self.task is None else by_task.get(None, [])
            held = by_task.get(self.task, []) + [holding for holding in around_loop if holding.has_block]
        valid = [(token, each.mode) for each in held if (token := each.valid_token()) is not None]
        has_room = mode.permits is not None and len(valid) < mode.permits
        if not valid or (has_room and all(other == mode for _, other in valid)):
            return None
        # A second shared lease waits only behind an exclusive request, and that waits for the first one.
        return self._describe(blocks_thread), [token for token, _ in valid]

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
    has_block: bool

    def valid_token(self) -> int | None:
        lease = self.lease()
        return lease.token if lease is not None and lease.remaining > 0 else None


class _Holdings:
    """The leases that one thread or greenlet has acquired. No other one uses this object, so it needs no lock."""

    def __init__(self) -> None:
        self.by_name: dict[str, dict[object, list[_Holding]]] = {}
        """By name, then by task."""
        self._additions_until_pruning = _PRUNE_AFTER_MIN

    def add(self, name: str, task: object, holding: _Holding) -> None:
        self.by_name.setdefault(name, {}).setdefault(task, []).append(holding)
        self._additions_until_pruning -= 1
        if self._additions_until_pruning <= 0:
            self._prune()

    def _prune(self) -> None:
        """Forgets the leases that have ended. The work for each acquire is constant on average."""
        kept: dict[str, dict[object, list[_Holding]]] = {}
        count = 0
        for name, by_task in list(self.by_name.items()):
            for task, holdings in list(by_task.items()):
                if valid := [holding for holding in holdings if holding.valid_token() is not None]:
                    kept.setdefault(name, {})[task] = valid
                    count += len(valid)
        self.by_name, self._additions_until_pruning = kept, max(count, _PRUNE_AFTER_MIN)


_holdings: weakref.WeakKeyDictionary[Any, _Holdings] = weakref.WeakKeyDictionary()
