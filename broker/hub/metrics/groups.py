"""The Prometheus metrics of consumer groups. ``groups.max_groups`` limits the values of their label ``name``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.monitoring.exposition import CounterTable
from broker.protocol.groups.dispatcher import WorkCounts

__all__ = ["GroupMetrics", "GroupWorkMetrics"]

FAMILIES: Final = {
    "connected": ("members", "Connected members of a consumer group."),
    "waiting": ("waiting", "Events of a consumer group that are not yet assigned to a member."),
    "out": ("out", "Events of a consumer group that were delivered to a member and are not yet acknowledged."),
    "failed": ("failed", "Events of a consumer group that have failed an attempt and will be retried."),
    "oldest": ("oldest_seconds", "Age of a consumer group's oldest unacknowledged event."),
    "due": ("due_seconds", "Longest time for which an event of a consumer group has been due and unacknowledged."),
    "aged": (
        "aged_ratio",
        "Age of a consumer group's oldest unacknowledged event, divided by its topic's retention time.",
    ),
    "dead": ("dead_total", "Events of a consumer group that failed their last attempt and became dead letters."),
    "unhandled": (
        "dead_unhandled",
        "Stored dead letters of a consumer group that no group has acknowledged, after a redelivery or by consuming "
        "the dead-letter topic.",
    ),
    "unknown": (
        "unknown",
        "1 while a consumer group's verdict is unknown because stored events may be missing, until an operator accepts "
        "the loss; otherwise 0.",
    ),
    "lost": (
        "lost_total",
        "Events that were removed, expired or damaged before a consumer group acknowledged them, except those that "
        "were gone before it was created or rewound.",
    ),
}
"""The Prometheus metrics of consumer groups: maps a field of a group's status to the suffix of its metric's name and
the help text."""
WORK_HELP: Final = {
    "delivered": "Events that this hub delivered to members of a consumer group, including redeliveries.",
    "acknowledged": "Events of a consumer group that were acknowledged while this hub was the group coordinator.",
    "retried": "Events that this hub delivered to a member of a consumer group again after a failed attempt.",
}


class GroupMetrics(Collector):
    """A Prometheus collector for consumer groups. ``rows`` returns each group's status, as in ``hub.names``, by group
    name."""

    def __init__(self, rows: Callable[[], Mapping[str, Mapping[str, Any]]]) -> None:
        self._rows = rows

    def collect(self) -> Iterator[Metric]:
        # A new group on an old topic must not page.
        rows = {name: {**row, "lost": row["lost"] - row["lostEarlier"]} for name, row in self._rows().items()}
        for key, (metric, text) in FAMILIES.items():
            kind = CounterMetricFamily if metric.endswith("_total") else GaugeMetricFamily
            family = kind(f"broker_name_{metric}", f"{text} The label name is the group's name.", labels=("name",))
            for name, row in rows.items():
                family.add_metric((name,), row[key])
            yield family


class GroupWorkMetrics(Collector):
    """A Prometheus collector for the work that this hub has dispatched. ``counts`` returns it by group name.

    Only the group coordinator counts, so the sum over a cluster's hubs has each event once.
    """

    def __init__(self, counts: Callable[[], Mapping[str, WorkCounts]]) -> None:
        self._counts = counts

    def collect(self) -> Iterator[Metric]:
        counts = self._counts()
        for field, text in WORK_HELP.items():
            rows = [((name,), getattr(one, field)) for name, one in counts.items()]
            yield CounterTable(f"broker_name_{field}", f"{text} The label name is the group's name.", ("name",), rows)
