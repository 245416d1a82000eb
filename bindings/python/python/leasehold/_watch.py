"""`Watch` and `Observer`: changes as iterators, for threads and for asyncio."""

from __future__ import annotations

from abc import ABC, abstractmethod
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from . import _native
from ._errors import Cancelled
from ._events import result, wait
from ._guesses import refuse_blocking_loop
from ._reports import Change, Leader

if TYPE_CHECKING:
    from typing_extensions import Self

_T = TypeVar("_T")


class _Stream(ABC, Generic[_T]):
    """An iterator and an asynchronous iterator. It ends when it, or the agent or client, is closed."""

    def __init__(
        self, handle: _native.Handle, native: _native.Watch | _native.Observer | _native.ShardWorker | _native.Terms
    ) -> None:
        self._handle = handle
        self._native = native
        self._is_closed = False
        self._calls: set[_native.Call[bool]] = set()

    @abstractmethod
    def _from_fields(self, fields: Any, /) -> _T:
        """Converts an element of the native half."""

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        while (element := self._take()) is None:
            if not self._is_closed:
                refuse_blocking_loop("`for` or `next`", "`async for`, or `await anext(...)`")
            call = self._fill()
            try:
                if not wait(call):
                    raise StopIteration
            except Cancelled:
                raise StopIteration from None
            finally:
                self._calls.discard(call)
        return self._from_fields(element[0])

    async def __anext__(self) -> _T:
        while (element := self._take()) is None:
            call = self._fill()
            try:
                if not await result(call):
                    raise StopAsyncIteration
            except Cancelled:
                raise StopAsyncIteration from None
            finally:
                self._calls.discard(call)
        return self._from_fields(element[0])

    def _take(self) -> tuple[Any] | None:
        return None if self._is_closed else self._native.take()

    def _fill(self) -> _native.Call[bool]:
        call = self._native.fill()
        self._calls.add(call)
        # Checked after the call was added, so that `close` in another thread can't miss it.
        if self._is_closed:
            call.cancel()
        return call

    def close(self) -> None:
        """Ends the iteration, also for threads and tasks that wait in it. `with` and `async with` do the same."""
        self._is_closed = True
        for call in self._calls.copy():
            call.cancel()

    async def aclose(self) -> None:
        """`close` for `contextlib.aclosing`."""
        self.close()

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
        self.close()


class Watch(_Stream[Change]):
    """The changes of a name, in order and without gaps. Made by `watch` and `awatch`.

    It is an iterator and an asynchronous iterator. It ends when it, or the agent or client, is closed.
    """

    def _from_fields(self, fields: dict[str, Any]) -> Change:
        return Change.from_fields(fields)


class Observer(_Stream["Leader | None"]):
    """The leader of an election, then each new one; `None` while there is none. Made by `Election.observe`.

    It is an iterator and an asynchronous iterator. It ends when it, or the agent or client, is closed.
    """

    def _from_fields(self, fields: dict[str, Any] | None) -> Leader | None:
        return None if fields is None else Leader(**fields)
