"""Decides whether the hub's answer is recent enough for an installer to run on it.

A file may have been withdrawn since the hub sent its answer, which an outage can hold back for as long as the
connection lasts. One late answer does not tell an outage from a slow line, but on a slow line the next ones are late
too. docs/decisions/0079-postponed-installs.md gives the reasons.
"""

from __future__ import annotations

from typing import Final

from broker.runtime.clock import Clock

__all__ = ["AnswerAge"]

PROMPT_AGE: Final = 5.0
"""Seconds after a query for which its answer counts on any line."""
LATE_ANSWERS: Final = 2
"""The late answers in a row that show a slow line."""
TOLERANCE: Final = 1.5
"""How many times as long as the quickest of those the next answer may take."""
MAX_AGE: Final = 120.0
"""Seconds after a query from which its answer counts on no line."""
MIN_SLEEP: Final = 1.0
"""Seconds by which the date must outrun the monotonic time, which stands still in a suspended device, to show sleep."""


class AnswerAge:
    """Times one receiver's queries."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.asked_at = 0.0
        """A monotonic time before the hub gave its last answer."""
        self._asked_date = 0.0
        self._late: list[float] = []
        """The ages of the late answers that came straight before the last query."""
        self._next_late: list[float] = []

    def on_asking(self) -> None:
        self.asked_at = self._clock.monotonic()
        self._asked_date = self._clock.time()
        self._late = self._next_late
        self._next_late = []

    def accept(self) -> bool:
        """Return whether the last answer still counts. If it does not, ask again at once."""
        age = self._clock.monotonic() - self.asked_at
        if self._clock.time() - self._asked_date - age >= MIN_SLEEP:
            return False
        usual = min(self._late) if len(self._late) == LATE_ANSWERS else 0.0
        if age <= max(PROMPT_AGE, min(TOLERANCE * usual, MAX_AGE)):
            return True
        self._next_late = [*self._late, age][-LATE_ANSWERS:]
        return False
