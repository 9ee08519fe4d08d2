"""Tells the hub which patterns a program has stopped following, where an unsubscribe does not.

That is so for files, whose receivers subscribe and unsubscribe as they work, and for whatever ended while the
connection was down or about to break. hub/reports/members.py has the rule that this serves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from broker.protocol.reports.departures import MAX_PATTERNS
from broker.protocol.reports.message import LEFT, LeftMessage
from broker.runtime.signals import is_stopping
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["Following"]

REPEAT_SECONDS: Final = 90.0
"""Seconds before the loss of a connection in which the hub may not have decided a leave. They cover its wait, and the
time that the spoke needs to notice the loss."""


class _Stop(NamedTuple):
    at: float
    receiver: str


class Following(Component):
    """Knows a spoke's receivers of files, and what it has lately stopped following.

    Args:
        is_subscribed: Returns whether a subscription uses a pattern.
        is_closing: Returns whether the spoke drains or closes.
    """

    def __init__(self, link: Link, is_subscribed: Callable[[str], bool], is_closing: Callable[[], bool]) -> None:
        self._is_closing = is_closing
        self._link = link
        self._is_subscribed = is_subscribed
        self.receivers: dict[str, list[Any]] = {}
        """The open receivers of each topic."""
        self._broken: dict[str, str] = {}
        """The topics whose receiver has failed, each with its path's hash if it was a follower."""
        self._stops: dict[str, _Stop] = {}
        self.has_capable_hub = False

    @property
    def _is_shutting_down(self) -> bool:
        """Whether the program is on its way out, which can take longer than the hub waits."""
        return self._is_closing() or is_stopping()

    def on_unsubscribed(self, patterns: Iterable[str], has_failed: bool) -> bool:
        """Note that the last subscription of some patterns has ended, and return whether the spoke stays a member."""
        stays = has_failed or self._is_shutting_down
        for pattern in patterns:
            self._stops.pop(pattern, None)
            if not stays:
                _put(self._stops, pattern, _Stop(self._link.clock.monotonic(), ""))
        return stays

    def on_receiver_failed(self, topic: str, receiver: str, *, follows: bool) -> None:
        """Stay a member of a topic, because a rollout must not be complete without a broken updater."""
        if follows or topic not in self._broken:
            _put(self._broken, topic, receiver if follows else "")

    def on_receiver_ended(self, topic: str, receiver: str, *, follows: bool) -> bool:
        """Leave a topic if its last receiver has ended on purpose, and return whether that is so."""
        if follows or self._broken.get(topic) in ("", receiver):
            self._broken.pop(topic, None)
        if self._has_receiver(topic) or self._is_shutting_down:
            return False
        _put(self._stops, topic, _Stop(self._link.clock.monotonic(), "" if follows else receiver))
        self._tell(topic)
        return True

    def _has_receiver(self, topic: str) -> bool:
        return topic in self.receivers or topic in self._broken

    def _tell(self, pattern: str) -> None:
        if self._link.up and self.has_capable_hub:
            self._link.send_control_frame(LeftMessage(pattern, self._stops[pattern].receiver).frame())

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.has_capable_hub = LEFT in hub.registration.capabilities
        now = self._link.clock.monotonic()
        self._stops = {
            pattern: one._replace(at=now)
            for pattern, one in self._stops.items()
            if not (self._is_subscribed(pattern) or self._has_receiver(pattern))
        }
        for pattern in self._stops:
            self._tell(pattern)

    def on_hub_disconnected(self) -> None:
        oldest = self._link.clock.monotonic() - REPEAT_SECONDS
        self._stops = {pattern: one for pattern, one in self._stops.items() if one.at > oldest}


def _put(table: dict[str, Any], pattern: str, value: Any) -> None:
    """Add the newest entry. The hub remembers no more patterns of one NodeId either."""
    table.pop(pattern, None)
    table[pattern] = value
    if len(table) > MAX_PATTERNS:
        del table[next(iter(table))]
