"""What `Client` and `Agent` have in common."""

from __future__ import annotations

import logging
import operator
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, overload

from . import _held_leases, _native
from ._arguments import (
    Duration,
    expanded_path,
    refuse_keywords,
    refuse_secret,
    seconds,
    timeout_seconds,
    working_directory,
)
from ._background import Background
from ._coroutines import begins_even_if_cancelled
from ._election import Election
from ._events import result, wait
from ._events import start as start_events
from ._guesses import refuse_blocking_loop
from ._lease import Lease
from ._lock import Lock
from ._loop import Loop, Singleton, check_work
from ._names import Names, checked_name_type, examine_name
from ._owners import Owner
from ._pickling import explain_refusals
from ._processes import close_at_exit
from ._reports import Holder, Job, Member, NameReport, Waiter
from ._shards import Shard, ShardWorker, checked_count
from ._watch import Watch
from ._yielding import YieldTo, yield_options

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from ._lock import _BlockingLock
    from ._lock_options import _BlockingOptions, _LockOptions

explain_refusals()


@dataclass(frozen=True)
class Tls:
    """Certificates: paths of PEM files, or their contents as `bytes`. `leasehold certs` creates them.

    Files are read again from time to time, so certificates can be replaced without a restart.
    """

    ca: str | os.PathLike[str] | bytes
    """The certificates of the trusted authorities."""
    certificate: str | os.PathLike[str] | bytes
    """This process's certificate."""
    key: str | os.PathLike[str] | bytes
    """Its private key."""

    def __post_init__(self) -> None:
        # No field, so that comparisons and `dataclasses.asdict` see only the arguments.
        vars(self)["_directory"] = working_directory()

    def __getstate__(self) -> dict[str, Any]:
        # A pickle may go to another machine.
        return {name: value for name, value in vars(self).items() if name != "_directory"}

    def __repr__(self) -> str:
        is_text = isinstance(self.key, str) and "-----BEGIN " in self.key
        key = repr(self.key) if isinstance(self.key, str | os.PathLike) and not is_text else "<hidden>"
        return f"Tls(ca={self.ca!r}, certificate={self.certificate!r}, key={key})"

    def _fields(self) -> tuple[Any, Any, Any]:
        directory = vars(self).get("_directory")
        ca, certificate, key = (_pem(field, directory) for field in (self.ca, self.certificate, self.key))
        if not type(ca) is type(certificate) is type(key):
            raise TypeError("Tls has both paths and contents; give three paths, or three contents as bytes")
        return ca, certificate, key


def _pem(field: str | os.PathLike[str] | bytes, directory: str | None) -> str | bytes:
    """A path as `str`, or contents as `bytes`."""
    if isinstance(field, str) and "-----BEGIN " in field:
        # As a path, a private key would appear in the error.
        return field.encode()
    return expanded_path(field, directory) if isinstance(field, str | os.PathLike) else bytes(field)


