"""What there is to tell of kept topics. The counting is hub/store/topic_store.py's."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.store.topic_store import TopicStore
from broker.monitoring.exposition import CounterTable
from broker.runtime.clock import Clock

__all__ = ["StoreMetrics"]


class StoreMetrics(Collector):
    def __init__(self, store: TopicStore, clock: Clock) -> None:
        self._store, self._clock = store, clock

    def collect(self) -> Iterator[Metric]:
        kept = self._store
        kept.now()
        running = 0.0 if kept.commit_started is None else self._clock.monotonic() - kept.commit_started
        for name, text, value in (
            ("bytes", "Bytes of the events that are kept.", kept.size),
            ("waiting_bytes", "Bytes of kept topics that are not stored, and so not acknowledged.", kept.waiting_bytes),
            ("commit_age_seconds", "For how long the commit under way has been running.", running),
            ("clock_jumped", "1 while a jump of the clock is not believed.", kept.now.jumped_at is not None),
        ):
            yield GaugeMetricFamily(f"broker_store_{name}", text, value=float(value))
        yield CounterMetricFamily("broker_store_errors", "Commits and reads that failed.", value=kept.errors)
        yield CounterMetricFamily(
            "broker_store_damaged", "Reads that met damaged or missing events.", value=kept.damaged
        )
        removed = [((why,), kept.retention.removed[why]) for why in ("age", "size", "expired", "room")]
        yield CounterTable("broker_store_removed", "Events that were removed.", ("why",), removed)
        yield HistogramMetricFamily(
            "broker_store_commit_seconds", "Time that a commit took.", kept.commits.buckets(), kept.commits.total
        )
