"""A lock as a decorator. The lease covers the function's body, also if that runs later, as in a generator."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._lock import Lock


def under_lock(lock: Lock, function: Callable[..., Any]) -> Callable[..., Any]:
    """A function of the same kind, each call of which has a lease."""
    if not callable(function):
        raise TypeError(f"a lock can decorate only a function, not {function!r}; or use `with lock:`")

    def call(*args: Any, **keywords: Any) -> Any:
        with lock:
            value = function(*args, **keywords)
        if inspect.iscoroutine(value):
            value.close()
            raise TypeError(
                f"{function!r} returns a coroutine, which would run without the lock; "
                "decorate the `async def` itself, or use `async with` in it"
            )
        return value

    async def call_and_await(*args: Any, **keywords: Any) -> Any:
        async with lock:
            return await function(*args, **keywords)

    def generate(*args: Any, **keywords: Any) -> Generator[Any, Any, Any]:
        with lock:
            return (yield from function(*args, **keywords))

    async def generate_asynchronously(*args: Any, **keywords: Any) -> AsyncGenerator[Any, Any]:
        async with lock, aclosing(function(*args, **keywords)) as generator:
            step = generator.asend(None)
            while True:
                try:
                    value = await step
                except StopAsyncIteration:
                    return
                try:
                    step = generator.asend((yield value))
                except GeneratorExit:
                    raise
                except BaseException as error:
                    step = generator.athrow(error)

    def is_kind(test: Callable[[object], bool]) -> bool:
        return test(function) or test(type(function).__call__)

    if is_kind(inspect.isasyncgenfunction):
        return functools.wraps(function)(generate_asynchronously)
    if is_kind(inspect.iscoroutinefunction):
        return functools.wraps(function)(call_and_await)
    if is_kind(inspect.isgeneratorfunction):
        return functools.wraps(function)(generate)
    wrapped = inspect.unwrap(function)
    if inspect.isgeneratorfunction(wrapped) or inspect.isasyncgenfunction(wrapped):
        raise TypeError(
            f"{function!r} wraps a generator, which would run without the lock; "
            "put the lock directly above the `def`, below `@contextmanager` and other decorators"
        )
    return functools.wraps(function)(call)
