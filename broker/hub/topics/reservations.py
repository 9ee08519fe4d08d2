"""Reservations for subscribers whose connection broke: for their patience, publishers wait as for a slow one.

A reservation is a paused reader of each ring, under an id of its own. A hub that was restarted keeps one in every topic
for everybody, since its subscribers come back within moments. Not here: what a paused reader holds up
(protocol/topics/ring.py).
"""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

from broker.runtime.clock import Clock
from broker.hub.part import Agenda, Part
from broker.hub.topics.channel import Channel
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.readers import Readers
from broker.protocol.topics.patterns import SubscribeOptions, Subscriptions

__all__ = ["Reservations"]

MAX_RESERVATIONS = 1_000
"""Reservations kept for subscribers whose connection broke; beyond it the oldest is given up."""


class _Reservation(NamedTuple):
    """Where somebody stood."""

    node_id: str
    """Empty for the reservations that a restarted hub keeps for everybody."""
    until: float
    topics: dict[str, float]
    """What is left of its patience on each."""


class Reservations(Part):
    """All reservations that are kept."""

    def __init__(
        self,
        fan_out: FanOut,
        readers: Readers,
        subscriptions: Subscriptions,
        agenda: Agenda,
        clock: Clock,
        topics: Part,
    ) -> None:
        self._agenda, self._clock, self._topics = agenda, clock, topics
        self._fan_out, self._readers, self._subscriptions = fan_out, readers, subscriptions
        self._held: dict[int, _Reservation] = {}
        self._ids = count(-1, -1)
        """Below every peer's id."""
        self._expected_until = 0.0

    def __len__(self) -> int:
        return len(self._held)

    def expect(self, seconds: float) -> None:
        """The hub was restarted: its subscribers come back within moments, and its memory is empty. Until then the
        rings do not overwrite what authors refill."""
        self._expected_until = self._clock.monotonic() + seconds

    def topic_opened(self, channel: Channel, now: float) -> None:
        """A topic's first event."""
        if now < self._expected_until:
            self._hold(_Reservation("", self._expected_until, {channel.topic: self._expected_until - now}), now)

    def keep(self, peer: int, node_id: str) -> None:
        """A connection broke. Who had used up its patience before has no more of it for having gone."""
        topics: dict[str, float] = {}
        for channel in self._fan_out.channels.values() if self._subscriptions.patterns(peer) else ():
            options = self._subscriptions.match(channel.topic).get(peer)
            if peer in channel.by_gossip:
                continue  # it goes on hearing the others
            if options is not None and options.policy == "block":
                left = channel.ring.patience_left(peer, options.patience)
                if left:
                    topics[channel.topic] = left
        if topics:
            now = self._clock.monotonic()
            self._hold(_Reservation(node_id, now + max(topics.values()), topics), now)

    def _hold(self, reservation: _Reservation, now: float) -> None:
        if len(self._held) >= MAX_RESERVATIONS:
            self._fan_out.limited("places")
            self._give_up(next(iter(self._held)))
        self._agenda.touch(self)
        id = next(self._ids)
        self._held[id] = reservation
        for topic, patience in reservation.topics.items():
            ring, options = self._fan_out.channels[topic].ring, SubscribeOptions(patience=patience)
            ring.lag(id, ring.first_index, options, now)  # what was on its way to it is lost with the connection
            ring.pause(id)
            self._readers.channels[self._fan_out.channels[topic]] = None

    def _give_up(self, id: int) -> None:
        for topic in self._held.pop(id).topics:
            if (channel := self._fan_out.channels.get(topic)) is not None:
                self._readers.end(channel, id)
                self._fan_out.released(channel)

    def came_back(self, node_id: str) -> None:
        """It has subscribed again; its connection stands for it now."""
        for id in [id for id, reservation in self._held.items() if reservation.node_id == node_id]:
            self._give_up(id)

    def tick(self, now: float) -> None:
        """Gives up the reservations whose time has come. Other readers may be the ones that are waited for then."""
        self._agenda.touch(self._topics)
        for id in [id for id, reservation in self._held.items() if reservation.until <= now]:
            self._give_up(id)

    def settle(self, now: float) -> float | None:
        return min(reservation.until for reservation in self._held.values()) if self._held else None
