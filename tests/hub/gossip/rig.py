"""Helpers for the hub's gossip tests, chiefly a raw peer that uses the extension directly and records what
it receives."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import orjson

from broker import Hub
from broker import _gossip_ext as ext
from broker.config import GossipConfig
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.topics.lagging import LaggingSubscribers
from broker.protocol.gossip.references import Frame
from broker.runtime.ffi import attach
from tests.rig import Peer, until

EPOCH = "0123456789abcdef"
MESSAGE_BYTES = GossipConfig().message_bytes

EventId = tuple[str, str, int]
"""An event's publisher, epoch and sequence number."""


def event(author: str, seq: int, detail: Any = None, *, topic: str = "a", epoch: str = EPOCH) -> bytes:
    """Encode an event as its publisher would."""
    meta = {"author": author, "epoch": epoch, "seq": seq}
    return orjson.dumps({"type": topic, "detail": seq if detail is None else detail, "meta": meta})


def streamed_details(peer: Peer, topic: str = "a") -> list[Any]:
    """Return the details of the events that a peer has received by stream."""
    return [message["detail"] for message in peer.received if message["type"] == topic]


class GossipPeer(Peer):
    """A raw peer that can gossip. With ``follows`` it accepts invitations, and with ``says`` it reports having joined.

    A ``managed`` peer has ``gossip/2`` and reports its progress; any other behaves like a legacy spoke.
    """

    def __init__(self, *, follows: bool = True, says: bool = True, managed: bool = False, **options: Any) -> None:
        self.swarms: dict[str, ext.Swarm] = {}
        self.invitations: dict[str, dict[str, Any]] = {}
        """The last ``topic.swarm`` of each topic."""
        self.events: list[EventId] = []
        """The events that have arrived by gossip."""
        self.heads: list[EventId] = []
        self.peers: set[str] = set()
        """The NodeIds on the hub's peer list."""
        self._follows, self._says, self._managed = follows, says, managed
        self._old: list[ext.Swarm] = []
        super().__init__(accept=True, gossip_message_bytes=MESSAGE_BYTES, **options)
        self._detach()
        self._detach = attach(self.endpoint, self, self)

    @property
    def node_id(self) -> str:
        return self.endpoint.node_id

    async def hello(
        self, ticket: str, *, name: str = "raw", operations: tuple[str, ...] = (), kind: str = "query"
    ) -> None:
        await self.dial(ticket)
        place = {"addrs": self.endpoint.addrs(), "relays": [], "max": MESSAGE_BYTES}
        capabilities = ["gossip/1", "gossip/2"] if self._managed else ["gossip/1"]
        detail = {"name": name, "operations": [], "protocol": 1, "capabilities": capabilities, "gossip": place}
        self.send("hub.register", detail)
        await self.receive("hub.register")

    def request_peer_list(self) -> None:
        """Make the hub send its peer list, as it does with a connection's first swarm."""
        self.send("topic.swarm", {"topic": "a", "generation": 0, "joined": False})

    def subscribe(self, *patterns: str, since: Any = None) -> None:
        self.send("__subscribe", {"topics": list(patterns), "since": since})

    def publish(self, topic: str, *seqs: int, epoch: str = EPOCH) -> None:
        """Publish events by stream."""
        self.send_frames(*(event(self.node_id, seq, topic=topic, epoch=epoch) for seq in seqs), lane=ext.TOPICS)

    def gossip(self, topic: str, first: int, last: int, *, epoch: str = EPOCH) -> bool:
        """Publish events into the swarm."""
        frames = [event(self.node_id, seq, topic=topic, epoch=epoch) for seq in range(first, last + 1)]
        return self.swarms[topic].publish(epoch, first, frames)

    def follow(self, detail: dict[str, Any]) -> None:
        """Act on a ``topic.swarm`` message: join the swarm that it names, or leave."""
        topic = detail["topic"]
        before = self.invitations.get(topic, {})
        self.invitations[topic] = detail
        if detail["id"] is None:
            if (swarm := self.swarms.pop(topic, None)) is not None:
                swarm.leave()
            self.send("topic.swarm", self._state(topic, joined=False))
            self.subscribe(topic, since={topic: self.positions(topic)})
            return
        for place in detail["bootstrap"]:
            self.endpoint.learn(place["id"], place["addrs"], place["relays"])
        ids = [place["id"] for place in detail["bootstrap"]]
        if before.get("id") == detail["id"] and topic in self.swarms:
            self.swarms[topic].join_peers(ids)
            self.swarms[topic].allow(hubs=detail["hubs"], authors=detail["authors"])
            return
        if topic in self.swarms:
            self._old.append(self.swarms[topic])
        self.swarms[topic] = self.endpoint.join(
            topic, bytes.fromhex(detail["id"]), ids, hubs=detail["hubs"], authors=detail["authors"]
        )

    def positions(self, topic: str) -> dict[str, tuple[str, int]]:
        """Return each publisher's epoch and the end of the gapless run that starts at the first event received."""
        had: dict[tuple[str, str], set[int]] = {}
        for author, epoch, seq in self.events:
            had.setdefault((author, epoch), set()).add(seq)
        for message in self.received:
            if message["type"] == topic:
                meta = message["meta"]
                had.setdefault((meta["author"], meta["epoch"]), set()).add(meta["seq"])
        found = {}
        for (author, epoch), seqs in had.items():
            last = min(seqs)
            while last + 1 in seqs:
                last += 1
            found[author] = (epoch, last)
        return found

    def _state(self, topic: str, *, joined: bool) -> dict[str, Any]:
        neighbours = len(self.swarms[topic].neighbours()) if topic in self.swarms else 0
        generation = self.invitations[topic]["generation"]
        said = {"topic": topic, "generation": generation, "joined": joined, "neighbours": neighbours}
        return said | {"linked": True} if self._managed and joined else said

    def send_joined(self, topic: str) -> None:
        self.send("topic.swarm", self._state(topic, joined=True))

    async def until_joined(self, hub: Hub, topic: str = "a") -> None:
        """Wait until the hub has stopped this peer's stream."""
        await until(lambda: out_of_stream(hub, self, topic))

    def answer(self, topic: str, author: str, epoch: str, first: int, last: int) -> None:
        """Send the hub the cached signed batches of a range, as a response to a repair request."""
        for data in self.swarms[topic].batches(author, epoch, first, last):
            self.send("topic.batch", {"topic": topic, "data": base64.b64encode(data).decode()})

    # broker.runtime.ffi.Handler and SwarmHandler

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for message in map(orjson.loads, frames):
            match message["type"]:
                case "hub.peers":
                    detail = message["detail"]
                    self.endpoint.admit_peers(detail["add"], detail["remove"], full=detail["full"])
                    self.peers = (set() if detail["full"] else self.peers) | set(detail["add"])
                    self.peers -= set(detail["remove"])
                case "topic.swarm" if self._follows:
                    self.follow(message["detail"])
            self.received.append(message)

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None:
        for topic, one in self.swarms.items():
            if one.id == swarm and up:
                if self._says:
                    self.send_joined(topic)
                for old in [old for old in self._old if old.topic == topic]:
                    self._old.remove(old)
                    old.leave()

    def gossiped(self, swarm: int, author: str, epoch: str, first_seq: int, frames: list[Frame]) -> None:
        self.events += [(author, epoch, seq) for seq in range(first_seq, first_seq + len(frames))]
        for topic, one in self.swarms.items():
            if self._managed and one.id == swarm:
                self.send("topic.head", {"topic": topic, "author": author, "epoch": epoch, "seq": self.events[-1][2]})

    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None:
        self.heads.append((author, epoch, seq))

    def lagged(self, swarm: int) -> None: ...

    def swarm_drained(self, swarm: int) -> None: ...


