"""Metrics about the process that hubs, spokes and relays expose: its version, memory limit and event loop lag."""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric

from broker.monitoring.exposition import Histogram
from broker.runtime.memory import memory_limit

__all__ = ["LAG_BUCKETS", "LAG_INTERVAL", "process_families", "watch_loop_lag"]

LAG_BUCKETS: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""Upper bounds, in seconds, of the buckets of the event loop lag histogram."""
LAG_INTERVAL: Final = 0.5
"""Seconds between two measurements of the event loop's lag."""


def process_families(version: str, lag: Histogram | None = None) -> Iterator[Metric]:
    """Yield the metrics about this process: its version, its memory limit if it has one, and ``lag`` if given."""
    text = "Always 1. The labels give the versions of the broker and of Python."
    build = GaugeMetricFamily("broker_build_info", text, labels=("version", "python"))
    build.add_metric((version, platform.python_version()), 1)
    yield build
    if (limit := memory_limit()) is not None:
        text = "The memory limit of the process's control group (cgroup), such as its container. Absent without one."
        yield GaugeMetricFamily("broker_memory_limit_bytes", text, value=limit)
    if lag is not None:
        text = f"Event loop lag: how late a timer fires. Measured every {LAG_INTERVAL:g} s."
        yield HistogramMetricFamily("broker_loop_lag_seconds", text, buckets=lag.buckets(), sum_value=lag.total)


async def watch_loop_lag(record: Callable[[float], None]) -> None:
    """Measure how late the running event loop fires a timer, and pass the seconds to ``record``, until cancelled."""
    loop = asyncio.get_running_loop()
    while True:
        due = loop.time() + LAG_INTERVAL
        await asyncio.sleep(LAG_INTERVAL)
        record(max(0.0, loop.time() - due))
