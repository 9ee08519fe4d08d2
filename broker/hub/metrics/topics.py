"""The hub's counters by topic: what the hub itself has counted, and what subscribers have reported."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Final

from prometheus_client.core import Metric

from broker.monitoring.exposition import OTHER, CounterTable, HistogramTable, Rows, TracedHistogram
from broker.protocol.reports.message import Counts

__all__ = ["TopicCounters", "TopicTotals", "topic_families"]

LATENCY_BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 60.0, 120.0)
"""Upper bounds, in seconds, of the buckets of the delivery latency histogram.

They are coarse because timestamps have a resolution of 1 ms and clock offsets are estimates.
"""

BY_TOPIC: Final = {
    "bytes": ("topic_published_bytes", "Bytes of published events, by topic. Datagrams are not counted."),
    "swarm_bytes": (
        "topic_gossip_sent_bytes",
        "Bytes that the hub sent into a topic's gossip swarm, by topic. This includes heartbeats and, in a cluster, "
        "what it sent to the other hubs.",
    ),
}
REPORTED: Final = {
    "repaired": "Events that subscribers report as received through the repair of a gap, by topic.",
    "dropped": "Events that subscribers report as discarded unread under the policy drop_oldest, by topic.",
    "lost": "Events that subscribers report as lost because a gap could not be repaired, by topic.",
}
EVENT_COUNTER_HELP: Final = {
    "published": (
        "Events published, by topic and by carrier (the delivery mode: stream, gossip or datagram). In a cluster, each "
        "hub counts the event. Topics without a label value of their own are counted under the topic other."
    ),
    "originated": (
        "Events published by spokes that are connected to this hub, by topic and carrier. The sum over a cluster "
        "counts each event once, except those in flight while their publisher moves to another hub."
    ),
    "delivered": (
        "Copies that the hub sent to subscribers and to members of consumer groups, plus events that subscribers "
        "report as received by gossip. An event counts again if the hub resends it, or streams it to a subscriber that "
        "also gets it by gossip. The carrier label is the topic's carrier, not the subscriber's."
    ),
    "dropped": "Deliveries that the hub abandoned because a subscriber was too slow, by topic and carrier.",
    "repaired": (
        "Deliveries that were not live, by topic and carrier: repairs of gaps, catch-up after a reconnect or a lag, "
        "and replays of history."
    ),
    "lost": "Deliveries that became impossible because the hub no longer has the events, by topic and carrier.",
    "duplicates": "Duplicate events that the hub received and discarded, by topic and carrier.",
}
_event_counts: Final = attrgetter(*EVENT_COUNTER_HELP)
_serials: Final = count()


class TopicCounters:
    """The event counters of one label value in one delivery mode. The code that routes a topic increments them."""

    __slots__ = ("labelled", "totals", *EVENT_COUNTER_HELP)

    def __init__(self, totals: TopicTotals) -> None:
        self.totals = totals
        """The topic's metric counters that are shared by all its delivery modes (stream, gossip and datagram)."""
        self.labelled = totals.label != OTHER
        """Whether the counters have a label value of their own. If not, ask `HubMetrics.topic_with_events` before
        counting new events."""
        self.published = self.originated = self.duplicates = 0
        self.delivered = self.dropped = self.repaired = self.lost = 0


class TopicTotals:
    """The counters of one value of the label ``topic``: a topic, a pattern or ``other``."""

    __slots__ = ("account", "by_carrier", "bytes", "events", "label", "latency", "reported", "swarm_bytes")

    def __init__(self, label: str) -> None:
        self.label = label
        self.account = f"{label} {next(_serials)}"
        """A key for these counters. It differs from that of earlier ones under the same label."""
        self.events = self.bytes = 0
        """The number of events published, and their bytes."""
        self.swarm_bytes = 0
        self.reported = Counts()
        self.latency = TracedHistogram(LATENCY_BUCKETS)
        # A burst can move a topic to gossip, and rate() would not see that burst in a series that begins with it.
        self.by_carrier = {carrier: TopicCounters(self) for carrier in ("stream", "gossip")}

    def counters(self, carrier: str) -> TopicCounters:
        """Return the event counters for one delivery mode: stream, gossip or datagram."""
        return self.by_carrier.get(carrier) or self.by_carrier.setdefault(carrier, TopicCounters(self))

    def activity(self) -> int:
        """Return a number that grows whenever one of the counters does."""
        events = sum(sum(_event_counts(counters)) for counters in self.by_carrier.values())
        return events + self.swarm_bytes + sum(self.reported)

    def end(self) -> None:
        """Note that the label was given up, so that its topics ask for other counters with their next events."""
        for counters in self.by_carrier.values():
            counters.labelled = False

    def add(self, counts: Counts) -> None:
        """Add the counts from a subscriber's report to the topic's totals."""
        self.reported = Counts._make(map(int.__add__, self.reported, counts))


def topic_families(totals: Collection[TopicTotals]) -> Iterator[Metric]:
    """Yield the per-topic Prometheus metrics for the given totals."""

    def by_topic(attribute: str) -> Rows:
        read = attrgetter(attribute)
        return [((one.label,), read(one)) for one in totals]

    def by_carrier(attribute: str) -> Rows:
        return [
            ((one.label, carrier), getattr(counters, attribute))
            for one in totals
            for carrier, counters in one.by_carrier.items()
        ]

    def received(unit: str) -> Rows:
        return [
            ((one.label, carrier), getattr(one.reported, f"{carrier}_{unit}"))
            for one in totals
            for carrier in ("stream", "gossip")
        ]

    for attribute, text in EVENT_COUNTER_HELP.items():
        yield CounterTable(f"broker_events_{attribute}", text, ("topic", "carrier"), partial(by_carrier, attribute))
    for attribute, (name, text) in BY_TOPIC.items():
        yield CounterTable(f"broker_{name}", text, ("topic",), partial(by_topic, attribute))
    for unit in ("events", "bytes"):
        yield CounterTable(
            f"broker_subscriber_received_{unit}",
            f"{unit.capitalize()} that subscribers report as received, without duplicates, by topic and by the "
            "carrier through which they arrived (stream, gossip).",
            ("topic", "carrier"),
            partial(received, unit),
        )
    for name, text in REPORTED.items():
        rows = partial(by_topic, f"reported.{name}")
        yield CounterTable(f"broker_subscriber_{name}_events", text, ("topic",), rows)
    yield HistogramTable(
        "broker_delivery_seconds",
        "Time from publish to arrival at a subscriber, by topic. Sampled, and corrected for clock offsets.",
        "topic",
        [(one.label, one.latency) for one in totals],
    )
