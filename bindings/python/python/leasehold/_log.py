"""Passes the log messages of the native half to the logger `leasehold`.

A handler may block for ever, such as one that writes to a full pipe. So a thread without another job calls the
handlers. Meanwhile the native half keeps the latest messages, and counts the others.
"""

from __future__ import annotations

import logging
import traceback
from functools import partial

from . import _greenlets, _native

_logger = logging.getLogger("leasehold")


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


def flush() -> None:
    """Waits a moment until the handlers have got all messages."""
    # Under gevent they run in this very thread.
    if not _greenlets.has_main_hub():
        _native.flush_messages()
