"""The Prometheus metrics of a spoke's direct connections to other spokes.

The counting happens in spoke/direct/ and spoke/calls/.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

__all__ = ["direct_families"]

COUNTER_HELP = {
    "answered": "Calls that this spoke received over direct connections.",
    "denied": "Calls received over direct connections that were denied because no grant covers them.",
    "again": "Outgoing calls that were resumed through the hub because their direct connection ended.",
    "resumed": "Incoming calls that the caller resumed through the hub because their direct connection ended.",
    "forgotten": "Incoming calls that were cancelled because their direct connection ended and they were not resumed.",
    "cut": "Direct connections and grants that the hub has revoked.",
}


def direct_families(counts: Mapping[str, int]) -> Iterator[Metric]:
    """Yield the metrics of a spoke's direct connections and their calls, given ``Spoke.direct_counts()``."""
    text = "Other spokes that this spoke can currently call over a direct connection."
    yield GaugeMetricFamily("broker_spoke_direct_connections", text, value=counts["connections"])
    text = "Calls that this spoke has made, by path: direct (to the other spoke) or hub (through the hub)."
    asked = CounterMetricFamily("broker_spoke_calls_asked", text, labels=("path",))
    for path, key in (("direct", "asked"), ("hub", "by_hub")):
        asked.add_metric((path,), counts[key])
    yield asked
    for key, text in COUNTER_HELP.items():
        yield CounterMetricFamily(f"broker_spoke_direct_{key}", text, value=counts.get(key, 0))
    refused = CounterMetricFamily(
        "broker_spoke_grants_refused",
        "Grants for direct connections that this spoke rejected, by reason.",
        labels=("reason",),
    )
    for key, count in counts.items():
        if key.startswith("refused_"):
            refused.add_metric((key.removeprefix("refused_"),), count)
    yield refused
