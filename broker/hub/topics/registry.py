"""The table of a hub's topics, with the accounting of their memory and the choice of what to evict."""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import filterfalse, islice
from operator import itemgetter
from typing import Final, NamedTuple

from broker.hub.metrics.metrics import Limit
from broker.hub.store.retention import Retention
from broker.hub.topics.state import TopicState
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import PRESENCE_PREFIX

__all__ = ["TopicRegistry"]

MAX_EVICTION_CANDIDATES: Final = 64
"""Maximum number of topics, least recently active first, that one eviction searches for a topic without subscribers."""

MAX_INDEXED_PATTERNS: Final = 16
"""Maximum number of patterns with ``*`` that `TopicRegistry.matching` looks up, instead of scanning all topics."""

RESERVE_DIVISOR: Final = 10
"""``max_topics`` divided by this is the number of other topics that always fit beside those with ``until_acked``."""


class _Rank(NamedTuple):
    """A topic's sort key for eviction. The lowest is evicted first, and a protected one never."""

    is_protected: bool = False
    is_awaited: bool = False
    has_own_rule: bool = False
    has_no_group: bool = False
    is_recent: bool = False
    events: int = 0
    has_subscribers: bool = False


def _is_in_use(state: TopicState) -> bool:
    """Return whether a topic has subscribers, or a gossip swarm that carries it."""
    return bool(len(state.fan_out_set) or state.lagging) or state.ingress.name != "stream"


