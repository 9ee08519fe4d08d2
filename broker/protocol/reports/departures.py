"""The hub's record of ended subscriptions, so that delivery receipts can list subscribers that are offline.

A *departure* is one ended subscription: a NodeId and a pattern. After an unsubscribe it expires within seconds, unless
the spoke disconnects meanwhile. After a disconnect it stays until a size limit evicts it.

Receipts must not look complete merely because the hub has forgotten a subscriber. So the pattern of an evicted
departure passes to a placeholder subscriber, `FORGOTTEN`, and receipts for the matching topics are marked as partial.
The placeholder has a limit too. Beyond it, its oldest patterns are widened (``a.b.c`` to ``a.b.>``) until some
coincide. Hubs save and exchange the placeholder like a real subscriber.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import COMMAND_NAMES

__all__ = [
    "DEFAULT_MAX_OFFLINE",
    "FORGOTTEN",
    "MAX_DEPARTURES",
    "MAX_PATTERNS",
    "NO_VISIT",
    "UNSUBSCRIBE_GRACE",
    "Departure",
    "Departures",
    "Visit",
    "is_unnamed",
    "widen",
]

DEFAULT_MAX_OFFLINE: Final = 86_400.0
"""Seconds for which receipts list an offline subscriber by default."""
FORGOTTEN: Final = "forgotten"
"""The name and NodeId that stand for all evicted subscribers."""
MAX_DEPARTURES: Final = 250_000
"""The most ended subscriptions (pairs of NodeId and pattern) that the hub remembers to list offline subscribers in
delivery receipts."""
MAX_PATTERNS: Final = 1_000
"""The most ended subscription patterns that the hub remembers for one NodeId."""
UNSUBSCRIBE_GRACE: Final = 10.0
"""Seconds for which the hub remembers an unsubscribe, to count the spoke as an offline subscriber if it then
disconnects.

A program that shuts down unsubscribes just before it disconnects.
"""


@dataclass(frozen=True, slots=True, order=True)
class Visit:
    """When a hub last and first heard a subscriber, in Unix seconds, and whether coverage expects it to return."""

    heard: float = 0.0
    began: float = 0.0
    is_expected: bool = False
    is_keyless: bool = False

    @property
    def is_last(self) -> bool:
        """Whether the subscriber has closed normally, and its NodeId has ended with it."""
        return self.is_keyless and not self.is_expected

    def merged(self, other: Visit) -> Visit:
        """Return the later of two visits, extended to the earlier beginning."""
        return replace(max(self, other), began=min(self.began or other.began, other.began or self.began))


NO_VISIT: Final = Visit()
"""The visit of a subscriber that another hub counts, or that was saved without one."""


class Departure(NamedTuple):
    """An ended subscription: the spoke's name, when it ended, and when it expires (never, after a disconnect)."""

    name: str
    at: float
    expires: float
    visit: Visit = NO_VISIT


def is_unnamed(node_id: str, name: str) -> bool:
    """Return whether a subscriber has only the name that the hub or a command gives by default."""
    return name == node_id[:10] or name in COMMAND_NAMES


def widen(pattern: str) -> str:
    """Return a pattern that covers this one and its siblings: ``a.b.c`` gives ``a.b.>``, and that gives ``a.>``."""
    return ".".join([*pattern.removesuffix(".>").split(".")[:-1], ">"])


