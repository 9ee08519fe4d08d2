"""A hub's router as a target: peers connect, say anything, stop reading, and go, and nothing of it upsets the hub.

The router, its topics, limits and operations are the real ones; the endpoint and the clock are not (endpoint.py). What
must hold after every step is in Watch. Not here: the network, and the loop's timers: time passes when the script says.
"""

from __future__ import annotations

from collections import Counter
from functools import cache
from random import Random
from typing import Any, Final, cast

from broker.config import AccessConfig, AdmissionConfig, HubConfig, LimitsConfig, ScopeConfig, TopicsConfig
from broker.errors import FrameError
from broker.hub.cluster_state import Cluster
from broker.hub.metrics.metrics import HubGauges, HubMetrics
from broker.hub.wiring import HubRouter
from broker.protocol.codec import Message, decode
from broker.protocol.gossip.references import Frame
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import check_topic, is_reserved, matches
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.peers import EPOCHS, NODES, Peers, event
from tests.fuzz.script import MAX_STEPS, Script
from tests.unlogged import unlogged

__all__ = ["FEW", "OPEN", "RINGS", "SCOPED", "Play", "Watch", "hub", "router_on"]

MOST_PEERS: Final = 6
READER: Final = ("a.>", "b")
WRITER: Final = ("a.*", "b")
FEW: Final = LimitsConfig(
    max_frame_bytes=4_096,  # the least a hub takes
    connections=5,
    connections_per_node=3,
    calls_in_flight_per_node=6,
    calls_in_flight=12,
    calls_in_flight_per_peer=5,
    subscriptions_per_node=5,
)
RINGS: Final = TopicsConfig(ring_events=16, max_topics=3, carriers={"a.x": "gossip", "b": "stream"})
ADMINS: Final = AdmissionConfig(admins=(NODES[0],))
SCOPES: Final = AccessConfig(
    scopes={
        "reader": ScopeConfig(subscribe=READER, call=("get", "hub.*")),
        "writer": ScopeConfig(publish=WRITER, offer=("get", "watch"), call=(">",)),
    },
    nodes={NODES[1]: ("reader", "writer"), NODES[2]: ("writer",)},
    default=("reader",),
)
OPEN: Final = HubConfig(open=True, http="", limits=FEW, topics=RINGS, admission=ADMINS)
SCOPED: Final = HubConfig(open=True, http="", limits=FEW, topics=RINGS, admission=ADMINS, access=SCOPES)


class Watch:
    """What was sent, looked at as those see it to whom it was sent."""

    def __init__(self, config: HubConfig, endpoint: FakeEndpoint, peers: Peers) -> None:
        self.scoped, self.endpoint, self.peers = bool(config.access.scopes), endpoint, peers
        self.frame_bytes = config.limits.max_frame_bytes
        self.asked: Counter[tuple[int, str]] = Counter()
        self.ended: Counter[tuple[int, str]] = Counter()
        self.node_of: dict[int, str] = {}

    def said(self, conn: int, frame: bytes) -> None:
        try:
            message = decode(frame)
        except FrameError:
            return
        if message.type == "call.requested" and isinstance(message.detail, dict):
            self.asked[conn, str(message.detail.get("requestId"))] += 1

    def look(self) -> None:
        sent, self.endpoint.sent = self.endpoint.sent, []
        for conn, frame in sent:
            assert len(frame) <= self.frame_bytes
            self.heard(conn, decode(frame))

    def heard(self, conn: int, message: Message) -> None:
        type, detail, meta = message
        if not is_reserved(type):
            self._event(conn, type, detail, meta)
        elif type == "call.requested":
            assert detail["identity"]["id"] in NODES, "a forged identity"
            if isinstance(detail["input"], dict) and "by" in detail["input"]:
                assert detail["identity"]["id"] == detail["input"]["by"], "somebody else's identity"
            self.peers.legs.setdefault(conn, []).append(detail["requestId"])
        elif type in ("call.completed", "call.error"):
            self.ended[conn, detail["requestId"]] += 1
            assert self.ended[conn, detail["requestId"]] <= self.asked[conn, detail["requestId"]]

    def _event(self, conn: int, topic: str, detail: Any, meta: dict[str, Any] | None) -> None:
        check_topic(topic)
        assert meta is not None
        author, reader = meta["author"], self.node_of[conn]
        if isinstance(detail, dict) and "by" in detail:
            assert author == detail["by"], "a forged author"
        if self.scoped and reader != NODES[0]:
            assert reader != NODES[2], "it has no scope to subscribe"
            assert any(matches(pattern, topic) for pattern in READER)
        if self.scoped and author != NODES[0]:
            assert author in NODES[1:3], "it has no scope to publish"
            assert any(matches(pattern, topic) for pattern in WRITER)


