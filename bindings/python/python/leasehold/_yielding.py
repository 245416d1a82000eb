"""`yield_to`: the options of a lock that yields, and the thread that calls the program's test of a waiter."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Callable
from typing import Any

from . import _events, _native
from ._arguments import Duration, seconds
from ._greenlets import OwnThread
from ._reports import Waiter

YieldTo = bool | Callable[[Waiter], object]


def yield_options(yield_to: YieldTo, yield_after: Duration) -> dict[str, Any]:
    """The options of an acquire for these arguments."""
    if not isinstance(yield_to, bool) and (not callable(yield_to) or inspect.iscoroutinefunction(yield_to)):
        raise TypeError(
            "`yield_to` is True for any waiter, or a plain function that tests a waiter, "
            'such as `lambda waiter: waiter.agent == "replica-0"`'
        )

    holding_time = seconds(yield_after)
    if not isinstance(holding_time, int | float):
        raise TypeError("`yield_after` is a number of seconds or a `timedelta`; leave it out for the default of 1 s")
    if not 0 <= holding_time < math.inf:
        raise ValueError(f"`yield_after` is {yield_after!r}; give a finite time of 0 s or more")

    return {
        "yield_to": yield_to,
        "yield_after": None if yield_to is False else holding_time,
        "tests_waiters": callable(yield_to),
    }


def start_testing_waiters(lease: _native.Lease, test: Callable[[Waiter], object]) -> None:
    """The thread ends with the lease. Under gevent, it is a greenlet."""
    OwnThread(target=_test_waiters, args=(lease, test), name="leasehold-yield", daemon=True).start()


def _test_waiters(lease: _native.Lease, test: Callable[[Waiter], object]) -> None:
    while (fields := _events.wait(lease.next_waiter())) is not None:
        fits = False
        try:
            fits = bool(test(Waiter.from_fields(fields)))
        except Exception:
            logging.getLogger("leasehold").exception(
                "`yield_to` of the lock on %r has failed, so it doesn't yield to %r", lease.name, fields["agent"]
            )
        finally:
            lease.answer_waiter(fits)
