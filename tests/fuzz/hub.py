"""The fuzz target ``hub``: peers connect to a hub, send arbitrary messages, stop reading and disconnect.

The router and its components are real. The endpoint is a fake (endpoint.py), and time passes only when the script says
so. `OutputChecker` and `HubDriver.finish_batch` check the invariants after every step.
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
from broker.hub.store.shared_log import SharedLog
from broker.hub.wiring import Factories, HubRouter
from broker.protocol.codec import Message, decode
from broker.protocol.gossip.batches import Frame
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import check_topic, is_reserved, matches
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.peers import EPOCHS, NODES, Peers, event
from tests.fuzz.script import MAX_STEPS, Script
from tests.unlogged import unlogged

__all__ = ["LOW_LIMITS", "OPEN", "SCOPED", "SMALL_TOPICS", "HubDriver", "OutputChecker", "hub", "router_on"]

MAX_PEERS: Final = 6
READER: Final = ("a.>", "b")
WRITER: Final = ("a.*", "b")
LOW_LIMITS: Final = LimitsConfig(
    max_frame_bytes=4_096,  # the smallest value that a hub accepts
    connections=5,
    connections_per_node=3,
    calls_in_flight_per_node=6,
    calls_in_flight=12,
    calls_in_flight_per_peer=5,
    subscriptions_per_node=5,
)
SMALL_TOPICS: Final = TopicsConfig(ring_events=16, max_topics=3, carriers={"a.x": "gossip", "b": "stream"})
ADMINS: Final = AdmissionConfig(admins=(NODES[0],))
SCOPES: Final = AccessConfig(
    scopes={
        "reader": ScopeConfig(subscribe=READER, call=("get", "hub.*"), consume=("*",)),
        "writer": ScopeConfig(publish=WRITER, offer=("get", "watch"), call=(">",)),
    },
    nodes={NODES[1]: ("reader", "writer"), NODES[2]: ("writer",)},
    default=("reader",),
)
OPEN: Final = HubConfig(open=True, http="", limits=LOW_LIMITS, topics=SMALL_TOPICS, admission=ADMINS)
SCOPED: Final = HubConfig(open=True, http="", limits=LOW_LIMITS, topics=SMALL_TOPICS, admission=ADMINS, access=SCOPES)


class OutputChecker:
    """Checks every frame that the hub sends: its size, the identities in it, and the recipient's permissions."""

    def __init__(self, config: HubConfig, endpoint: FakeEndpoint, peers: Peers) -> None:
        self.scoped, self.endpoint, self.peers = bool(config.access.scopes), endpoint, peers
        self.frame_bytes = config.limits.max_frame_bytes
        self.requested: Counter[tuple[int, str]] = Counter()
        self.ended: Counter[tuple[int, str]] = Counter()
        self.node_of: dict[int, str] = {}

    def on_received(self, conn: int, frame: bytes) -> None:
        try:
            message = decode(frame)
        except FrameError:
            return
        if message.type == "call.requested" and isinstance(message.detail, dict):
            self.requested[conn, str(message.detail.get("requestId"))] += 1

    def check_sent(self) -> None:
        sent, self.endpoint.sent = self.endpoint.sent, []
        for conn, frame in sent:
            assert len(frame) <= self.frame_bytes
            self.on_sent(conn, decode(frame))

    def on_sent(self, conn: int, message: Message) -> None:
        type, detail, meta = message
        if not is_reserved(type):
            self._check_event(conn, type, detail, meta)
        elif type == "call.requested":
            assert detail["identity"]["id"] in NODES, "a forged identity"
            if isinstance(detail["input"], dict) and "by" in detail["input"]:
                assert detail["identity"]["id"] == detail["input"]["by"], "somebody else's identity"
            self.peers.legs.setdefault(conn, []).append(detail["requestId"])
        elif type in ("call.completed", "call.error"):
            self.ended[conn, detail["requestId"]] += 1
            assert self.ended[conn, detail["requestId"]] <= self.requested[conn, detail["requestId"]]

    def _check_event(self, conn: int, topic: str, detail: Any, meta: dict[str, Any] | None) -> None:
        check_topic(topic)
        assert meta is not None
        publisher, subscriber = meta["author"], self.node_of[conn]
        if isinstance(detail, dict) and "by" in detail:
            assert publisher == detail["by"], "a forged publisher"
        if self.scoped and subscriber != NODES[0]:
            assert subscriber != NODES[2], "it has no scope to subscribe"
            assert any(matches(pattern, topic) for pattern in READER)
        if self.scoped and publisher != NODES[0]:
            assert publisher in NODES[1:3], "it has no scope to publish"
            assert any(matches(pattern, topic) for pattern in WRITER)


