"""Accounting for how long slow subscribers may delay a topic's publishers (rule 4 in ring.py).

Each lagging subscriber has its own backpressure budget, its ``max_block``. All of them together may use four budgets
for each ring capacity of events published. That is the speed at which a single subscriber must read to keep its budget
refilled. ring.py decides who is blocking, and what happens once a budget is used up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from broker.protocol.topics.cursor import Cursor
from broker.protocol.topics.patterns import Peer

__all__ = ["SHARED_BUDGET_FACTOR", "BackpressureClock"]

SHARED_BUDGET_FACTOR: Final = 4
"""How many times as long as a single slow subscriber all those of a topic together may delay its publishers.

A single one's limit is its ``max_block``. The shared limit is renewed each time a ring buffer's worth of events has
been published.
"""
_EPSILON: Final = 1e-6
"""The tolerance, in seconds, for rounding errors when the time that a subscriber has delayed publishers is compared
with its limit."""


class BackpressureClock:
    """Measures the time for which the slow subscribers of one topic block its publishers, singly and together."""

    __slots__ = ("_blocked_since", "_budget", "_capacity_events", "_period_start", "_spent")

    def __init__(self, capacity_events: int) -> None:
        self._capacity_events = capacity_events
        self._spent = self._budget = 0.0
        self._blocked_since: float | None = None
        self._period_start = 0

    def charge_all(
        self, blockers: Mapping[Peer, Cursor], cursors: Mapping[Peer, Cursor], next_index: int, now: float
    ) -> list[Peer]:
        """Add the time since the last call to the blocking time of each subscriber that is delaying publishers
        (``blockers``).

        Return those that have now blocked for as long as they may. ``blockers`` may be empty. ``cursors`` holds all
        lagging subscribers, and ``next_index`` is the index that the topic's next event will get.
        """
        if next_index - self._period_start >= self._capacity_events:
            self._period_start = next_index
            self._spent = 0.0
        if not blockers and self._blocked_since is None:
            return []
        for peer, cursor in cursors.items():
            if peer not in blockers:
                cursor.blocking_since = None
        if not blockers:
            self._blocked_since = None
            return []
        self._spent += 0.0 if self._blocked_since is None else now - self._blocked_since
        self._blocked_since = now
        for cursor in blockers.values():
            cursor.blocked_for += 0.0 if cursor.blocking_since is None else now - cursor.blocking_since
            cursor.blocking_since = now
        self._budget = _shared_budget(blockers.values())
        shared_budget_spent = self._spent + _EPSILON >= self._budget
        return [
            peer
            for peer, cursor in blockers.items()
            if shared_budget_spent or cursor.blocked_for + _EPSILON >= cursor.options.max_block
        ]

    def charge_one(self, cursor: Cursor, capacity_start: int, now: float) -> bool:
        """Update how long one slow subscriber has delayed publishers, and the total for all subscribers, in constant
        time.

        Time counts only if the subscriber needs events before the log index ``capacity_start``, which exceed the ring
        buffer's capacity. Returns True if `charge_all` must be called, because a time limit may be reached or the
        subscriber has just started to block.
        """
        if cursor.index >= capacity_start or not cursor.blocks:
            cursor.blocking_since = None
            return False
        if self._blocked_since is None or cursor.blocking_since is None:
            return True
        self._spent += now - self._blocked_since
        cursor.blocked_for += now - cursor.blocking_since
        self._blocked_since = cursor.blocking_since = now
        return self._spent + _EPSILON >= self._budget or cursor.blocked_for + _EPSILON >= cursor.options.max_block

    def next_due(self, blockers: Iterable[Cursor]) -> float:
        """Return the time at which the first of these slow subscribers has used up the time for which it may delay
        publishers, or 0 if one has not been charged yet."""
        blockers = list(blockers)
        dues = [
            cursor.blocking_since + cursor.options.max_block - cursor.blocked_for
            for cursor in blockers
            if cursor.blocking_since is not None
        ]
        if self._blocked_since is None or not dues or len(dues) < len(blockers):
            return 0.0
        return min(self._blocked_since + _shared_budget(blockers) - self._spent, *dues)


def _shared_budget(blockers: Iterable[Cursor]) -> float:
    return SHARED_BUDGET_FACTOR * max((cursor.options.max_block for cursor in blockers), default=0.0)