@asynccontextmanager
async def a_gossip_peer(hub: Hub, name: str, **options: Any) -> AsyncIterator[GossipPeer]:
    """Yield a gossip peer that has registered with the hub."""
    peer = GossipPeer(**options)
    try:
        await peer.hello(hub.ticket, name=name)
        yield peer
    finally:
        peer.close()


@asynccontextmanager
async def gossip_peers(
    hub: Hub, *names: str, topic: str = "a", want: bool = False, waits: bool = True, **options: Any
) -> AsyncIterator[list[GossipPeer]]:
    """Yield peers that subscribe to a topic and have joined its swarm. With ``want`` they request the swarm."""
    async with AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(a_gossip_peer(hub, name, **options)) for name in names]
        for peer in peers:
            peer.subscribe(topic)
            if want:
                peer.send("topic.swarm", {"topic": topic, "generation": 0, "joined": False, "want": True})
        if waits:
            for peer in peers:
                await peer.until_joined(hub, topic)
        yield peers


def out_of_stream(hub: Hub, peer: GossipPeer, topic: str = "a") -> bool:
    """Return whether the hub serves a peer by gossip only."""
    (conn,) = [one.peer for one in hub.router.sessions.values() if one.node_id == peer.node_id]
    channel = hub.router.topics.by_name.get(topic)
    return channel is not None and conn in channel.gossip_subscribers and conn not in channel.lagging


# -- access to the hub's internals


def event_rates_after_one_second(swarms: SwarmManager) -> dict[str, float]:
    """Return each topic's events since the last evaluation, as if that had been one second ago."""
    return swarms._event_rates(swarms._evaluated_at + 1.0)


def allow_gossip_again(swarms: SwarmManager) -> None:
    """Make the hub forget which topics it has found unsuitable for gossip."""
    swarms._stream_only.clear()


def mark_requested(swarm: TopicSwarm, publisher: str) -> None:
    """Make the hub accept repair batches of a publisher, as if it had requested them."""
    swarm.repairs._requested[publisher, EPOCH] = None


def repair_cache(lagging: LaggingSubscribers) -> dict[Any, Any]:
    """Return the hub's cache of repair responses."""
    return lagging._repair_cache
