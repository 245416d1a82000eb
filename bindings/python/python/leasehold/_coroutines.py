"""`begins_even_if_cancelled`, for the asynchronous methods that end leases.

A task that is cancelled before its first step never runs its coroutine: `asyncio.wait_for(lease.arelease(), 0)` would
leave the lease held and renewed for ever. An `async def` can't notice that, so a proxy of the coroutine does.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Generator
from types import CoroutineType, MethodType
from typing import Any, TypeVar, cast

_Method = TypeVar("_Method", bound=Callable[..., Coroutine[Any, Any, None]])


class _Proxy(Coroutine[Any, Any, None]):
    """A coroutine that runs up to its first `await` before it gets an exception."""

    def __init__(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        if inspect.getcoroutinestate(self._coroutine) == inspect.CORO_CREATED:
            try:
                self._coroutine.send(None)
            except Exception:
                # It has ended without waiting. The cancellation counts more than its result.
                raise error[0] from None
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, None]:
        return self._coroutine.__await__()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """For `inspect.iscoroutine`."""
        return CoroutineType


class _ProxiedMethod(functools.partial[Any]):
    """A `partial`, because `inspect.iscoroutinefunction` looks through it. Frameworks decide by that how to call it."""

    def __call__(self, /, *args: Any, **keywords: Any) -> _Proxy:
        return _Proxy(self.func(*args, **keywords))

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)


def begins_even_if_cancelled(method: _Method) -> _Method:
    """The method runs up to its first `await`, even if its task is cancelled before it has started."""
    return cast(_Method, functools.update_wrapper(_ProxiedMethod(method), method))


def with_arguments_from(prepare: Callable[..., object]) -> Callable[[_Method], _Method]:
    """As `begins_even_if_cancelled`. The method's one argument is the result of `prepare`, which runs at the call."""

    class PreparedMethod(_ProxiedMethod):
        def __call__(self, instance: object, /, *args: Any, **keywords: Any) -> _Proxy:
            return super().__call__(instance, prepare(instance, *args, **keywords))

    def decorate(method: _Method) -> _Method:
        return cast(_Method, functools.update_wrapper(PreparedMethod(method), method))

    return decorate
