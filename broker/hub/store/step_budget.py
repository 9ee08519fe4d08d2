"""Limits what one step of retention reads and deletes, so that commits wait little for it and it still keeps up.

Work is counted in the *pages* of a fleet's store, where each of a topic's rows lies on one of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

__all__ = ["STEP_PAGES", "TOPIC_PAGES", "StepBudget"]

STEP_PAGES: Final = 384
"""The pages of one step, unless retention is falling behind."""
TOPIC_PAGES: Final = 4
"""The pages that a deletion visits beside those of the rows: the topic's metadata, and its place in each index."""
MIN_ROWS: Final = 2
"""The rows to read of a topic that will probably lose one. The second tells when the topic is due again."""
DEBT_STEPS: Final = 8
"""The number of steps over which retention spreads the work by which it has fallen behind the commits."""


class StepBudget:
    """Decides how many topics a step of retention reads, and how many rows of each."""

    def __init__(self) -> None:
        self._rows: dict[str, int] = {}
        """The rows to read of each topic that lost several at its last check."""
        self.debt = 0
        """The rows that were stored, less those that were deleted, while retention has been working without a pause."""

    @property
    def pages(self) -> int:
        return STEP_PAGES + self.debt * (TOPIC_PAGES + MIN_ROWS) // DEBT_STEPS

    @property
    def max_topics(self) -> int:
        return self.pages // (TOPIC_PAGES + MIN_ROWS)

    def select(self, names: Iterable[str]) -> dict[str, int]:
        """Return as many of the first topics as fit into a step, each with the number of rows to read."""
        selected: dict[str, int] = {}
        left = self.pages
        max_rows = left - TOPIC_PAGES
        for name in names:
            rows = min(self._rows.get(name, MIN_ROWS), max_rows)
            left -= TOPIC_PAGES + rows
            if left < 0:
                break
            selected[name] = rows
        return selected

    def on_checked(self, name: str, deleted_rows: int) -> None:
        """Expect a topic to lose as many rows at its next check as at this one."""
        self.debt = max(0, self.debt - deleted_rows)
        if deleted_rows < MIN_ROWS:
            self._rows.pop(name, None)
        else:  # the next power of two, because topics with the same number are read together
            self._rows[name] = 1 << deleted_rows.bit_length()

    def forget(self, name: str) -> None:
        """Drop a topic that is being deleted."""
        self._rows.pop(name, None)
