"""The testbed's observer: a subscriber that reads everything and says, as metrics, what became of it.

Not here: how it knows (protocol/topics/sequence.py), and its command line (cli/lab.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.spoke.topics.subscription import Subscription

__all__ = ["VERDICT_STATUSES", "VerdictCollector"]

VERDICT_STATUSES = ("complete", "repaired", "lost", "pending", "unknown")
"""The first word of a verdict."""
COUNTER_HELP = {
    "received": "Events received, each counted once.",
    "duplicates": "Events that came again, and were dropped.",
    "repaired": "Events that were missing first and came then.",
    "lost": "Events that nobody has any more.",
}


class VerdictCollector(Collector):
    """Reads what a subscription knows at each scrape."""

    def __init__(self, events: Subscription) -> None:
        self._events = events

    def collect(self) -> Iterable[Metric]:
        words = Counter(verdict.word.partition("(")[0] for verdict in self._events.verdicts)
        gauge = GaugeMetricFamily(
            "broker_observer_sequences", "Sequences (author, epoch, topic) by their verdict.", labels=["verdict"]
        )
        for word in VERDICT_STATUSES:
            gauge.add_metric([word], words[word])
        yield gauge
        summary = self._events.summary
        for name, text in COUNTER_HELP.items():
            yield CounterMetricFamily(f"broker_observer_events_{name}", text, value=getattr(summary, name))
