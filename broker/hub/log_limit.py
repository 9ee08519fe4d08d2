"""A rate limit for log lines that peers can cause at will."""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable
from typing import Final

__all__ = ["MAX_LINES", "WINDOW_SECONDS", "LimitedLog"]

log = logging.getLogger("broker.hub")

WINDOW_SECONDS: Final = 60.0
MAX_LINES: Final = 10
"""Maximum number of subjects that are logged in one time window. Each is logged once."""


class LimitedLog:
    """Logs warnings of one kind, each subject once in a time window.

    Args:
        overflow: The warning when a window has too many subjects. Its two ``%d`` are `MAX_LINES` and the seconds that
            the window has left.
        level: The log level of the lines.
    """

    def __init__(self, overflow: str, level: int = logging.WARNING) -> None:
        self._overflow = overflow
        self._level = level
        self._window_end = -math.inf
        self._logged: set[Hashable] = set()

    def warn(self, now: float, subject: Hashable, message: str, *args: object) -> None:
        """Log a warning about ``subject``, unless the rate limit forbids it. ``now`` is monotonic time."""
        if now >= self._window_end:
            self._window_end = now + WINDOW_SECONDS
            self._logged = set()
        if subject in self._logged or len(self._logged) > MAX_LINES:
            return
        self._logged.add(subject)
        if len(self._logged) <= MAX_LINES:
            log.log(self._level, message, *args)
        else:
            log.log(self._level, self._overflow, MAX_LINES, math.ceil(self._window_end - now))
