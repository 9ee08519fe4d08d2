"""Decides which topics or operations get a metric label value of their own, out of a limited number.

Rules:
1. A name that matches a configured pattern is counted under the first such pattern, which always has a label. In any
   other name, a token that contains a NodeId is replaced by ``*``.
2. Nine tenths of the labels go to the first names that appear.
3. Any other name takes the label of the lowest rank, if its own rank is higher, and shares ``other`` until then. The
   rank is the number of subscribers if there are several, and then the `_Traffic`. The last tenth ranks as idle.
4. Counts never move between labels. The series of a label that is given up end.
5. When the patterns change, a label that still applies keeps its counters, as far as the limit allows.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Final, Generic, Protocol, TypeVar

from broker.monitoring.exposition import OTHER
from broker.protocol.address import NODE_ID
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES, matches

__all__ = ["EARNING_COUNT", "EARNING_SECONDS", "IDLE_SECONDS", "PEAK_SECONDS", "LabelTable"]

EARNING_COUNT: Final = 100
EARNING_SECONDS: Final = 60.0
IDLE_SECONDS: Final = 600.0
"""Seconds for which a label's counters must have stood still before it is idle: several of the longest usable scrape
intervals, so that every Prometheus has seen the final values."""
PEAK_SECONDS: Final = 86_400.0
"""Seconds for which a label ranks by the most subscribers it has had, so that labels stay when subscribers leave."""
MAX_CANDIDATES: Final = 10_000
"""The most names without a label whose traffic is tracked. The one that has been quiet for longest is forgotten."""
MAX_CACHED_NAMES: Final = 4_096


class Row(Protocol):
    """The counters of one label value."""

    def activity(self) -> int:
        """Return a number that starts at 0 and grows whenever one of the counters does."""


R = TypeVar("R", bound=Row)


class _Traffic(IntEnum):
    NONE = 0
    """A label that has counted nothing."""
    LITTLE = 1
    """An idle label, or a name without one that may be short-lived."""
    STEADY = 2
    """A label in use, or a name without one that has `EARNING_COUNT` uses, or uses `EARNING_SECONDS` apart."""


@dataclass(slots=True)
class _Holder:
    """The last reviewed activity and the most subscribers of a label that can be given up."""

    changed_at: float
    activity: int = 0
    peak: int = 0
    peak_at: float = 0.0

    def note_subscribers(self, count: int, now: float) -> None:
        if count >= self.peak or now - self.peak_at >= PEAK_SECONDS:
            self.peak = count
            self.peak_at = now


class LabelTable(Generic[R]):
    """Maps the names of topics or operations to the counters of their label values, by the rules of this module.

    Args:
        limit: The most label values, besides ``other`` and the patterns.
        make_row: Creates the counters of a label value.
        now: Returns monotonic time in seconds.
        patterns: Valid topic patterns that are label values.
        subscribers: Returns the number of connected subscribers of a name.
        on_removed: Called with the counters of a label that was given up. Nothing may count in them afterwards.
    """

    def __init__(
        self,
        limit: int,
        make_row: Callable[[str], R],
        now: Callable[[], float],
        *,
        patterns: Sequence[str] = (),
        subscribers: Callable[[str], int] = lambda name: 0,
        on_removed: Callable[[R], None] = lambda row: None,
    ) -> None:
        self._limit = limit
        self._make_row = make_row
        self._now = now
        self._on_removed = on_removed
        self._subscribers = subscribers
        self.rows = {label: make_row(label) for label in (OTHER, *patterns)}
        """The counters by label value. Do not modify it."""
        self.other = self.rows[OTHER]
        self._patterns = patterns
        self._cached_label = lru_cache(MAX_CACHED_NAMES)(self._match)
        self._own_labels: set[str] = set()
        """The patterns that some name would also have as its label without them, such as one with no wildcard."""
        self._holders: dict[str, _Holder] = {}
        self._ranking: list[tuple[tuple[int, _Traffic], float, str]] = []
        """A heap of each holder's rank, last change and label. Ranks may have risen since they were entered."""
        self._ended: set[str] = set()
        """The labels whose counts ended since the last `review`. Back at once, they would seem to count backwards."""
        self._candidates: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """For each name without a label, when its traffic began, and how much there has been."""

    def find(self, name: str) -> R:
        """Return the counters for a name, without giving it a label."""
        return self.rows.get(self._label(name), self.other)

    def expect(self, name: str) -> R:
        """Return the counters for a name that may have traffic soon, and give it a label if one is free.

        Its series then exist at zero, so that ``rate()`` sees the first traffic.
        """
        if (row := self.rows.get(label := self._label(name))) is not None:
            return row
        return self._add(label, 0) if self._has_free_label else self.other

    def use(self, name: str, count: int = 1) -> R:
        """Return the counters in which to count ``count`` events or calls, and give the name a label if it is due."""
        if (row := self.rows.get(label := self._label(name))) is not None:
            return row
        return self._claim(label, self._subscribers(name), self._traffic(label, count))

    def claim(self, name: str, subscribers: int) -> R:
        """Return the counters for a name, ranking it by a number of subscribers that includes offline ones."""
        if (holder := self._holders.get(label := self._label(name))) is not None:
            holder.note_subscribers(subscribers, self._now())
        return self.rows.get(label) or self._claim(label, subscribers, _Traffic.NONE)

    def set_patterns(self, patterns: Sequence[str]) -> list[R]:
        """Use other valid topic patterns, and return the counters of the labels that end, without ``on_removed``."""
        dropped = [one for one in dict.fromkeys(self._patterns) if one not in patterns and one != OTHER]
        self._patterns = patterns
        self._cached_label.cache_clear()
        for label in [one for one in self._holders if one in patterns or self._first_pattern(one)]:
            del self._holders[label]
            self._own_labels.add(label)
        for label in dropped:
            still_applies = label in self._own_labels and self._first_pattern(label) is None
            if still_applies and len(self._holders) < self._limit:
                self._holders[label] = _Holder(self._now(), peak=self._subscribers(label), peak_at=self._now())
        self._own_labels.intersection_update(patterns)
        self.rows |= {label: self._make_row(label) for label in patterns if label not in self.rows}
        ended = self.rows.keys() - {OTHER, *patterns, *self._holders}
        self._ended |= {label for label in ended if self.rows[label].activity()}
        self._ranking = sorted(map(self._entry, self._holders))
        return [self.rows.pop(label) for label in ended]

    def review(self) -> None:
        """Rank the labels anew. Call it at each scrape."""
        now = self._now()
        for label, holder in self._holders.items():
            is_changed = (activity := self.rows[label].activity()) != holder.activity
            if is_changed:
                holder.changed_at = now
                holder.activity = activity
            holder.note_subscribers(self._subscribers(label) if is_changed else 0, now)
        self._ranking = sorted(map(self._entry, self._holders))
        self._ended.clear()

    def _label(self, name: str) -> str:
        return self._cached_label(name) if len(name) <= MAX_TOPIC_BYTES else OTHER

    def _match(self, name: str) -> str:
        own = _without_node_ids(name)
        pattern = self._first_pattern(name)
        if pattern == own:
            self._own_labels.add(own)
        return pattern or own

    def _first_pattern(self, name: str) -> str | None:
        return next((pattern for pattern in self._patterns if matches(pattern, name)), None)

    @property
    def _has_free_label(self) -> bool:
        return len(self._holders) < self._limit - self._limit // 10

    def _add(self, label: str, subscribers: int) -> R:
        self._candidates.pop(label, None)
        self._holders[label] = _Holder(self._now(), peak=subscribers, peak_at=self._now())
        row = self.rows[label] = self._make_row(label)
        heapq.heappush(self._ranking, self._entry(label))
        return row

    def _traffic(self, label: str, count: int) -> _Traffic:
        now = self._now()
        since, before = self._candidates.pop(label, (now, 0))
        self._candidates[label] = since, before + count
        if len(self._candidates) > MAX_CANDIDATES:
            self._candidates.popitem(last=False)
        is_steady = before + count >= EARNING_COUNT or now - since >= EARNING_SECONDS
        return _Traffic.STEADY if is_steady else _Traffic.LITTLE

    def _entry(self, label: str) -> tuple[tuple[int, _Traffic], float, str]:
        holder = self._holders[label]
        activity = self.rows[label].activity()
        is_idle = activity == holder.activity and self._now() - holder.changed_at >= IDLE_SECONDS
        traffic = _Traffic.NONE if not activity else _Traffic.LITTLE if is_idle else _Traffic.STEADY
        return _rank(holder.peak, traffic), holder.changed_at, label

    def _claim(self, label: str, subscribers: int, traffic: _Traffic) -> R:
        rank = _rank(subscribers, traffic)
        spare = (0, _Traffic.LITTLE)
        if label in self._ended:
            return self.other
        if self._has_free_label or (len(self._holders) < self._limit and rank > spare):
            return self._add(label, subscribers)
        while self._ranking and self._ranking[0][0] < rank:
            victim = self._ranking[0][2]
            self._holders[victim].note_subscribers(self._subscribers(victim), self._now())
            if (entry := self._entry(victim)) != heapq.heappop(self._ranking):
                heapq.heappush(self._ranking, entry)
                continue
            del self._holders[victim]
            removed = self.rows.pop(victim)
            row = self._add(label, subscribers)
            if removed.activity():
                self._ended.add(victim)
            self._on_removed(removed)
            return row
        return self.other


def _rank(subscribers: int, traffic: _Traffic) -> tuple[int, _Traffic]:
    # One subscriber does not count: every reply topic has one.
    return subscribers if subscribers > 1 else 0, traffic


def _without_node_ids(name: str) -> str:
    if not NODE_ID.search(name):
        return name
    return ".".join("*" if NODE_ID.search(token) else token for token in name.split("."))
