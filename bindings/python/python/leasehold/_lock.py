"""`Lock`, a request for a lease.

A signal handler or a cancellation can raise an exception anywhere in an acquire, and a traceback keeps local variables
alive. So each way to acquire has one `try` around all of its steps, and gives up its `_Attempt` after any exception.
Python handles no signal between the end of that `try` and the start of the caller's block.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, TypeVar, cast, overload

from . import _events, _held_leases, _native, _orphaned_leases, _unused_locks
from ._arguments import Duration, refuse_keywords, timeout_seconds
from ._blocks import Block, Blocks, Exit, ExitMethod, find_entry
from ._callers import Caller
from ._decorator import under_lock
from ._errors import AlreadyFailed, LeaseLost, NotAcquired
from ._guesses import question, refuse_await
from ._lease import Lease
from ._names import Names
from ._owners import Mode, Owner
from ._task_guard import TaskGuard
from ._yielding import start_testing_waiters

_Function = TypeVar("_Function", bound=Callable[..., Any])

_LEASE_ATTRIBUTES = {
    "release": "release()",
    "arelease": "arelease()",
    "owned": "owned()",
    "check": "check()",
    "extend": "extend()",
    "reacquire": "extend()",
    "token": "token",
}
"""What programs for other libraries look for on a lock, and how a lease spells it."""


def _end_block(
    block: Block | None,
    kind: type[BaseException] | None,
    error: BaseException | None,
    release: _native.Call[None] | None,
) -> None:
    if block is not None:
        block.lease._end_block(kind, error, release)


def _aend_block(
    block: Block | None,
    kind: type[BaseException] | None,
    error: BaseException | None,
    release: _native.Call[None] | None,
) -> Coroutine[Any, Any, None]:
    return _nothing() if block is None else block.lease._aend_block(block.guard, kind, error, release)


async def _nothing() -> None:
    """The end of a block whose lease is released later."""


class Lock:
    """A request for a lease, which can be used any number of times. Made by `lock`, `lock_all` and `lock_any`.

    Use it with `with` or `async with`, as a decorator, or call `acquire`. Each of them gets a lease of its own. So the
    threads, greenlets and asyncio tasks of a process can share a lock, and take turns. A lock is not reentrant: a
    holder that asks for it again waits for itself, and gets a warning; after a timeout, `NotAcquired` names that cause.
    A lock that is dropped without any use gets a warning, too.

    A lease ends with its block, also after an exception, a cancellation or Ctrl-C. A block can end in another thread or
    task, as a dependency of FastAPI does. If the lease is revoked, `check` fails: in an agent at once, and in a client
    from its next renewal on. The next holder waits until the block has ended or the lease has expired.

    A cancellation or a timeout doesn't stop a call of `run_in_executor`, `asyncio.to_thread` or `sync_to_async`. So if
    a block ends before such a call that began in it, `check` fails from then on, but the name and the watchdog stay
    until the call ends. A block that ends without an exception waits a minute at most; then its watchdog is disarmed,
    and its lease expires. To see these calls, the package wraps the event loop's `run_in_executor`. The calls of tasks
    that the block has created count, too. No block sees your own threads, a future in `wrap_future`, a child process,
    or a statement in a database server.

    A generator holds its lease until it is finished or closed. FastAPI's `StreamingResponse` leaves a synchronous
    generator open when the client hangs up, until the garbage collector finds it. Stream from an `async def` generator
    instead.

    If you call `__enter__` and `__exit__` by hand, from different functions, on a shared lock object, the calls can't
    be paired. The leases of those blocks are then held until the last exit, with a warning. To avoid that, use a lock
    object for each block.
    """

    def __init__(
        self,
        handle: _native.Handle,
        names: Names,
        blocking: bool,
        blocking_timeout: Duration | None,
        options: dict[str, Any],
        is_campaign: bool = False,
    ) -> None:
        self._handle = handle
        self._names = names
        self._blocking = blocking
        self._blocking_timeout = blocking_timeout
        self._options = options
        self._mode = Mode(options["shared"], options["permits"])
        self._blocks = Blocks()
        self._waiting: set[_native.Call[_native.Lease]] = set()
        self._note_use = _unused_locks.watch(self, names.first, is_campaign=is_campaign)

    @property
    def name(self) -> str:
        """The name. Of a set, the first in sorted order; of `lock_any`, the first in the list."""
        return self._names.first

    def _with_names(self, names: Names) -> Lock:
        self._note_use()
        return Lock(self._handle, names, self._blocking, self._blocking_timeout, self._options)

    def _as_campaign(self) -> Lock:
        self._note_use()
        return Lock(
            self._handle, self._names, self._blocking, self._blocking_timeout, self._options, is_campaign=True
        )

    def _accept(self, granted: _native.Lease) -> Lease:
        """Hands a grant of this lock to the program."""
        lease = Lease(self._handle, granted)
        lease._is_exclusive = not self._mode.shared and self._mode.permits is None
        granted.accept()
        if callable(test := self._options["yield_to"]):
            start_testing_waiters(granted, test)
        return lease

    def acquire(
        self, blocking: bool | None = None, blocking_timeout: Duration | None = None, **unknown: NoReturn
    ) -> Lease | None:
        """Acquires a lease, and waits for its turn, in FIFO order.

        Returns `None` if the name did not become free within `blocking_timeout` seconds, or if `blocking` is false
        and the name is not free now. The arguments replace those of the lock; `math.inf` is no limit. With
        `cron`, it also returns `None` if the job has run in this slot, but raises `AlreadyFailed` if that run has
        failed, and `SlotMissed` if the slot can't run.

        With a positive timeout, the call ends at most a second after it, also if `blocking` is false or the cluster
        doesn't answer. A free name is granted with any timeout, if the cluster answers in that time. Zero is the same
        as `blocking=False` without a timeout: the cluster has 10 seconds to answer.

        The lease is held until you call its `release` or leave `with lease:`. After a close of the agent or client, it
        expires. If nothing refers to the lease after its thread or task has ended, it stays held, with a warning.

        For a type checker, the result is a `Lease`. With `blocking=False`, `blocking_timeout` or `cron`, and for a
        variable that is annotated as `Lock`, it is `Lease | None`.
        """
        self._note_use()
        refuse_keywords("acquire", unknown)
        refuse_await("acquire")
        attempt = _Attempt(self)
        try:
            attempt.granted = _events.wait(attempt.start(blocking, blocking_timeout, blocks_thread=True))
            return attempt.hold()
        except BaseException as error:
            attempt.give_up()
            if isinstance(error, NotAcquired) and not isinstance(error, AlreadyFailed):
                return None
            raise

    async def aacquire(
        self, blocking: bool | None = None, blocking_timeout: Duration | None = None, **unknown: NoReturn
    ) -> Lease | None:
        """`acquire` for asyncio. If the task is cancelled, it leaves the queue.

        Don't use `asyncio.to_thread(lock.acquire)`: a cancellation doesn't stop that thread, and its lease stays held.
        """
        self._note_use()
        refuse_keywords("aacquire", unknown)
        attempt = _Attempt(self)
        try:
            attempt.granted = await _events.result(attempt.start(blocking, blocking_timeout))
            return attempt.hold()
        except BaseException as error:
            attempt.give_up()
            if isinstance(error, NotAcquired) and not isinstance(error, AlreadyFailed):
                return None
            raise

    def cancel(self) -> int:
        """Ends every wait for this lock object that is under way, and returns how many there were.

        Any thread can call it. The waiting calls leave the queue and raise `Cancelled`. Leases that are held, and later
        calls, are not affected.
        """
        self._note_use()
        return sum(call.cancel() for call in self._waiting.copy())

    @question
    def locked(self) -> bool:
        """Whether any process holds the name, or a part of the set; for `lock_any`, whether all names are held.

        Asks the cluster for each name, so the answer for a set need not be the state of one moment.
        """
        self._note_use()
        return _events.wait(self._handle.is_locked(self._names))

    async def alocked(self) -> bool:
        """`locked` for asyncio."""
        self._note_use()
        return await _events.result(self._handle.is_locked(self._names))

    def __call__(self, function: _Function) -> _Function:
        """Decorates a function, an `async def` or a generator function: each call runs in a block of this lock."""
        self._note_use()
        return cast(_Function, under_lock(self, function))

    def __enter__(self) -> Lease:
        """Acquires a lease. Raises `NotAcquired` if the name did not become free in time."""
        self._note_use()
        entry, attempt = find_entry(self), _Attempt(self)
        try:
            attempt.granted = _events.wait(attempt.start(blocks_thread=True))
            return attempt.enter(entry, is_guarded=False)
        except BaseException:
            attempt.give_up()
            raise

    async def __aenter__(self) -> Lease:
        """Acquires a lease, as `with` does. When the lease is lost, the block is cancelled, and raises `LeaseLost`."""
        self._note_use()
        entry, attempt = find_entry(self), _Attempt(self)
        try:
            attempt.granted = await _events.result(attempt.start())
            return attempt.enter(entry, is_guarded=True)
        except BaseException:
            attempt.give_up()
            raise

    if TYPE_CHECKING:

        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> None:
            """Releases the lease. Raises `LeaseLost` if it was lost, unless the block ends with another exception."""

        async def __aexit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> None:
            """`__exit__` for asyncio."""

    else:
        __exit__ = ExitMethod(_end_block)
        __aexit__ = ExitMethod(_aend_block)

        def __getattr__(self, name: str) -> NoReturn:
            text = f"'Lock' object has no attribute {name!r}"
            if name in _LEASE_ATTRIBUTES:
                text += (
                    "; each acquire has a lease of its own, so keep it with `lease = lock.acquire()` or "
                    f"`with lock as lease:`, and use `lease.{_LEASE_ATTRIBUTES[name]}`"
                )
            raise AttributeError(text)


if TYPE_CHECKING:

    class _BlockingLock(Lock):
        """The type of a lock that waits without a limit, and isn't for a job. Its `acquire()` never returns `None`."""

        @overload
        def acquire(
            self, blocking: Literal[True] | None = None, blocking_timeout: None = None, **unknown: NoReturn
        ) -> Lease: ...
        @overload
        def acquire(
            self, blocking: bool | None = None, blocking_timeout: Duration | None = None, **unknown: NoReturn
        ) -> Lease | None: ...
        def acquire(self, *args: Any, **keywords: Any) -> Any: ...

        @overload
        async def aacquire(
            self, blocking: Literal[True] | None = None, blocking_timeout: None = None, **unknown: NoReturn
        ) -> Lease: ...
        @overload
        async def aacquire(
            self, blocking: bool | None = None, blocking_timeout: Duration | None = None, **unknown: NoReturn
        ) -> Lease | None: ...
        async def aacquire(self, *args: Any, **keywords: Any) -> Any: ...


