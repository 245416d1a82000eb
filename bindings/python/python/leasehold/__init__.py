"""Distributed locks with fencing tokens.

`Agent` runs a member of the cluster in this process, and `per_host` one for all worker processes of a server.
`connect` uses a cluster that runs elsewhere, and `local` the one of this machine:

    import leasehold

    with leasehold.Agent(discover="app:7100", expect=3, secret_file="/run/secrets/leasehold") as agent:
        with agent.lock("orders.db", ttl=10, blocking_timeout=30) as lease:
            store.append(record, token=lease.token)

`from_env` lets the environment choose among these. `leasehold.testing` has a cluster for tests.

Arguments:

- A duration is in seconds, or a `timedelta`. A timeout of `math.inf` is no limit.
- Addresses are a list, or a string with commas or spaces between them.
- A path is a string or an `os.PathLike`. As in the CLI, a leading `~` and `$NAME` are expanded, unless the path exists
  as it is written. A relative path keeps its meaning after `os.chdir`.
- Names are compared byte for byte. Outer spaces, invisible characters and a decomposed form get a warning in the log.

Concurrency:

- Methods whose names begin with `a`, such as `aacquire`, are for asyncio, and for anyio with its backend asyncio. A
  waiting task needs no thread. If it is cancelled, it leaves the queue.
- The other methods work with threads and with gevent. Other greenlets run while a greenlet waits. A `gevent.Timeout` or
  a `kill()` ends the wait, or the block and its lease. With eventlet, `connect` raises `Rejected`.
- Ctrl-C interrupts a waiting call, which then leaves the queue.
- In a running event loop, `lost.wait()`, `recalled.wait()`, `agent.stopped()` and `for` over a watch or over shards
  raise `RuntimeError` instead of blocking it. The message says what to `await`.
- On a free-threaded Python, the import turns the GIL on.

Processes:

- A forked child inherits no lease: `check()` raises `LeaseLost`, and every other call raises `Rejected`. The parent
  keeps its leases. The child connects, or starts an agent, itself. Python warns about a fork in a process with threads,
  so fork first, or use the method `spawn` of `multiprocessing`. Clients, locks and leases can't be pickled: send names
  and tokens.
- This package installs no handler for SIGTERM. A process that is killed, or calls `os._exit`, has crashed: its leases
  end after their ttl, and the other agents need a quorum without it. `Cluster.close` describes a normal exit.

Log messages go to the logger `leasehold`. A separate thread calls the handlers, so a handler that blocks costs no
lease. Meanwhile the latest 1,000 messages are kept, and a warning counts the dropped messages. At the exit, the leases
are released first, but `logging` itself then waits for such a handler.

Coming from redis-py, kazoo or filelock:

| there | leasehold |
| --- | --- |
| `client.lock(name, timeout=10)` | `client.lock(name, ttl=10)`, which is renewed without `extend` |
| `lock.acquire(timeout=5)` returns a bool | `lock.acquire(blocking_timeout=5)` returns the lease, or `None` |
| `lock.release()`, `lock.owned()` | `lease.release()`, `lease.owned()` |
| `lock.locked()`, `lock.cancel()`, `@lock` | the same |
| `client.scan_iter("orders/*")` | `client.leases("orders/")` |
| `lock.contenders()` | `client.inspect(name)` |
| `timeout=-1` | `blocking_timeout=math.inf` |

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before it.
"""

from . import _native
from ._agent import Agent
from ._client import Client, aconnect, ainit, alocal, aper_host, connect, init, local, per_host
from ._cluster import Cluster, Tls
from ._election import Election
from ._errors import (
    AlreadyFailed,
    AlreadyFormed,
    AlreadyRan,
    Cancelled,
    Error,
    LeaseLost,
    NotAcquired,
    NothingHappened,
    Rejected,
    SlotMissed,
    StaleToken,
    Unavailable,
    UnknownEffect,
    WriteConflict,
)
from ._fence import Fence
from ._fenced_object import FencedObject
from ._from_env import afrom_env, from_env
from ._lease import Lease, Lost, Recalled
from ._lock import Lock
from ._peers import Peers
from ._reports import Change, Holder, Job, Leader, Member, NameReport, SetInfo, Waiter, Worker
from ._secret import Secret, Ticket
from ._shards import Shard, ShardWorker, shard_of
from ._sql_fence import SqlFence
from ._watch import Observer, Watch

__version__: str = _native.VERSION

__all__ = [
    "Agent",
    "AlreadyFailed",
    "AlreadyFormed",
    "AlreadyRan",
    "Cancelled",
    "Change",
    "Client",
    "Cluster",
    "Election",
    "Error",
    "Fence",
    "FencedObject",
    "Holder",
    "Job",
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
    "SlotMissed",
    "SqlFence",
    "StaleToken",
    "Ticket",
    "Tls",
    "Unavailable",
    "UnknownEffect",
    "Waiter",
    "Watch",
    "Worker",
    "WriteConflict",
    "aconnect",
    "afrom_env",
    "ainit",
    "alocal",
    "aper_host",
    "connect",
    "from_env",
    "init",
    "local",
    "per_host",
    "shard_of",
]
