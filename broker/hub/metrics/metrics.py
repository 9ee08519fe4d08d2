"""The hub's counters, and the Prometheus collector that exposes them.

On the hot path, counters are plain integers. A scrape converts them to metric families, and also reads the current
values that the hub tracks anyway (:class:`HubGauges`).

The number of topics and operations that are label values is limited, and the rest are counted under ``other``: see
``broker.monitoring.labels``. NodeIds and spoke names are labels only in hub/reports/coverage.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import TYPE_CHECKING, Final, Literal, get_args

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from broker.hub.metrics.topics import TopicCounters, TopicTotals, topic_families
from broker.monitoring.calls import CallStats
from broker.monitoring.exposition import OTHER, CounterTable, GaugeTable, Histogram, Rows
from broker.monitoring.extension import DIRECTIONS, batch_family, endpoint_families, runtime_families
from broker.monitoring.labels import LabelTable
from broker.monitoring.process import LAG_BUCKETS, process_families
from broker.protocol.access.policy import Action
from broker.protocol.wire import CloseCode
from broker.runtime.batch_sizes import BatchSizes
from broker.runtime.clock import SystemClock
from broker.transport.base import Traffic

if TYPE_CHECKING:
    from broker import _gossip_ext as ext

__all__ = ["HubGauges", "HubMetrics", "Limit", "TopicCounters", "close_label"]

MAX_REASONS: Final = 64
"""The maximum number of distinct label values of a Prometheus counter that is labelled by reason. The hub itself uses
fewer."""
PROTOCOL_CLOSE_LABELS: Final = tuple(
    code.name.lower() for code in CloseCode if code >= CloseCode.EMPTY_FRAME and code != CloseCode.KICKED
)
"""Prometheus label values for the connection close codes that indicate a fault of the peer."""
ERROR_CODE_LABELS: Final = (
    *("access_denied", "validation_error", "bad_topic", "bad_pattern", "reserved_topic", "no_swarm", "unknown_type"),
    "not_kept",
)
"""Prometheus label values for the codes of ``hub.error`` messages that are not also close codes."""
GRANT_REFUSAL_LABELS: Final = (
    *("access", "ambiguous", "itself", "limit", "malformed", "not_here", "silent", "spoke_refused", "takes_none"),
)
"""Prometheus label values for the reasons why the hub refuses a direct connection between two spokes."""
Limit = Literal[
    "authors", "calls_in_flight", "cluster_queries", "commit_wait", "connections", "forwarded_gaps", "frame_bytes",
    "guests", "http_requests", "http_sequences", "http_waits", "hub_connections", "line", "log_bytes",
    "offline_subscribers", "operations", "places", "presence", "publish_rate", "queued_bytes", "receipt_positions",
    "repairs", "report_backlog", "reports", "scrape_targets", "subscriptions", "swarm_authors", "swarms", "topics",
    "uplink_reports",
]  # fmt: skip
"""The names of the limits that ``broker_limited_total`` counts."""


def close_label(code: int | None) -> str:
    """Return the metric label for a connection's close code: its name in lower case, or ``path_lost`` for None."""
    if code is None:
        return "path_lost"
    try:
        return CloseCode(code).name.lower()
    except ValueError:
        return OTHER


class _ReasonCounter:
    """A counter with one label, whose number of values is limited to MAX_REASONS.

    The ``known`` values are exposed as zero from the start. Prometheus sees no increase in a series that first appears
    with the value 1, so no alert would fire.
    """

    def __init__(self, *known: str) -> None:
        self.counts = dict.fromkeys(known, 0)

    def add(self, reason: str | int | None, count: int = 1) -> None:
        label_value = reason if isinstance(reason, str) else close_label(reason)
        if label_value not in self.counts and len(self.counts) >= MAX_REASONS:
            label_value = OTHER
        self.counts[label_value] = self.counts.get(label_value, 0) + count

    def family(self, name: str, text: str, label: str = "reason", extra: Mapping[str, int] | None = None) -> Metric:
        family = CounterMetricFamily(name, text, labels=(label,))
        for reason in self.counts.keys() | (extra or {}).keys():
            family.add_metric((reason,), self.counts.get(reason, 0) + (extra or {}).get(reason, 0))
        return family


