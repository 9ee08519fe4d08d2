"""Counts the events that a hub sends over its links to the cluster's other hubs."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

__all__ = ["ForwardedEvents"]


class ForwardedEvents(Collector):
    """The numbers of events that links to other hubs have taken, and have not taken."""

    def __init__(self) -> None:
        self.sent = self.dropped = 0

    def collect(self) -> Iterator[Metric]:
        text = "Events that were sent over links to other hubs, once for each hub."
        yield CounterMetricFamily("broker_cluster_events_forwarded", text, value=self.sent)
        text = "Such events that a full link did not take. The other hub reads them from Redis, or requests them."
        yield CounterMetricFamily("broker_cluster_events_not_forwarded", text, value=self.dropped)
