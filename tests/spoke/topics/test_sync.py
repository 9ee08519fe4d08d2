"""A spoke sends ``topic.sync`` before it requests a gap or reports it as lost. The test plays the hub."""

from __future__ import annotations

from typing import Any

from broker.protocol.codec import encode
from broker.protocol.registration import Registration
from broker.protocol.wire import HUB_CAPABILITY, SYNC
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SYNC_TIMEOUT, SubscriptionManager
from broker.spoke.topics.subscription import Subscription
from tests.clock import ManualClock
from tests.spoke.topics.rig import HUB, INCARNATION, A, E, T, events

REPAIR = ("topic.repair", {"topic": T, "author": A, "epoch": E, "from": 2, "to": 2, "due": True})


class Hub:
    """A fake hub for one subscription that has received the events 1 and 3."""

    def __init__(self, *, is_plain: bool = False) -> None:
        self.clock, self.received = ManualClock(), list[tuple[str, Any]]()
        self.spoke = SubscriptionManager(lambda type, detail: self.received.append((type, detail)), self.clock)
        self.capabilities = () if is_plain else (HUB_CAPABILITY,)
        self.events = Subscription(
            (T,), since=None, policy="block", patience=2.0, bound=64, owner=self.spoke, gap_patience={}
        )
        self.spoke.begin(self.events)
        self.connect()
        self.send(1)
        self.send(3)

    def connect(self) -> None:
        self.spoke.on_hub_connected(
            ConnectedHub(HUB, Registration(operations=(), capabilities=self.capabilities), 1 << 20)
        )
        for tag in [detail["tag"] for _, detail in self.received if "tag" in detail]:
            self.spoke.on_begin({"at": [], "tag": tag, "mark": [INCARNATION, 1]})
        self.received.clear()

    def send(self, seq: int) -> None:
        (event,) = events(seq, seq)
        self.spoke.on_event(event, [encode(*event)], 0)
        self.spoke.on_batch()

    def sync(self) -> None:
        self.spoke.controls[SYNC]({})

    def received_within(self, seconds: float) -> list[tuple[str, Any]]:
        """Advance the clock, and return what the spoke has sent since the last call."""
        for _ in range(int(seconds * 10)):
            self.clock.advance(0.1)
        received, self.received = self.received, []
        return received


async def test_an_event_that_is_only_late_is_not_requested() -> None:
    hub = Hub()
    assert hub.received_within(100) == [(SYNC, {})]
    hub.send(2)
    hub.sync()
    assert hub.received_within(100) == []
    assert await anext(hub.events.details()) == [1, 2, 3]


async def test_a_late_answer_is_neither_requested_twice_nor_reported_as_lost() -> None:
    hub = Hub()
    assert hub.received_within(1) == [(SYNC, {})]
    hub.sync()
    assert hub.received_within(200) == [REPAIR, (SYNC, {})]
    assert hub.events.verdict == "pending"
    hub.send(2)
    hub.sync()
    assert hub.received_within(100) == []
    assert await anext(hub.events.details()) == [1, 2, 3]
    assert hub.events.verdict == "repaired(1)"


async def test_a_hub_that_never_answers_the_sync_is_asked_after_the_timeout() -> None:
    hub = Hub()
    assert hub.received_within(SYNC_TIMEOUT - 1) == [(SYNC, {})]
    assert hub.received_within(2)[0] == REPAIR


async def test_a_sync_is_not_awaited_from_a_connection_that_has_ended() -> None:
    hub = Hub()
    assert hub.received_within(1) == [(SYNC, {})]
    hub.spoke.on_hub_disconnected()
    hub.connect()
    assert hub.received_within(20) == [(SYNC, {})]
    hub.sync()
    assert hub.received == [REPAIR]


async def test_a_plain_hub_is_asked_without_a_sync() -> None:
    received = Hub(is_plain=True).received_within(1)
    assert received[0] == REPAIR
    assert (SYNC, {}) not in received
