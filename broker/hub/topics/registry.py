"""The table of a hub's topics, with the accounting of their memory and the choice of what to evict."""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from broker.hub.metrics.metrics import Limit
from broker.hub.topics.state import TopicState
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import PRESENCE_PREFIX

__all__ = ["TopicRegistry"]

MAX_EVICTION_CANDIDATES: Final = 64
"""Maximum number of topics, least recently active first, that one eviction searches for a topic without subscribers."""

MAX_INDEXED_PATTERNS: Final = 16
"""Maximum number of patterns that `TopicRegistry.matching` looks up one by one, instead of scanning all topics."""

_Rank = tuple[bool, int, bool]


class TopicRegistry:
    """Owns the hub's table of topics, counts the bytes in their ring buffers, and decides which topics and events are
    evicted.

    Other classes may read the public attributes, but change them only through the methods.

    Args:
        max_topics: Maximum number of topics.
        max_bytes: Maximum total size of all rings.
        is_required: Returns whether a consumer group or similar relies on a topic being stored.
        record_limit: Counts that the named limit was reached.
    """

    def __init__(
        self,
        *,
        max_topics: int,
        max_bytes: int,
        is_required: Callable[[str], bool],
        record_limit: Callable[[Limit], None],
    ) -> None:
        self._max_topics, self.max_bytes = max_topics, max_bytes
        self._is_required, self._record_limit = is_required, record_limit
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

        Each pattern could match every topic, so a long list of patterns is handled in one pass over the topics."""
        if len(patterns) <= MAX_INDEXED_PATTERNS:
            names = [name for pattern in patterns for name in self._trie.topics_matching(pattern)]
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
        """Update the hub's memory totals after a topic's ring buffer has changed. With ``most_recent``, also move the
        topic to the end of the eviction order."""
        if most_recent:
            self.by_name[state.topic] = self.by_name.pop(state.topic)
        ring = state.ring
        self.bytes += ring.bytes - state.accounted_bytes
        state.accounted_bytes = ring.bytes
        if ring.bytes:
            self._buffered[state] = None
        else:
            self._buffered.pop(state, None)
        if ring.sequences.evicted_count != state.accounted_forgotten:
            state.accounted_forgotten = ring.sequences.evicted_count
            self._record_limit("authors")

    def evict_events(self) -> list[TopicState]:
        """Evict events from the least recently active topics until all ring buffers together fit in ``max_bytes``.

        Return the topics from which eviction was attempted. The caller must pass each to `account`, which updates the
        memory total. Topics that have no events in memory, or that need not give up any, are not visited.
        """
        self._record_limit("log_bytes")
        excess, visited = self.bytes - self.max_bytes, []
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
        """Whether a topic must be evicted before another can be added."""
        return len(self.by_name) >= self._max_topics

    def choose_victim(self, is_evictable: Callable[[str], bool] | None = None) -> TopicState | None:
        """Return the topic to evict from a full table.

        With ``is_evictable``, that is the least recently active topic whose name it accepts, or None. Otherwise a topic
        without subscribers is preferred, and then the least recently active one."""
        self._record_limit("topics")
        if is_evictable is not None:
            return self.by_name.get(next(filter(is_evictable, self.by_name), ""))
        quietest = islice(self.by_name.values(), MAX_EVICTION_CANDIDATES)
        unused = (one for one in quietest if not len(one.fan_out_set) and not one.lagging and one.ingress.is_direct)
        victim = next(unused, None) or next(iter(self.by_name.values()))
        return self._lowest_ranked() if victim.stored else victim

    def _lowest_ranked(self) -> TopicState:
        """Return the topic whose eviction loses the least stored data. The least recently active topic is not simply
        taken, because it may hold a week of stored events.

        One scan of all topics selects the lowest sixteenth, which serves the following evictions too.
        """
        while True:
            if not self._candidates:
                lowest = heapq.nsmallest(len(self.by_name) // 16 + 1, self.by_name.values(), key=self._rank)
                self._candidates = [(state, self._rank(state)) for state in reversed(lowest)]
            state, rank = self._candidates.pop()
            if self.by_name.get(state.topic) is state and self._rank(state) <= rank:
                return state

    def _rank(self, state: TopicState) -> _Rank:
        """Return a topic's sort key for eviction: whether its stored events are required, how many there are, and
        whether it has subscribers. The lowest is evicted first."""
        stored = state.stored
        events = stored.next - stored.first if stored and not stored.name.startswith(PRESENCE_PREFIX) else 0
        return events > 0 and self._is_required(state.topic), events, bool(len(state.fan_out_set) or state.lagging)
