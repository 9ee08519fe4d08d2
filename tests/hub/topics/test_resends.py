"""A publisher reconnects and announces events that the hub lacks. A real hub and subscriber, on a manual clock."""

from __future__ import annotations

from typing import Any

import pytest

from broker.config import HubConfig
from broker.events import Event
from broker.hub.topics.resends import RESEND_TIMEOUT, RETURN_TIMEOUT
from broker.protocol.codec import decode, encode
from broker.protocol.registration import Registration
from broker.protocol.topics.publication import Publication
from broker.protocol.wire import BEGIN, HUB_CAPABILITY, PENDING, SYNC, CloseCode
from broker.spoke.component import ConnectedHub
from broker.spoke.runtime import CAPABILITIES
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on
from tests.hub.gossip.rig import EPOCH, event

SUBSCRIBER, PUBLISHER = 1, 2
AUTHOR = "a" * 64


class Scene:
    """A hub and one subscriber of the topic "a". The test plays the publisher."""

    def __init__(self, *, lacks_pending: bool = False) -> None:
        self.endpoint, self.clock = FakeEndpoint(), ManualClock()
        self.router = router_on(self.endpoint, HubConfig(open=True, http=""), self.clock)
        self.outgoing: list[bytes] = []
        self.spoke = SubscriptionManager(lambda type, detail: self.outgoing.append(encode(type, detail)), self.clock)
        self.connect(SUBSCRIBER, "b" * 64, [one for one in CAPABILITIES if not (lacks_pending and one == PENDING)])
        hub = Registration(operations=(), capabilities=(BEGIN, SYNC, HUB_CAPABILITY))
        self.spoke.on_hub_connected(ConnectedHub(self.endpoint.node_id, hub, 1 << 20))
        self.connect(PUBLISHER, AUTHOR, [])

    def connect(self, conn: int, node_id: str, capabilities: list[str]) -> None:
        self.endpoint.opened(conn, node_id)
        self.router.opened(conn, node_id, True, 0)
        self.send(conn, encode("hub.register", {"operations": [], "protocol": 1, "capabilities": capabilities}))

    def send(self, conn: int, *frames: bytes) -> None:
        self.router.frames(conn, list(frames))
        self.router.batch_done(1)

    def subscribe(self) -> Subscription:
        events = Subscription(
            ("a",), since=None, policy="block", patience=2.0, bound=64, owner=self.spoke, gap_patience={}
        )
        self.spoke.begin(events)
        self.run(2)
        return events

    def announce(self, **head: Any) -> None:
        self.send(PUBLISHER, encode("topic.head", {"topic": "a", "epoch": EPOCH, "first": 1, "acked": 0, **head}))

    def publish(self, seq: int) -> None:
        self.send(PUBLISHER, event(AUTHOR, seq))
        self.run(2)

    def disconnect_publisher(self, code: int | None = CloseCode.NORMAL, reason: str = "closed by the spoke") -> None:
        self.endpoint.disconnect(PUBLISHER)
        self.router.closed(PUBLISHER, code, reason, False)
        self.router.batch_done(1)

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds * 2)):
            self.clock.advance(0.5)
            while self.outgoing or self.endpoint.sent:
                outgoing, self.outgoing = self.outgoing, []
                self.send(SUBSCRIBER, *outgoing)
                sent, self.endpoint.sent = self.endpoint.sent, []
                for frame in (frame for conn, frame in sent if conn == SUBSCRIBER):
                    message = decode(frame)
                    if message.type == "a":
                        self.spoke.on_event(Event(message.type, message.detail, message.meta), [frame], 0)
                    elif control := self.spoke.controls.get(message.type):
                        control(message.detail)
                self.spoke.on_batch()


@pytest.mark.parametrize("lacks_pending", [False, True])
@pytest.mark.parametrize("subscribes_first", [False, True])
async def test_an_event_that_is_slow_to_reach_the_hub_is_delivered(lacks_pending: bool, subscribes_first: bool) -> None:
    scene = Scene(lacks_pending=lacks_pending)
    early = scene.subscribe() if subscribes_first else None
    scene.announce(seq=1)
    events = early or scene.subscribe()
    scene.run(300)
    assert events.verdict == ("complete" if lacks_pending else "pending")
    scene.publish(1)
    assert (events.summary.received, events.summary.lost, events.summary.missing) == (1, 0, 0)


async def test_an_announced_event_is_lost_soon_after_its_publisher_has_gone() -> None:
    scene = Scene()
    events = scene.subscribe()
    scene.announce(seq=1)
    scene.run(100)
    scene.disconnect_publisher()
    scene.run(25)
    assert events.verdict == "pending"
    scene.run(10)
    assert events.verdict == "lost([1, 1])"


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize(("code", "reason"), [(None, "idle timeout"), (CloseCode.NORMAL, "the connection stalled")])
async def test_announced_events_wait_for_a_publisher_in_an_outage(returns: bool, code: int | None, reason: str) -> None:
    scene = Scene()
    events = scene.subscribe()
    scene.announce(seq=1)
    scene.disconnect_publisher(code, reason)
    scene.run(RETURN_TIMEOUT - 10)
    assert events.verdict == "pending"
    if returns:
        scene.connect(3, AUTHOR, [])
        scene.send(3, event(AUTHOR, 1))
    scene.run(60)
    assert (events.summary.received, events.summary.lost) == ((1, 0) if returns else (0, 1))


@pytest.mark.slow
async def test_a_connected_publisher_has_a_deadline_for_each_announced_event() -> None:
    scene = Scene()
    events = scene.subscribe()
    scene.announce(seq=2)
    scene.run(100)
    scene.publish(1)
    scene.run(RESEND_TIMEOUT - 10)
    assert events.verdict == "pending"
    scene.run(60)
    assert events.verdict == "lost([2, 2])"


async def test_an_event_that_its_publisher_has_given_up_is_not_waited_for() -> None:
    publication = Publication("a", AUTHOR, EPOCH)
    publication.publish("small")
    publication.publish("x" * 2_000)
    publication.set_max_event_bytes(1_000)
    scene = Scene()
    events = scene.subscribe()
    scene.announce(**publication.head())
    scene.publish(1)
    scene.run(35)
    assert events.verdict == "lost([2, 2])"


@pytest.mark.parametrize("lacks_pending", [False, True])
@pytest.mark.parametrize(("gossip", "verdict"), [(0, "lost([2, 3])"), (3, "pending")])
async def test_events_that_nobody_has_are_lost_at_the_first_request(
    lacks_pending: bool, gossip: int, verdict: str
) -> None:
    scene = Scene(lacks_pending=lacks_pending)
    events = scene.subscribe()
    scene.publish(1)
    scene.announce(seq=3, first=4, acked=3, gossip=gossip)
    scene.run(2)
    assert events.verdict == verdict
