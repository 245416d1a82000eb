"""Passes the log messages of the native half to the logger `leasehold`.

A handler may block for ever, such as one that writes to a full pipe. So a thread without another job calls the
handlers. Meanwhile the native half keeps the latest messages, and counts the others.
"""

from __future__ import annotations

import logging
import sys
import time
import traceback
from functools import partial

from . import _greenlets, _native

_logger = logging.getLogger("leasehold")

_FLUSH_SECONDS = 1.0
"""How long a process that ends waits for the handlers."""


def forward_messages() -> None:
    """Runs for ever."""
    while True:
        _greenlets.run_beside_program(partial(_log_all, *_native.next_messages()))


def _log_all(dropped: int, messages: list[tuple[str, str]]) -> None:
    if dropped:
        advice = "check its stream, or put a `logging.handlers.QueueHandler` before it"
        _log("WARNING", f"{dropped} log messages were dropped, because a handler took too long; {advice}")
    for level, text in messages:
        _log(level, text)


def _log(level: str, text: str) -> None:
    try:
        _logger.log(getattr(logging, level), "%s", text)
    except Exception:
        traceback.print_exc()


def flush(*, may_switch: bool) -> None:
    """Waits a moment until the handlers have got all messages. `may_switch` lets other greenlets run meanwhile."""
    if not _greenlets.has_main_hub():
        _native.flush_messages(_FLUSH_SECONDS)
        return

    # Under gevent the handlers run in a greenlet of this very thread.
    if may_switch and _greenlets.waiting_hub() is not None:
        deadline = time.monotonic() + _FLUSH_SECONDS
        while not _native.flush_messages(0) and time.monotonic() < deadline:
            sys.modules["gevent"].sleep(0.005)
