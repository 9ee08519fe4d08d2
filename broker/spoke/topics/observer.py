"""The interface through which subscriptions announce changes in their sequences. spoke/reports/ implements it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from broker.events import Event
from broker.protocol.reports.positions import SequenceKey

__all__ = ["Observer"]


class Observer:
    """Receives notifications about the sequences of a spoke's subscriptions. This base class ignores them all."""

    def on_events(
        self, key: SequenceKey, events: Sequence[Event], size: int, now: float, *, gossip: bool = False
    ) -> None:
        """Handle the arrival of consecutive events of ``size`` bytes. Called once per run, before subscriptions get
        them."""

    def on_change(self, key: SequenceKey) -> None:
        """Handle a possible change in a sequence's start, newest number or lost events."""

    def on_drop(self, key: SequenceKey, tag: str) -> None:
        """Handle an unread event of a sequence being discarded by the subscription with this tag."""

    def on_end(self, keys: Iterable[SequenceKey]) -> None:
        """Handle the imminent end of a subscription that was tracking these sequences."""
