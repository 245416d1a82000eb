"""Keeps a warning that any call can cause from flooding the log."""

from __future__ import annotations

import logging
import time

_BURST = 30
"""The number of warnings of one kind that may come at once."""
_PAUSE_S = 60.0
"""After those, the time between two."""


class LogLimit:
    """The warnings of one kind. It has no lock, which a fork could leave held: a race costs only a line more."""

    def __init__(self) -> None:
        self._rested_at = time.monotonic()
        """When a whole burst is allowed again."""
        self._not_logged = 0

    def warn(self, text: str, *args: object) -> None:
        """Logs a warning, or a debug message if there were too many."""
        logger = logging.getLogger("leasehold")
        now = time.monotonic()
        if self._rested_at - now > (_BURST - 1) * _PAUSE_S:
            self._not_logged += 1
            logger.debug(text, *args)
            return

        self._rested_at = max(self._rested_at, now) + _PAUSE_S
        if self._not_logged:
            text += f" not_logged={self._not_logged}"
            self._not_logged = 0
        logger.warning(text, *args)
