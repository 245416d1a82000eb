"""The exceptions. `src/errors.rs` raises them."""

from __future__ import annotations

from typing import Any, Literal

from ._reports import Holder


class Error(Exception):
    """Any error of this package. Its subclasses tell whether the call may have had an effect."""


class NothingHappened(Error):
    """The call had no effect."""


class NotAcquired(NothingHappened):
    """Another process holds the name, and it did not become free in time."""

    holder: Holder | None
    """The holder, if the call did not wait for the name, or if the caller holds the name itself."""

    def __init__(self, message: str, holder: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.holder = None if holder is None else Holder.from_fields(holder)


class AlreadyRan(NotAcquired):
    """The scheduled job (`cron`) has run in this slot, or runs now."""


class AlreadyFailed(AlreadyRan):
    """The job's run of this slot has failed, so its work is not done. Only `retry_failed=True` repeats it."""


class SlotMissed(NothingHappened):
    """The caller can't run this slot of a scheduled job. The message says why, and whether the slot may have run."""


class Cancelled(NothingHappened):
    """`Lock.cancel` has ended the wait for a lease."""


class Unavailable(NothingHappened):
    """The cluster or a store did not answer in time, or other agents are missing. Trying again can help."""


class Rejected(NothingHappened):
    """The same call will fail again: a setting or an argument is wrong, or something has ended."""


class AlreadyFormed(Rejected):
    """`init` has found a cluster, so it has formed none."""


class WriteConflict(Rejected):
    """A `FencedObject` may have content that this handle hasn't seen. Open it again: the lease may still be valid."""


class StaleToken(NothingHappened):
    """A fence has already admitted a larger token. So the lease has ended, and another process has held it since."""


class UnknownEffect(Error):
    """The call may have had its effect, or has had a part of it. The message says which, and what happens next."""


class LeaseLost(Error):
    """The lease has ended. Stop the work that it protects. The message says why it ended."""

    name: str = ""
    """The name of the lease."""
    token: int = 0
    """Its fencing token."""
    reason: Literal[
        "released",
        "renewal_timeout",
        "renewal_rejected",
        "revoked",
        "transferred",
        "clock_went_back",
        "no_progress",
        "cluster_lost",
        "stopped",
        "forked",
        "other",
    ] = "other"
    """Why it ended. `stopped`: the agent or client in this process. Later releases can add reasons."""
