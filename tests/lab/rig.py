"""Access to private parts of the lab and of subscriptions, for tests that cannot reach them otherwise."""

from __future__ import annotations

from broker.lab import chaos
from broker.protocol.topics.sequence import SequenceLimits
from broker.spoke.topics.subscription import Subscription


def query_prometheus(address: str, expression: str) -> list[tuple[dict[str, str], float]]:
    """Run a query with the scenario runner's Prometheus client."""
    return chaos._query(address, expression)


def limit_tracked_sequences(subscription: Subscription, count: int) -> None:
    """Make a subscription track at most ``count`` sequences."""
    subscription._sequences._limits = SequenceLimits(trackers=count)
