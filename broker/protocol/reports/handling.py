"""Remembers the events on which a handler has failed, so that its subscription never reports them as received."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from broker.protocol.reports.files import error_line
from broker.protocol.reports.message import MAX_LOST_RANGES, HandlerFailure, SequenceKey
from broker.protocol.topics.tracker import Range, add_range

__all__ = ["Failures"]

MIN_PRUNED: Final = 1_024
"""The number of sequences from which those that the subscription has forgotten are looked for."""


class _Failed(NamedTuple):
    ranges: tuple[Range, ...]
    error: str


class Failures:
    """One handler's failures, by sequence.

    Args:
        is_tracked: Returns whether the subscription still reports a sequence. That bounds this record.
    """

    def __init__(self, is_tracked: Callable[[SequenceKey], object]) -> None:
        self._is_tracked = is_tracked
        self._failed: dict[SequenceKey, _Failed] = {}
        self._prune_at = MIN_PRUNED

    def add(self, key: SequenceKey, seq: int, error: str) -> None:
        ranges = list(self.ranges(key))
        add_range(ranges, seq, seq)
        if len(ranges) > MAX_LOST_RANGES:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]
        self._failed[key] = _Failed(tuple(ranges), error_line(error))
        if len(self._failed) > self._prune_at:
            self._failed = {key: one for key, one in self._failed.items() if self._is_tracked(key)}
            self._prune_at = max(MIN_PRUNED, 2 * len(self._failed))

    def ranges(self, key: SequenceKey) -> tuple[Range, ...]:
        return failed.ranges if (failed := self._failed.get(key)) else ()

    def to_report(self, key: SequenceKey) -> list[HandlerFailure]:
        """Return a sequence's first and latest failures. The hub gives the latest error for all that lie between."""
        if (failed := self._failed.get(key)) is None:
            return []
        ends = dict.fromkeys((failed.ranges[0], failed.ranges[-1]))
        return [HandlerFailure(*key, *one, failed.error) for one in ends]
