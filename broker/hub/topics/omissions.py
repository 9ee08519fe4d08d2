"""Tracks the sequences of departed publishers that subscribers have not been told of, and tells them when it matters.

A subscriber takes a sequence that it does not know for a new one, which starts at 1. So the reply to a subscribe
request may omit a sequence only if the hub names it later, with ``topic.starts``, before anything else about it can
reach that connection:

- One sequence is named when its publisher returns, or when the hub is about to forget it.
- All of a topic's are named when another subscription of the connection matches the topic, when the topic gets a swarm,
  when all its sequences are announced, and when the subscriber's positions make the hub resend them.

An omitted sequence has had no event since the subscription's start, so it starts after its newest number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from broker.hub.topics.state import TopicState
from broker.protocol.chunks import split_message
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.sequence_table import Return
from broker.protocol.wire import STARTS

__all__ = ["Omission", "Omissions", "StartRow"]

StartRow = tuple[str, str, str, int]
"""A topic, a publisher, an epoch, and the sequence number at which a subscription starts."""


class Omission(NamedTuple):
    """States that a subscription may not know the inactive sequences whose events lie before the topic index
    ``before``."""

    subscription: str
    before: int


class Omissions:
    """Records, by topic and connection, what the hub's replies have omitted.

    Args:
        send: Sends frames to a connection ahead of all later events.
        max_frame_bytes: Returns the hub's frame limit.
    """

    def __init__(self, send: Callable[[int, list[bytes]], None], max_frame_bytes: Callable[[], int]) -> None:
        self._send = send
        self._max_frame_bytes = max_frame_bytes
        self._by_topic: dict[TopicState, dict[int, Omission]] = {}
        self._by_peer: dict[int, dict[TopicState, None]] = {}

    def get(self, state: TopicState, peer: int) -> Omission | None:
        return self._by_topic[state].get(peer) if state in self._by_topic else None

    def add(self, state: TopicState, peer: int, omission: Omission) -> None:
        self._by_topic.setdefault(state, {})[peer] = omission
        self._by_peer.setdefault(peer, {})[state] = None

    def remove(self, state: TopicState, peer: int) -> Omission | None:
        """Forget what a connection has not been told of a topic, and return it."""
        omission = self._by_topic[state].pop(peer, None) if state in self._by_topic else None
        if omission:
            del self._by_peer[peer][state]
            if not self._by_topic[state]:
                del self._by_topic[state]
        return omission

    def frames(self, subscription: str, rows: list[StartRow]) -> list[bytes]:
        """Encode a ``topic.starts`` message."""
        detail = {"subscription": subscription, "at": rows}
        return split_message(STARTS, detail, self._max_frame_bytes() // 2, cut=("at",))

    def name_returned(self, state: TopicState, forgotten: Iterable[RingSequence] = ()) -> None:
        """Name the sequences of a topic whose publishers have returned, and those that it has just ``forgotten``."""
        table = state.ring.sequences
        sequences = [*table.returned, *map(Return.of, forgotten)]
        table.returned = []
        for peer, omission in self._by_topic.get(state, {}).items():
            if rows := _rows(state, omission.before, sequences):
                self._send(peer, self.frames(omission.subscription, rows))

    def name_all(self, state: TopicState, peers: Iterable[int] | None = None) -> None:
        """Name all omitted sequences of a topic, to some connections or to all."""
        shared: dict[int, list[StartRow]] = {}
        for peer in list(self._by_topic.get(state, ())) if peers is None else peers:
            self._send(peer, self._take(state, peer, shared))

    def take_all(self, peer: int) -> list[bytes]:
        """Return the frames that name all that a connection has not been told of. The caller must send them."""
        return [frame for state in list(self._by_peer.get(peer, ())) for frame in self._take(state, peer, {})]

    def _take(self, state: TopicState, peer: int, shared: dict[int, list[StartRow]]) -> list[bytes]:
        """End an omission, and return its frames. ``shared`` caches the rows, which much of a fleet has in common."""
        if not (omission := self.remove(state, peer)):
            return []
        if (rows := shared.get(omission.before)) is None:
            table = state.ring.sequences
            sequences = [*table.returned, *map(Return.of, [*table.evicted, *table.all()])]
            shared.clear()  # connections with the same omission are neighbours
            rows = shared[omission.before] = _rows(state, omission.before, sequences)
        return self.frames(omission.subscription, rows) if rows else []

    def on_topic_evicted(self, state: TopicState) -> None:
        for peer in self._by_topic.pop(state, ()):
            del self._by_peer[peer][state]

    def on_disconnected(self, peer: int) -> None:
        for state in list(self._by_peer.get(peer, ())):
            self.remove(state, peer)
        self._by_peer.pop(peer, None)


def _rows(state: TopicState, before: int, sequences: Iterable[Return]) -> list[StartRow]:
    return [(state.topic, one.publisher, one.epoch, first) for one, first, index in sequences if index < before]