class Cluster:
    """The leases of a cluster. `Client` and `Agent` have these methods."""

    def __init__(self, handle: _native.Handle) -> None:
        self._handle = handle
        self._background = Background(handle)
        start_events()
        close_at_exit()

    @property
    def name(self) -> str:
        """The name that others see as the holder of this process's leases."""
        return self._handle.name

    @overload
    def lock(self, name: str, **options: Unpack[_BlockingOptions]) -> _BlockingLock: ...
    @overload
    def lock(self, name: str, **options: Unpack[_LockOptions]) -> Lock: ...
    def lock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        metadata: str | bytes = b"",
        shared: bool = False,
        permits: int | None = None,
        lock_delay: Duration = 0.0,
        renew: bool = True,
        hold_at_most: Duration | None = None,
        cron: str | None = None,
        timezone: str | None = None,
        retry_failed: bool = False,
        program: str | None = None,
        watchdog: bool = False,
        ends_with_process: bool = False,
        yield_to: YieldTo = False,
        yield_after: Duration = 1.0,
        **unknown: NoReturn,
    ) -> Lock:
        """A lock on the name. `with`, `async with` and `acquire` get a lease on it. It is also a decorator.

        - `ttl`: after how many seconds without a renewal the name is free. The default is that of the cluster: 10.
        - `blocking`, `blocking_timeout`: whether to wait for the name, and for how many seconds (or `math.inf`).
        - `metadata`: up to 4 KiB that others see beside the holder's name.
        - `shared`: other shared leases can exist at the same time. For the readers of a readers-writer lock.
        - `permits`: so many leases can exist at the same time: a semaphore.
        - `lock_delay`: for how many seconds nobody can acquire the name after its lease has expired.
        - `renew`: whether the lease is renewed in the background. Otherwise call `Lease.extend`, or drop the lease
          and let it expire.
        - `hold_at_most`: for how many seconds the work may go without progress, from the grant and from each call of
          `Lease.extend`. Then the lease is recalled. After 10 more seconds it is lost, and isn't renewed, so that
          another process can go on. Stuck work may wake up later, so add a fence or the watchdog.
        - `cron`: makes it a scheduled job, which many hosts try to run. Each slot, from one time of the schedule to the
          next, runs at most once. Give five fields as in a crontab, or six with the second first. The first acquire in
          a slot gets the lease, and all others get `AlreadyRan`. The run has failed if its `with` block raises an
          exception. Then they get its subclass `AlreadyFailed`. If the slot can't run, they get `SlotMissed`.
        - `timezone`: the IANA name of the zone of `cron`. The default is UTC, never the host's zone. On a host that is
          not in UTC, a lock needs it, unless its schedule has every hour of every day, and each start gets a slot
          of its own.
        - `retry_failed`: with `cron`, a failed run can be repeated in the same slot.
        - `program`: the deadlock group. A request passes the waiting sets that wait for a lease of its group, so that
          they don't deadlock. The default is this agent or client, or the `leasehold run` that has started this
          process. Give threads that work independently different values.
        - `watchdog`: before anybody else gets the lease, the program has given it up, or this process has been killed.
          For storage that checks no tokens, such as an embedded database.
        - `ends_with_process`: on Linux, the lease or the place in the queue ends as soon as this process has ended, if
          an agent of this user runs on this machine. All work under it must be in this process, or be fenced: a child
          process, a process pool or a statement in a database server could overlap with the next holder.
        - `yield_to`: `True` lets any waiter set `Lease.recalled`. A function lets only the waiters do so for which it
          returns true, as in `lambda waiter: site != "main" and waiter.metadata == b"main"`; the release then hands the
          lease to that waiter's agent or client. Accept only better waiters: equals would take turns for ever. The
          function is called once for each waiter, in a thread of its own. An exception is logged, and counts as false.
        - `yield_after`: for how many seconds after the grant no waiter recalls the lease, 1 by default.

        A recall by a waiter is only a request: the lease stays valid, and no task is cancelled. Close the database, and
        leave the block. The recall stays, even if the waiter gives up.

        With a watchdog, a lease without a renewal is lost at about 70 % of its ttl, and SIGKILL follows at about 85 %.
        Only `release`, a successful `transfer` and the end of the block prevent that, so **release a lost lease, too.**
        `close`, garbage collection and the exit don't, and leave the name held. Close the database and join your own
        threads first. Child processes are not killed. An acquire raises `Rejected` outside Linux, in process 1 of a
        container, and with a ttl below 2 seconds.
        """
        refuse_keywords("lock", unknown, has_ttl=True)
        if isinstance(name, (list, tuple, set)):
            raise TypeError("`lock` takes one name; for several, use `lock_all` or `lock_any`")
        examine_name(name)
        options = {
            "ttl": seconds(ttl),
            "metadata": metadata.encode() if isinstance(metadata, str) else metadata,
            "shared": shared,
            "permits": permits,
            "lock_delay": seconds(lock_delay),
            "renew": renew,
            "hold_at_most": seconds(hold_at_most),
            "watchdog": watchdog,
            "ends_with_process": ends_with_process,
            **yield_options(yield_to, yield_after),
            "cron": None if cron is None else checked_name_type(cron, "`cron`"),
            "timezone": None if timezone is None else checked_name_type(timezone, "`timezone`"),
            "retry_failed": retry_failed,
            "program": _program_of_run() if program is None else checked_name_type(program, "`program`"),
        }
        return Lock(self._handle, Names((name,)), blocking, blocking_timeout, options)

    @overload
    def lock_all(
        self,
        names: str | Iterable[str] = (),
        *,
        subtrees: str | Iterable[str] = (),
        **options: Unpack[_BlockingOptions],
    ) -> _BlockingLock: ...
    @overload
    def lock_all(
        self,
        names: str | Iterable[str] = (),
        *,
        subtrees: str | Iterable[str] = (),
        **options: Unpack[_LockOptions],
    ) -> Lock: ...
    def lock_all(
        self,
        names: str | Iterable[str] = (),
        *,
        subtrees: str | Iterable[str] = (),
        **options: Unpack[_LockOptions],
    ) -> Lock:
        """A lock on all of the names and subtrees, up to 1024. Each of its leases has all of them, with one token.

        The subtree `src` covers the name `src`, and all names that begin with `src/`. The lock holds nothing while it
        waits, so programs that hold one such lock at a time can't deadlock. The options are those of `lock`, but an
        acquire raises `Rejected` for `permits`, `lock_delay`, `cron` and `yield_to`, which belong to one name.
        """
        checked = Names.of(names, subtrees)
        return self.lock(checked.first, **options)._with_names(checked)

    @overload
    def lock_any(self, names: str | Iterable[str], **options: Unpack[_BlockingOptions]) -> _BlockingLock: ...
    @overload
    def lock_any(self, names: str | Iterable[str], **options: Unpack[_LockOptions]) -> Lock: ...
    def lock_any(self, names: str | Iterable[str], **options: Unpack[_LockOptions]) -> Lock:
        """A lock on the first free one of the names, or else on the first that becomes free. `Lease.name` says which.

        The options are those of `lock`, but an acquire raises `Rejected` for `cron`.
        """
        checked = Names.of(names, is_any=True)
        return self.lock(checked.first, **options)._with_names(checked)

    def singleton(self, name: str, work: Callable[[Lease], object], **options: Unpack[_LockOptions]) -> None:
        """Runs `work(lease)` in the background whenever this process holds the name. Returns at once.

        Start it in every replica, and one of them works at a time. The work ends when `lease.recalled` is set. The
        options are those of `lock`.

        An `async def` gets a task of the running event loop, and ends with that event loop. Any other function gets a
        new thread for each term, and an awaitable that it returns gets such a task. Without a running event loop, the
        singleton has one of its own. A task is cancelled if its lease is lost.

        After a loss, a return or any exception, the loop releases the lease, and queues again. It logs an exception,
        and then pauses for 1 to 30 seconds, so that another replica takes over. `sys.exit(0)` counts as a return. A new
        term begins only when the last one and its executor calls have ended, and without `yield_to` at most once a
        second. A close or the exit recalls the work, and waits 10 seconds for it. If the cluster refuses the request
        for good, the loop logs that and ends, and `wait` raises it.

        With `cron`, the work runs once in each slot of the schedule, in one of the replicas, and `lease.slot` says for
        which. After an outage or a long run, only the latest slot runs late. Each missed or failed slot is logged. A run
        that finds `lease.recalled` set and then returns was interrupted, and counts as failed.

        While one process writes to a DuckDB file, no other can open it, even to read. With `yield_to`, processes take
        turns, and each keeps the file open until another one waits:

            def write(lease):
                with duckdb.connect("sales.duckdb") as db:
                    db.execute("CREATE TABLE IF NOT EXISTS sales (item TEXT)")
                    while not lease.recalled.wait(0.1):  # in asyncio: `await lease.recalled`
                        db.execute("INSERT INTO sales VALUES ('tea')")
                        lease.check()  # before you report success

            client.singleton("sales.duckdb", write, watchdog=True, yield_to=True)
        """
        check_work(work)
        self._background.start(Loop(self._background, name, Singleton(self.lock(name, **options)), work))

    def shards(
        self,
        group: str,
        count: int,
        work: Callable[[Shard], object] | None = None,
        *,
        ttl: Duration | None = None,
        grace_period: Duration | None = None,
        hold_at_most: Duration | None = None,
        address: str | None = None,
        join_within: Duration | None = None,
        ends_with_process: bool = False,
    ) -> ShardWorker:
        """Joins the group as a worker. The workers divide its `count` shards evenly, and no shard has two owners.

        - `work`: runs in the background for each shard, as that of a `singleton` does, until `shard.recalled` is set.
          An exception is logged, and counts as a failure of the shard. With `work`, this call returns at once. The
          worker joins in the background, and `wait` raises the errors below.
        - `ttl`: after how many seconds the shards of a dead worker move. The default is that of the cluster.
        - `grace_period`: how many seconds the worker has to release a recalled shard, 10 by default. Then it is lost.
        - `hold_at_most`: as for `lock`, with this grace period. A shard that is lost in this way goes to another worker.
        - `address`: text that the others get from `owner_of`, to send requests to this worker.
        - `join_within`: raises `Unavailable` if the cluster doesn't answer for so many seconds. By default, it waits.
        - `ends_with_process`: the shards move as soon as this process has ended. `lock` has the hazards.

        Raises `Rejected` if the other workers have another `count`.

            def consume(shard):
                while not shard.recalled.wait(0.1):  # another worker should have it, or its lease is lost
                    process(shard.index, token=shard.token)

            worker = client.shards("orders", 16, consume)
        """
        options = _join_options(ttl, grace_period, hold_at_most, address, join_within, ends_with_process)
        return self._worker(wait(self._join(group, count, work, options)), work)

    async def ashards(
        self,
        group: str,
        count: int,
        work: Callable[[Shard], object] | None = None,
        *,
        ttl: Duration | None = None,
        grace_period: Duration | None = None,
        hold_at_most: Duration | None = None,
        address: str | None = None,
        join_within: Duration | None = None,
        ends_with_process: bool = False,
    ) -> ShardWorker:
        """`shards` for asyncio."""
        options = _join_options(ttl, grace_period, hold_at_most, address, join_within, ends_with_process)
        return self._worker(await result(self._join(group, count, work, options)), work)

    def _join(self, group: str, count: int, work: object, options: dict[str, Any]) -> _native.Call[_native.ShardWorker]:
        examine_name(group)
        if work is not None:
            check_work(work)
        return self._handle.shards(group, checked_count(count), options | {"has_work": work is not None})

    def _worker(self, native: _native.ShardWorker, work: Callable[[Shard], object] | None) -> ShardWorker:
        worker = ShardWorker(self._handle, native)
        if work is not None:
            self._background.start(Loop(self._background, worker.group, worker, work))
        return worker

    def election(self, name: str) -> Election:
        """The leader election with this name."""
        examine_name(name)
        return Election(self, name)

    def holder(self, name: str) -> Holder | None:
        """The holder of the name, or `None` if it is free. The cluster confirms that the answer is up to date."""
        examine_name(name)
        return _holder(wait(self._handle.holder(name)))

    async def aholder(self, name: str) -> Holder | None:
        """`holder` for asyncio."""
        examine_name(name)
        return _holder(await result(self._handle.holder(name)))

    def is_current(self, name: str, token: int) -> bool:
        """Whether a lease with this token covers the name, and is not revoked. The cluster confirms the answer.

        The lease can end right after the answer. So only a `Fence`, or a check in the storage, prevents a late write.
        """
        examine_name(name)
        return wait(self._handle.is_current(name, _checked_token(token)))

    async def ais_current(self, name: str, token: int) -> bool:
        """`is_current` for asyncio."""
        examine_name(name)
        return await result(self._handle.is_current(name, _checked_token(token)))

    def inspect(self, name: str) -> NameReport:
        """The holders and waiters of the name, and when each lease expires. The cluster confirms the answer."""
        examine_name(name)
        return NameReport.from_fields(wait(self._handle.inspect(name)))

    async def ainspect(self, name: str) -> NameReport:
        """`inspect` for asyncio."""
        examine_name(name)
        return NameReport.from_fields(await result(self._handle.inspect(name)))

    def leases(self, prefix: str = "") -> list[tuple[str, Holder]]:
        """The name and holder of each lease whose name starts with the prefix, in the order of names and tokens.

        More than 1000 leases are read in several steps, so the list need not be the state of one moment.
        """
        examine_name(prefix, is_prefix=True)
        return _leases(wait(self._handle.leases(prefix)))

    async def aleases(self, prefix: str = "") -> list[tuple[str, Holder]]:
        """`leases` for asyncio."""
        examine_name(prefix, is_prefix=True)
        return _leases(await result(self._handle.leases(prefix)))

    def waiters(self, prefix: str = "") -> list[tuple[str, Waiter]]:
        """As `leases`, for the waiters. A set is listed under each of its names, also under the free ones."""
        examine_name(prefix, is_prefix=True)
        return _waiters(wait(self._handle.waiters(prefix)))

    async def awaiters(self, prefix: str = "") -> list[tuple[str, Waiter]]:
        """`waiters` for asyncio."""
        examine_name(prefix, is_prefix=True)
        return _waiters(await result(self._handle.waiters(prefix)))

    def jobs(self, prefix: str = "") -> list[Job]:
        """The scheduled jobs whose names start with the prefix. The cluster knows a job from its first run on."""
        examine_name(prefix, is_prefix=True)
        return [Job.from_fields(job) for job in wait(self._handle.jobs(prefix))]

    async def ajobs(self, prefix: str = "") -> list[Job]:
        """`jobs` for asyncio."""
        examine_name(prefix, is_prefix=True)
        return [Job.from_fields(job) for job in await result(self._handle.jobs(prefix))]

    def watch(
        self, name: str, *, prefix: bool = False, since: int | None = None, current: bool = False
    ) -> Watch:
        """The changes of the name from now on, or after the index `since`.

        - `prefix`: reports the changes of all names that start with `name`.
        - `current`: reports the current leases first.

        A watch may be behind the leader, also for the leases of this process.

            with client.watch("orders/", prefix=True) as changes:  # `changes.close()` ends the loop, from any thread
                for change in changes:
                    print(change.kind, change.name, change.agent)
        """
        examine_name(name, is_prefix=prefix)
        return Watch(self._handle, wait(self._handle.watch(name, prefix, since, current)))

    async def awatch(
        self, name: str, *, prefix: bool = False, since: int | None = None, current: bool = False
    ) -> Watch:
        """`watch` for asyncio."""
        examine_name(name, is_prefix=prefix)
        return Watch(self._handle, await result(self._handle.watch(name, prefix, since, current)))

    def revoke(self, name: str, reason: str) -> int:
        """Revokes every lease on the name, and returns how many there were. The holders' `check` tells the reason.

        Each lease keeps the name until its holder gives it up, or until it expires. A holder with a watchdog is killed,
        unless it gives the lease up in time.

        If it revokes only some of them, it raises `UnknownEffect`, whose message names those and the others.
        """
        examine_name(name)
        return wait(self._handle.revoke(name, reason))

    async def arevoke(self, name: str, reason: str) -> int:
        """`revoke` for asyncio."""
        examine_name(name)
        return await result(self._handle.revoke(name, reason))

    def members(self) -> list[Member]:
        """The members of the cluster, as the leader sees them."""
        return [Member(**member) for member in wait(self._handle.members())]

    async def amembers(self) -> list[Member]:
        """`members` for asyncio."""
        return [Member(**member) for member in await result(self._handle.members())]

    def remove_member(self, member: str | Member) -> None:
        """Removes a member that can't be reached now, instead of waiting until the leader does.

        `member` is one of `members()`, or its agent's name, its address or its node id. Raises `Rejected` if it can
        be reached, or if the cluster could lose its quorum without it. A member that comes back joins again.
        """
        wait(self._handle.remove_member(member.node if isinstance(member, Member) else member))

    async def aremove_member(self, member: str | Member) -> None:
        """`remove_member` for asyncio."""
        await result(self._handle.remove_member(member.node if isinstance(member, Member) else member))

    def wait(self) -> None:
        """Waits for SIGTERM or Ctrl-C, and then closes. It ends a program whose work runs in singletons or shards.

        Only this call handles those signals, and only in the main thread. It also returns after a close. It raises the
        refusal that has ended a singleton or a shard worker, and `Rejected` if the agent has stopped itself. It raises
        `LeaseLost` if work still runs half a ttl after `hold_at_most` has ended its lease. Let that end the process.
        """
        refuse_blocking_loop("`wait()`", "`await cluster.wait_async()`")
        try:
            self._background.end_held_up_loops()
            with self._background.waiting() as end:
                wait(end)
        finally:
            self.close()

    async def wait_async(self) -> None:
        """`wait` for asyncio."""
        try:
            with self._background.waiting() as end:
                await result(end)
        finally:
            await self.aclose()

    def close(self) -> None:
        """Ends all leases of this agent or client, and stops it. An agent with `discover` also hands its vote over.

        `with` does the same. So does the exit of the process, also while its agent joins, and after an exception or
        Ctrl-C. That takes at most 15 seconds. If a disk hangs, the log says so, and the data directory stays locked
        until the write or the process has ended.

        It first recalls the work of singletons and shards, and waits up to 10 seconds for that.

        A close releases nothing, because work may still run. `check` fails and `lost` is set, and then:

        - An open block stays renewed until it ends. The call waits a second for it, but never for a block of its own.
        - A lease of `acquire` expires, unless the program releases it. A watchdog then kills this process.
        - A shard is only recalled, and has its grace period.

        The agent or client finishes its stop after that, in the background. Meanwhile its port and its data directory
        stay in use. A new agent in this process ends that wait, unless a block is open.

        The exit releases the leases that are left, except those with a watchdog, if no other thread or greenlet of the
        program lives.

        After the exit hooks, Python closes unfinished generators and calls `__del__`. The agents and clients are closed
        by then, so a lease raises `LeaseLost`, and an acquire raises `Rejected`. A new client works, but a call that
        waits for 15 seconds raises `Unavailable`.
        """
        self._background.stop()
        wait(self._handle.close(Owner.current().ids(blocks_thread=True)))
        _held_leases.forget_ended()

    @begins_even_if_cancelled
    async def aclose(self) -> None:
        """`close` for asyncio."""
        try:
            await self._background.astop()
        finally:
            stop = self._handle.close(Owner.current().ids())
        await result(stop)
        _held_leases.forget_ended()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()


