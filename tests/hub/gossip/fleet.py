"""A hub with many distant gossip subscribers, without a network and on a manual clock (tests/fuzz/endpoint.py).

The subscribers do only what a test tells them to."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import orjson

from broker.config import HubConfig
from broker.hub.store.topic_store import OpenedStore
from broker.hub.store.worker import LoopWorker
from broker.protocol.codec import encode
from broker.protocol.gossip.policy import STANDBY_SUBSCRIBERS
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint, FakeSwarm
from tests.fuzz.hub import router_on
from tests.hub.gossip.rig import EPOCH, MESSAGE_BYTES, event

MEMBERS = range(1, STANDBY_SUBSCRIBERS + 1)
PUBLISHER = 100
STEP = 0.02
UPLINK = 2_500_000
STANDBY_BYTES = 250_000
"""A burst that a ready swarm would deliver sooner than streams, and a new one would not."""


def node(conn: int) -> str:
    return f"{conn:064x}"


class Fleet:
    """A hub whose `MEMBERS` subscribe to the topic "a", with `PUBLISHER` connected. ``tables`` are its
    config tables. Unless the test brings an ``endpoint``, the hub has already measured its uplink."""

    def __init__(self, endpoint: FakeEndpoint | None = None, engine: Any = None, **tables: Any) -> None:
        self.endpoint, self.clock = endpoint or FakeEndpoint(), ManualClock()
        self.endpoint.remote_addr, self.endpoint.rtt = "192.0.2.{}:1", 0.04
        store = engine and OpenedStore(engine, LoopWorker(self.clock), engine.load())
        self.router = router_on(self.endpoint, HubConfig(open=True, http="", **tables), self.clock, store=store)
        if endpoint is None:
            self.router.swarms.uplink.on_full(UPLINK, self.clock.now)
        self.newest: dict[tuple[int, str], int] = {}
        for conn in MEMBERS:
            self.connect(conn, *GOSSIP_CAPABILITIES)
            self.subscribe(conn)
        self.connect(PUBLISHER)

    def connect(self, conn: int, *capabilities: str, addrs: Iterable[str] = ()) -> None:
        self.endpoint.opened(conn, node(conn))
        self.router.opened(conn, node(conn), True, 0)
        place = {"gossip": {"addrs": list(addrs), "relays": [], "max": MESSAGE_BYTES}} if capabilities else {}
        self.send_message(
            conn, "hub.register", name=str(conn), operations=[], protocol=1, capabilities=capabilities, **place
        )

    def disconnect(self, conn: int) -> None:
        self.endpoint.disconnect(conn)
        self.router.closed(conn, None, "idle timeout", False)
        self.router.batch_done(1)

    def send(self, conn: int, frames: list[bytes]) -> None:
        self.router.frames(conn, frames)
        self.router.batch_done(1)

    def send_message(self, conn: int, type: str, **detail: Any) -> None:
        self.send(conn, [encode(type, detail)])

    def subscribe(self, conn: int, topic: str = "a", **options: Any) -> None:
        self.send_message(conn, "__subscribe", topics=[topic], **options)

    def publish(self, count: int = 1, size: int = 1, *, conn: int = PUBLISHER, epoch: str = EPOCH) -> None:
        first = self.newest.get((conn, epoch), 0) + 1
        self.newest[conn, epoch] = first + count - 1
        self.send(conn, [event(node(conn), seq, "x" * size, epoch=epoch) for seq in range(first, first + count)])

    def drain(self, conn: int) -> None:
        self.endpoint.full.discard(conn)
        self.router.drained(conn)
        self.router.batch_done(1)

    def run(self, seconds: float, step: float = STEP) -> None:
        for _ in range(round(seconds / step)):
            self.clock.advance(step)

    def run_until(self, done: Callable[[], object], seconds: float = 30.0) -> None:
        deadline = self.clock.now + seconds
        while not done():
            assert self.clock.now < deadline
            self.clock.advance(STEP)

    # -- what the hub has sent

    def received(self, conn: int, *types: str) -> list[dict[str, Any]]:
        messages = (orjson.loads(sent.frame) for sent in self.endpoint.sent if sent.conn == conn)
        return [message for message in messages if message["type"] in types]

    def streamed(self, conn: int, topic: str = "a") -> list[int]:
        """Return the sequence numbers of the events that a connection was sent by stream."""
        return [message["meta"]["seq"] for message in self.received(conn, topic)]

    def invitation(self, conn: int = MEMBERS[0]) -> dict[str, Any]:
        """Return the last ``topic.swarm`` that a connection was sent, or an empty dict."""
        return next((message["detail"] for message in reversed(self.received(conn, "topic.swarm"))), {})

    def place(self, conn: int) -> dict[str, Any]:
        """Return the last place that a connection was given."""
        return next(filter(None, (one["detail"].get("place") for one in reversed(self.received(conn, "topic.swarm")))))

    @property
    def swarm(self) -> FakeSwarm:
        (swarm,) = self.endpoint.swarms.values()
        return swarm

    def gossiped(self) -> list[int]:
        return [orjson.loads(frame)["meta"]["seq"] for frame in self.swarm.published]

    # -- what members do

    def join(self, *, pin: bool = False) -> None:
        self.run_until(lambda: all(map(self.invitation, MEMBERS)))
        for conn in MEMBERS:
            generation = self.invitation(conn)["generation"]
            flags = {"joined": True, "linked": True, "pin": pin and conn == MEMBERS[0]}
            flags["parent"] = self.place(conn)["parent"]
            self.send_message(conn, "topic.swarm", topic="a", generation=generation, **flags)

    def leave(self) -> None:
        for conn in MEMBERS:
            self.send_message(conn, "topic.swarm", topic="a", generation=0, joined=False)

    def confirm(self, members: Iterable[int] = MEMBERS) -> None:
        """Have members report every event that has entered the swarm."""
        metas = (orjson.loads(frame)["meta"] for frame in self.swarm.published)
        newest = {(meta["author"], meta["epoch"]): meta["seq"] for meta in metas}
        for conn in members:
            for (author, epoch), seq in newest.items():
                self.send_message(conn, "topic.head", topic="a", author=author, epoch=epoch, seq=seq)

    def stand_by(self) -> None:
        """Publish one event that streams carry and that leaves a standby swarm, and have all members join that."""
        self.publish(size=STANDBY_BYTES)
        self.run_until(self.invitation)
        assert self.invitation()["mode"] == "standby"
        self.join()
        self.run(2.0)

    def burst(self, count: int = 100, size: int = 4_000) -> None:
        """Publish enough to move the topic to its standby swarm."""
        self.publish(count, size)
        self.run_until(lambda: self.swarm.published)
        assert self.invitation()["mode"] == "hub"

    def pin(self) -> None:
        """Have one member request gossip delivery, and all members join."""
        self.send_message(MEMBERS[0], "topic.swarm", topic="a", generation=0, joined=False, want=True, pin=True)
        self.run_until(lambda: self.invitation().get("mode") == "gossip")
        self.join(pin=True)
        self.run(1.0)
