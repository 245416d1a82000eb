"""The cleanup of agents, clients and fences when a process ends or forks."""

from __future__ import annotations

import atexit
import logging
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from . import _events, _forks, _greenlets, _log, _native
from ._file_calls import outside_loop

_CLOSE_SECONDS = 15.0
"""How long a process that ends may take to release its leases and to hand its votes over. The library gives up
earlier."""

_closes_at_exit = False
_files: set[str] = set()
"""The files of fences, which a forked child must close."""
_sockets: set[str] = set()
"""The names that /proc has for the sockets that a forked child must close."""
_folders: set[str] = set()
"""The folders whose files a forked child must close, with a trailing slash."""


def close_at_exit() -> None:
    """Closes all agents and clients when the process ends, which ends their leases and hands their votes over."""
    global _closes_at_exit
    _forks.notice()
    if not _closes_at_exit:
        _closes_at_exit = True
        atexit.register(_end, _AfterExitHooks())
        # A child of `multiprocessing` doesn't call the functions of `atexit`.
        util = sys.modules.get("multiprocessing.util")
        if util is not None:
            util.Finalize(None, _end_child, exitpriority=0)


class _AfterExitHooks:
    """Python drops the arguments of its exit hooks after the last hook, which may still have waited for a block."""

    def __del__(self) -> None:
        _finish_stops()


def _end(_: _AfterExitHooks) -> None:
    _native.begin_exit()
    try:
        _close_all()
    finally:
        _native.end_exit()


def _end_child() -> None:
    _close_all()

    # The child still waits for its threads, except for daemons.
    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        _finish_stops()


def _close_all() -> None:
    # A forked child inherits the functions of `atexit`.
    _forks.notice()
    if _closes_at_exit:
        is_in_use = _native.has_leases() and not _greenlets.is_alone()
        _wait_for_stops(_native.close_all(not is_in_use), may_switch=is_in_use)


def _finish_stops() -> None:
    """Leaves the remaining leases to expire, so that their agents can still hand their votes over."""
    _forks.notice()
    if _closes_at_exit and _native.has_leases():
        _wait_for_stops(_native.finish_stops(True), may_switch=True)


def _wait_for_stops(stops: _native.Call[None], *, may_switch: bool) -> None:
    try:
        # Greenlets stand still at the exit. But a greenlet with a lease must run, so that it can give the lease up.
        if may_switch:
            _events.wait(stops, _CLOSE_SECONDS)
        else:
            stops.wait(_CLOSE_SECONDS)
    except TimeoutError:
        logging.getLogger("leasehold").warning(
            "an agent or client has not stopped within %g seconds, so this process ends without it, and its "
            "leases expire; check the disk and the network",
            _CLOSE_SECONDS,
        )
    _log.flush(may_switch=may_switch)


@outside_loop
def close_after_fork(path: str | os.PathLike[str]) -> None:
    """Closes this file, or the files in this folder, in forked children. Otherwise a child would keep their locks."""
    _forks.notice()
    real = os.path.realpath(path)
    if os.path.isdir(real):
        _folders.add(os.path.join(real, ""))
    else:
        _files.add(real)


@outside_loop
def close_listener_after_fork(port: int) -> None:
    """Closes the socket that listens on this port in forked children. Otherwise a child would keep the port."""
    _forks.notice()
    for descriptor, name in _open_files():
        if name.startswith("socket:"):
            with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as found:
                if (
                    found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                    and found.getsockname()[1] == port
                ):
                    _sockets.add(name)


def _open_files() -> list[tuple[int, str]]:
    """The open files of this process. Empty on systems without /proc."""
    files = []
    with suppress(FileNotFoundError):
        for descriptor in os.listdir("/proc/self/fd"):
            # The descriptor of the listing itself is closed by now.
            with suppress(FileNotFoundError):
                files.append((int(descriptor), os.readlink(f"/proc/self/fd/{descriptor}")))
    return files


def _close_inherited(is_inherited: Callable[[str], bool]) -> None:
    with open(os.devnull, "rb") as nothing:
        for descriptor, name in _open_files():
            if is_inherited(name.removesuffix(" (deleted)")):
                # The number stays taken: a child that was forked inside `admit_then` closes it once more.
                os.dup2(nothing.fileno(), descriptor, inheritable=False)


def _reset_after_fork() -> None:
    global _closes_at_exit
    _closes_at_exit = False
    if _sockets or _folders:
        _close_inherited(lambda name: name in _sockets or name.startswith(tuple(_folders)))
        _sockets.clear()
        _folders.clear()


def _close_fences() -> None:
    if _files:
        _close_inherited(lambda name: name in _files)
        _files.clear()


_forks.reset_in_child(_reset_after_fork)
# A fence's files are open only during a call. Later than at the fork, they would be those of the child's own fence.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_fences)
