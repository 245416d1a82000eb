"""Distributed locks with fencing tokens.

`Agent` runs a member of the cluster in this process, and `per_host` one for all worker processes of a server.
`connect` uses a cluster that runs elsewhere, and `local` the one of this machine:

    import leasehold

    with leasehold.Agent(discover="app:7100", expect=3, secret_file="/run/secrets/leasehold") as agent:
        with agent.lock("orders.db", ttl=10, blocking_timeout=30) as lease:
            store.append(record, token=lease.token)

Methods whose names begin with `a`, such as `aacquire`, are for asyncio. The others work with threads and with gevent.
All times are in seconds; arguments can also be a `timedelta`. The logger is `leasehold`.

`leasehold.testing` has a cluster for tests.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before it.
"""

from . import _native
from ._agent import Agent
from ._client import Client, aconnect, ainit, alocal, aper_host, connect, init, local, per_host
from ._cluster import Cluster, Election, Tls
from ._errors import (
    AlreadyFormed,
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
from ._peers import Peers
from ._reports import Change, Holder, Leader, Member, NameReport, SetInfo, Waiter, Worker
from ._secret import Secret, Ticket
from ._shards import Recalled, Shard, ShardWorker, shard_of
from ._watch import Observer, Watch

__version__: str = _native.VERSION

__all__ = [
    "Agent",
    "AlreadyFormed",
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
    "Peers",
    "Recalled",
    "Rejected",
    "Secret",
    "SetInfo",
    "Shard",
    "ShardWorker",
    "StaleToken",
    "Ticket",
    "Tls",
    "Unavailable",
    "UnknownEffect",
    "Waiter",
    "Watch",
    "Worker",
    "aconnect",
    "ainit",
    "alocal",
    "aper_host",
    "connect",
    "init",
    "local",
    "per_host",
    "shard_of",
]
