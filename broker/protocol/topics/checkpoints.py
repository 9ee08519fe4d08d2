"""Builds the positions that a program saves: the newest watermark before which it has read everything, and the
sequences that this watermark does not cover.

A watermark *covers* a finished sequence if the hub can work out from it alone where the sequence continues. That holds
if the topic is durable and all the sequence's events lie before the watermark. Leaving a sequence out can never skip an
event: a hub that does not know the watermark sends all of it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from broker.protocol.topics.handshake import HubWatermark
from broker.protocol.topics.positions import COMPACT_KEY, UNREAD_LAST_VALUES, WATERMARKS_KEY, set_watermark
from broker.protocol.topics.sequence import Key, Sequences

__all__ = ["Checkpoints"]

MAX_PENDING_WATERMARKS: Final = 64
"""The most watermarks that wait for the program to read the events before them. At the limit, a new one replaces the
newest."""
MAX_COVERED_SEQUENCES: Final = 64
"""The most sequences that positions name although their watermark covers them: the most recently active ones. A named
sequence has exact losses and no duplicates, whatever happens to the store."""


class _Checkpoint(NamedTuple):
    """A watermark that arrived at the time ``at``, after ``queued`` events. See `Checkpoints.add` for ``covers``."""

    queued: int
    watermark: HubWatermark
    at: float
    covers: Callable[[str], bool] | None


class Checkpoints:
    """Tracks the watermarks from which a subscription's program could resume.

    Args:
        sequences: The subscription's sequence trackers.
        watermarks: The watermarks from which it started, by the hub's NodeId.
    """

    def __init__(self, sequences: Sequences[Any], watermarks: Mapping[str, tuple[str, int]]) -> None:
        self._sequences = sequences
        self._watermarks = dict(watermarks)
        self.max_covered = MAX_COVERED_SEQUENCES
        self._first: HubWatermark | None = None
        self._newest: HubWatermark | None = None
        self._newest_at = -math.inf
        self._pending: deque[_Checkpoint] = deque()
        self._reached_at = -math.inf
        """The arrival time of the newest watermark before which the program has read everything."""
        self._covering: _Checkpoint | None = None
        """The newest such watermark that can cover sequences, until `positions` has applied it."""

    def note(self, watermark: HubWatermark, now: float) -> None:
        """Record the arrival of any watermark. The hub repeats them, and only the first arrival shows that the events
        received until then lie before it."""
        if watermark != self._newest:
            self._first = self._first or watermark
            self._newest = watermark
            self._newest_at = now

    def add(
        self, watermark: HubWatermark, now: float, queued: int, read: int, covers: Callable[[str], bool] | None = None
    ) -> None:
        """Record, after `note`, a watermark that arrived while no event was missing.

        Args:
            queued: The number of events that the program has been offered so far.
            read: The number of those that it has taken.
            covers: Given if all events received so far lie before the watermark. Returns whether a topic is durable.
        """
        if len(self._pending) >= MAX_PENDING_WATERMARKS:
            self._pending.pop()
        self._pending.append(_Checkpoint(queued, watermark, now if covers else self._newest_at, covers))
        self._advance(read)

    def _advance(self, read: int) -> None:
        while self._pending and self._pending[0].queued <= read:
            _, watermark, at, covers = reached = self._pending.popleft()
            self._reached_at = max(self._reached_at, at)
            set_watermark(self._watermarks, *watermark)
            if covers:
                self._covering = reached

    def positions(self, read: int, unread: Mapping[Key, int]) -> dict[str, dict[str, tuple[str, int]]]:
        """Return the positions after the first ``read`` events. ``unread`` has each sequence's first queued number."""
        self._advance(read)
        if self._sequences.is_abridged and self._first:
            if not self._watermarks:  # nothing earlier is due to this subscription, except last values
                self._watermarks[self._first.hub] = self._first.incarnation, self._first.number
            has_unread = self._sequences.is_from_last and self._reached_at == -math.inf
            self._watermarks[COMPACT_KEY] = UNREAD_LAST_VALUES if has_unread else (COMPACT_KEY, 1)
        covering = self._covering
        self._covering = None
        if covering and covering.covers and self._sequences.cover(covering.at, covering.covers, self.max_covered):
            self._watermarks[COMPACT_KEY] = COMPACT_KEY, 1
        found = self._sequences.consumed_positions(unread, self._reached_at)
        return {**found, WATERMARKS_KEY: dict(self._watermarks)} if self._watermarks else found
