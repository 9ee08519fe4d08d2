"""The gossip metrics of a spoke, and the help texts of those that a hub exposes under the same names.

The counting happens in the extension and in spoke/gossip/.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from broker.monitoring.extension import DIRECTIONS, labelled_counter

__all__ = ["BAD_BATCH_REASONS", "SWARM_HELP", "swarm_families", "traffic_families"]

VERDICTS: Final = ("complete", "repaired", "lost", "pending", "unknown")
BAD_BATCH_REASONS: Final = (
    *("malformed", "wrong_topic", "bad_signature", "bad_compression", "not_allowed"),
    *("bad_chain", "stale", "over_rate"),
)
"""Names of the extension's counters of rejected gossip batches. Each is also a value of the label ``reason``."""
SPOKE_BAD_BATCH_REASONS: Final = ("unreadable", "uninvited", "bad_batches")
"""The reasons for rejecting a batch of gossip events that a spoke detects in Python, rather than in the
Rust extension."""
SWARM_HELP: Final = {
    "neighbours": "Direct gossip neighbours of this process, summed over all swarms.",
    "batches": "Signed gossip batches of events, by direction (in, out). Head announcements are not counted.",
    "events": "Events in signed gossip batches, by direction (in, out).",
    "bytes": "Bytes of gossip batches, chunks and head announcements after compression, by direction (in, out).",
    "compression_saved_bytes": "Bytes by which compression has reduced broker_swarm_bytes, by direction (in, out).",
    "bad_batches": (
        "Gossip batches that were rejected, by reason. stale is harmless: the batch contained nothing new. The other "
        "reasons indicate a peer that sends invalid, unauthorised or too much data."
    ),
    "lagged": "Times that gossip messages were dropped because this process did not read them fast enough.",
    "repairs": (
        "Repair requests for gaps in gossip topics, by direction: asked (sent by this process), served (received by "
        "it) or, at a hub, merged (answered from the lookup of an earlier, identical request)."
    ),
}
"""Help texts of the ``broker_swarm_*`` metrics that both hubs and spokes expose, by the rest of the metric's name."""


def traffic_families(counts: Mapping[str, int]) -> Iterator[Metric]:
    """Yield the metrics for gossip batches, events and bytes, given the extension's counters summed over all swarms."""
    for unit in ("batches", "events", "bytes", "compression_saved_bytes"):
        values = {direction: counts.get(f"{unit}_{direction}", 0) for direction in DIRECTIONS}
        yield labelled_counter(f"swarm_{unit}", SWARM_HELP[unit], "direction", values)


def swarm_families(counts: Mapping[str, int], by_status: Mapping[str, int]) -> Iterator[Metric]:
    """Yield the metrics of a spoke's gossip traffic and of its subscriptions' verdicts (whether they missed events),
    given ``Spoke.gossip_counts()`` and ``Spoke.verdict_counts()``."""
    text = "Gossip swarms that this spoke is a member of."
    yield GaugeMetricFamily("broker_swarms", text, value=counts.get("swarms", 0))
    yield GaugeMetricFamily("broker_swarm_neighbours", SWARM_HELP["neighbours"], value=counts.get("neighbours", 0))
    yield from traffic_families(counts)
    bad = {reason: counts.get(reason, 0) for reason in (*BAD_BATCH_REASONS, *SPOKE_BAD_BATCH_REASONS)}
    yield labelled_counter("swarm_bad_batches", SWARM_HELP["bad_batches"], "reason", bad)
    yield CounterMetricFamily("broker_swarm_lagged", SWARM_HELP["lagged"], value=counts.get("lagged", 0))
    repairs = {"asked": counts.get("repairs_wanted", 0), "served": counts.get("repairs_asked", 0)}
    yield labelled_counter("swarm_repairs", SWARM_HELP["repairs"], "direction", repairs)
    text = (
        "Sequences (one per topic, publisher and epoch) that this spoke's subscriptions track, by verdict: "
        "complete, repaired, lost, pending or unknown."
    )
    verdicts = GaugeMetricFamily("broker_subscription_sequences", text, labels=("verdict",))
    for status in VERDICTS:
        verdicts.add_metric((status,), by_status.get(status, 0))
    yield verdicts
