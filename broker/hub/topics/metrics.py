"""The Prometheus gauges that are read from the hub's table of topics, and the topics' labels after a reload."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from broker.config import HubConfig
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.sessions import Sessions
from broker.hub.topics.missing import NOT_COPIED, MissingTopics
from broker.hub.topics.state import TopicState
from broker.monitoring.exposition import OTHER, GaugeTable, Rows
from broker.protocol.topics.patterns import SubscriptionTable

__all__ = ["TopicGauges", "TopicLabels"]


class TopicLabels(Component):
    """Gives the topics the counters of their new labels when ``metrics.topic_patterns`` changes."""

    def __init__(self, topics: Mapping[str, TopicState], metrics: HubMetrics) -> None:
        self._topics = topics
        self._metrics = metrics

    def on_tuned(self, config: HubConfig) -> None:
        self._metrics.set_topic_patterns(config.metrics.topic_patterns)

    def retune(self) -> Iterator[int]:
        for state in list(self._topics.values())[::-1]:  # the most recently active get the free labels
            if self._topics.get(state.topic) is state:
                state.counters = self._metrics.topic(state.topic, state.ingress.name)
            yield 1


class TopicGauges(Collector):
    """A Prometheus collector for topics' subscribers, and for the topics that lack a label or another hub's events."""

    def __init__(
        self,
        topics: Mapping[str, TopicState],
        sessions: Sessions,
        missing: MissingTopics,
        log: SubscriptionTable,
        followers: SubscriptionTable,
    ) -> None:
        self._topics = topics
        self._sessions = sessions
        self._missing = missing
        self._log = log
        self._followers = followers

    def collect(self) -> Iterator[Metric]:
        yield GaugeTable(
            "broker_topic_subscribers",
            "Connected subscribers of each topic, by delivery mode (the label carrier). A subscriber with a "
            "wildcard counts once for each topic that it matches, also where topics share a label value.",
            ("topic", "carrier"),
            self._subscribers,
        )
        yield GaugeTable.single(
            "broker_topics_unlabelled",
            "Topics that have no label value of their own, and are counted under the topic other. Topics that carry "
            "only datagrams are left out.",
            lambda: sum(state.counters.totals.label == OTHER for state in self._topics.values()),
        )
        yield GaugeTable(
            "broker_topics_unshared",
            f"Topics whose events at another hub of the cluster may not reach this hub, by reason ({NOT_COPIED}). "
            "Subscribers here get the verdict unknown.",
            ("reason",),
            lambda: [((NOT_COPIED,), len(self._missing))],
        )
        yield GaugeTable(
            "broker_hubs_unshared",
            f"1 if the events of other hubs may not reach this hub on any topic, by reason ({NOT_COPIED}). Subscribers "
            "here get the verdict unknown.",
            ("reason",),
            lambda: [((NOT_COPIED,), int(self._missing.has_overflowed))],
        )

    def _subscribers(self) -> Rows:
        """Count subscribers by delivery mode. Each topic's own sets are used, since matching patterns is slow."""
        counts = defaultdict[str, list[int]](lambda: [0, 0])
        hubs = {hub.peer for hub in self._sessions.hubs()}
        has_log_subscribers = len(self._log) > 0
        has_followers = len(self._followers) > 0
        # Most of a fleet's topics have no subscriber, and must cost little.
        for state in self._topics.values():
            row = counts[state.counters.totals.label]
            if live := len(state.fan_out_set):
                row[0] += live - sum(hub in state.fan_out_set for hub in hubs)
            if state.lagging:
                row[0] += len(state.lagging.keys() - state.gossip_subscribers)
            if has_log_subscribers and state.stored:
                row[0] += len(self._log.match(state.topic))
            if has_followers:
                row[0] += self._followers.count_peers(state.topic)
            if state.gossip_subscribers:
                row[1] += len(state.gossip_subscribers) - len(hubs & state.gossip_subscribers)
        return [
            ((label, carrier), count)
            for label, row in counts.items()
            for carrier, count in zip(("stream", "gossip"), row, strict=True)
        ]
