"""Errors for natural guesses that would otherwise fail silently.

`while lease.owned:` would be true for ever, and `await lease.lost.wait()` would freeze the event loop, while the lease
is still renewed.
"""

from __future__ import annotations

import asyncio
import opcode
import sys
from collections.abc import Callable
from types import MethodType
from typing import Any, NoReturn, TypeVar, cast

from ._greenlets import waiting_hub

_Method = TypeVar("_Method", bound=Callable[..., Any])


def refuse_blocking_loop(call: str, instead: str) -> None:
    """For a call that is about to wait for an event that may never come."""
    if (loop := asyncio._get_running_loop()) is None:
        return
    # Under gevent, the loop may be that of another greenlet, which goes on.
    if waiting_hub() is None or asyncio.current_task(loop) is not None:
        raise RuntimeError(f"{call} would block the running event loop; use {instead}")


def refuse_await(method: str) -> None:
    """For a blocking method with a twin for asyncio. Python itself would refuse its result only after the call."""
    if asyncio._get_running_loop() is None or (frame := sys._getframe(1).f_back) is None:
        return
    if frame.f_globals.get("__name__") == __name__ and frame.f_back is not None:
        frame = frame.f_back

    following = (opcode.opname[code] for code in frame.f_code.co_code[frame.f_lasti + 2 :: 2])
    if next((name for name in following if name != "CACHE"), None) == "GET_AWAITABLE":
        raise TypeError(f"`{method}` blocks the event loop, and can't be awaited; use `await` with `a{method}`")


def question(method: _Method) -> _Method:
    """For a method that could be taken for a property: testing it without a call raises `TypeError`."""
    return cast(_Method, _Question(method))


class _Question:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._function if instance is None else _BoundQuestion(MethodType(self._function, instance))


class _BoundQuestion:
    """A bound method in every other way, because programs give these to frameworks as health checks."""

    def __init__(self, method: MethodType) -> None:
        self.__wrapped__ = method
        self.__doc__ = method.__doc__

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        return self.__wrapped__(*args, **keywords)

    def __bool__(self) -> NoReturn:
        name = self.__wrapped__.__name__
        raise TypeError(f"`{name}` is a method, which would always be true; call it, as in `{name}()`")

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __eq__(self, other: object) -> bool:
        return self.__wrapped__ == getattr(other, "__wrapped__", other)

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __repr__(self) -> str:
        return repr(self.__wrapped__)
