"""Readers of a ring that read the same: what is framed for one of them serves all, and each gets all of it in order.

On an endpoint without a network, which says whose queue is full (tests/fuzz/endpoint.py)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast
from unittest.mock import Mock

import orjson
import pytest

from broker.hub.metrics.metrics import HubMetrics, TopicCounters
from broker.hub.sessions import Sessions
from broker.hub.topics import lagging as readers_module
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.ingress import RingIngress
from broker.hub.topics.lagging import MAX_READ_EVENTS, LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.ring import Demoted, Disconnect, Ring
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint

FEEDS = 3
EVENTS = MAX_READ_EVENTS * FEEDS
PEERS = range(1, 8)


class Endpoint(FakeEndpoint):
    """One that counts what it is to frame for many, and whose queues take a single send until they are drained."""

    def __init__(self) -> None:
        super().__init__()
        self.packs = 0
        self.narrow = False

    def pack(self, frames: Sequence[bytes]) -> tuple[bytes, ...]:
        self.packs += 1
        return super().pack(frames)

    def send(self, conn: int, frames: bytes | Sequence[bytes], lane: int = 0) -> bool:
        sent = super().send(conn, frames, lane)
        if self.narrow:
            self.full.add(conn)
        return sent


class Table:
    """Readers with one topic."""

    def __init__(self, ring: Ring, **options: Any) -> None:
        endpoint = self.endpoint = Endpoint()
        sessions = self.sessions = Mock(spec=Sessions)
        clock, subscriptions = ManualClock(), SubscriptionTable()
        registry = TopicRegistry(max_topics=1, max_bytes=1 << 30, is_required=bool, record_limit=Mock())
        self.fan_out = FanOut(registry, sessions, clock, send=Mock())
        self.readers = LaggingSubscribers(
            cast(Any, endpoint), registry, self.fan_out, subscriptions, sessions, Mock(spec=HubMetrics), clock
        )
        ingress = RingIngress(self.readers, EVENTS)
        self.channel = TopicState("a", ring, cast(Any, endpoint.group()), TopicCounters(), ingress)
        registry.add(self.channel)
        for peer in PEERS:
            endpoint.opened(peer, f"{peer:064x}")
            subscriptions.add(peer, "a", SubscribeOptions(**options))
            self.channel.fan_out_set.add(peer)
        self.published = 0

    def publish(self, count: int) -> None:
        for _ in range(count):
            self.published += 1
            frame = orjson.dumps({"type": "a", "detail": self.published})
            self.channel.ring.append("author", "epoch", self.published, frame)
            self.channel.pending.append(frame)
        self.readers.flush_topic(self.channel)

    def drain(self, peer: int) -> None:
        """The connection takes something again."""
        self.endpoint.full.discard(peer)
        self.readers.on_drained(peer)

    def got(self, peer: int) -> list[dict[str, Any]]:
        return [orjson.loads(sent.frame) for sent in self.endpoint.sent if sent.conn == peer]

    def numbers(self, peer: int) -> list[int]:
        return [message["detail"] for message in self.got(peer) if message["type"] == "a"]


def test_what_many_are_behind_by_is_framed_once_however_they_take_turns() -> None:
    table = Table(Ring())
    table.endpoint.full.update(PEERS)
    table.publish(EVENTS)
    assert table.readers.count == len(PEERS)
    table.endpoint.narrow = True
    for _ in range(FEEDS + 1):
        for peer in PEERS:
            table.drain(peer)
            table.readers.expire_caches()
    assert table.readers.count == 0
    assert all(table.numbers(peer) == list(range(1, EVENTS + 1)) for peer in PEERS)
    assert table.endpoint.packs == FEEDS
    counters = table.channel.counters
    assert (counters.delivered, counters.repaired, counters.lost) == (EVENTS * len(PEERS), EVENTS * len(PEERS), 0)
    table.readers.expire_caches()
    assert not table.readers._packed, "nobody is behind any more"


def test_what_readers_held_up_is_looked_at_once_a_batch_however_many_of_them_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    table = Table(Ring(capacity_events=50), max_block=60.0)
    table.endpoint.full.update(PEERS)
    table.publish(40)
    table.publish(40)
    table.fan_out.check_lagging(table.channel)
    table.channel.unacked = 80
    assert table.channel.ring.blocked
    looks: list[float] = []
    tick = Ring.tick

    def counted(ring: Ring, now: float) -> list[Demoted | Disconnect]:
        looks.append(now)
        return tick(ring, now)

    monkeypatch.setattr(Ring, "tick", counted)
    for peer in PEERS:
        table.drain(peer)
    assert not looks
    table.readers.release_acks()
    assert len(looks) == 1
    assert not table.channel.ring.blocked
    assert table.channel.unacked == 0, "acknowledged"
    table.readers.release_acks()
    assert len(looks) == 1


def test_what_was_lost_is_told_to_each_and_is_no_delivery() -> None:
    table = Table(Ring(capacity_events=8), policy="drop_oldest")
    table.endpoint.full.update(PEERS)
    table.publish(20)
    for peer in PEERS:
        table.drain(peer)
        lost, *events = table.got(peer)
        assert (lost["type"], lost["detail"]["from"], lost["detail"]["to"]) == ("topic.lost", 1, 12)
        assert [message["detail"] for message in events] == list(range(13, 21))
    counters = table.channel.counters
    assert (counters.delivered, counters.lost) == (8 * len(PEERS), 12 * len(PEERS))
    assert counters.dropped == counters.lost, "they were too slow for it (DeliveriesDropped)"


def test_a_feed_that_was_refused_is_counted_when_it_goes() -> None:
    table = Table(Ring())
    table.endpoint.full.update(PEERS)
    table.publish(10)
    table.readers.on_drained(1)
    assert (table.channel.counters.delivered, table.numbers(1)) == (0, [])
    table.drain(1)
    assert (table.channel.counters.delivered, table.numbers(1)) == (10, list(range(1, 11)))


def test_who_has_some_of_it_gets_the_rest_and_not_what_another_got() -> None:
    table = Table(Ring())
    channel = table.channel
    for detail, author in enumerate("xyz"):
        channel.ring.append(author, "epoch", 1, orjson.dumps({"type": "a", "detail": detail}))
    every = (("y", [0, 2]), ("z", [0, 1]), ("", [0, 1, 2]), ("x", [1, 2]), ("xy", [2]))
    for peer, (had, due) in zip(PEERS, every, strict=False):
        channel.fan_out_set.remove(peer)
        channel.ring.seek(peer, dict.fromkeys(had, ("epoch", 1)), SubscribeOptions(), 0.0)
        table.readers.add(channel, peer)
        table.readers.feed(channel, peer)
        assert table.numbers(peer) == due, had


def test_feeds_that_are_kept_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers_module, "MAX_PACKED_BATCHES", 2)
    table = Table(Ring())
    table.endpoint.full.update(PEERS)
    table.publish(EVENTS)
    table.drain(1)
    assert (table.endpoint.packs, len(table.readers._packed)) == (FEEDS, 2)
    table.drain(2)
    assert table.numbers(1) == table.numbers(2) == list(range(1, EVENTS + 1))


def test_words_about_a_sequence_come_after_what_was_sent_and_before_what_is_read() -> None:
    table = Table(Ring())
    table.endpoint.full.add(1)
    table.publish(2)
    table.readers.send_ranges(table.channel, [1], [SequenceStart("author", "epoch", 1, 2)])
    assert table.got(1) == []
    table.drain(1)
    assert [message["type"] for message in table.got(1)] == ["topic.head", "topic.head", "a", "a"]


def test_words_that_wait_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers_module, "MAX_QUEUED_NOTICES", 4)
    table, gone = Table(Ring()), list[int]()
    monkeypatch.setattr(table.sessions, "close_slow_consumer", lambda peer, _why: gone.append(peer))
    table.endpoint.full.add(1)
    for newest in range(1, 5):
        assert gone == []
        table.readers.send_ranges(table.channel, [1], [SequenceStart("author", "epoch", 1, newest)])
    assert gone == [1]
