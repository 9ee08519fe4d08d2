"""The hub's record of ended subscriptions, so that delivery receipts can list subscribers that are offline."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from broker.protocol.reports.positions import MAX_AGE
from broker.protocol.topics.trie import TopicTrie

__all__ = ["MAX_DEPARTURES", "MAX_PATTERNS", "UNSUBSCRIBE_GRACE", "Departure", "Departures"]

MAX_DEPARTURES: Final = 50_000
"""The most ended subscriptions (pairs of NodeId and pattern) that the hub remembers to list offline subscribers in
delivery receipts."""
MAX_PATTERNS: Final = 1_000
"""The most ended subscription patterns that the hub remembers for one NodeId."""
UNSUBSCRIBE_GRACE: Final = 10.0
"""Seconds for which the hub remembers an unsubscribe, to count the spoke as an offline subscriber if it then
disconnects.

A program that shuts down unsubscribes just before it disconnects.
"""


class Departure(NamedTuple):
    """An ended subscription: the spoke's name, when it ended, and when the hub forgets it."""

    name: str
    at: float
    expires: float


class Departures:
    """Remembers ended subscriptions by NodeId and pattern, so that delivery receipts can list offline subscribers.

    An entry stays when its subscriber returns. ``on_removed`` is called with the NodeId of an expired or evicted one.
    """

    def __init__(self, capacity: int = MAX_DEPARTURES, on_removed: Callable[[str], None] = lambda _: None) -> None:
        self._capacity, self._size, self._on_removed = capacity, 0, on_removed
        self._by_node: OrderedDict[str, dict[str, Departure]] = OrderedDict()
        self._by_pattern: dict[str, set[str]] = {}
        self._patterns = TopicTrie()

    def __len__(self) -> int:
        return self._size

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._by_node

    def on_unsubscribe(self, node_id: str, name: str, patterns: Iterable[str], now: float) -> int:
        """Record patterns from which a connected spoke has unsubscribed, and return the number of entries evicted."""
        return self._add(node_id, patterns, Departure(name, now, now + UNSUBSCRIBE_GRACE))

    def on_disconnect(self, node_id: str, name: str, patterns: Iterable[str], now: float) -> int:
        """Remember the subscription patterns of a spoke that has disconnected, including those it has just unsubscribed
        from.

        Return the number of older entries evicted.
        """
        known = self._by_node.get(node_id, {})
        recent = [pattern for pattern, departure in known.items() if departure.at > now - UNSUBSCRIBE_GRACE]
        return self.restore(node_id, name, (*recent, *patterns), now)

    def restore(self, node_id: str, name: str, patterns: Iterable[str], at: float) -> int:
        """Record the subscription patterns of a subscriber that has been offline since the time ``at``; return the
        number of older entries evicted."""
        known, departure = self._by_node.get(node_id, {}), Departure(name, at, at + MAX_AGE)
        newer = [pattern for pattern in patterns if known.get(pattern, departure).expires <= departure.expires]
        return self._add(node_id, newer, departure)

    def offline(self, now: float, only: str | None = None) -> Iterator[tuple[str, Departure, list[str]]]:
        """Yield the NodeId, the record of the disconnect and the subscription patterns of each subscriber remembered as
        having disconnected, or ``only`` of one."""
        for node_id in self._by_node if only is None else (only,):
            patterns: dict[Departure, list[str]] = {}
            for pattern, departure in self._by_node.get(node_id, {}).items():
                if departure.expires > now + UNSUBSCRIBE_GRACE:
                    patterns.setdefault(departure, []).append(pattern)
            yield from ((node_id, departure, group) for departure, group in patterns.items())

    def of_topic(self, topic: str, now: float) -> dict[str, Departure]:
        """Return, by NodeId, the most recently ended subscription of each former subscriber of a topic."""
        found: dict[str, Departure] = {}
        for pattern in self._patterns.patterns_matching(topic):
            for node_id in self._by_pattern[pattern]:
                departure = self._by_node[node_id][pattern]
                if departure.expires > now and departure.at >= found.get(node_id, departure).at:
                    found[node_id] = departure
        return found

    def includes(self, node_id: str, topic: str, now: float) -> bool:
        """Return whether a NodeId has an ended subscription to a topic."""
        known = self._by_node.get(node_id)
        return known is not None and any(
            pattern in known and known[pattern].expires > now for pattern in self._patterns.patterns_matching(topic)
        )

    def expire(self, now: float) -> None:
        """Remove the ended subscriptions that have expired."""
        for node_id, known in list(self._by_node.items()):
            for pattern in [pattern for pattern, departure in known.items() if departure.expires <= now]:
                self._remove(node_id, pattern)

    def _add(self, node_id: str, patterns: Iterable[str], departure: Departure) -> int:
        evicted = 0
        for pattern in patterns:
            known = self._by_node.setdefault(node_id, {})
            self._by_node.move_to_end(node_id)
            self._size += known.pop(pattern, None) is None
            known[pattern] = departure
            if pattern not in self._by_pattern:
                self._by_pattern[pattern] = set()
                self._patterns.add(pattern)
            self._by_pattern[pattern].add(node_id)
            if len(known) > MAX_PATTERNS or self._size > self._capacity:
                victim = node_id if len(known) > MAX_PATTERNS else next(iter(self._by_node))
                self._remove(victim, next(iter(self._by_node[victim])))
                evicted += 1
        return evicted

    def _remove(self, node_id: str, pattern: str) -> None:
        self._size -= 1
        del self._by_node[node_id][pattern]
        if not self._by_node[node_id]:
            del self._by_node[node_id]
        self._by_pattern[pattern].remove(node_id)
        if not self._by_pattern[pattern]:
            del self._by_pattern[pattern]
            self._patterns.remove(pattern)
        self._on_removed(node_id)