@dataclass(frozen=True, slots=True, kw_only=True)
class HubGauges:
    """A snapshot of values that the hub tracks anyway, taken at each Prometheus scrape.

    A value that is summed over all topics or connections is a function, which is called only if its metric is read.
    """

    spokes: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The number of connected spokes by (transport, path), such as ``("iroh", "direct")``."""
    calls_in_flight: int = 0
    queue_depth: int | Callable[[], int] = 0
    """The number of frames in the send queues of all connections."""
    queue_bytes: int | Callable[[], int] = 0
    slow_consumers: int = 0
    """The number of lagging subscribers, which the hub serves from a topic's ring buffer because their send queue was
    full."""
    topics: int = 0
    patterns: int | Callable[[], int] = 0
    ring_events: int | Callable[[], int] = 0
    ring_bytes: int = 0
    stray_answers: int = 0
    """The total number of responses to calls that had ended, were unknown, or were assigned to another spoke."""
    dropped_commits: int = 0
    """The total number of commits that the hub could not keep until every Redis replica had them."""
    endpoint: Mapping[str, int] = field(default_factory=dict)
    """The extension's network counters, from ``Endpoint.counters()``."""
    websocket: Callable[[], Traffic] = Traffic
    overview: ext.Overview | None = None
    datagrams_refused: Mapping[str, int] = field(default_factory=dict)
    """The total number of received datagrams that the hub did not forward, by reason."""
    swarms: Iterable[Metric] = ()
    """The hub's gossip metrics, from hub/gossip/metrics.py."""


_GAUGE_HELP: Final = {
    "calls_in_flight": "Calls that the hub is currently routing.",
    "queue_depth": "Frames waiting in the send queues of all connections.",
    "queue_bytes": "Bytes waiting in the send queues of all connections.",
    "slow_consumers": (
        "Lagging subscribers, which the hub currently serves from its buffer instead of live. Each counts once, "
        "however many topics it lags on."
    ),
    "topics": "Topics that the hub currently tracks.",
    "patterns": "Subscribed topic patterns, counted once per spoke.",
    "ring_events": "Events in the in-memory buffers (rings) of all topics.",
    "ring_bytes": "Bytes in the in-memory buffers (rings) of all topics.",
}


def _transport_families(gauges: HubGauges) -> Iterator[Metric]:
    websocket = cache(gauges.websocket)

    def rows(unit: str, iroh_counters: Sequence[str]) -> Rows:
        found = []
        for direction in DIRECTIONS:
            iroh = sum(gauges.endpoint.get(f"{counter}_{direction}", 0) for counter in iroh_counters)
            found.append((("iroh", direction), iroh))
            found.append((("websocket", direction), getattr(websocket(), f"{unit}_{direction}")))
        return found

    for unit, iroh_counters, text in (
        (
            "bytes",
            ("direct_bytes", "relay_bytes"),
            "Bytes received and sent, by transport and direction (in, out). iroh counts all QUIC packets, including "
            "gossip; websocket counts the messages, without WebSocket, TLS and TCP headers.",
        ),
        (
            "frames",
            ("frames", "datagrams"),
            "Messages received and sent, by transport (iroh, websocket) and direction (in, out). Datagram events are "
            "included, and gossip is not.",
        ),
    ):
        labels = "transport", "direction"
        yield CounterTable(f"broker_transport_{unit}", text, labels, partial(rows, unit, iroh_counters))


