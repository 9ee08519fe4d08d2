"""The callback interface through which subscriptions announce received, dropped and lost events. spoke/reports/
implements it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from broker.events import Event
from broker.protocol.reports.positions import SequenceKey

__all__ = ["Observer"]


class Observer:
    """Receives notifications about the events that a spoke's subscriptions receive, drop and lose. This base class
    ignores them all."""

    def on_events(
        self, key: SequenceKey, events: Sequence[Event], size: int, now: float, *, gossip: bool = False
    ) -> None:
        """Handle the arrival of consecutive events of one publisher on one topic, of ``size`` bytes in all. Called once
        for each such group, before subscriptions get them."""

    def on_interleaved(
        self, keys: Sequence[SequenceKey], events: Sequence[Event], sizes: Sequence[int], now: float
    ) -> None:
        """Handle the arrival by stream of events of any sequences, as `on_events` does for each by itself."""

    def on_change(self, key: SequenceKey) -> None:
        """Handle a possible change in what a subscription knows of a publisher's events on a topic: its starting or
        newest sequence number, or which events are lost."""

    def on_drop(self, key: SequenceKey, tag: str) -> None:
        """Handle the discarding of one unread event from the full queue of the subscription whose id is ``tag``."""

    def on_end(self, keys: Iterable[SequenceKey]) -> None:
        """Handle the imminent end of a subscription that was receiving these event sequences (topic,
        publisher, epoch)."""
