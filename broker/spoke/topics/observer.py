"""The interface through which subscriptions announce changes in their sequences. spoke/reports/ implements it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from broker.events import Event
from broker.protocol.reports.positions import SequenceKey

__all__ = ["Observer"]


class Observer:
    """Ignores everything."""

    def on_events(
        self, key: SequenceKey, events: Sequence[Event], size: int, now: float, *, gossip: bool = False
    ) -> None:
        """Consecutive events of ``size`` bytes have arrived. Called once per run, before subscriptions get them."""

    def on_change(self, key: SequenceKey) -> None:
        """A sequence's start, newest number or losses may have changed."""

    def on_drop(self, key: SequenceKey, tag: str) -> None:
        """The subscription with this tag has discarded an unread event."""

    def on_end(self, keys: Iterable[SequenceKey]) -> None:
        """A subscription to these sequences is about to end."""
