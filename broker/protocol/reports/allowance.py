"""Limits what one subscriber's delivery reports add to the hub's metrics: no counter grows by more than the topic has
carried."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from broker.protocol.reports.message import Counts

__all__ = ["MAX_ACCOUNTS", "Allowances"]

MAX_ACCOUNTS: Final = 32_768
"""The most pairs of subscriber and topic (by metric label) whose reported delivery counts the hub remembers.

The counts serve to keep false reports from inflating the metrics. The least recently used pair is evicted, and starts
from zero if it returns.
"""

_ZERO: Final = (0,) * len(Counts._fields)


class Allowances:
    """Caps the delivery counts that each subscriber reports at what the topic has carried, so that false reports cannot
    inflate metrics."""

    def __init__(self, capacity: int = MAX_ACCOUNTS) -> None:
        self._capacity = capacity
        self._accounts: OrderedDict[tuple[str, str], tuple[tuple[int, ...], tuple[int, ...]]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._accounts)

    def has_excess(self, node_id: str, label: str) -> bool:
        """Return whether a subscriber has reported more deliveries on a topic than the hub has so far counted in its
        metrics."""
        claimed, credited = self._accounts.get((node_id, label), (_ZERO, _ZERO))
        return claimed != credited

    def credit(self, node_id: str, label: str, counts: Counts, *, events: int, size: int) -> Counts:
        """Return how much of a subscriber's reported ``counts`` may go into the metrics, given that the topic has
        carried ``events`` events and ``size`` bytes.

        The rest is carried over to the next call, because gossip can reach a subscriber before it reaches the hub.
        """
        claimed, before = self._accounts.pop((node_id, label), (_ZERO, _ZERO))
        claimed = tuple(map(int.__add__, claimed, counts))
        limits = Counts(events, size, events, size, events, events, events)
        credited = tuple(map(max, before, map(min, claimed, limits)))
        self._accounts[node_id, label] = claimed, credited
        if len(self._accounts) > self._capacity:
            self._accounts.popitem(last=False)
        return Counts._make(map(int.__sub__, credited, before))
