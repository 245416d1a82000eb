"""`LeaseUsers`: the threads, greenlets and tasks that work under a lease.

A close of an agent or client, or the end of the process, stops no other thread or task, and the next holder would work
beside them. So it counts as the program's release of a lease only if no other user of that lease still runs. Any other
lease just ends: `check` fails, and the name stays held until the program gives the lease up, or until it expires.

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
from ._owners import Owner, is_running

_PRUNE_AT_MIN = 64


class LeaseUsers:
    """A thread, greenlet or task uses a lease if it has acquired it, entered its block, read its token, or was told
    that it is valid."""

    def __init__(self, handle: _native.Handle, lease: _native.Lease) -> None:
        self._handle = handle
        self._lease = lease
        self._users: set[Owner] = set()
        self._prune_at = _PRUNE_AT_MIN
        # The callback is no Python code, in which the exception of a signal handler would get lost.
        _all.add(weakref.ref(self, _all.discard))

    def add_acquirer(self, owner: Owner) -> None:
        """Raises `Rejected` and releases the lease if the agent or client is being closed."""
        self._users.add(owner)
        self._lease.accept()

    def add_current_thread(self) -> None:
        """For a thread or task that may work under the lease without a check, as after it has read the token."""
        if (user := Owner.current()) not in self._users:
            self._add(user)
            self._lease.leave_to_expire_if_closing()

    def add_checking_thread(self) -> None:
        """For a thread or task that is about to ask whether the lease is valid."""
        if (user := Owner.current()) in self._users or self._lease.stop_if_closing():
            return
        self._add(user)

        # The close may have begun in between, and have missed this user.
        if self._lease.stop_if_closing():
            self._users.discard(user)

    def _add(self, user: Owner) -> None:
        self._users.add(user)
        if len(self._users) < self._prune_at:
            return

        # The thread of a task that has ended stays a user.
        for each in self._users.copy():
            if each.thread() is None:
                self._users.discard(each)
            elif each.task is not None and each.task() is None:
                self._users.add(Owner(each.thread, None))
                self._users.discard(each)
        self._prune_at = max(2 * len(self._users), _PRUNE_AT_MIN)

    def threads(self) -> set[weakref.ref[Any]]:
        """The threads and greenlets that have used the lease."""
        return {user.thread for user in self._users.copy()}

    def add_block(self) -> None:
        self.add_current_thread()
        self._lease.leave_to_expire_if_closing()

    def _has_other(self, current: Owner, running: set[threading.Thread]) -> bool:
        return any(_runs_beside(user, current, running) for user in self._users.copy())


def _runs_beside(user: Owner, current: Owner, running: set[threading.Thread]) -> bool:
    """Whether the user may still work while `current` closes. An idle thread of a pool looks like a busy one."""
    thread = user.thread()
    if thread is not None and thread is not current.thread() and is_running(thread, running):
        return True
    task = None if user.task is None or user.task == current.task else user.task()
    return task is not None and not task.done() and task.get_loop().is_running()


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
        and not users._has_other(current, running)
    ]


def has_kept_lease(to_release: list[_native.Lease]) -> bool:
    """Whether the exit has to wait for a valid lease that it doesn't release itself."""
    released = set(to_release)
    leases = (users._lease for reference in _all.copy() if (users := reference()) is not None)
    return any(lease not in released and not lease.has_ended() for lease in leases)
