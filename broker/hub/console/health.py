"""Evaluates alerts from the hub's own metrics, so that the console can show them without Prometheus.

The rules are those of monitoring/alerts/table.py that need only one hub's metrics. watch.py decides when to evaluate
them, and sends the result to the console.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Any, Final

from prometheus_client.core import Metric as Family

from broker.monitoring.alerts.expression import Expression, Labels, Metric, Reading, Vector
from broker.monitoring.alerts.rule import Console, Rule, Severity
from broker.monitoring.alerts.table import FAILED_CALLS, RULES
from broker.monitoring.exposition import read_series

__all__ = ["READING_INTERVAL", "Health"]

READING_INTERVAL: Final = 10.0
"""Seconds between two stored readings of the hub's metrics."""
MAX_READINGS: Final = 60
RESOLVED_ALERT_RETENTION: Final = 86_400.0
"""Seconds for which the console still shows an alert after it has resolved."""

_CHECKS: Final = [
    (rule, rule.condition, rule.console) for rule in RULES if rule.console and isinstance(rule.condition, Expression)
]
_FIGURES: Final = {
    "spokes": Metric("broker_spokes_connected", ("transport", "path")),
    "memory": Metric("process_resident_memory_bytes"),
    "published": Metric("broker_events_published_total", ("topic", "carrier")),
    "delivered": Metric("broker_events_delivered_total", ("topic", "carrier")),
    "calls": Metric("broker_calls_total", ("operation", "code")),
    "lag": Metric("broker_loop_lag_seconds_sum"),
    "turns": Metric("broker_loop_lag_seconds_count"),
}
"""The totals from which the console's graphs are drawn."""
_METRICS: Final = {*_FIGURES.values(), *(metric for _, condition, _ in _CHECKS for metric in condition.metrics())}
_FAMILIES: Final = {name for one in _METRICS for name in (one.name, one.name.rpartition("_")[0])}
"""The metric families whose samples are read. A family's name lacks its series' suffix, such as ``_total``."""
_NOT_READY: Final = Console("Spokes cannot connect; see /readyz.")


