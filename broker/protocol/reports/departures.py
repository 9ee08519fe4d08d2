"""The hub's record of the members that are away, so that delivery receipts can list them.

A *departure* is a NodeId and a pattern that it followed when its connection ended. It stays until the NodeId leaves
(hub/reports/members.py) or a size limit evicts it. Those without a lasting key are evicted first.

Receipts must not look complete merely because the hub has forgotten a subscriber. So the pattern of an evicted
departure passes to a placeholder subscriber, `FORGOTTEN`, and receipts for the matching topics are marked as partial.
The placeholder has a limit too. Beyond it, its oldest patterns are widened (``a.b.c`` to ``a.b.>``) until some
coincide. Hubs save and exchange the placeholder like a real subscriber.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import COMMAND_NAMES

__all__ = [
    "FORGOTTEN",
    "KEYLESS_MAX_OFFLINE",
    "MAX_DEPARTURES",
    "MAX_PATTERNS",
    "NO_VISIT",
    "Departure",
    "Departures",
    "Visit",
    "is_unnamed",
    "widen",
]

KEYLESS_MAX_OFFLINE: Final = 86_400.0
"""Seconds for which receipts list an offline subscriber without a lasting key by default. It cannot return."""
FORGOTTEN: Final = "forgotten"
"""The name and NodeId that stand for all evicted subscribers."""
MAX_DEPARTURES: Final = 250_000
"""The most ended subscriptions (pairs of NodeId and pattern) that the hub remembers to list offline subscribers in
delivery receipts."""
MAX_PATTERNS: Final = 1_000
"""The most ended subscription patterns that the hub remembers for one NodeId."""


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
        return self.is_keyless and bool(self.began) and not self.is_expected

    def merged(self, other: Visit) -> Visit:
        """Return the later of two visits, extended to the earlier beginning."""
        return replace(max(self, other), began=min(self.began or other.began, other.began or self.began))


NO_VISIT: Final = Visit()
"""The visit of a subscriber that another hub counts, or that was saved without one."""


class Departure(NamedTuple):
    """A member's name, and when it went away."""

    name: str
    at: float
    visit: Visit = NO_VISIT


_Rank = tuple[bool, float, str, str]
"""Whether a departure has a lasting key, its time, NodeId and pattern. The least is evicted first."""


def _rank(node_id: str, pattern: str, departure: Departure) -> _Rank:
    return not departure.visit.is_keyless, departure.at, node_id, pattern


def _unknown(visit: Visit) -> Visit:
    """Return what still matters of a visit that coverage does not count."""
    return replace(NO_VISIT, is_keyless=visit.is_keyless)


def _later(a: Departure, b: Departure) -> Departure:
    """Return the later of two departures. `FORGOTTEN` has both kinds of key, and lasts if either does."""
    later = b if b.at >= a.at else a
    if later.name == FORGOTTEN and a.visit.is_keyless != b.visit.is_keyless:
        return later._replace(visit=NO_VISIT)
    return later


def is_unnamed(node_id: str, name: str) -> bool:
    """Return whether a subscriber has only the name that the hub or a command gives by default."""
    return name == node_id[:10] or name in COMMAND_NAMES


def widen(pattern: str) -> str:
    """Return a pattern that covers this one and its siblings: ``a.b.c`` gives ``a.b.>``, and that gives ``a.>``."""
    return ".".join([*pattern.removesuffix(".>").split(".")[:-1], ">"])


