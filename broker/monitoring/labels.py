"""Decides which topics or operations get a metric label value of their own, out of a limited number.

Rules:
1. A name that matches a configured pattern is counted under the first such pattern, which always has a label. In any
   other name, a token that contains a NodeId is replaced by ``*``.
2. Nine tenths of the labels go to the first names that appear. A label under which nothing has been counted yet is
   given up to any name that has traffic.
3. The other names share ``other`` until they have *earned* a label: by `EARNING_COUNT` events or calls, or by traffic
   that spans `EARNING_SECONDS`. They then get one of the last tenth, or else the label that has been idle longest, if
   that is for `IDLE_SECONDS` or more. Short-lived names thus neither keep others out nor create new series for ever.
4. Counts never move between labels. The series of a label that is given up end, long after their last change was
   scraped, so the sum of all increases stays true.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, Generic, Protocol, TypeVar

from broker.monitoring.exposition import OTHER
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES, matches

__all__ = ["EARNING_COUNT", "EARNING_SECONDS", "IDLE_SECONDS", "LabelTable"]

EARNING_COUNT: Final = 100
EARNING_SECONDS: Final = 60.0
IDLE_SECONDS: Final = 600.0
"""Seconds for which a label's counters must have stood still before it is given up: several of the longest usable
scrape intervals, so that every Prometheus has seen the final values."""
MAX_CANDIDATES: Final = 10_000
"""The most names without a label whose traffic is tracked. The one that has been quiet for longest is forgotten."""
MAX_CACHED_NAMES: Final = 4_096

_NODE_ID: Final = re.compile(r"[0-9a-fA-F]{64}")


class Row(Protocol):
    """The counters of one label value."""

    def activity(self) -> int:
        """Return a number that starts at 0 and grows whenever one of the counters does."""


R = TypeVar("R", bound=Row)


class LabelTable(Generic[R]):
    """Maps the names of topics or operations to the counters of their label values, by the rules of this module.

    Args:
        limit: The most label values, besides ``other`` and the patterns.
        make_row: Creates the counters of a label value.
        now: Returns monotonic time in seconds.
        patterns: Valid topic patterns that are label values.
        on_removed: Called with the counters of a label that was given up. Nothing may count in them afterwards.
    """

    def __init__(
        self,
        limit: int,
        make_row: Callable[[str], R],
        now: Callable[[], float],
        *,
        patterns: Sequence[str] = (),
        on_removed: Callable[[R], None] = lambda row: None,
    ) -> None:
        self._limit, self._make_row, self._now, self._on_removed = limit, make_row, now, on_removed
        self.rows = {label: make_row(label) for label in (OTHER, *patterns)}
        """The counters by label value. Do not modify it."""
        self.other = self.rows[OTHER]
        self._cached_label = lru_cache(MAX_CACHED_NAMES)(lambda name: _label_of(name, patterns))
        self._changes: dict[str, tuple[float, int]] = {}
        """For each label that can be given up, when its activity was last seen to change, and that activity."""
        self._unused: OrderedDict[str, None] = OrderedDict()
        self._idle: list[str] = []
        """The labels that the last `review` found idle, with the longest idle last."""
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
        return self._add(label) if self._has_free_label else self.other

    def use(self, name: str, count: int = 1) -> R:
        """Return the counters in which to count ``count`` events or calls, and give the name a label if it is due
        one."""
        if (row := self.rows.get(label := self._label(name))) is not None:
            return row
        if self._has_free_label:
            return self._add(label)
        if (victim := self._next_unused()) is None:
            if not self._earns(label, count):
                return self.other
            if len(self._changes) < self._limit:
                return self._add(label)
            if (victim := self._next_idle()) is None:
                return self.other
        del self._changes[victim]
        removed, row = self.rows.pop(victim), self._add(label)
        self._on_removed(removed)
        return row

    def review(self) -> None:
        """Find out which labels are idle. Call it at each scrape."""
        now = self._now()
        for label, (_, before) in self._changes.items():
            if (activity := self.rows[label].activity()) != before:
                self._changes[label] = now, activity
        idle = (label for label, (since, _) in self._changes.items() if now - since >= IDLE_SECONDS)
        self._idle = sorted(idle, key=self._changes.__getitem__)[::-1]

    def _label(self, name: str) -> str:
        return self._cached_label(name) if len(name) <= MAX_TOPIC_BYTES else OTHER

    @property
    def _has_free_label(self) -> bool:
        return len(self._changes) < self._limit - self._limit // 10

    def _add(self, label: str) -> R:
        self._candidates.pop(label, None)
        self._changes[label], self._unused[label] = (self._now(), 0), None
        row = self.rows[label] = self._make_row(label)
        return row

    def _earns(self, label: str, count: int) -> bool:
        now = self._now()
        since, before = self._candidates.pop(label, (now, 0))
        self._candidates[label] = since, before + count
        if len(self._candidates) > MAX_CANDIDATES:
            self._candidates.popitem(last=False)
        return before + count >= EARNING_COUNT or now - since >= EARNING_SECONDS

    def _next_unused(self) -> str | None:
        while self._unused:
            label, _ = self._unused.popitem(last=False)
            if not self.rows[label].activity():
                return label
        return None

    def _next_idle(self) -> str | None:
        while self._idle:
            if (change := self._changes.get(label := self._idle.pop())) is not None:
                since, activity = change
                if self._now() - since >= IDLE_SECONDS and self.rows[label].activity() == activity:
                    return label
        return None


def _label_of(name: str, patterns: Sequence[str]) -> str:
    for pattern in patterns:
        if matches(pattern, name):
            return pattern
    if not _NODE_ID.search(name):
        return name
    return ".".join("*" if _NODE_ID.search(token) else token for token in name.split("."))