class Health:
    """Stores ten minutes of readings of the hub's metrics, and tracks the alerts that result from them."""

    def __init__(self, collect: Callable[[], Iterable[Family]], not_ready: Callable[[], str | None]) -> None:
        self._collect = collect
        self._not_ready = not_ready
        self._readings: deque[Reading] = deque(maxlen=MAX_READINGS)
        self._families: dict[str, Family] = {}
        """The metric families of the last reading, by name."""
        self._pending_since: dict[str, dict[Labels, float]] = {}
        """For each alert, the monotonic time since which its condition has held for each subject."""
        self._alerts: dict[str, dict[str, Any]] = {}
        self.result: dict[str, Any] = {}
        """The result of the last finished evaluation, as `evaluate` describes it."""

    def evaluate(self, now: float, time: float) -> dict[str, Any]:
        """Read the hub's metrics, and update the console's alerts from them.

        Args:
            now: The monotonic time in seconds.
            time: The same moment in Unix seconds.

        Returns:
            ``alerts``, most severe first, and ``figures``: the time series for the console's graphs, oldest value
            first. An alert with several subjects, such as topics, is listed once.
        """
        for _ in self.steps(now, time):
            pass
        return self.result

    def steps(self, now: float, time: float) -> Iterator[None]:
        """Do the work of `evaluate` in short steps, between which the event loop may run, and then set `result`."""
        values: dict[Metric, Vector] = {}
        yield from self._read_all(values)
        reading = Reading(now, time, values)
        readings = [*(one for one in self._readings if one.at <= now - 1), reading]
        if not self._readings or now >= self._readings[-1].at + READING_INTERVAL:
            self._readings.append(reading)
        self._update_alert("NotReady", "page", _NOT_READY, self._not_ready() or "", time, time)
        for rule, condition, console in _CHECKS:
            summary, lasted = self._summarise(rule, condition.evaluate(readings), now)
            self._update_alert(rule.name, rule.severity, console, summary, time - lasted, time)
            yield
        alerts = [one for one in self._alerts.values() if (one["until"] or time) > time - RESOLVED_ALERT_RETENTION]
        alerts.sort(key=lambda one: (one["until"] is not None, one["severity"] != "page", one["since"]))
        self.result = {"alerts": alerts, "figures": _figures(readings)}

    def sum_by(self, label: str, counter: str) -> dict[str, float]:
        """Sum a counter, named without ``_total``, by ``label``, as of the last reading."""
        sums: dict[str, float] = {}
        for labels, value in self._series(f"{counter}_total"):
            key = dict(labels)[label]
            sums[key] = sums.get(key, 0) + value
        return sums

    def failures(self) -> dict[str, float]:
        """Return the total number of failed calls by operation. Calls that the caller aborted do not count."""
        failed = self._read(FAILED_CALLS)
        return {name: failed.get((("operation", name),), 0) for name in self.sum_by("operation", "broker_calls")}

    def _series(self, name: str, bound: str | None = None) -> Iterable[tuple[Labels, float]]:
        family = self._families.get(name) or self._families.get(name.rpartition("_")[0])
        return read_series(family, name, bound) if family else ()

    def _read(self, metric: Metric) -> Vector:
        return metric.read(self._series(metric.name, metric.only.get("le")))

    def _read_all(self, values: dict[Metric, Vector]) -> Iterator[None]:
        """Fill in the values of a new reading. Each family takes one step, so that a histogram's series agree."""
        families = {}
        for family in self._collect():
            if family.name in _FAMILIES:
                families[family.name] = family
            # The process's collector has listed every open file. The hub's own collectors share one step, because
            # their tables must not change while they are suspended.
            if family.name == "process_open_fds":
                yield
        self._families = families
        previous = self._readings[-1].values if self._readings else {}
        for _, metrics in groupby(sorted(_METRICS, key=_stem), key=_stem):
            yield
            for metric in metrics:
                vector = self._read(metric)
                values[metric] = previous[metric] if previous.get(metric) == vector else vector  # to save memory

    def _summarise(self, rule: Rule, found: Mapping[Labels, float], now: float) -> tuple[str, float]:
        """Return the summary of the worst subject for which a rule's condition has held long enough, and for how many
        seconds it has. The summary is empty if there is none."""
        before = self._pending_since.get(rule.name, {})
        since = self._pending_since[rule.name] = {labels: before.get(labels, now) for labels in found}
        firing = [labels for labels in found if now - since[labels] >= rule.wait]
        if not firing:
            return "", 0
        worst = max(firing, key=found.__getitem__)
        others = f" (and {len(firing) - 1:,} more)" if len(firing) > 1 else ""
        return rule.summarise(dict(worst), found[worst]) + others, now - min(since.values())

    def _update_alert(
        self, name: str, severity: Severity, console: Console, summary: str, since: float, time: float
    ) -> None:
        alert = self._alerts.get(name)
        if not summary:
            if alert is not None:
                alert["until"] = alert["until"] or round(time)
        elif alert is not None and alert["until"] is None:
            alert["summary"] = summary
        else:
            fields = {"name": name, "severity": severity, **console._asdict()}
            self._alerts[name] = {**fields, "summary": summary, "since": round(since), "until": None}


def _stem(metric: Metric) -> str:
    return metric.name.rpartition("_")[0]


def _figures(readings: Sequence[Reading]) -> dict[str, list[float]]:
    totals = [
        {"at": one.at, **{key: sum(one.values[metric].values()) for key, metric in _FIGURES.items()}}
        for one in readings
    ]
    # A total falls when an idle topic or operation loses its label.
    steps = [{key: max(0, after[key] - before[key]) for key in after} for before, after in pairwise(totals)]
    rates = {"published": "at", "delivered": "at", "calls": "at", "lag": "turns"}
    return {
        **{key: [one[key] for one in totals] for key in ("spokes", "memory")},
        **{key: [round(one[key] / (one[per] or 1), 4) for one in steps] or [0] for key, per in rates.items()},
    }
