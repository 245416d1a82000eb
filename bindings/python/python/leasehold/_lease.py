"""`Lease`, the right to a name, and the end of a block that has one."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Generator
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import datetime, timedelta, timezone
from types import TracebackType
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from . import _block_threads, _events, _held_leases, _native
from ._arguments import Duration, timeout_seconds
from ._coroutines import begins_even_if_cancelled, with_arguments_from
from ._errors import Error, LeaseLost, Unavailable
from ._guesses import question, refuse_blocking_loop
from ._log_limit import LogLimit
from ._names import examine_name
from ._owners import Owner
from ._signals import is_return
from ._task_guard import TaskGuard

if TYPE_CHECKING:
    from typing_extensions import Self

_unconfirmed_releases = LogLimit()


class Lease:
    """The right to a name. It is renewed in the background until it is released.

    If no renewal succeeds for a whole ttl, the lease is lost. This process knows that by its own clock, before
    another one can acquire the name. A lost lease never becomes valid again.

    `with lease:` and `async with lease:` release it at the end of the block, as those of a `Lock` do.
    """

    _EXIT_CODE_IN_HANDLER = 1

    def __init__(self, handle: _native.Handle, native: _native.Lease) -> None:
        self._native = native  # First, so that the error of `pickle` speaks of a lease.
        self._handle = handle
        self._is_exclusive = True
        self._guards: list[TaskGuard] = []
        self._earlier_error = sys.exc_info()[1]
        """The exception that was being handled at the acquire. It is no failure of the work under the lease."""
        # By a call or by the end of a block. A failed transfer also gives the lease up, but is no release.
        self._was_released = False

    @property
    def name(self) -> str:
        """The name. Of a set, the first in sorted order; after `lock_any`, the name that was granted."""
        return self._native.name

    @property
    def names(self) -> list[str]:
        """All names, sorted, without those that are in one of the `subtrees`."""
        return self._native.names

    @property
    def subtrees(self) -> list[str]:
        """The roots of the subtrees, sorted."""
        return self._native.subtrees

    @property
    def token(self) -> int:
        """The fencing token: larger than those of all earlier leases on the name. Send it with each write."""
        return self._native.token

    @property
    def slot(self) -> datetime | None:
        """With `cron`: the time of the schedule that this run is for, in its zone, also if the run begins late."""
        if self._native.slot is None:
            return None
        seconds, offset, zone = self._native.slot
        slot = datetime.fromtimestamp(seconds, timezone(timedelta(seconds=offset), zone))

        # The library has its own data of the zones. Python's may be missing, or differ.
        try:
            in_zone = slot.astimezone(ZoneInfo(zone))
        except ZoneInfoNotFoundError:
            return slot
        return in_zone if in_zone.utcoffset() == slot.utcoffset() else slot

    @property
    def ttl(self) -> float:
        """How long the lease lives without a renewal, in seconds."""
        return self._native.ttl

    @property
    def remaining(self) -> float:
        """How long the lease is still valid without another renewal, in seconds. Zero if it has ended."""
        return self._native.remaining()

    def check(self) -> None:
        """Raises `LeaseLost` if the lease has ended. Takes about a microsecond, so call it before each write."""
        self._native.check()

    @question
    def owned(self) -> bool:
        """Whether the lease is valid now."""
        try:
            self.check()
        except LeaseLost:
            return False
        return True

    @property
    def lost(self) -> Lost:
        """An event that is set when the lease has ended."""
        return Lost(self._native)

    @property
    def recalled(self) -> Recalled:
        """An event that is set when the work should end: the lease has ended, or its holder is asked to give it back.

        A waiter asks that of a lock with `yield_to`, the group asks it of a shard, and `hold_at_most` of work
        without progress. Then the lease is still valid.

        The run of a scheduled job that finds it set counts as interrupted. If it finishes its work all the same, end it
        with `release(0)`.
        """
        return Recalled(self._native)

    def extend(self) -> None:
        """Renews the lease now, so that it is valid for another ttl.

        That is only necessary with `renew=False`, and to show progress with `hold_at_most`.
        """
        _events.wait(self._native.renew())

    async def aextend(self) -> None:
        """`extend` for asyncio."""
        await _events.result(self._native.renew())

    def release(self, exit_code: int | None = None) -> None:
        """Releases the lease, and waits until the name is free or the next waiter has it.

        `exit_code` is the result of a scheduled job: 0 means success. A shard has failed with any
        other code. By default, the job has failed if an exception is being handled, other than one that was at the
        acquire, or `sys.exit(0)`. It has also failed if it has seen `recalled` set, because it was then interrupted.
        So a release in `finally` records what `with` would record.

        Raises `LeaseLost` if the lease was lost before, and `UnknownEffect` if the cluster did not answer. In both
        cases the release goes on in the background, so the name is free as soon as the cluster has a quorum. A lost
        lease with a lock delay expires instead. Releasing a lease again does nothing.

        If the call is interrupted or cancelled, the release finishes in the background.
        """
        with self._reporting_loss_once():
            _events.wait(self._begin_release(self._exit_code(exit_code)))

    def _exit_code(self, exit_code: int | None = None) -> int | None:
        """The given code, or else that of the exception being handled. With `None`, the library decides."""
        error = sys.exc_info()[1]
        if exit_code is not None or error is None or error is self._earlier_error or is_return(error):
            return exit_code
        return self._EXIT_CODE_IN_HANDLER

    # Another task may run it, as for `asyncio.shield`, and that one handles no exception.
    @with_arguments_from(_exit_code)
    async def arelease(self, exit_code: int | None = None) -> None:
        """`release` for asyncio."""
        with self._reporting_loss_once():
            await _events.result(self._begin_release(exit_code))

    def _reporting_loss_once(self) -> AbstractContextManager[None]:
        """Only the first release of a lost lease raises `LeaseLost`."""
        is_repeated = self._was_released and self._native.is_given_up
        self._was_released = True
        return suppress(LeaseLost) if is_repeated else nullcontext()

    def transfer(self, to: str | None = None) -> None:
        """Hands the lease over to the agent or client with this name, or to the first one that waits for the name.

        No other process can acquire the name in between. Stop the work that the lease protects before you call this.
        Raises `Unavailable` if there is no such waiter. Then this process keeps the lease, as it does after
        `Rejected` for a set or a shard.

        If the call is interrupted or cancelled, the lease ends: it is transferred, or else released. But only a
        successful transfer disarms a watchdog, so release such a lease after any exception.
        """
        if to is not None:
            examine_name(to)
        call = self._native.transfer(to)
        try:
            succeeded = _events.wait(call)
        except BaseException:
            self._end_failed_transfer()
            raise
        self._end_transfer(to, succeeded)

    @begins_even_if_cancelled
    async def atransfer(self, to: str | None = None) -> None:
        """`transfer` for asyncio."""
        if to is not None:
            examine_name(to)
        call = self._native.transfer(to)
        try:
            succeeded = await _events.result(call)
        except BaseException:
            self._end_failed_transfer()
            raise
        self._end_transfer(to, succeeded)

    def _end_failed_transfer(self) -> None:
        # A release would disarm the watchdog, which only the program may do.
        if not self._native.has_watchdog:
            self._begin_release(1)

    def _end_transfer(self, to: str | None, succeeded: bool) -> None:
        if succeeded:
            _held_leases.forget(self)
            return
        waiter = "no process waits" if to is None else f"{to} doesn't wait"
        raise Unavailable(f"{waiter} for {self.name!r}, so this process keeps the lease")

    def _begin_release(self, exit_code: int | None) -> _native.Call[None]:
        call = self._native.release(exit_code)
        _held_leases.forget(self)
        return call

    @_native.ReleasingMethod.enter
    def __enter__(self) -> Self:
        """Raises `LeaseLost` if the lease has ended. A watchdog then stays armed until `release`."""
        self._check_at_entry()
        return self

    @_native.ReleasingMethod.exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        release: _native.Call[None] | None = None,
    ) -> None:
        """Releases the lease. Raises `LeaseLost` if it was lost, unless the block ends with another exception."""
        self._end_block(kind, error, release)

    async def __aenter__(self) -> Self:
        """As `with`. When the lease is lost, the block is cancelled, and raises `LeaseLost`."""
        try:
            self._check_at_entry()
            self._guards.append(TaskGuard(self._native))
        except BaseException:
            self._native.abandon()
            _held_leases.forget(self)
            raise
        return self

    @_native.ReleasingMethod.exit
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        release: _native.Call[None] | None = None,
    ) -> None:
        """Releases the lease. Raises `LeaseLost` if it was lost, unless the block ends with another exception."""
        await self._aend_block(self._guards.pop() if self._guards else None, kind, error, release)

    def _check_at_entry(self) -> None:
        try:
            self._native.check()
        except LeaseLost:
            _held_leases.forget(self)
            raise
        self._begin_block(Owner.current())

    def _begin_block(self, owner: Owner) -> None:
        self._native.begin_block(owner.ids())
        _block_threads.follow(self)

    def _release_block(self, exit_code: int | None, *, is_cut_short: bool = False) -> _native.Call[None]:
        """Begins the release, or leaves it to the end of the block's executor calls.

        `is_cut_short` says that a stop or a loss has raised in the block, which gives no exit code.
        """
        return self._native.end_block(exit_code, is_cut_short or bool(exit_code), _block_threads.PATIENCE_SECONDS)

    def _end_block(
        self, kind: type[BaseException] | None, error: BaseException | None, release: _native.Call[None] | None
    ) -> None:
        """`error` is the block's exception, `kind` its type, and `release` the release if it has begun."""
        self._was_released = True
        _held_leases.forget(self)
        try:
            _events.wait(release or self._release_block(_exit_code_of_block(kind, error)))
        except LeaseLost:
            if kind is None:
                raise
        except Error as unconfirmed:
            _log_unconfirmed(unconfirmed)

    @begins_even_if_cancelled
    async def _aend_block(
        self,
        guard: TaskGuard | None,
        kind: type[BaseException] | None,
        error: BaseException | None,
        release: _native.Call[None] | None,
    ) -> None:
        self._was_released = True
        _held_leases.forget(self)
        try:
            # The guard ends last. After an interruption before the release, nothing else would end the lease.
            try:
                release = release or self._release_block(_exit_code_of_block(kind, error))
            finally:
                was_cancelled_by_guard = guard is not None and guard.end() and kind is asyncio.CancelledError

            # A coroutine that is closed from outside, as by the garbage collector, can't wait any more.
            if kind is not GeneratorExit or (guard is not None and guard.is_in_its_task()):
                await _events.result(release)
        except LeaseLost:
            if kind is None or was_cancelled_by_guard:
                raise
        except Error as unconfirmed:
            _log_unconfirmed(unconfirmed)

    def __repr__(self) -> str:
        return f"<leasehold.Lease {self.name!r} token={self._native.token} owned={self._native.remaining() > 0}>"


