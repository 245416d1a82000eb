"""The keyword arguments of a lock, for type checkers."""

from __future__ import annotations

from typing import Literal, TypedDict

from ._arguments import Duration
from ._yielding import YieldTo


class _CampaignOptions(TypedDict, total=False):
    """The keyword arguments of `Election.campaign` that can't make an acquire return `None`."""

    ttl: Duration | None
    watchdog: bool
    ends_with_process: bool
    yield_to: YieldTo
    yield_after: Duration


class _LeaseOptions(_CampaignOptions, total=False):
    """Those of `Cluster.lock`."""

    metadata: str | bytes
    shared: bool
    permits: int | None
    lock_delay: Duration
    renew: bool
    hold_at_most: Duration | None
    retry_failed: bool
    timezone: str | None
    program: str | None


class _LockOptions(_LeaseOptions, total=False):
    """The keyword arguments of `Cluster.lock`."""

    blocking: bool
    blocking_timeout: Duration | None
    cron: str | None


class _BlockingOptions(_LeaseOptions, total=False):
    """Those of a lock that waits until it has a lease."""

    blocking: Literal[True]
    blocking_timeout: None
    cron: None