class TopicRegistry:
    """Owns the hub's table of topics, counts the bytes in their ring buffers, and decides which topics and events are
    evicted.

    Other classes may read the public attributes, but change them only through the methods.

    Args:
        max_topics: Maximum number of topics.
        max_bytes: Maximum total size of all rings.
        retention: Knows which stored topics consumer groups wait for, and which have a rule.
        record_limit: Counts that the named limit was reached.
    """

    def __init__(
        self,
        *,
        max_topics: int,
        max_bytes: int,
        retention: Retention,
        record_limit: Callable[[Limit], None],
    ) -> None:
        self._max_topics = max_topics
        self.max_bytes = max_bytes
        self._consumption = retention.consumption
        self._policies = retention.policies
        self._record_limit = record_limit
        self.by_name: dict[str, TopicState] = {}
        """All topics by name, least recently active first."""
        self.bytes = 0
        """Total size in bytes of all topics' ring buffers, as of the last call of `account` for each."""
        self.changed: dict[TopicState, None] = {}
        """The topics that have sent subscribers new events since the hub last advanced its resume counter
        (watermark)."""
        self._trie = TopicTrie()
        self._buffered: OrderedDict[TopicState, None] = OrderedDict()
        """Topics that have events in memory, least recently active first."""
        self._candidates: list[tuple[TopicState, _Rank]] = []
        """The next topics to evict, in reverse order, each with its eviction sort key at the time it was selected."""

    # The table.

    def add(self, state: TopicState) -> None:
        """Add a new topic to the table."""
        self.by_name[state.topic] = state
        self._trie.add(state.topic)

    def remove(self, state: TopicState) -> None:
        """Remove a topic from the table, and stop counting its bytes."""
        del self.by_name[state.topic]
        self._trie.remove(state.topic)
        self.bytes -= state.accounted_bytes
        self._buffered.pop(state, None)

    def matching(self, patterns: Sequence[str]) -> list[TopicState]:
        """Return the topics that match any of the given valid patterns.

        Each pattern with ``*`` could visit every topic, so many of those are handled in one pass over the topics."""
        if sum("*" in pattern for pattern in patterns) <= MAX_INDEXED_PATTERNS:
            names = [name for pattern in dict.fromkeys(patterns) for name in self._trie.topics_matching(pattern)]
            return [self.by_name[name] for name in dict.fromkeys(names)]
        pattern_trie = TopicTrie()
        for pattern in set(patterns):
            pattern_trie.add(pattern)
        return [state for name, state in self.by_name.items() if pattern_trie.patterns_matching(name)]

    def on_fanned_out(self, state: TopicState) -> None:
        """Record that a topic has sent new events to its subscribers."""
        self.changed[state] = None
        if state in self._buffered:
            self._buffered.move_to_end(state)

    def add_watermark(self, number: int) -> None:
        """Mark the current end of each recently active topic's ring buffer with ``number``, so that subscribers can
        resume from there.

        ``number`` is the new value of the hub-wide resume counter (watermark). Only topics that have had events since
        its previous value are marked.
        """
        for state in self.changed:
            state.ring.add_watermark(number)
        self.changed.clear()

    # Memory.

    def account(self, state: TopicState, *, most_recent: bool = False) -> None:
        """Update the hub's memory totals after a topic's ring buffer has changed.

        With ``most_recent``, the topic also becomes the last candidate for the eviction of whole topics.
        """
        if most_recent:
            self.by_name[state.topic] = self.by_name.pop(state.topic)
        ring = state.ring
        self.bytes += ring.bytes - state.accounted_bytes
        state.accounted_bytes = ring.bytes
        if ring.bytes:
            self._buffered[state] = None
        else:
            self._buffered.pop(state, None)
        if ring.sequences.evicted_count != state.accounted_forgotten:  # the ring has had too many publishers
            state.accounted_forgotten = ring.sequences.evicted_count
            self._record_limit("authors")

    def evict_events(self) -> list[TopicState]:
        """Evict events from the least recently active topics until all ring buffers together fit in ``max_bytes``.

        Return the topics from which eviction was attempted. The caller must pass each to `account`, which updates the
        memory total. Topics that have no events in memory, or that need not give up any, are not visited.
        """
        self._record_limit("log_bytes")
        excess = self.bytes - self.max_bytes
        visited = []
        for state in self._buffered:
            if excess <= 0:
                break
            ring = state.ring
            while state.accounted_bytes - ring.bytes < excess and ring.shed(len(ring) // 4 + 1):
                pass
            excess -= state.accounted_bytes - ring.bytes
            visited.append(state)
        return visited

    # Eviction of whole topics.

    @property
    def is_full(self) -> bool:
        """Whether a topic must be evicted before another can be added.

        Topics that are retained until acknowledged may take all of ``max_topics``, so the others have a reserve.
        """
        if len(self.by_name) < self._max_topics:
            return False
        protected = min(len(self._consumption.protected), self._max_topics)
        reserve = self._max_topics // RESERVE_DIVISOR or 1
        return len(self.by_name) >= protected + reserve or self._surplus_protected() is not None

    @property
    def surplus(self) -> int:
        """The number of topics beyond the limit that `is_full` applies."""
        protected = len(self._consumption.protected)
        reserve = self._max_topics // RESERVE_DIVISOR or 1
        limit = max(self._max_topics, min(protected, self._max_topics) + reserve)
        return max(len(self.by_name) - limit, protected - self._max_topics if self._surplus_protected() else 0)

    def _surplus_protected(self) -> str | None:
        """Return a finished topic among those that are retained until acknowledged, if they are at the limit."""
        at_limit = len(self._consumption.protected) >= self._max_topics
        return self._consumption.find_finished(protected=True) if at_limit else None

    def choose_victim(self, is_evictable: Callable[[str], bool] | None = None) -> TopicState | None:
        """Return the topic to evict from a full table, or None if all have work that must be retained.

        With ``is_evictable``, that is the least recently active topic whose name it accepts, or None. Otherwise a topic
        without subscribers is preferred, and then the least recently active one."""
        self._record_limit("topics")
        if is_evictable is not None:
            accepted = map(self.by_name.__getitem__, filter(is_evictable, self.by_name))
            return next((state for state in accepted if not self._rank(state).is_protected), None)
        if (name := self._surplus_protected()) is not None:
            return self.by_name[name]
        quietest = islice(self.by_name.values(), MAX_EVICTION_CANDIDATES)
        victim = next(filterfalse(_is_in_use, quietest), None) or next(iter(self.by_name.values()))
        return self._lowest_ranked() if victim.stored else victim

    def _lowest_ranked(self) -> TopicState | None:
        """Return the topic whose eviction loses the least, or None if all have work that must be retained. The least
        recently active topic is not simply taken, because it may hold a week of stored events.

        One scan of all topics selects the lowest sixteenth, which serves the following evictions too. A topic that has
        been finished since then goes before a candidate that a group waits for.
        """
        while True:
            if not self._candidates:
                ranked = ((state, self._rank(state)) for state in self.by_name.values())
                lowest = heapq.nsmallest(len(self.by_name) // 16 + 1, ranked, key=itemgetter(1))
                self._candidates = [one for one in reversed(lowest) if not one[1].is_protected]
                if not self._candidates:
                    return None
            state, rank = self._candidates[-1]
            find_finished = self._consumption.find_finished
            if rank.is_awaited and (name := find_finished(protected=False) or find_finished(protected=True)):
                return self.by_name[name]
            self._candidates.pop()
            if self.by_name.get(state.topic) is state and self._rank(state) <= rank:
                return state

    def _rank(self, state: TopicState) -> _Rank:
        stored = state.stored
        has_subscribers = _is_in_use(state)
        if stored is None or stored.first == stored.next:
            return _Rank(has_subscribers=has_subscribers)
        if stored.aged == stored.next == stored.first + 1:
            return _Rank(events=1, has_subscribers=has_subscribers)
        is_awaited = self._consumption.first_needed(stored) < stored.next
        is_protected = is_awaited and stored.policy.until_acked
        if stored.name.startswith(PRESENCE_PREFIX):
            return _Rank(is_protected, is_recent=True, has_subscribers=has_subscribers)
        has_rule = self._policies.has_own_rule(stored.name)
        is_unconsumed = not self._consumption.is_consumed(stored.name)
        return _Rank(
            is_protected, is_awaited, has_rule, is_unconsumed, True, stored.next - stored.first, has_subscribers
        )
