"""Remembers who has only looked at a topic, so that receipts count them as left out and do not wait for them.

Looks are kept apart from the ended subscriptions of devices. So a look never excuses a device that has the same key,
and never evicts one. They are not saved.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.hub.session import Session
from broker.protocol.reports.departures import FORGOTTEN, Departure, Departures
from broker.protocol.reports.message import OBSERVER, REPORTS

__all__ = ["Looks"]

MAX_LOOKS: Final = 1_000
"""The most pairs of NodeId and pattern that are remembered."""


class Looks:
    """The connections that only look, and their ended subscriptions."""

    def __init__(self) -> None:
        self._excused: set[int] = set()
        self._ended = Departures(MAX_LOOKS)

    def __contains__(self, session: Session) -> bool:
        capabilities = session.registration.capabilities
        # An observer without reports is a page such as the console, which nobody expects to be counted.
        return session.peer in self._excused or (OBSERVER in capabilities and REPORTS in capabilities)

    def excuse(self, session: Session) -> None:
        self._excused.add(session.peer)

    def on_unsubscribe(self, session: Session, patterns: Iterable[str], now: float) -> int:
        """Remember a look's patterns, and return the number of older ones evicted."""
        return self._ended.restore(session.node_id, session.name, patterns, now)

    def on_disconnected(self, session: Session) -> None:
        self._excused.discard(session.peer)

    def forget(self, node_id: str) -> None:
        self._ended.forget(node_id)

    def ended(self, topic: str, now: float) -> dict[str, Departure]:
        """Return the ended looks at a topic, by NodeId."""
        return {node_id: one for node_id, one in self._ended.of_topic(topic, now).items() if node_id != FORGOTTEN}
