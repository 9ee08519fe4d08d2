"""What Prometheus sees of names. ``names.most`` bounds the label."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

__all__ = ["GroupMetrics"]

FAMILIES: Final = {
    "connected": ("members", "Members of a name that are connected."),
    "waiting": ("waiting", "Events of a name that no member has yet."),
    "out": ("out", "Events that are with its members."),
    "failed": ("failed", "Events with a failed try and another to come."),
    "oldest": ("oldest_seconds", "Age of the oldest event that is not handled."),
    "aged": ("aged_ratio", "The same as a share of the age at which its topic removes it."),
    "dead": ("dead_total", "Events that were given up after their last try."),
    "lost": ("lost_total", "Events that were removed, expired or damaged before they were handled."),
}
"""By the key in a row of ``hub.names``."""


class GroupMetrics(Collector):
    def __init__(self, rows: Callable[[], Mapping[str, Mapping[str, Any]]]) -> None:
        self._rows = rows

    def collect(self) -> Iterator[Metric]:
        rows = self._rows()
        for key, (metric, text) in FAMILIES.items():
            kind = CounterMetricFamily if metric.endswith("_total") else GaugeMetricFamily
            family = kind(f"broker_name_{metric}", text, labels=("name",))
            for name, row in rows.items():
                family.add_metric((name,), row[key])
            yield family