class HubDriver:
    """Runs one hub through the steps that a fuzzer's script chooses."""

    CONFIGS: tuple[HubConfig, ...] = (OPEN, SCOPED)
    PEERS, CHECKER = Peers, OutputChecker

    def __init__(self, script: Script) -> None:
        self.script, self.clock = script, ManualClock()
        config = script.one(self.CONFIGS)
        self.endpoint, self.peers = FakeEndpoint(), self.PEERS(script)
        self.router = router_on(self.endpoint, config, self.clock, _shared_metrics())
        self.checker = self.CHECKER(config, self.endpoint, self.peers)
        self.last = 0

    def run(self) -> None:
        try:
            steps = (
                self._step_send,
                self._step_send,
                self._step_send,
                self._step_send,
                self._step_connect,
                self._step_disconnect,
                self._step_fill,
                self._step_drain,
                self._step_wait,
                self._step_gossip,
            )
            for _ in range(MAX_STEPS):
                if not self.script:
                    break
                self.script.one(steps)()
                self.finish_batch()
            self._disconnect_all()
        finally:
            self.router.stop()

    # Steps

    def _conn(self) -> int:
        """Choose an open connection, opening one if there is none. Return 0 if that fails."""
        if not self.endpoint.live:
            self._step_connect()
        return self.script.one(list(self.endpoint.live)) if self.endpoint.live else 0

    def _step_connect(self) -> None:
        if len(self.endpoint.live) < MAX_PEERS:
            self.last += 1
            node_id = self.script.one(NODES)
            if node_id not in self.router.admission.policy.deny:  # the extension refuses banned peers
                self.connect(self.last, node_id)

    def connect(self, conn: int, node_id: str) -> None:
        self.checker.node_of[conn] = node_id
        self.endpoint.opened(conn, node_id)
        self.router.opened(conn, node_id, True, 0)

    def _step_send(self) -> None:
        for _ in range(self.script.number(1, 2)):
            if conn := self._conn():
                frames = [self.peers.message(conn, self.endpoint.live[conn]) for _ in range(self.script.number(1, 4))]
                if frames := [frame for frame in frames if frame]:  # the extension never delivers empty frames
                    self.send(conn, *frames)

    def send(self, conn: int, *frames: bytes) -> None:
        for frame in frames:
            self.checker.on_received(conn, frame)
        self.router.frames(conn, list(frames))

    def _step_disconnect(self) -> None:
        if conn := self._conn():
            self.endpoint.disconnect(conn)
            self.router.closed(conn, self.script.one((None, 0, 1, 2)), "gone", True)

    def _step_fill(self) -> None:
        if conn := self._conn():
            self.endpoint.full.add(conn)

    def _step_drain(self) -> None:
        if conn := self._conn():
            self.endpoint.full.discard(conn)
            self.router.drained(conn)

    def _step_wait(self) -> None:
        self.clock.advance(self.script.one((0.001, 0.01, 0.5, 2.0, 31.0)))

    def _step_gossip(self) -> None:
        """Deliver an event from a swarm, restricted to what passes the extension's checks.

        The extension verifies the signature, and that each event that is valid JSON agrees with its batch.
        """
        if not self.endpoint.swarms:
            return
        swarm, script = self.script.one(list(self.endpoint.swarms.values())), self.script
        publisher, epoch, first = script.one(NODES), script.one(EPOCHS[:2]), script.number(1, 6)
        match script.number(0, 4):
            case 0:
                swarm.full = not swarm.full
                self.router.swarms.swarm_drained(swarm.id)
            case 1:
                self.router.swarms.headed(swarm.id, publisher, epoch, first)
            case _:
                frames = [self._gossiped(swarm.topic, publisher, epoch, first + n) for n in range(script.number(1, 4))]
                self.router.swarms.gossiped(swarm.id, publisher, epoch, first, frames)

    def _gossiped(self, topic: str, publisher: str, epoch: str, seq: int) -> Frame:
        choice, frame = self.script.byte(), event(topic, {"by": publisher}, publisher, epoch, seq)
        if choice < 16:
            return (9, bytes(32)) if choice < 12 else frame.replace(b'"by"', b"by", 1)
        return frame

    def finish_batch(self) -> None:
        """End a batch, report the connections that the hub closed, and check the invariants."""
        self.router.batch_done(1)
        while self.endpoint.ended:
            conn, code, reason = self.endpoint.ended.pop(0)
            self.router.closed(conn, code, reason, False)
            self.router.batch_done(1)
        self.checker.check_sent()
        assert not self.router.sessions._out
        assert self.router.sessions.keys() <= self.endpoint.live.keys()
        assert len(self.router.topics.by_name) <= SMALL_TOPICS.max_topics
        for node_id, sessions in self.router.sessions.by_node.items():
            held = sum(self.router.subscriptions.count(conn) for conn in sessions)
            assert held <= LOW_LIMITS.subscriptions_per_node, node_id

    def _disconnect_all(self) -> None:
        """Disconnect all peers, and check that the hub keeps no state for them."""
        for conn in list(self.endpoint.live):
            self.endpoint.disconnect(conn)
            self.router.closed(conn, None, "gone", True)
        for _ in range(8):  # a swarm's timers expire one after another
            self.clock.advance(1_000.0)
            self.finish_batch()
        hub = self.router
        assert not any(swarm.overlay.members() for swarm in hub.swarms.by_topic.values())
        assert not hub.swarms.members.peers.sessions
        left = (
            hub.sessions,
            hub.sessions.by_node,
            hub.sessions.backlog,
            hub.sessions._out_bytes,
            hub.lagging.topics,
            hub.reservations._reservations,
        )
        assert not any(left), left
        assert (len(hub.calls), len(hub.subscriptions), len(hub.topics._pauses)) == (0, 0, 0)
        assert hub.topics.ring_bytes == sum(state.accounted_bytes for state in hub.topics.by_name.values())
        assert not any(len(group) for group in self.endpoint.groups)


def _metrics() -> HubMetrics:
    return HubMetrics("fuzz", topic_labels=2, operation_labels=2, gauges=cast("Any", HubGauges))


_shared_metrics = cache(_metrics)
"""Returns one metrics object for all inputs, because creating it takes longer than running a script."""


def router_on(endpoint: Any, config: HubConfig, clock: ManualClock, metrics: Any = None, **options: Any) -> HubRouter:
    """Build a complete hub router on a fake endpoint, with a fixed random seed."""
    rng = Random(0)
    cluster = Cluster.load(None, endpoint.node_id, rng)
    cluster.shares_store = bool(options.get("store")) and isinstance(options["store"].engine, SharedLog)
    return HubRouter(
        config,
        endpoint,
        endpoint,
        metrics or _metrics(),
        cluster,
        clock=clock,
        rng=rng,
        sign=lambda _message: bytes(64),
        ticket=lambda secret: Ticket(NODES[0], secret=secret),
        factories=Factories(check_keys=lambda _node_ids: None),
        **options,
    )


def hub(data: bytes) -> None:
    """Check that the hub never raises, forwards no forged publisher or identity, enforces access, and leaks
    no state."""
    with unlogged():
        HubDriver(Script(data)).run()
