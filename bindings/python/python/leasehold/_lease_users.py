"""`LeaseUsers`: the threads, greenlets and tasks that work under a lease.

Closing an agent or client releases its leases, and so does the end of the process. Neither stops other threads, and the
next holder would work beside them. So a lease that another one uses ends without a release: `check` fails, and the name
stays held until that user gives the lease up, or until it expires. `src/lease.rs` does that.

A user can come at any moment. The closing thread first marks the agent or client, and then reads the users. A new user
first adds itself, and then reads the mark. So at least one of them sees the other.

A new thread that only asks whether the lease is valid gets "no" during a close. That thread does no work under the
lease, so it is no user. A server with a thread for each request can thus hand its lease over while requests arrive.
"""

from __future__ import annotations

import threading
import weakref
from typing import Any

from . import _native
from ._owners import Owner, current_thread, is_running

_PRUNE_AT_MIN = 64


class LeaseUsers:
    """A thread or greenlet uses a lease if it has acquired it, has read its token, or was told that it is valid."""

    def __init__(self, handle: _native.Handle, lease: _native.Lease) -> None:
        self._handle = handle
        self._lease = lease
        self._threads: set[weakref.ref[Any]] = set()
        self._prune_at = _PRUNE_AT_MIN
        self._blocks: list[Owner] = []
        # The callback is no Python code, in which the exception of a signal handler would get lost.
        _all.add(weakref.ref(self, _all.discard))

    def add_acquirer(self, owner: Owner, *, has_block: bool) -> None:
        """Raises `Rejected` and releases the lease if the agent or client is being closed."""
        self._threads.add(owner.thread)
        if has_block:
            self._blocks.append(owner)
        self._lease.accept()

    def add_current_thread(self) -> None:
        """For a thread that may work under the lease without a check, as after it has read the token."""
        if (thread := weakref.ref(current_thread())) not in self._threads:
            self._add(thread)
            self._lease.leave_to_expire_if_closing()

    def add_checking_thread(self) -> None:
        """For a thread that is about to ask whether the lease is valid."""
        if (thread := weakref.ref(current_thread())) in self._threads or self._lease.stop_if_closing():
            return
        self._add(thread)

        # The close may have begun in between, and have missed this thread.
        if self._lease.stop_if_closing():
            self._threads.discard(thread)

    def _add(self, thread: weakref.ref[Any]) -> None:
        self._threads.add(thread)
        if len(self._threads) >= self._prune_at:
            self._threads -= {each for each in self._threads.copy() if each() is None}
            self._prune_at = max(2 * len(self._threads), _PRUNE_AT_MIN)

    def threads(self) -> set[weakref.ref[Any]]:
        """The threads and greenlets that have used the lease."""
        return self._threads.copy()

    def add_block(self) -> None:
        self.add_current_thread()
        self._blocks.append(Owner.current())
        self._lease.leave_to_expire_if_closing()

    def _has_other(self, current: Owner, running: set[threading.Thread], at_exit: bool) -> bool:
        def is_other(thread: Any) -> bool:
            if thread is None or thread is current.thread():
                return False
            return is_running(thread, running)

        def is_in_block(owner: Owner) -> bool:
            if owner.task is None:
                return is_other(owner.thread())
            task = owner.task()
            return task is not None and owner.task != current.task and not task.done() and task.get_loop().is_running()

        # A program can wait for its other threads before it closes. One that still runs is often idle, in a pool.
        threads = (reference() for reference in self._threads.copy())
        has_thread = any(is_other(thread) and (at_exit or getattr(thread, "daemon", True)) for thread in threads)
        return has_thread or any(map(is_in_block, self._blocks.copy()))


_all: set[weakref.ref[LeaseUsers]] = set()


def begin_close(handle: _native.Handle | None) -> list[_native.Lease]:
    """Marks an agent or client as closing, or all of them at the exit. Returns the leases that the close releases."""
    if handle is None:
        _native.begin_close_all()
    else:
        handle.begin_close()
    current, running = Owner.current(), set(threading.enumerate())
    return [
        users._lease
        for reference in _all.copy()
        if (users := reference()) is not None
        and (handle is None or users._handle is handle)
        and not users._lease.has_watchdog
        and not users._has_other(current, running, at_exit=handle is None)
    ]


def has_kept_lease(to_release: list[_native.Lease]) -> bool:
    """Whether the exit has to wait for a valid lease that it doesn't release itself."""
    released = set(to_release)
    leases = (users._lease for reference in _all.copy() if (users := reference()) is not None)
    return any(lease not in released and not lease.has_ended() for lease in leases)
