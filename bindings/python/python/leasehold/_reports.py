"""The reports of agents and clients about leases. `src/reports.rs` has the same fields."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Literal


@dataclass(frozen=True)
class SetInfo:
    """What else a lease or a waiter covers, beside the name under which it is reported."""

    subtree: str | None
    """The root of the subtree through which it covers that name, if it does."""
    size: int
    """The number of its names and subtrees."""
    is_any: bool
    """Whether it is a request for any one of the names."""


def _with_set(fields: dict[str, Any]) -> dict[str, Any]:
    return fields if fields.get("set") is None else {**fields, "set": SetInfo(**fields["set"])}


@dataclass(frozen=True)
class Holder:
    """The holder of a name."""

    agent: str
    """The name of the agent or client."""
    token: int
    """Its fencing token."""
    since: datetime
    """When the lease was granted, by the clock of the leader at that time. Only for display."""
    ttl: float
    """How long the lease lives without a renewal, in seconds."""
    metadata: bytes
    """Data that the holder shows to others."""
    revoked: bool
    """Whether the lease was revoked and will end soon."""
    waiters: int
    """How many agents and clients wait for the name."""
    shared: bool
    """Whether it is a shared lease."""
    permits: int | None
    """The total number of permits, if the lease is one of them."""
    holders: int
    """How many agents and clients hold the name."""
    set: SetInfo | None = None
    """Its set, or `None` if the lease is on one name."""
    waiter_ahead: str | None = None
    """In `NotAcquired`, if the name is free: the earlier waiter that needs it, and that waits for this holder."""
    # Not compared, so that a holder equals one that a program has made without these fields, or has read earlier.
    watchdog: bool | None = field(default=None, compare=False)
    """Whether it has a watchdog, so that a revocation can kill it. `None` if unknown, as for a write guard."""
    expires_in: float | None = field(default=None, compare=False)
    """The seconds until the lease expires, unless it is renewed. Only for display: the holder stops earlier.

    Only `inspect` and `leases` ask the leader for it. It is `None` elsewhere, and if it is unknown.
    """

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Holder:
        since = datetime.fromtimestamp(fields["since"], timezone.utc)
        return cls(**{**_with_set(fields), "since": since})


@dataclass(frozen=True)
class Waiter:
    """An agent or client that waits for a name."""

    agent: str
    """The name of the agent or client."""
    position: int
    """Its position in the queue; 1 is next."""
    ttl: float
    """How long it stays in the queue without a renewal, in seconds."""
    shared: bool
    """Whether it waits for a shared lease."""
    permits: int | None
    """The total number of permits, if it waits for one of them."""
    set: SetInfo | None = None
    """Its set, or `None` if it waits for one name."""
    # Not compared, so that a waiter equals one that a program has made without these fields.
    queued_at: int = field(default=0, compare=False)
    """The log index of its request: the same for all names of a set."""
    metadata: bytes = field(default=b"", compare=False)
    """Data that it shows to others."""

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Waiter:
        return cls(**_with_set(fields))


@dataclass(frozen=True)
class NameReport:
    """The holders and waiters of a name."""

    name: str
    """The name."""
    holders: list[Holder]
    """The holders, the oldest first. At most 1000 are listed."""
    holder_count: int
    """The number of holders."""
    waiters: list[Waiter]
    """The waiters, the next one first. At most 1000 are listed."""
    waiter_count: int
    """The number of waiters."""

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> NameReport:
        holders = [Holder.from_fields(holder) for holder in fields["holders"]]
        waiters = [Waiter.from_fields(waiter) for waiter in fields["waiters"]]
        return cls(**{**fields, "holders": holders, "waiters": waiters})


@dataclass(frozen=True)
class Job:
    """A scheduled job, with its present run, or else its last one. The times are in UTC."""

    name: str
    """The name."""
    slot: datetime | None
    """The time of the schedule that the run is for. `None` for a run from before 0.3.0."""
    next_slot: datetime
    """The next time of the schedule."""
    agent: str
    """The name of the agent or client that runs the job, or ran it."""
    started: datetime
    """When the run began."""
    duration: float | None
    """How many seconds the run took. `None` while it runs."""
    exit_code: int | None
    """0 for a success. `None` while it runs, and if its holder died or lost the lease."""
    failed: bool
    """Whether the last finished run has failed. A run under way doesn't change that."""
    overdue: bool
    """Whether `next_slot` was a minute ago or more: the run hangs, or no process has started the next one."""

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Job:
        names = [name for name in ("slot", "next_slot", "started") if fields[name] is not None]
        times: dict[str, Any] = {name: datetime.fromtimestamp(fields[name], timezone.utc) for name in names}
        return cls(**{**fields, **times})


@dataclass(frozen=True)
class Leader:
    """The leader of an election."""

    agent: str
    """The name of the agent or client."""
    token: int
    """Its fencing token: larger than those of all earlier leaders."""
    proposal: bytes
    """The proposal of its campaign."""


@dataclass(frozen=True)
class Member:
    """A member of the cluster, as the leader sees it."""

    agent: str
    """The name of its agent."""
    node: str
    """Its node id, which differs even between agents with the same name."""
    address: str
    """Its address."""
    role: Literal["leader", "follower", "learner"]
    """Its role. A learner has no vote."""
    last_contact: float | None
    """How many seconds ago it has answered the leader. `None` if it has not answered this leader yet."""
    behind: int
    """How many entries of the leader's log it doesn't have yet."""


@dataclass(frozen=True)
class Worker:
    """A worker of a shard group."""

    id: int
    """Its id, which differs even between workers with the same name."""
    agent: str
    """The name of its agent or client."""
    address: str | None
    """The address that it gave when it joined."""


ChangeKind = Literal[
    "granted",
    "ended",
    "revoked",
    "queued",
    "left_queue",
    "lock_delay_started",
    "lock_delay_ended",
    "current_leases",
    "other",
]


@dataclass(frozen=True)
class Change:
    """A change of a name. Fields that a kind of change doesn't have are `None`."""

    index: int
    """Increases with each command in the cluster. To continue after it, call `watch(..., since=index)`.

    The changes of one command have the same index, such as a release and the grant to the next waiter. If you may have
    stopped between them, continue after `index - 1`; some of them then come again.
    """
    kind: ChangeKind
    """The kind of change. The first can be `current_leases`, and also a later one after a long interruption."""
    name: str | None
    """The name that changed. `None` for `current_leases`."""
    agent: str | None
    """The holder or waiter."""
    token: int | None
    """The fencing token of the lease."""
    metadata: bytes | None
    """Data that the new holder shows to others."""
    reason: str | None
    """Why the lease ended or was revoked."""
    leases: list[tuple[str, Holder]] | None
    """All names that are held, with their holders: only for `current_leases`.

    More than 1000 are read in several steps. Then the list can already show changes that the watch reports after it.
    """
    lagged: bool
    """Whether changes before this one were missed."""
    set: SetInfo | None = None
    """The set of the holder or waiter. A set has one change for each of its names that is watched."""
    cause: Literal["process_ended", "silent"] | None = field(default=None, compare=False)
    """Why the lease or the waiter has expired: its process had ended, or it was silent for a whole ttl.

    `None` for other changes, and if the cluster still had a format from before 0.2.0.
    """

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Change:
        leases = fields["leases"]
        if leases is not None:
            leases = [(name, Holder.from_fields(holder)) for name, holder in leases]
        return cls(**{**_with_set(fields), "leases": leases})