def _holder(fields: dict[str, Any] | None) -> Holder | None:
    return None if fields is None else Holder.from_fields(fields)


def _leases(leases: list[tuple[str, dict[str, Any]]]) -> list[tuple[str, Holder]]:
    return [(name, Holder.from_fields(holder)) for name, holder in leases]


def _waiters(waiters: list[tuple[str, dict[str, Any]]]) -> list[tuple[str, Waiter]]:
    return [(name, Waiter.from_fields(waiter)) for name, waiter in waiters]


def _program_of_run() -> str | None:
    """The program of the `leasehold run` that has started this process, and that waits for it."""
    return os.environ.get("LEASEHOLD_PROGRAM_ID", "").strip() or None


def _checked_token(token: int) -> int:
    if isinstance(token, str):
        raise TypeError("a token is an int, not a str; convert one from HTTP or the environment with int(token)")
    if not 0 <= operator.index(token) < 2**64:
        raise ValueError(f"{token} is not a token; give the `token` of a lease")
    return token


def _join_options(
    ttl: Duration | None,
    grace_period: Duration | None,
    hold_at_most: Duration | None,
    address: str | None,
    join_within: Duration | None,
    ends_with_process: bool,
) -> dict[str, Any]:
    return {
        "ttl": seconds(ttl),
        "grace_period": seconds(grace_period),
        "hold_at_most": seconds(hold_at_most),
        "address": address,
        "program": _program_of_run(),
        "join_within": timeout_seconds(join_within),
        "ends_with_process": ends_with_process,
    }


def check_name(name: str | None) -> None:
    if name is not None:
        examine_name(refuse_secret(name, "a name"))


def checked_cluster_name(name: str) -> str:
    return refuse_secret(checked_name_type(name, "the cluster name"), "the cluster name")


def warn_of_unknown_variables() -> None:
    for warning in _native.unknown_variables():
        logging.getLogger("leasehold").warning("%s", warning)