class _Attempt:
    """One acquire, with everything that it has to undo if it fails or is interrupted."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock
        self._owner = Owner.current()
        self._call: _native.Call[_native.Lease] | None = None
        self.granted: _native.Lease | None = None
        self._lease: Lease | None = None
        self._block: Block | None = None

    def start(
        self,
        blocking: bool | None = None,
        blocking_timeout: Duration | None = None,
        blocks_thread: bool = False,
    ) -> _native.Call[_native.Lease]:
        lock = self._lock
        if blocking is None:
            blocking = lock._blocking
        if blocking_timeout is None:
            blocking_timeout = lock._blocking_timeout
        timeout = timeout_seconds(blocking_timeout)
        if not blocking and timeout is not None and not timeout > 0:
            timeout = None  # As in `acquire(False, -1)`, which the locks of `threading` allow.
        if timeout is not None and timeout < 0:
            raise ValueError(
                f"blocking_timeout is {timeout} seconds; give 0 not to wait, or math.inf for no limit"
            )
        own = self._owner.leases_in_the_way(lock._names, lock._mode, blocks_thread=blocks_thread and blocking)
        self._call = lock._handle.acquire(lock._names, blocking, timeout, lock._options, own)
        lock._waiting.add(self._call)
        return self._call

    def _accept(self, has_block: bool) -> Lease:
        assert self._call is not None and self.granted is not None
        self._lock._waiting.discard(self._call)
        self._lease = self._lock._accept(self.granted)
        self._owner.record(self._lease, self._lock._mode, has_block=has_block)
        return self._lease

    def hold(self) -> Lease:
        """Keeps the lease until it is released."""
        lease = self._accept(has_block=False)
        _held_leases.keep(lease)
        if self._lock._options["renew"]:
            _orphaned_leases.watch(lease, self._owner)
        return lease

    def enter(self, entry: Exit | Caller, is_guarded: bool) -> Lease:
        """Keeps the lease until its block ends."""
        lease = self._accept(has_block=True)
        lease._begin_block(self._owner)
        guard = TaskGuard(lease._native) if is_guarded else None
        self._block = Block(lease, guard, self._owner, entry if isinstance(entry, Caller) else None)
        self._lock._blocks.add(self._block, entry)
        return lease

    def give_up(self) -> None:
        if self.granted is not None:
            with suppress(LeaseLost):  # After a fork.
                self.granted.release(1)
        if self._call is not None:
            self._call.cancel()
            self._lock._waiting.discard(self._call)
        if self._lease is not None:
            _held_leases.forget(self._lease)
        if self._block is not None:
            self._lock._blocks.remove(self._block)
            if self._block.guard is not None:
                self._block.guard.end()