class Play:
    """One hub, and the steps of a script."""

    CONFIGS: tuple[HubConfig, ...] = (OPEN, SCOPED)
    PEERS, WATCH = Peers, Watch

    def __init__(self, script: Script) -> None:
        self.script, self.clock = script, ManualClock()
        config = script.one(self.CONFIGS)
        self.endpoint, self.peers = FakeEndpoint(), self.PEERS(script)
        self.router = router_on(self.endpoint, config, self.clock)
        self.watch = self.WATCH(config, self.endpoint, self.peers)
        self.last = 0

    def run(self) -> None:
        try:
            steps = (self._says, self._says, self._says, self._says, self._opens, self._goes, self._fills, self._drains,
                     self._waits, self._gossips)  # fmt: skip
            for _ in range(MAX_STEPS):
                if not self.script:
                    break
                self.script.one(steps)()
                self.settle()
            self._ends()
        finally:
            self.router.stop()

    # Steps

    def _conn(self) -> int:
        """One of those that are there; the first opens one."""
        if not self.endpoint.live:
            self._opens()
        return self.script.one(list(self.endpoint.live)) if self.endpoint.live else 0

    def _opens(self) -> None:
        if len(self.endpoint.live) < MOST_PEERS:
            self.last += 1
            node_id = self.script.one(NODES)
            if node_id not in self.router.admission.policy.deny:  # the extension lets in nobody who is
                self.connect(self.last, node_id)

    def connect(self, conn: int, node_id: str) -> None:
        self.watch.node_of[conn] = node_id
        self.endpoint.opened(conn, node_id)
        self.router.opened(conn, node_id, True, 0)

    def _says(self) -> None:
        for _ in range(self.script.number(1, 2)):
            if conn := self._conn():
                frames = [self.peers.message(conn, self.endpoint.live[conn]) for _ in range(self.script.number(1, 4))]
                if frames := [frame for frame in frames if frame]:  # the extension hands out no empty ones
                    self.says(conn, *frames)

    def says(self, conn: int, *frames: bytes) -> None:
        for frame in frames:
            self.watch.said(conn, frame)
        self.router.frames(conn, list(frames))

    def _goes(self) -> None:
        if conn := self._conn():
            self.endpoint.gone(conn)
            self.router.closed(conn, self.script.one((None, 0, 1, 2)), "gone", True)

    def _fills(self) -> None:
        if conn := self._conn():
            self.endpoint.full.add(conn)

    def _drains(self) -> None:
        if conn := self._conn():
            self.endpoint.full.discard(conn)
            self.router.drained(conn)

    def _waits(self) -> None:
        self.clock.advance(self.script.one((0.001, 0.01, 0.5, 2.0, 31.0)))

    def _gossips(self) -> None:
        """Something from a swarm: the extension has checked the signature, and that each event says what its batch says
        of it, if it is JSON."""
        if not self.endpoint.swarms:
            return
        swarm, script = self.script.one(list(self.endpoint.swarms.values())), self.script
        author, epoch, first = script.one(NODES), script.one(EPOCHS[:2]), script.number(1, 6)
        match script.number(0, 4):
            case 0:
                swarm.full = not swarm.full
                self.router.swarms.swarm_drained(swarm.id)
            case 1:
                self.router.swarms.headed(swarm.id, author, epoch, first)
            case 2:
                self.router.swarms.lagged(swarm.id)
            case _:
                frames = [self._gossiped(swarm.topic, author, epoch, first + n) for n in range(script.number(1, 4))]
                self.router.swarms.gossiped(swarm.id, author, epoch, first, frames)

    def _gossiped(self, topic: str, author: str, epoch: str, seq: int) -> Frame:
        choice, frame = self.script.byte(), event(topic, {"by": author}, author, epoch, seq)
        if choice < 16:
            return (9, bytes(32)) if choice < 12 else frame.replace(b'"by"', b"by", 1)
        return frame

    def settle(self) -> None:
        """The end of a batch."""
        self.router.batch_done(1)
        while self.endpoint.ended:
            conn, code, reason = self.endpoint.ended.pop(0)
            self.router.closed(conn, code, reason, False)
            self.router.batch_done(1)
        self.watch.look()
        assert not self.router.sessions._out
        assert self.router.sessions.keys() <= self.endpoint.live.keys()
        assert len(self.router.topics.by_name) <= RINGS.max_topics
        for node_id, sessions in self.router.sessions.by_node.items():
            held = sum(self.router.topics.subscriptions.count(conn) for conn in sessions)
            assert held <= FEW.subscriptions_per_node, node_id

    def _ends(self) -> None:
        """Everybody goes: nothing of them is left."""
        for conn in list(self.endpoint.live):
            self.endpoint.gone(conn)
            self.router.closed(conn, None, "gone", True)
        for _ in range(8):  # what a swarm waits for comes due step by step
            self.clock.advance(1_000.0)
            self.settle()
        hub = self.router
        assert not any(swarm.overlay.members() for swarm in hub.swarms.by_topic.values())
        assert not hub.swarms.members.peers.sessions
        left = (
            hub.sessions,
            hub.sessions.by_node,
            hub.sessions.backlog,
            hub.sessions._out_bytes,
            hub.topics.lagging.topics,
            hub.topics.reservations._reservations,
        )
        assert not any(left), left
        assert (len(hub.calls), len(hub.topics.subscriptions), len(hub.topics._pauses)) == (0, 0, 0)
        assert hub.topics.ring_bytes == sum(channel.accounted_bytes for channel in hub.topics.by_name.values())
        assert not any(len(group) for group in self.endpoint.groups)


@cache
def _metrics() -> HubMetrics:
    """Counters only: one for all inputs, since making one takes longer than a script."""
    return HubMetrics("fuzz", topic_labels=2, operation_labels=2, gauges=cast("Any", HubGauges))


def router_on(endpoint: Any, config: HubConfig, clock: ManualClock) -> HubRouter:
    """A whole hub without a network, with the same chance in every run."""
    chance = Random(0)
    return HubRouter(
        config,
        endpoint,
        endpoint,
        _metrics(),
        Cluster.load(None, endpoint.node_id, chance),
        clock=clock,
        rng=chance,
        sign=lambda _message: bytes(64),
        ticket=lambda secret: Ticket(NODES[0], secret=secret),
    )


def hub(data: bytes) -> None:
    """No exception, no forged author or identity, nothing sent to whom it is not meant for, and nothing left behind."""
    with unlogged():
        Play(Script(data)).run()
