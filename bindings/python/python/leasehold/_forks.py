"""Resets the state of this package in a forked child.

uWSGI forks without calling Python's hooks. So code that uses such state first calls `notice`, which compares
process ids.
"""

from __future__ import annotations

import os
import sys
from _thread import RLock
from collections.abc import Callable

from . import _native

_pid = os.getpid()
_resets: list[Callable[[], None]] = []
_locks: dict[int, RLock] = {}
"""By process id, because a thread of the parent may have held the parent's lock."""


def reset_in_child(reset: Callable[[], None]) -> None:
    """Calls the function once in each forked child: at the fork, or else at the first `notice`."""
    _resets.append(reset)


def notice() -> None:
    """Resets the state if it is that of another process."""
    pid = os.getpid()
    if pid != _pid:
        # The child may have several threads by now. None may go on before the end of the reset.
        with _locks.setdefault(pid, RLock()):
            if pid != _pid:
                _reset()


def is_uwsgi_master() -> bool:
    """Whether uWSGI will fork this process. Without `--master`, that ends when the process becomes the first worker."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return False
    return uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def _reset() -> None:
    global _pid
    for reset in _resets:
        reset()
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_native.after_fork)
    os.register_at_fork(after_in_child=_reset)