class HubMetrics(Collector):
    """One hub's Prometheus metrics and their registry. Components report events through the ``record_*`` methods."""

    def __init__(
        self,
        version: str = "",
        *,
        topic_labels: int = 200,
        operation_labels: int = 200,
        topic_patterns: Sequence[str] = (),
        now: Callable[[], float] = SystemClock().monotonic,  # noqa: B008 - stateless
        gauges: Callable[[], HubGauges] = HubGauges,
        subscribers: Callable[[str], int] = lambda topic: 0,
    ) -> None:
        self.gauges = gauges
        self.connects = 0
        self.grants_issued = self.grants_withdrawn = 0
        self._grants_refused = _ReasonCounter(*GRANT_REFUSAL_LABELS)
        self._version = version
        self._disconnects = _ReasonCounter(*map(close_label, (*CloseCode, None)))
        self._refused = _ReasonCounter(*PROTOCOL_CLOSE_LABELS, "no_tls", "origin")
        self._protocol_errors = _ReasonCounter(*PROTOCOL_CLOSE_LABELS, *ERROR_CODE_LABELS)
        self._limited = _ReasonCounter(*get_args(Limit))
        self._denied = _ReasonCounter(*get_args(Action))
        self._calls = CallStats(operation_labels, now)
        self.call_ended = self._calls.record
        self.expect_operation = self._calls.expect
        self.record_absent_target = self._calls.record_absent
        self._label_listeners: list[Callable[[str], None]] = []
        self._topics = LabelTable(
            topic_labels, TopicTotals, now, subscribers=subscribers, on_removed=self._on_topic_label_removed
        )
        self.set_topic_patterns(topic_patterns)
        self._lag = Histogram(LAG_BUCKETS)
        self._batches = BatchSizes()
        self.record_batch = self._batches.add
        self.registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self.registry)  # first, so that console/health.py gives it a step of its own
        self.registry.register(self)

    def set_topic_patterns(self, patterns: Sequence[str]) -> None:
        """Use a new value of ``metrics.topic_patterns``. Whoever holds counters must ask `topic` for them again."""
        for totals in self._topics.set_patterns(patterns):
            totals.end()
        for label in (OTHER, *patterns):
            self._topics.rows[label].counters("datagram")  # so that rate() sees the first datagrams

    def topic(self, name: str, carrier: str = "stream") -> TopicCounters:
        """Return a topic's metric counters for one delivery mode (stream, gossip or datagram), and give the topic a
        label if one is free."""
        return self._topics.expect(name).counters(carrier)

    def other_topics(self) -> TopicCounters:
        """Return the stream counters of the label value ``other``, for events whose topic is not known."""
        return self._topics.other.counters("stream")

    def topic_with_events(self, name: str, carrier: str, count: int) -> TopicCounters:
        """Return the counters for ``count`` new events of a topic whose present counters are not ``labelled``. The
        events may earn the topic a label."""
        return self._topics.use(name, count).counters(carrier)

    def label_broadcasts(self, subscribers: Mapping[str, int]) -> None:
        """Rank topics for a label by their numbers of subscribers, including offline ones, even without new events."""
        other = self._topics.other
        # Those with a label come first. Otherwise one more subscriber of them all would make them trade labels.
        for name in sorted(subscribers, key=lambda name: (self._topics.find(name) is other, -subscribers[name])):
            before = self._topics.find(name)
            if (totals := self._topics.claim(name, subscribers[name])) is not before:
                self._on_label_changed(totals.label)

    def _on_topic_label_removed(self, totals: TopicTotals) -> None:
        totals.end()
        self._on_label_changed(totals.label)

    def add_label_listener(self, listener: Callable[[str], None]) -> None:
        """Have a function called with each topic label value that is added or given up."""
        self._label_listeners.append(listener)

    def _on_label_changed(self, label: str) -> None:
        for listener in self._label_listeners:
            listener(label)

    def record_connect(self) -> None:
        """Count a spoke as newly connected in the metrics, at its first ``hub.register`` on a connection."""
        self.connects += 1

    def record_disconnect(self, reason: str | int | None) -> None:
        """Count a spoke's disconnect. ``reason`` is a label value, a close code, or None if the network
        path was lost."""
        self._disconnects.add(reason)

    def record_refusal(self, reason: str | int) -> None:
        """Count a connection that was refused before it registered. The extension counts its own refusals."""
        self._refused.add(reason)

    def record_protocol_error(self, code: str | int) -> None:
        """Count a peer's protocol violation, given a close code or the code of a ``hub.error`` message."""
        self._protocol_errors.add(code)

    def record_denial(self, action: Action) -> None:
        """Count a request that the hub refused because the peer lacks the permission."""
        self._denied.add(action)

    def record_limit(self, limit: Limit, count: int = 1) -> None:
        """Count that a NodeId, a connection or the hub reached the named limit."""
        self._limited.add(limit, count)

    def record_grant_refusal(self, reason: str) -> None:
        """Count a refused request for a direct connection between two spokes."""
        self._grants_refused.add(reason)

    def record_loop_lag(self, seconds: float) -> None:
        """Record that the event loop fired a timer ``seconds`` late."""
        self._lag.add(seconds)

    def collect(self) -> Iterable[Metric]:
        gauges = self.gauges()
        yield from process_families(self._version, self._lag)
        yield from self._connection_families(gauges)
        yield from self._calls.families("broker")
        yield self._calls.absent_family()
        self._topics.review()
        yield from topic_families(list(self._topics.rows.values()))
        yield from gauges.swarms
        for name, text in _GAUGE_HELP.items():
            yield GaugeTable.single(f"broker_{name}", text, getattr(gauges, name))
        yield CounterMetricFamily(
            "broker_stray_answers",
            "Responses to calls that had already ended, were unknown or were assigned to another spoke.",
            value=gauges.stray_answers,
        )
        yield self._protocol_errors.family(
            "broker_protocol_errors",
            "Protocol violations by peers, by close code or error code. For access_denied, which is no violation, "
            "prefer broker_access_denied_total.",
            label="code",
        )
        yield self._denied.family(
            "broker_access_denied",
            "Requests that the hub refused because the peer lacks the permission, by action (call, offer, publish, "
            "subscribe). The hub's log names the peer and the topic or operation.",
            label="action",
        )
        yield CounterMetricFamily(
            "broker_grants_issued",
            "Grants that the hub issued to allow a direct connection between two spokes.",
            value=self.grants_issued,
        )
        yield CounterMetricFamily(
            "broker_grants_withdrawn",
            "Grants for direct connections between spokes that the hub revoked.",
            value=self.grants_withdrawn,
        )
        yield self._grants_refused.family(
            "broker_grants_refused", "Requests for a direct connection between spokes that were refused, by reason."
        )
        yield self._limited.family(
            "broker_limited",
            "Times that a limit was reached, by the name of the limit, such as connections or publish_rate.",
            label="limit",
        )
        yield CounterMetricFamily(
            "broker_store_tail_dropped",
            "Commits that the hub could not keep in memory until every Redis replica had them. A failover to a replica "
            "that lacks them loses acknowledged events.",
            value=gauges.dropped_commits,
        )
        yield from _transport_families(gauges)
        yield from endpoint_families(gauges.endpoint, gauges.overview, gauges.datagrams_refused)
        if gauges.overview is not None:
            yield from runtime_families()
        yield batch_family(self._batches)

    def _connection_families(self, gauges: HubGauges) -> Iterator[Metric]:
        text = "Connected spokes, by transport (iroh, websocket, http) and by network path (such as direct or relay)."
        spokes = GaugeMetricFamily("broker_spokes_connected", text, labels=("transport", "path"))
        # Always expose these series. Otherwise a hub without spokes would look like one that cannot be scraped.
        for labels, count in {("iroh", "direct"): 0, ("iroh", "relay"): 0, **gauges.spokes}.items():
            spokes.add_metric(labels, count)
        yield spokes
        yield CounterMetricFamily("broker_connects", "Times that a spoke connected and registered.", self.connects)
        yield self._disconnects.family(
            "broker_disconnects",
            "Times that a spoke disconnected, by reason: the close code's name, or path_lost if there was none.",
        )
        early = {reason: gauges.endpoint.get(f"refused_{reason}", 0) for reason in ("not_admitted", "banned")}
        yield self._refused.family(
            "broker_refused",
            "Connections that the hub refused, by reason, such as not_admitted, banned or limit.",
            extra=early,
        )