class Departures:
    """Remembers ended subscriptions by NodeId and pattern, so that delivery receipts can list offline subscribers.

    An entry stays when its subscriber returns. ``on_changed`` is called with a NodeId that expiry or eviction changes.
    """

    def __init__(self, capacity: int = MAX_DEPARTURES, on_changed: Callable[[str], None] = lambda _: None) -> None:
        self._capacity = capacity
        self._size = 0
        self._on_changed = on_changed
        self._by_node: dict[str, dict[str, Departure]] = {}
        self._by_time: list[tuple[float, str, str]] = []
        """A heap of (time, NodeId, pattern), since entries are not restored in order. Some may be stale."""
        self._by_pattern: dict[str, set[str]] = {}
        self._patterns = TopicTrie()
        self._unsubscribed: set[str] = set()
        """The NodeIds that may have entries which expire."""

    def __len__(self) -> int:
        return self._size - len(self._by_node.get(FORGOTTEN, ()))

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._by_node

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_node)

    def on_unsubscribe(
        self, node_id: str, name: str, patterns: Iterable[str], now: float, visit: Visit = NO_VISIT
    ) -> int:
        """Record patterns from which a connected spoke has unsubscribed, and return the number of entries evicted."""
        self._unsubscribed.add(node_id)
        return self._add(node_id, patterns, Departure(name, now, now + UNSUBSCRIBE_GRACE, visit))

    def on_disconnect(
        self,
        node_id: str,
        name: str,
        patterns: Iterable[str],
        now: float,
        visit: Visit = NO_VISIT,
        *,
        crashed: bool = False,
        since: float = math.inf,
    ) -> int:
        """Remember the subscription patterns of a spoke that has disconnected, including those it has just unsubscribed
        from.

        ``since`` is when a silent connection began to count as offline. Return the number of older entries evicted.
        """
        known = self._by_node.get(node_id, {})
        recent = [pattern for pattern, departure in known.items() if departure.at > now - UNSUBSCRIBE_GRACE]
        evicted = self.restore(node_id, name, recent, now, visit if crashed else NO_VISIT)  # a crash unsubscribes first
        return evicted + self.restore(node_id, name, patterns, min(since, now), visit)

    def restore(self, node_id: str, name: str, patterns: Iterable[str], at: float, visit: Visit = NO_VISIT) -> int:
        """Record the subscription patterns of a subscriber that has been offline since the time ``at``; return the
        number of older entries evicted."""
        return self._add(node_id, patterns, Departure(name, at, math.inf, visit))

    def offline(self, node_id: str, now: float, latest: int = 0) -> dict[Departure, list[str]]:
        """Return the patterns with which a NodeId is remembered as having disconnected, by the disconnect's record.

        Among its ``latest`` ended subscriptions, those that a disconnect may yet follow count too.
        """
        patterns: dict[Departure, list[str]] = {}
        known = self._by_node.get(node_id, {})
        for at, (pattern, departure) in enumerate(known.items()):
            if departure.expires == math.inf or (departure.expires > now and at >= len(known) - latest):
                patterns.setdefault(departure, []).append(pattern)
        return patterns

    def of_topic(self, topic: str, now: float, only: Iterable[str] | None = None) -> dict[str, Departure]:
        """Return, by NodeId, the most recently ended subscription to a topic, of all subscribers or ``only`` these."""
        found: dict[str, Departure] = {}
        for pattern in self._patterns.patterns_matching(topic):
            nodes = self._by_pattern[pattern]
            for node_id in nodes if only is None else nodes.intersection(only):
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

    def forget(self, node_id: str) -> int:
        """Remove a NodeId's ended subscriptions, and return their number."""
        patterns = list(self._by_node.get(node_id, ()))
        for pattern in patterns:
            self._remove(node_id, pattern)
        return len(patterns)

    def forget_pattern(self, node_id: str, pattern: str) -> None:
        """Remove one ended subscription, if it is known."""
        if pattern in self._by_node.get(node_id, ()):
            self._remove(node_id, pattern)

    def clear_visits(self, node_id: str) -> None:
        """Stop expecting a NodeId to return. Receipts still list it."""
        known = self._by_node.get(node_id, {})
        known.update({pattern: departure._replace(visit=NO_VISIT) for pattern, departure in known.items()})

    def expire(self, now: float) -> None:
        """Remove the unsubscribes that no disconnect has followed."""
        for node_id in list(self._unsubscribed):
            known = self._by_node.get(node_id, {})
            for pattern in [pattern for pattern, departure in known.items() if departure.expires <= now]:
                self._remove(node_id, pattern)
            if all(departure.expires == math.inf for departure in known.values()):
                self._unsubscribed.remove(node_id)

    def _add(self, node_id: str, patterns: Iterable[str], departure: Departure) -> int:
        """Record a departure for each pattern, and return the number of real subscribers' departures evicted."""
        evicted = 0
        for pattern in patterns:
            self._put(node_id, pattern, departure)
            while (victim := self._next_victim(node_id)) is not None:
                self._evict(*victim, departure.at)
                evicted += victim[0] != FORGOTTEN
        return evicted

    def _put(self, node_id: str, pattern: str, departure: Departure) -> None:
        """Record one departure as its NodeId's latest, merged with any that it has for the same pattern."""
        known = self._by_node.setdefault(node_id, {})
        if (old := known.pop(pattern, None)) is None:
            self._size += 1
        else:
            # Records are not restored in order, so a later disconnect may be known already.
            is_older = departure.at < old.at and old.expires == math.inf
            newer = old if is_older else departure
            is_same_visit = old.visit == departure.visit  # as when the data directory and Redis both have it
            departure = newer if is_same_visit else newer._replace(visit=old.visit.merged(departure.visit))
        known[pattern] = departure
        if pattern not in self._by_pattern:
            self._by_pattern[pattern] = set()
            self._patterns.add(pattern)
        self._by_pattern[pattern].add(node_id)
        heapq.heappush(self._by_time, (departure.at, node_id, pattern))
        if len(self._by_time) > 2 * self._size:  # mostly stale; a sorted list is a valid heap
            self._by_time = sorted(filter(self._is_evictable, set(self._by_time)))

    def _is_evictable(self, entry: tuple[float, str, str]) -> bool:
        at, node_id, pattern = entry
        departure = self._by_node.get(node_id, {}).get(pattern)
        return departure is not None and departure.at == at and node_id != FORGOTTEN

    def _next_victim(self, grown: str) -> tuple[str, str] | None:
        """Return the NodeId and pattern of an entry that exceeds a limit after the NodeId ``grown`` has got one."""
        for node_id in (grown, FORGOTTEN):
            if len(known := self._by_node.get(node_id, ())) > MAX_PATTERNS:
                return node_id, next(iter(known))
        while len(self) > self._capacity:
            if self._is_evictable(entry := heapq.heappop(self._by_time)):
                return entry[1:]
        return None

    def _evict(self, node_id: str, pattern: str, now: float) -> None:
        """Remove a departure, and pass its pattern to `FORGOTTEN` if receipts could have waited for it."""
        departure = self._by_node[node_id][pattern]
        self._remove(node_id, pattern)
        cannot_return = departure.visit.is_last and is_unnamed(node_id, departure.name)  # neither by key nor by name
        if departure.expires <= now or cannot_return:
            return
        inherited = widen(pattern) if node_id == FORGOTTEN else pattern
        at = max(departure.at, self._by_node.get(FORGOTTEN, {}).get(inherited, departure).at)
        self._put(FORGOTTEN, inherited, Departure(FORGOTTEN, at, math.inf))
        self._on_changed(FORGOTTEN)

    def _remove(self, node_id: str, pattern: str) -> None:
        self._size -= 1
        del self._by_node[node_id][pattern]
        if not self._by_node[node_id]:
            del self._by_node[node_id]
        self._by_pattern[pattern].remove(node_id)
        if not self._by_pattern[pattern]:
            del self._by_pattern[pattern]
            self._patterns.remove(pattern)
        self._on_changed(node_id)
