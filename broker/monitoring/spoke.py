"""The basic Prometheus metrics of a spoke: its hub connection, calls and events.

direct.py, swarms.py and extension.py add further collectors, and cli/spoke_http.py serves them all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from broker.monitoring.calls import CallStats
from broker.monitoring.exposition import Histogram
from broker.monitoring.process import LAG_BUCKETS, build_info_family, loop_lag_family

__all__ = ["SpokeGauges", "SpokeMetrics"]

COUNTERS: Final = (
    ("broker_spoke_connects", "connects", "Times that this spoke has connected to a hub, including reconnects."),
    ("broker_spoke_events_published", "published", "Events that this spoke has published."),
    (
        "broker_spoke_events_given_up",
        "given_up",
        "Published events that this spoke discarded because they exceed the frame limit of its current hub.",
    ),
    ("broker_spoke_events_received", "received", "Events that this spoke has received."),
    (
        "broker_spoke_datagrams_unsent",
        "datagrams_unsent",
        "Datagrams that this spoke did not send because it was disconnected or the send queue was full.",
    ),
    ("broker_spoke_datagrams_bad", "datagrams_bad", "Received datagrams that were not valid events."),
)
"""A spoke's Prometheus counters: metric name, field of `SpokeGauges`, and help text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpokeGauges:
    """A snapshot of a spoke's state and counters, taken at each scrape.

    ``connected`` and ``calls_running`` are current values. The other fields are totals from ``Spoke.counts()``.
    """

    connected: bool = False
    calls_running: int = 0
    connects: int = 0
    published: int = 0
    given_up: int = 0
    received: int = 0
    datagrams_sent: int = 0
    datagrams_unsent: int = 0
    datagrams_received: int = 0
    datagrams_bad: int = 0


class SpokeMetrics(Collector):
    """A spoke's basic Prometheus metrics and their registry, as served by ``broker serve --http``."""

    def __init__(
        self, version: str = "", *, operation_labels: int = 200, gauges: Callable[[], SpokeGauges] = SpokeGauges
    ) -> None:
        self.gauges = gauges
        self._version = version
        self._calls = CallStats(operation_labels)
        self.call_ended = self._calls.record
        self._lag = Histogram(LAG_BUCKETS)
        self.record_loop_lag = self._lag.add
        self.registry = CollectorRegistry(auto_describe=False)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def collect(self) -> Iterable[Metric]:
        gauges = self.gauges()
        yield build_info_family(self._version)
        yield loop_lag_family(self._lag)
        text = "1 while this spoke is connected to a hub, otherwise 0."
        yield GaugeMetricFamily("broker_spoke_connected", text, value=int(gauges.connected))
        text = "Calls whose handlers are currently running in this spoke."
        yield GaugeMetricFamily("broker_spoke_calls_running", text, value=gauges.calls_running)
        for name, field, text in COUNTERS:
            yield CounterMetricFamily(name, text, value=getattr(gauges, field))
        yield from self._calls.families("broker_spoke")
