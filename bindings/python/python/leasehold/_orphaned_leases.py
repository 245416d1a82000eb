"""Warns of a lease that no code can release any more: its thread or task has ended, and nothing refers to it.

The lease stays held, because work that its thread has started may still run.
"""

from __future__ import annotations

import functools
import logging
import sys
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from . import _greenlets
from ._owners import Owner

if TYPE_CHECKING:
    from ._lease import Lease

_NAMES_SHOWN_MAX = 10

_watched: dict[weakref.ref[Lease], Owner | None] = {}
"""The owner of each lease. A shard has none, because it is passed on to another thread or task."""


class _Sample:
    """Has one reference, as a lease has that only this package keeps."""


_sample = _Sample()


def watch(lease: Lease, owner: Owner | None) -> None:
    """This package must keep exactly one reference to the lease."""
    _watched[weakref.ref(lease)] = owner


def sweep() -> None:
    """Call it regularly. It warns once of each lease."""
    # The count includes temporary references, whose number depends on the version of Python.
    unreferenced = _count_references(weakref.ref(_sample))
    running = functools.cache(lambda: set(threading.enumerate()))
    names = []
    for reference, owner in _watched.copy().items():
        if _count_references(reference) > unreferenced and reference() is not None:
            continue
        lease = reference()
        if lease is None or lease._native.has_ended():
            del _watched[reference]
        elif owner is None or _has_ended(owner, running):
            del _watched[reference]
            names.append(lease.name)
    if names:
        # A handler may block, and every waiting task needs this thread.
        warn = functools.partial(_greenlets.run_beside_program, functools.partial(_warn, names))
        _greenlets.start_real_thread(warn, "leasehold-warning")


def _count_references(reference: weakref.ref[Any]) -> int:
    return sys.getrefcount(reference())


def _has_ended(owner: Owner, running: Callable[[], set[threading.Thread]]) -> bool:
    if owner.task is not None and ((task := owner.task()) is None or task.done()):
        return True
    thread = owner.thread()
    if thread is threading.main_thread():
        return False
    # gevent replaces the class `Thread`, so only an attribute tells a greenlet from a thread.
    return thread is None or (thread.dead if hasattr(thread, "dead") else thread not in running())


def _warn(names: list[str]) -> None:
    logger = logging.getLogger("leasehold")
    for name in names[:_NAMES_SHOWN_MAX]:
        logger.warning(
            "the thread or task with the lease on %r has ended without a release, and nothing refers to the lease; "
            "it stays held, so use `with`, or release it in a `finally`",
            name,
        )
    if len(names) > _NAMES_SHOWN_MAX:
        logger.warning("the threads or tasks of %d more leases have ended, too", len(names) - _NAMES_SHOWN_MAX)
