"""Chooses the topics whose coverage a hub tracks, so that the limit on their number hides no failure.

Topics on which a device has failed come first, then those on which one is missing, then those with the largest fleets.
If those in need are too many, a topic comes first only if it names a further device, so that one device on many topics
hides no other.

A failure is reported, so it names its topic. To find a missing device, the topics without a place are *probed* in
turn. They get a place only if they need one, so that the series of a healthy fleet stay the same.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple

from broker.hub.files import FileSearch
from broker.hub.topics.topics import Topics
from broker.protocol.files import Newest
from broker.protocol.reports.coverage import MAX_TOPICS, Broadcast, CoverageTable
from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["Selection"]

FLEET_SIZE: Final = 10
"""Fewer subscribers than this are collectors, not a fleet, if their pattern matches over this many topics for each."""
HOLD_SECONDS: Final = 20.0
"""Seconds for which a topic keeps a place that it has got by need. By then its coverage shows whether it has one."""
MAX_PROBED_TOPICS: Final = 200
MAX_PROBED_MEMBERS: Final = 5_000
"""With `MAX_PROBED_TOPICS`, the work after which one update stops probing."""
MAX_NEEDS: Final = 10_000
"""The most topics that wait for a place. The others are left to the probe."""
MAX_NODES: Final = 100
"""The most devices that are noted for such a topic."""
FAILED, MISSING = range(2)


class _Need(NamedTuple):
    rank: int
    nodes: frozenset[str]
    """Some of the devices that have failed or are missing."""
    held_until: float | None = None
    """None while the topic has no place."""


class _Probe(NamedTuple):
    events: Newest
    due: float | None
    """When the subscribers have had time to report the events; None once they have been checked."""


class Selection:
    """Ranks the broadcast topics, and gives a `CoverageTable` the first of them."""

    def __init__(self, table: CoverageTable, topics: Topics, files: FileSearch) -> None:
        self._table = table
        self._topics = topics
        self._files = files
        self._needs: dict[str, _Need] = {}
        self._patterns: dict[str, list[str]] = {}
        """The shared patterns that match each broadcast topic."""
        self._turns = deque[str]()
        self._probes: dict[str, _Probe] = {}
        self.omitted = 0

    def find_needs(self, now: float, grace: float) -> bool:
        """Take the reported failures, and probe some topics. Return whether a topic newly needs a place."""
        table = self._table
        found = {topic: _need(MISSING, ()) for topic in table.inherited} | self._probe_some(now, grace)
        found |= {topic: _need(FAILED, nodes) for topic, nodes in table.failing.items()}
        table.inherited.clear()
        table.failing.clear()
        is_new = False
        for topic, need in found.items():
            known = self._needs.get(topic)
            if known or len(self._needs) < MAX_NEEDS:
                merged = _merged(need, known)
                has_place = topic in table.topics
                is_new |= not has_place and merged != known
                self._needs[topic] = merged._replace(held_until=now + HOLD_SECONDS if has_place else None)
        return is_new

    def choose(self, subscribers: Counter[str], now: float) -> None:
        """Choose the topics, given the cluster's number of subscribers of each pattern."""
        table = self._table
        weights = self._weigh(subscribers)
        self._needs = {
            topic: need for topic, need in self._needs.items() if need.held_until is None or now < need.held_until
        }
        needs = dict(self._needs)
        for topic, broadcast in table.topics.items():
            # A topic stays while somebody lacks its event or its fleet is shut down, even if the topic itself is gone.
            if broadcast.missing:
                failed = broadcast.failed
                own = _need(FAILED, failed) if failed else _need(MISSING, reversed(broadcast.missing))
                needs[topic] = _merged(own, needs.get(topic))
            elif len(broadcast.shut_down) > 1:
                weights.setdefault(topic, len(broadcast.members))
            if broadcast.target and not broadcast.stale:
                self._probes[topic] = _Probe(broadcast.target.events, None)
        for topic in needs:
            weights.setdefault(topic, len(table.topics.get(topic, Broadcast()).members))
        by_weight = sorted(weights, key=lambda topic: (-weights[topic], topic))
        ranked = [*_by_need(by_weight, needs), *(topic for topic in by_weight if topic not in needs)]
        for place, topic in enumerate(ranked[: len(needs)]):
            if place >= MAX_TOPICS:
                self._needs[topic] = needs[topic]._replace(held_until=None)
            elif (need := self._needs.get(topic)) and need.held_until is None:
                self._needs[topic] = need._replace(held_until=now + HOLD_SECONDS)
        table.set_topics(ranked[:MAX_TOPICS])
        self.omitted = len(ranked) - len(table.topics)
        self._probes = {topic: one for topic, one in self._probes.items() if topic in self._patterns}

    def _weigh(self, subscribers: Mapping[str, int]) -> dict[str, float]:
        """Weigh the topics of shared patterns, which take turns in proportion to their subscribers."""
        weights = defaultdict[str, float](float)
        self._patterns = {}
        for pattern, count in subscribers.items():
            if count > 1 and not pattern.startswith(HUB_TOPIC_PREFIXES):
                states = self._topics.matching([pattern])
                if count >= FLEET_SIZE or len(states) <= count * FLEET_SIZE:
                    for turn, topic in enumerate(sorted(state.topic for state in states), 1):
                        weights[topic] += count / turn
                        self._patterns.setdefault(topic, []).append(pattern)
        return weights

    def _probe_some(self, now: float, grace: float) -> dict[str, _Need]:
        """Return those of the next topics without a place on which subscribers seem to be missing."""
        if not self._turns and self.omitted:
            self._turns += (topic for topic in self._patterns if topic not in self._table.topics)
        found = {}
        visited = 0
        for _ in range(min(len(self._turns), MAX_PROBED_TOPICS)):
            topic = self._turns.popleft()
            if (events := self._take_due(topic, now, grace)) is None:
                continue
            nodes = set[str]().union(*(self._table.patterns.get(one, ()) for one in self._patterns.get(topic, ())))
            if (need := _need(MISSING, (one for one in nodes if self._table.lacks(one, topic, events)))).nodes:
                found[topic] = need
            if (visited := visited + len(nodes)) >= MAX_PROBED_MEMBERS:
                break
        return found

    def _take_due(self, topic: str, now: float, grace: float) -> Newest | None:
        """Return the events of a topic that are due to be checked, and note its newest for a later turn."""
        state = self._topics.by_name.get(topic)
        if state is None or not self._files.refresh(state) or (newest := self._files.newest(topic)) is None:
            return None
        probe = self._probes.get(topic)
        if probe is not None and probe.due is not None and now < probe.due:
            return None
        is_known = probe is not None and probe.events == newest
        self._probes[topic] = _Probe(newest, None if is_known else now + grace)
        return probe.events if probe is not None and probe.due is not None else None


def _need(rank: int, nodes: Iterable[str]) -> _Need:
    return _Need(rank, frozenset(islice(nodes, MAX_NODES)))


def _merged(new: _Need, known: _Need | None) -> _Need:
    if known is None or known.rank != new.rank:
        return min(new, known or new, key=lambda one: one.rank)
    return known if new.nodes <= known.nodes else _need(new.rank, chain(new.nodes, known.nodes - new.nodes))


def _by_need(topics: list[str], needs: Mapping[str, _Need]) -> list[str]:
    """Sort the topics in need by their rank, but put those last whose devices earlier ones name already."""
    first, last = list[str](), list[str]()
    named = set[str]()
    for topic in sorted((one for one in topics if one in needs), key=lambda one: needs[one].rank):
        nodes = needs[topic].nodes
        (last if nodes and nodes <= named else first).append(topic)
        named |= nodes
    return first + last
