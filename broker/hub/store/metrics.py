"""The Prometheus metrics of the hub's event store. The counting happens in topic_store.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.store.topic_store import TopicStore
from broker.monitoring.exposition import CounterTable
from broker.runtime.clock import Clock

__all__ = ["StoreMetrics"]


class StoreMetrics(Collector):
    """A Prometheus collector for the store's size, commits, errors and removed events."""

    def __init__(self, store: TopicStore, clock: Clock, *, is_withholding: Callable[[], bool]) -> None:
        self._is_withholding = is_withholding
        self._store = store
        self._clock = clock

    def collect(self) -> Iterator[Metric]:
        store = self._store
        retention = self._store.retention
        store.now()
        running = 0.0 if store.commit_started is None else self._clock.monotonic() - store.commit_started
        for name, text, value in (
            ("bytes", "Bytes of the events in the store.", store.size),
            ("limit_bytes", "Bytes that the store can hold, given store.bytes and the space left.", retention.capacity),
            (
                "protected_bytes",
                "Bytes of the events of topics with until_acked, acknowledged or not.",
                retention.consumption.protected_bytes,
            ),
            (
                "protected_limit_bytes",
                "Bytes of topics with until_acked at which their publishers must wait.",
                retention.protected_limit,
            ),
            (
                "waiting_bytes",
                "Bytes of events that wait for a commit and are not yet acknowledged.",
                store.waiting_bytes,
            ),
            (
                "commit_age_seconds",
                "Time for which the current store commit has been running; 0 if there is none.",
                running,
            ),
            (
                "clock_jumped",
                "1 while the store distrusts the system clock after a jump, otherwise 0.",
                store.now.is_distrusted or retention.doubts_date,
            ),
            (
                "restored",
                "1 while the hub withholds last values and files because its store was restored, otherwise 0.",
                self._is_withholding(),
            ),
        ):
            yield GaugeMetricFamily(f"broker_store_{name}", text, value=float(value))
        yield CounterMetricFamily("broker_store_errors", "Store commits and reads that failed.", value=store.errors)
        yield CounterMetricFamily(
            "broker_store_damaged", "Store reads that found damaged or missing events.", value=store.damaged
        )
        removed = [((why,), retention.removed[why]) for why in ("age", "size", "expired", "room", "purged")]
        text = (
            "Events removed from the store. The label why is age or size (the topic's retention policy), expired (the "
            "event's ttl), room (evicted because a limit of the whole store was reached) or purged (by an "
            "administrator)."
        )
        yield CounterTable("broker_store_removed", text, ("why",), removed)
        yield HistogramMetricFamily(
            "broker_store_commit_seconds", "Duration of store commits.", store.commits.buckets(), store.commits.total
        )
