"""Selects the series that a device sends through its hub: all of the application's, and a few of the spoke's."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from copy import copy
from typing import Final

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.monitoring.calls import CALL_CODES
from broker.monitoring.exposition import Collected

__all__ = ["device_text"]

CALLS: Final = "broker_spoke_calls"
KEPT: Final = (
    "broker_build_info",
    "broker_loop_lag_seconds",
    "broker_memory_limit_bytes",
    CALLS,
    "broker_spoke_connected",
    "broker_spoke_events_dropped",
    "broker_spoke_events_lost",
    "broker_spoke_events_published",
    "broker_spoke_events_received",
    "broker_spoke_handler_errors",
    "broker_spoke_listener_backlog",
    "broker_spoke_outbox_bytes",
    "broker_spoke_outbox_damaged_files",
    "broker_spoke_outbox_events",
    "broker_spoke_outbox_foreign_events",
    "broker_spoke_outbox_limit_bytes",
    "broker_spoke_outbox_refused_topics",
    "broker_spoke_ready",
    "broker_spoke_reconnects",
)
KEPT_BUCKETS: Final = ("0.1", "0.25", "1.0", "+Inf")
LIBRARY_FAMILIES: Final = ("python_gc_", "python_info")
"""The starts of the names that prometheus_client puts into its default registry unasked, other than ``process_``."""


def device_text(registries: Iterable[Collector], spoke_names: Collection[str]) -> bytes:
    """Return a device's metrics in the Prometheus text format.

    Args:
        registries: The registries to read. If several have a name, the first one's metric is used.
        spoke_names: The names of all the spoke's metric families.
    """
    families: list[Metric] = []
    for registry in (*registries, ProcessCollector(registry=None)):
        taken = {one.name for one in families}
        families += [one for one in registry.collect() if one.name not in taken]
    ours = [_reduced(one) for one in families if one.name in KEPT]
    ours = [one for one in ours if one.samples]
    others = [one for one in families if one.name not in spoke_names and not one.name.startswith(LIBRARY_FAMILIES)]
    return _without_help(generate_latest(Collected(ours))) + generate_latest(Collected(others))


def _reduced(family: Metric) -> Metric:
    """Return one of the spoke's families with a small and fixed number of series."""
    if family.name == CALLS:
        return _calls_by_code(family)
    reduced = copy(family)
    reduced.samples = [one for one in family.samples if "le" not in one.labels or one.labels["le"] in KEPT_BUCKETS]
    return reduced


def _calls_by_code(calls: Metric) -> Metric:
    samples = calls.samples
    totals = CounterMetricFamily(calls.name, "", labels=["code"])
    for code in CALL_CODES:
        totals.add_metric([code], sum(one.value for one in samples if one.labels["code"] == code))
    return totals


def _without_help(text: bytes) -> bytes:
    return b"".join(line for line in text.splitlines(keepends=True) if not line.startswith(b"# HELP"))
