"""The metrics and the log of the testbed's observer, a subscriber that reports whether every event arrived.

``broker lab observer`` (cli/lab_node.py) runs it. The verdicts come from protocol/topics/sequence.py.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.spoke.topics.subscription import Subscription

__all__ = ["VERDICT_STATUSES", "VerdictCollector", "log_incomplete"]

log = logging.getLogger("broker.lab")

CHECK_INTERVAL = 5.0
"""Seconds between the observer's searches for incomplete sequences. Most gaps are repaired sooner."""
VERDICT_STATUSES = ("complete", "repaired", "lost", "pending", "unknown")
"""The possible delivery statuses (verdicts) of a publisher's events at a subscriber, without the details in
parentheses."""
COUNTER_HELP = {
    "received": "Events that the testbed's observer received, without duplicates.",
    "duplicates": "Duplicate events that the testbed's observer discarded.",
    "repaired": "Events that the testbed's observer received through the repair of a gap.",
    "lost": "Events that the testbed's observer lost because a gap could not be repaired.",
}


class VerdictCollector(Collector):
    """A Prometheus collector for one subscription's delivery statuses (verdicts) and event counts."""

    def __init__(self, events: Subscription) -> None:
        self._events = events

    def collect(self) -> Iterable[Metric]:
        statuses = Counter(verdict.word.partition("(")[0] for verdict in self._events.verdicts)
        gauge = GaugeMetricFamily(
            "broker_observer_sequences",
            "Sequences (one per topic, publisher and epoch) that the testbed's observer tracks, by verdict: complete, "
            "repaired, lost, pending or unknown.",
            labels=["verdict"],
        )
        for status in VERDICT_STATUSES:
            gauge.add_metric([status], statuses[status])
        yield gauge
        summary = self._events.summary
        for name, text in COUNTER_HELP.items():
            yield CounterMetricFamily(f"broker_observer_events_{name}", text, value=getattr(summary, name))


async def log_incomplete(events: Subscription, interval: float = CHECK_INTERVAL) -> None:
    """Log the sequences whose verdict has stayed pending, lost or unknown for ``interval`` seconds, until cancelled.

    The metrics only count them. Each is logged again when its verdict or its first missing number changes.
    """
    previous, logged = set[str](), set[str]()
    while True:
        await asyncio.sleep(interval)
        current = {
            f"{one.topic} from {one.author} (epoch {one.epoch}) is {one.status}"
            + (f": event {one.missing[0][0]} is missing" if one.missing else "")
            for one in events.verdicts
            if one.missing or one.lost or one.unsure
        }
        for line in sorted((current & previous) - logged):
            log.warning("%s", line)
        previous, logged = current, current & previous
