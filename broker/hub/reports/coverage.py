"""Keeps the coverage of broadcast topics up to date, and exposes it as metrics.

protocol/reports/coverage.py has the table, and handover.py makes sure that only one hub counts a subscriber.
docs/decisions/0047-coverage.md gives the reasons.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice, repeat, zip_longest
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from broker.hub.cluster_queries import ClusterQueries, Row
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.reports.handover import Handover
from broker.hub.reports.receipts import ReceiptService
from broker.hub.sessions import Sessions
from broker.hub.topics.omissions import Omissions
from broker.hub.topics.topics import Topics
from broker.monitoring.exposition import GaugeTable
from broker.protocol.reports.coverage import MAX_TOPICS, Broadcast
from broker.protocol.reports.receipts import PRECEDENCE
from broker.protocol.wire import HUB_TOPIC_PREFIXES
from broker.runtime.clock import Clock

__all__ = ["MAX_NAMED", "Coverage"]

INTERVAL: Final = 2.0
"""Seconds between two updates of the coverage."""
REPORT_GRACE: Final = 5.0
"""Seconds that subscribers have to report an event of a busy topic. They report every 2 to 3 s."""
SEARCH_INTERVAL: Final = 60.0
"""The most seconds between two searches for broadcast topics. A new topic or subscriber prompts one sooner."""
SAVE_INTERVAL, MAX_SAVED = 30.0, 1_000
"""The least seconds between two saves of the standings of connected subscribers, and the most subscribers in one."""
MAX_NAMED: Final = 100
"""The most series that name a missing subscriber. The topics take turns, each with its longest missing first."""
FLEET_SIZE: Final = 10
"""Fewer subscribers than this are collectors, not a fleet, if their pattern matches over this many topics for each."""


class Coverage(Component, Collector):
    """The hub component that finds the broadcast topics, and counts their subscribers by status."""

    def __init__(
        self,
        receipts: ReceiptService,
        topics: Topics,
        omissions: Omissions,
        sessions: Sessions,
        queries: ClusterQueries,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._receipts, self._topics, self._sessions, self._clock = receipts, topics, sessions, clock
        self._table, self._handover, self._metrics = receipts.coverage, Handover(receipts, queries, clock), metrics
        self._due = self._search_at = self._save_at = clock.monotonic()
        self._searched: object = None
        """The inputs of the last search for broadcast topics, besides this hub's subscribers."""
        self._unsaved: set[str] = set()
        self._omissions, self._omitted_topics = omissions, 0

    def topics(self) -> dict[str, Broadcast]:
        """Return the broadcast topics that have an event and subscribers at this hub."""
        return {topic: one for topic, one in self._table.topics.items() if one.target and one.members}

    def subscribers(self, topic: str) -> dict[str, Row]:
        """Return the ``name``, ``status`` and ``missing_for`` (seconds or None) of a topic's subscribers, by NodeId."""
        rows, now = dict[str, Row](), self._clock.time()
        for node_id, listing in self.topics().get(topic, Broadcast()).members.items():
            one = self._table.standings[node_id][topic]
            rows[node_id] = {"name": listing.name, "status": one.status, "missing_for": one.since and now - one.since}
        return rows

    def flush(self, now: float) -> float:
        return self._due

    def tick(self, now: float) -> None:
        self._due = now + INTERVAL
        self.update()
        self._handover.tick(now)
        if self._unsaved and now >= self._save_at:
            self._save_at = now + SAVE_INTERVAL
            for _ in range(min(len(self._unsaved), MAX_SAVED)):
                self._receipts.schedule_save(self._unsaved.pop())

    def update(self, *, is_final: bool = False) -> None:
        """Apply what has changed since the last update. In the final one, each topic's target is its newest event."""
        table, files, now, late = self._table, self._receipts.files, self._clock.monotonic(), set[str]()
        searched = len(self._topics.by_name), self._handover.shares
        if self._receipts.update_listings() or searched != self._searched or now >= self._search_at:
            self._searched, self._search_at = searched, now + SEARCH_INTERVAL
            self._search()
        for topic, broadcast in table.topics.items():
            state = self._topics.by_name.get(topic)
            if state and files.refresh(state) and ((newest := files.newest(topic)) or state.searched.has_files):
                broadcast.observe(
                    newest, state.ring.next_index - 1, self._clock.time(), 0 if is_final else REPORT_GRACE
                )
            for node_id in table.judge(topic, partial(self._is_omitted, topic)):
                if broadcast.statuses[node_id] == "late":
                    late.add(node_id)
                if broadcast.members[node_id].status == "offline":
                    self._receipts.schedule_save(node_id)
                elif not broadcast.next_target:  # on a busy topic it would soon be out of date
                    self._unsaved.add(node_id)
        if late:
            self._handover.on_late(late)

    def _search(self) -> None:
        """Choose the topics whose pattern has the most subscribers in the cluster, and at least two."""
        table, sizes = self._table, Counter[str]()
        for pattern, count in self._handover.patterns().items():
            if count > 1 and not pattern.startswith(HUB_TOPIC_PREFIXES):
                states = self._topics.matching([pattern])
                if count >= FLEET_SIZE or len(states) <= count * FLEET_SIZE:
                    sizes.update({state.topic: count for state in states})
        # A topic stays while somebody lacks its event, even if the other subscribers or the topic itself are gone.
        for topic in table.inherited.union(topic for topic, one in table.topics.items() if one.missing):
            sizes[topic] = max(sizes[topic], len(table.topics.get(topic, Broadcast()).members))
        table.inherited.clear()
        table.set_topics(sorted(sizes, key=lambda topic: (-sizes[topic], topic))[:MAX_TOPICS])
        self._omitted_topics = len(sizes) - len(table.topics)
        self._metrics.label_broadcasts({topic: len(one.members) for topic, one in table.topics.items()})

    def _is_omitted(self, topic: str, node_id: str, index: int) -> bool:
        state, omissions = self._topics.by_name.get(topic), self._omissions
        receivers = self._receipts.file_receivers  # which are never too late for a file
        peers = (peer for peer in self._sessions.by_node.get(node_id, ()) if not receivers.is_subscribed(peer, topic))
        return any(state and (one := omissions.get(state, peer)) and one.before > index for peer in peers)

    def collect(self) -> Iterator[Metric]:
        topics, now = self.topics(), self._clock.time()
        yield GaugeTable(
            "broker_coverage_subscribers",
            "Subscribers of a broadcast topic, by the status of their receipt for its newest event. Those that closed "
            "normally are not counted. In a cluster, one hub counts each subscriber.",
            ("topic", "status"),
            [((topic, status), one.counts.get(status, 0)) for topic, one in topics.items() for status in PRECEDENCE],
        )
        yield GaugeTable(
            "broker_coverage_missing_seconds",
            "The longest time for which a subscriber of a broadcast topic has been behind, offline or missed, or 0.",
            ("topic",),
            [((topic,), int(max(now - one.missing[0][0], 0)) if one.missing else 0) for topic, one in topics.items()],
        )
        turns = zip_longest(*(zip(repeat(topic), one.missing) for topic, one in topics.items()))
        named = list(islice(filter(None, chain.from_iterable(turns)), MAX_NAMED))
        yield GaugeTable(
            "broker_coverage_missing_subscriber_seconds",
            f"The time for which a subscriber has lacked an event of a broadcast topic, for up to {MAX_NAMED} of them.",
            ("topic", "spoke", "node_id", "status"),
            [((topic, *one[1:]), int(max(now - one[0], 0))) for topic, one in named],
        )
        unnamed = sum(len(one.missing) for one in topics.values()) - len(named)
        yield GaugeTable(
            "broker_coverage_omitted",
            f"What the coverage metrics leave out, by kind: broadcast topics beyond the {MAX_TOPICS} with the most "
            f"subscribers, and the names of missing subscribers beyond {MAX_NAMED}.",
            ("kind",),
            [(("topics",), self._omitted_topics), (("names",), unnamed)],
        )
