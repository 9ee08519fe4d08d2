"""Lagging subscribers that read the same events share one framed batch, and each receives all events in order.

These tests use an endpoint without a network, whose queues can be marked as full (tests/fuzz/endpoint.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast
from unittest.mock import Mock

import orjson
import pytest

from broker.hub.metrics.metrics import HubMetrics
from broker.hub.sessions import Sessions
from broker.hub.topics import lagging as lagging_module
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
from tests.hub.rig import shared_batch_count

BATCHES = 3
EVENTS = MAX_READ_EVENTS * BATCHES
PEERS = range(1, 8)


class Endpoint(FakeEndpoint):
    """An endpoint that counts the shared batches that it frames. If ``narrow``, each queue is full after one send."""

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


class OneTopic:
    """The hub's delivery objects for one topic, to which all of PEERS subscribe."""

    def __init__(self, ring: Ring, **options: Any) -> None:
        endpoint = self.endpoint = Endpoint()
        sessions = self.sessions = Mock(spec=Sessions, is_hub=lambda peer: False)
        clock, subscriptions = ManualClock(), SubscriptionTable()
        registry = TopicRegistry(max_topics=1, max_bytes=1 << 30, retention=Mock(), record_limit=Mock())
        self.fan_out = FanOut(registry, sessions, clock, send=Mock())
        self.lagging = LaggingSubscribers(
            cast(Any, endpoint), registry, self.fan_out, subscriptions, sessions, Mock(spec=HubMetrics), clock
        )
        ingress = RingIngress(self.lagging, EVENTS)
        self.state = TopicState("a", ring, cast(Any, endpoint.group()), HubMetrics().topic("a"), ingress)
        registry.add(self.state)
        for peer in PEERS:
            endpoint.opened(peer, f"{peer:064x}")
            subscriptions.add(peer, "a", SubscribeOptions(**options))
            self.state.fan_out_set.add(peer)
        self.published = 0

    def publish(self, count: int) -> None:
        for _ in range(count):
            self.published += 1
            frame = orjson.dumps({"type": "a", "detail": self.published})
            self.state.ring.append("author", "epoch", self.published, frame)
            self.state.pending.append(frame)
        self.lagging.flush_topic(self.state)

    def drain(self, peer: int) -> None:
        """Make a connection's queue accept frames again."""
        self.endpoint.full.discard(peer)
        self.lagging.on_drained(peer)

    def got(self, peer: int) -> list[dict[str, Any]]:
        return [orjson.loads(sent.frame) for sent in self.endpoint.sent if sent.conn == peer]

    def numbers(self, peer: int) -> list[int]:
        return [message["detail"] for message in self.got(peer) if message["type"] == "a"]


def test_a_batch_is_framed_once_for_all_lagging_subscribers() -> None:
    rig = OneTopic(Ring())
    rig.endpoint.full.update(PEERS)
    rig.publish(EVENTS)
    assert rig.lagging.count == len(PEERS)
    rig.endpoint.narrow = True
    for _ in range(BATCHES + 1):
        for peer in PEERS:
            rig.drain(peer)
            rig.lagging.expire_caches()
    assert rig.lagging.count == 0
    assert all(rig.numbers(peer) == list(range(1, EVENTS + 1)) for peer in PEERS)
    assert rig.endpoint.packs == BATCHES
    counters = rig.state.counters
    assert (counters.delivered, counters.repaired, counters.lost) == (EVENTS * len(PEERS), EVENTS * len(PEERS), 0)
    rig.lagging.expire_caches()
    assert not shared_batch_count(rig.lagging), "nobody is behind any more"