def _exit_code_of_block(kind: type[BaseException] | None, error: BaseException | None) -> int | None:
    return None if kind is None or is_return(error) else 1


def _log_unconfirmed(error: Error) -> None:
    """The work in the block has ended under a valid lease, so an unconfirmed release is no failure of that work."""
    _unconfirmed_releases.warn("%s", " ".join(line.strip() for line in str(error).splitlines()))


def _refuse_waiting_in_loop(event: str, timeout: Duration | None, has_come: bool) -> None:
    limit = timeout_seconds(timeout)
    if not has_come and (limit is None or limit > 0):
        instead = f"`await lease.{event}`, or `await lease.{event}.wait_async(seconds)`"
        refuse_blocking_loop(f"`{event}.wait()`", instead)


class Lost:
    """An event that is set when a lease has ended: it was lost or released. `await` waits for it in asyncio.

    It is true when it is set, so `while not lease.lost:` works.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native = native

    def __bool__(self) -> bool:
        return self.is_set()

    @question
    def is_set(self) -> bool:
        """Whether the lease has ended."""
        return self.reason is not None

    @property
    def reason(self) -> LeaseLost | None:
        """Why the lease has ended, or `None`."""
        try:
            self._native.check()
        except LeaseLost as lost:
            return lost
        return None

    def wait(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease has ended, at most `timeout` seconds. Returns whether it has ended.

        Raises `RuntimeError` if it would block a running event loop.
        """
        _refuse_waiting_in_loop("lost", timeout, self._native.has_ended())

        try:
            _events.wait(self._native.lost(), timeout_seconds(timeout))
        except (LeaseLost, TimeoutError):
            pass
        return self.is_set()

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """`wait` for asyncio."""
        if not self.is_set():
            with suppress(LeaseLost, TimeoutError):
                await _events.result(self._native.lost(), timeout_seconds(timeout))
        return self.is_set()

    def __await__(self) -> Generator[Any, None, None]:
        yield from self.wait_async().__await__()


class Recalled:
    """An event that is set when a lease should be given back. `await` waits for it in asyncio.

    It is true when it is set, so `while not lease.recalled:` works.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native = native

    def __bool__(self) -> bool:
        return self.is_set()

    @question
    def is_set(self) -> bool:
        """Whether the lease is recalled, or has ended."""
        return self._native.is_recalled()

    def wait(self, timeout: Duration | None = None) -> bool:
        """Waits for the recall, at most `timeout` seconds. Returns whether it has come.

        Raises `RuntimeError` if it would block a running event loop.
        """
        _refuse_waiting_in_loop("recalled", timeout, self._native.is_recalled())
        with suppress(LeaseLost, TimeoutError):
            _events.wait(self._native.recalled(), timeout_seconds(timeout))
        return self.is_set()

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """`wait` for asyncio: `while not await lease.recalled.wait_async(60):` works once a minute."""
        if not self.is_set():
            with suppress(LeaseLost, TimeoutError):
                await _events.result(self._native.recalled(), timeout_seconds(timeout))
        return self.is_set()

    def __await__(self) -> Generator[Any, None, None]:
        yield from self.wait_async().__await__()
