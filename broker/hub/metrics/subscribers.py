"""Per-topic metrics that do not depend on the topic's delivery mode. Most come from subscribers' reports."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from prometheus_client.core import Metric

from broker.monitoring.exposition import CounterTable, HistogramTable, TracedHistogram
from broker.protocol.reports.message import Counts

__all__ = ["TopicTotals", "total_families"]

LATENCY_BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
"""Upper bounds, in seconds, of the buckets of the delivery latency histogram.

They are coarse because timestamps have a resolution of 1 ms and clock offsets are estimates.
"""

BY_TOPIC: Final = {
    "bytes": ("topic_published_bytes", "Bytes of published events, by topic. Datagrams are not counted."),
    "swarm_bytes": ("topic_gossip_sent_bytes", "Bytes that the hub sent into a topic's gossip swarm, by topic."),
}
REPORTED: Final = {
    "repaired": "Events that subscribers report as received through the repair of a gap, by topic.",
    "dropped": "Events that subscribers report as discarded unread under the policy drop_oldest, by topic.",
    "lost": "Events that subscribers report as lost because a gap could not be repaired, by topic.",
}


class TopicTotals:
    """The counters of one topic that do not depend on its delivery mode. All topics labelled ``other`` share one."""

    __slots__ = ("bytes", "events", "label", "latency", "reported", "swarm_bytes")

    def __init__(self, label: str) -> None:
        self.label = label
        self.events = self.bytes = 0
        """The number of events published, and their bytes."""
        self.swarm_bytes = 0
        self.reported = Counts()
        self.latency = TracedHistogram(LATENCY_BUCKETS)

    def add(self, counts: Counts) -> None:
        """Add the counts from a subscriber's report to the topic's totals."""
        self.reported = Counts._make(map(int.__add__, self.reported, counts))


def total_families(totals: Collection[TopicTotals]) -> Iterator[Metric]:
    """Yield the per-topic Prometheus metrics for the given totals."""
    for attribute, (name, text) in BY_TOPIC.items():
        yield CounterTable(
            f"broker_{name}", text, ("topic",), [((one.label,), getattr(one, attribute)) for one in totals]
        )
    for unit in ("events", "bytes"):
        yield CounterTable(
            f"broker_subscriber_received_{unit}",
            f"{unit.capitalize()} that subscribers report as received, without duplicates, by topic and by the "
            "carrier through which they arrived (stream, gossip).",
            ("topic", "carrier"),
            [
                ((one.label, carrier), getattr(one.reported, f"{carrier}_{unit}"))
                for one in totals
                for carrier in ("stream", "gossip")
            ],
        )
    for name, text in REPORTED.items():
        rows = [((one.label,), getattr(one.reported, name)) for one in totals]
        yield CounterTable(f"broker_subscriber_{name}_events", text, ("topic",), rows)
    yield HistogramTable(
        "broker_delivery_seconds",
        "Time from publish to arrival at a subscriber, by topic. Sampled, and corrected for clock offsets.",
        "topic",
        [(one.label, one.latency) for one in totals if any(one.latency.counts)],
    )
