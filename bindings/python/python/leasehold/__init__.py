"""Distributed locks with fencing tokens.

`connect` uses a cluster that runs elsewhere, and `Agent` runs a member of the cluster in this process:

    import leasehold

    with leasehold.connect("10.0.0.1:7101,10.0.0.2:7101") as client:
        with client.lock("orders.db", ttl=10, blocking_timeout=30) as lease:
            store.append(record, token=lease.token)

Methods whose names begin with `a`, such as `aacquire`, are for asyncio. The others work with threads and with gevent.
All times are in seconds; arguments can also be a `timedelta`. The logger is `leasehold`.
"""

from . import _native
from ._cluster import Agent, Client, Cluster, Election, Tls, aconnect, connect
from ._errors import (
    AlreadyRan,
    Cancelled,
    Error,
    LeaseLost,
    NotAcquired,
    NothingHappened,
    Rejected,
    StaleToken,
    Unavailable,
    UnknownEffect,
)
from ._fence import Fence
from ._lease import Lease, Lost
from ._lock import Lock
from ._reports import Change, Holder, Leader, Member, NameReport, Waiter
from ._watch import Observer, Watch

__version__: str = _native.VERSION

__all__ = [
    "Agent",
    "AlreadyRan",
    "Cancelled",
    "Change",
    "Client",
    "Cluster",
    "Election",
    "Error",
    "Fence",
    "Holder",
    "Leader",
    "Lease",
    "LeaseLost",
    "Lock",
    "Lost",
    "Member",
    "NameReport",
    "NotAcquired",
    "NothingHappened",
    "Observer",
    "Rejected",
    "StaleToken",
    "Tls",
    "Unavailable",
    "UnknownEffect",
    "Waiter",
    "Watch",
    "aconnect",
    "connect",
]