class Departures:
    """Remembers the members that are away, by NodeId and pattern.

    An entry stays when its member returns. ``on_changed`` is called with a NodeId that has lost an entry.
    """

    def __init__(self, capacity: int = MAX_DEPARTURES, on_changed: Callable[[str], None] = lambda _: None) -> None:
        self._capacity = capacity
        self._size = 0
        self._on_changed = on_changed
        self._by_node: dict[str, dict[str, Departure]] = {}
        self._evictable: list[_Rank] = []
        """A heap, since entries are not restored in order. Some may be stale."""
        self._by_pattern: dict[str, set[str]] = {}
        self._patterns = TopicTrie()

    def __len__(self) -> int:
        return self._size - len(self._by_node.get(FORGOTTEN, ()))

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._by_node

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_node)

    def add(self, node_id: str, name: str, patterns: Iterable[str], at: float, visit: Visit = NO_VISIT) -> int:
        """Record the patterns of a member that has been away since ``at``. Return the number of entries evicted."""
        departure = Departure(name, at, visit)
        evicted = 0
        for pattern in patterns:
            self._put(node_id, pattern, departure)
            while (victim := self._next_victim(node_id)) is not None:
                self._evict(*victim)
                evicted += victim[0] != FORGOTTEN
        return evicted

    def get(self, node_id: str, pattern: str) -> Departure | None:
        return self._by_node.get(node_id, {}).get(pattern)

    def patterns(self, node_id: str) -> list[str]:
        return list(self._by_node.get(node_id, ()))

    def of_node(self, node_id: str) -> dict[Departure, list[str]]:
        """Return a NodeId's patterns, by the record of their departure."""
        patterns: dict[Departure, list[str]] = {}
        for pattern, departure in self._by_node.get(node_id, {}).items():
            patterns.setdefault(departure, []).append(pattern)
        return patterns

    def of_topic(self, topic: str, only: Iterable[str] | None = None) -> dict[str, Departure]:
        """Return, by NodeId, the latest departure from a topic, of all members or ``only`` these."""
        found: dict[str, Departure] = {}
        for pattern in self._patterns.patterns_matching(topic):
            nodes = self._by_pattern[pattern]
            for node_id in nodes if only is None else nodes.intersection(only):
                departure = self._by_node[node_id][pattern]
                found[node_id] = _later(found[node_id], departure) if node_id in found else departure
        return found

    def includes(self, node_id: str, topic: str) -> bool:
        """Return whether a NodeId has a departure from a topic."""
        known = self._by_node.get(node_id)
        return known is not None and any(pattern in known for pattern in self._patterns.patterns_matching(topic))

    def forget(self, node_id: str) -> None:
        for pattern in self.patterns(node_id):
            self._remove(node_id, pattern)

    def remove(self, node_id: str, pattern: str) -> None:
        """Remove one departure, if it is known."""
        if self.get(node_id, pattern):
            self._remove(node_id, pattern)

    def clear_visits(self, node_id: str) -> None:
        """Stop expecting a NodeId to return. Receipts still list it."""
        known = self._by_node.get(node_id, {})
        known.update({pattern: one._replace(visit=_unknown(one.visit)) for pattern, one in known.items()})

    def _put(self, node_id: str, pattern: str, departure: Departure) -> None:
        """Record one departure as its NodeId's latest, merged with any that it has for the same pattern."""
        known = self._by_node.setdefault(node_id, {})
        if (old := known.pop(pattern, None)) is None:
            self._size += 1
        else:
            # Records are not restored in order, so a later disconnect may be known already.
            newer = _later(old, departure)
            is_same_visit = old.visit == departure.visit  # as when the data directory and Redis both have it
            is_final = is_same_visit or node_id == FORGOTTEN
            departure = newer if is_final else newer._replace(visit=old.visit.merged(departure.visit))
        known[pattern] = departure
        if pattern not in self._by_pattern:
            self._by_pattern[pattern] = set()
            self._patterns.add(pattern)
        self._by_pattern[pattern].add(node_id)
        heapq.heappush(self._evictable, _rank(node_id, pattern, departure))
        if len(self._evictable) > 2 * self._size:  # mostly stale; a sorted list is a valid heap
            self._evictable = sorted(filter(self._is_evictable, set(self._evictable)))

    def _is_evictable(self, entry: _Rank) -> bool:
        *_, node_id, pattern = entry
        departure = self.get(node_id, pattern)
        return departure is not None and _rank(node_id, pattern, departure) == entry and node_id != FORGOTTEN

    def _next_victim(self, grown: str) -> tuple[str, str] | None:
        """Return the NodeId and pattern of an entry that exceeds a limit after the NodeId ``grown`` has got one."""
        for node_id in (grown, FORGOTTEN):
            if len(known := self._by_node.get(node_id, ())) > MAX_PATTERNS:
                return node_id, next(iter(known))
        while len(self) > self._capacity:
            if self._is_evictable(entry := heapq.heappop(self._evictable)):
                return entry[2:]
        return None

    def _evict(self, node_id: str, pattern: str) -> None:
        """Remove a departure, and pass its pattern to `FORGOTTEN` if receipts could have waited for it."""
        departure = self._by_node[node_id][pattern]
        self._remove(node_id, pattern)
        if departure.visit.is_last and is_unnamed(node_id, departure.name):  # it can return neither by key nor by name
            return
        inherited = widen(pattern) if node_id == FORGOTTEN else pattern
        self._put(FORGOTTEN, inherited, Departure(FORGOTTEN, departure.at, _unknown(departure.visit)))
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
