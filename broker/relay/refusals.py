"""Logs whom a relay refuses and why. Anybody can connect with new keys, so the number of lines is limited."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

__all__ = ["RefusalLog"]

log = logging.getLogger("broker.relay")

PERIOD: Final = 60.0
"""Seconds for which a refusal is not logged again."""
MAX_LINES: Final = 20
"""The most refusals that are logged in one period."""


class RefusalLog:
    """Logs each pair of NodeId and reason once in a period, and at its end how many refusals were left out."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()
        self._period_end = 0.0
        self._accounted = 0
        """The number of refusals that were logged, by themselves or in a sum."""

    def update(self, now: float, refusals: Iterable[tuple[str, str]], total: int) -> None:
        """Log the refusals since the last call. ``total`` is the relay's count of all refusals, which includes those
        that did not fit into its bounded report."""
        for refusal in refusals:
            if refusal not in self._logged and len(self._logged) < MAX_LINES:
                if not self._logged:
                    self._period_end = now + PERIOD
                self._logged.add(refusal)
                self._accounted += 1
                log.warning("refused %s: %s", *refusal)
        if now >= self._period_end:
            self._logged.clear()
            if total > self._accounted:
                log.warning("%d more connections were refused and not logged", total - self._accounted)
                self._accounted = total
