"""How long the readers of a ring may hold it up: rule 4 of ring.py.

Each reader has a patience of its own; all together have four of them per capacity of events, the same speed that one
reader must keep to hold the ring for ever. Not here: who holds it up, and what becomes of one whose patience is spent.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from broker.protocol.topics.cursor import Cursor
from broker.protocol.topics.patterns import Peer

__all__ = ["SHARED_BUDGET_FACTOR", "BackpressureClock"]

SHARED_BUDGET_FACTOR: Final = 4
_EPSILON: Final = 1e-6
"""Seconds: sums of floats fall short of a deadline by less."""


class BackpressureClock:
    """The clock of one ring. ``per`` is its capacity in events."""

    __slots__ = ("_blocked_since", "_budget", "_capacity_events", "_period_start", "_spent")

    def __init__(self, capacity_events: int) -> None:
        self._capacity_events = capacity_events
        self._spent = self._budget = 0.0
        self._blocked_since: float | None = None
        self._period_start = 0

    def charge_all(
        self, holders: Mapping[Peer, Cursor], readers: Mapping[Peer, Cursor], next_index: int, now: float
    ) -> list[Peer]:
        """Time has passed in which ``holders`` held the ring up, or nobody did. Returns who has spent its patience."""
        if next_index - self._period_start >= self._capacity_events:
            self._period_start, self._spent = next_index, 0.0
        if not holders and self._blocked_since is None:
            return []
        for peer, one in readers.items():
            if peer not in holders:
                one.blocking_since = None
        if not holders:
            self._blocked_since = None
            return []
        self._spent += 0.0 if self._blocked_since is None else now - self._blocked_since
        self._blocked_since = now
        for one in holders.values():
            one.blocked_for += 0.0 if one.blocking_since is None else now - one.blocking_since
            one.blocking_since = now
        self._budget = _shared_budget(holders.values())
        over = self._spent + _EPSILON >= self._budget
        return [peer for peer, one in holders.items() if over or one.blocked_for + _EPSILON >= one.options.max_block]

    def charge_one(self, one: Cursor, over: int, now: float) -> bool:
        """One reader is about to move, or has moved: if it needs what comes before the place ``over``, its time until
        now is counted, and that of all together, in one step however many there are. True: `count` has to be asked,
        since somebody may have spent its patience, or has just begun to."""
        if one.index >= over or not one.blocks:
            one.blocking_since = None
            return False
        if self._blocked_since is None or one.blocking_since is None:
            return True
        self._spent += now - self._blocked_since
        one.blocked_for += now - one.blocking_since
        self._blocked_since = one.blocking_since = now
        return self._spent + _EPSILON >= self._budget or one.blocked_for + _EPSILON >= one.options.max_block

    def next_due(self, holders: Iterable[Cursor]) -> float:
        """When the first of them will have spent its patience; 0 when that has yet to be counted."""
        holders = list(holders)
        dues = [
            one.blocking_since + one.options.max_block - one.blocked_for
            for one in holders
            if one.blocking_since is not None
        ]
        if self._blocked_since is None or not dues or len(dues) < len(holders):
            return 0.0
        return min(self._blocked_since + _shared_budget(holders) - self._spent, *dues)


def _shared_budget(holders: Iterable[Cursor]) -> float:
    return SHARED_BUDGET_FACTOR * max((one.options.max_block for one in holders), default=0.0)
