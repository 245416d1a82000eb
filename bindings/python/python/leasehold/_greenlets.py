"""gevent. Its greenlets share a thread, so a greenlet that waits must switch to the others instead of blocking.

This package never imports gevent first: it only looks whether the program uses it.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable
from typing import Any

from . import _forks
from ._errors import Rejected

_main_hub: Any = None
"""The hub of the main thread, if gevent has patched `threading`."""
_own_threads: set[int] = set()
"""The real threads of this package that `threading` doesn't know."""


def _reset_after_fork() -> None:
    global _main_hub
    _main_hub = None
    _own_threads.clear()


_forks.reset_in_child(_reset_after_fork)


class OwnThread(threading.Thread):
    """A thread of this package. It runs no work under a lease, so the exit doesn't count it."""


def refuse_eventlet() -> None:
    """Under eventlet, a waiting call would stop all green threads, also the one that it waits for."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise Rejected("eventlet has patched this process, and is not supported; use gevent or threads")


def has_patched_threads() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    # Another thread may be importing the module.
    return hasattr(monkey, "get_original") and bool(monkey and monkey.is_module_patched("threading"))


def start_real_thread(function: Callable[[], None], name: str) -> None:
    """Starts a daemon thread of the operating system, even if gevent has replaced threads with greenlets."""
    if not has_patched_threads():
        OwnThread(target=function, name=name, daemon=True).start()
        return

    start, get_ident = sys.modules["gevent.monkey"].get_original("_thread", ["start_new_thread", "get_ident"])

    def run() -> None:
        _own_threads.add(get_ident())
        try:
            function()
        finally:
            _own_threads.discard(get_ident())

    start(run, ())


def is_alone() -> bool:
    """Whether no other thread or greenlet of the program lives. Those of this package don't count."""
    own = _own_threads | {thread.ident for thread in threading.enumerate() if isinstance(thread, OwnThread)}

    # `threading` doesn't know the threads of `_thread`, of gevent's pool, or of a server that embeds Python.
    if len(sys._current_frames().keys() - own) > 1:
        return False
    if (hub := waiting_hub()) is None:
        return True

    # Nothing else lists greenlets. The ident of a patched thread is the id of its greenlet.
    own |= {id(hub), id(current_greenlet())}
    kind = sys.modules["greenlet"].greenlet
    greenlets = (each for each in gc.get_objects() if issubclass(type(each), kind))
    return not any(each and each.parent is not None and id(each) not in own for each in greenlets)


def current_greenlet() -> object | None:
    """The greenlet that runs this code. `None` for the one that a thread begins with."""
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    current = None if getcurrent is None else getcurrent()
    return None if current is None or current.parent is None else current


def waiting_hub() -> Any:
    """The hub that the caller must switch to when it waits. `None` if the caller has to block its thread."""
    find_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    if find_hub is None or sys.is_finalizing():
        return None
    # A thread without a hub has no other greenlets and no timeouts. The hub itself can't switch: it runs callbacks,
    # signal handlers and finalizers.
    hub = find_hub()
    return None if hub is None or hub.dead or hub is current_greenlet() else hub


def wait(hub: Any, timeout: float | None, subscribe: Callable[[Callable[[], None]], None]) -> bool:
    """Runs other greenlets until a thread calls the function that `subscribe` gets. Returns false after the timeout."""
    global _main_hub
    from gevent.event import Event

    loop, woken = hub.loop, Event()
    if loop.default and has_patched_threads():
        _main_hub = hub
    # Without an active watcher, the hub would conclude that nothing can wake this greenlet, and raise `LoopExit`.
    with loop.async_() as keeps_hub_running:
        keeps_hub_running.start(lambda: None)
        try:
            subscribe(lambda: loop.run_callback_threadsafe(woken.set))
            return bool(woken.wait(timeout))
        finally:
            keeps_hub_running.stop()


def has_main_hub() -> bool:
    """Whether `run_beside_program` needs the main thread."""
    return _main_hub is not None


def run_beside_program(function: Callable[[], None]) -> None:
    """Calls the function here, or in a greenlet of the main thread: patched sockets work only in their own thread.

    Waits for its end, so that no greenlets pile up behind one that blocks.
    """
    loop = None if _main_hub is None else _main_hub.loop
    if loop is None:
        function()
        return
    running = sys.modules["gevent.monkey"].get_original("_thread", "allocate_lock")()
    running.acquire()
    spawn = sys.modules["gevent"].spawn
    loop.run_callback_threadsafe(lambda: spawn(function).rawlink(lambda _: running.release()))
    running.acquire()