def test_backpressure_is_checked_once_per_batch_however_many_subscribers_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = OneTopic(Ring(capacity_events=50), max_block=60.0)
    rig.endpoint.full.update(PEERS)
    rig.publish(40)
    rig.publish(40)
    rig.fan_out.check_lagging(rig.state)
    rig.state.unacked = 80
    assert rig.state.ring.blocked
    checks: list[float] = []
    tick = Ring.tick

    def counted(ring: Ring, now: float) -> list[Demoted | Disconnect]:
        checks.append(now)
        return tick(ring, now)

    monkeypatch.setattr(Ring, "tick", counted)
    for peer in PEERS:
        rig.drain(peer)
    assert not checks
    rig.lagging.release_acks()
    assert len(checks) == 1
    assert not rig.state.ring.blocked
    assert rig.state.unacked == 0, "acknowledged"
    rig.lagging.release_acks()
    assert len(checks) == 1


def test_lost_events_are_reported_to_each_subscriber_and_not_counted_as_delivered() -> None:
    rig = OneTopic(Ring(capacity_events=8), policy="drop_oldest")
    rig.endpoint.full.update(PEERS)
    rig.publish(20)
    for peer in PEERS:
        rig.drain(peer)
        lost, *events = rig.got(peer)
        assert (lost["type"], lost["detail"]["from"], lost["detail"]["to"]) == ("topic.lost", 1, 12)
        assert [message["detail"] for message in events] == list(range(13, 21))
    counters = rig.state.counters
    assert (counters.delivered, counters.lost) == (8 * len(PEERS), 12 * len(PEERS))
    assert counters.dropped == counters.lost, "they were too slow for it (DeliveriesDropped)"


def test_a_refused_batch_is_counted_when_it_is_sent() -> None:
    rig = OneTopic(Ring())
    rig.endpoint.full.update(PEERS)
    rig.publish(10)
    rig.lagging.on_drained(1)
    assert (rig.state.counters.delivered, rig.numbers(1)) == (0, [])
    rig.drain(1)
    assert (rig.state.counters.delivered, rig.numbers(1)) == (10, list(range(1, 11)))


def test_a_subscriber_that_has_some_events_does_not_get_a_shared_batch() -> None:
    rig = OneTopic(Ring())
    state = rig.state
    for detail, publisher in enumerate("xyz"):
        state.ring.append(publisher, "epoch", 1, orjson.dumps({"type": "a", "detail": detail}))
    every = (("y", [0, 2]), ("z", [0, 1]), ("", [0, 1, 2]), ("x", [1, 2]), ("xy", [2]))
    for peer, (had, due) in zip(PEERS, every, strict=False):
        state.fan_out_set.remove(peer)
        state.ring.seek(peer, dict.fromkeys(had, ("epoch", 1)), SubscribeOptions(), 0.0)
        rig.lagging.add(state, peer)
        rig.lagging.feed(state, peer)
        assert rig.numbers(peer) == due, had


def test_the_cache_of_shared_batches_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lagging_module, "MAX_PACKED_BATCHES", 2)
    rig = OneTopic(Ring())
    rig.endpoint.full.update(PEERS)
    rig.publish(EVENTS)
    rig.drain(1)
    assert (rig.endpoint.packs, shared_batch_count(rig.lagging)) == (BATCHES, 2)
    rig.drain(2)
    assert rig.numbers(1) == rig.numbers(2) == list(range(1, EVENTS + 1))


def test_sequence_announcements_precede_unread_events() -> None:
    rig = OneTopic(Ring())
    rig.endpoint.full.add(1)
    rig.publish(2)
    rig.lagging.send_ranges(rig.state, [1], [SequenceStart("author", "epoch", 1, 2)])
    assert rig.got(1) == []
    rig.drain(1)
    assert [message["type"] for message in rig.got(1)] == ["topic.head", "topic.head", "a", "a"]


def test_queued_announcements_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lagging_module, "MAX_QUEUED_NOTICES", 4)
    monkeypatch.setattr(lagging_module, "MAX_NOTICE_BYTES", 100)
    rig, closed = OneTopic(Ring()), list[int]()
    monkeypatch.setattr(rig.sessions, "close_slow_consumer", lambda peer, _why: closed.append(peer))
    rig.endpoint.full.add(1)
    for newest in range(1, 5):
        assert closed == []
        rig.lagging.send_ranges(rig.state, [1], [SequenceStart("author", "epoch", 1, newest)])
    assert closed == [1]
