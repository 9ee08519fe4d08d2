"""Helpers for the hub's gossip tests, chiefly a raw peer that joins swarms and records what it receives."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import orjson
import pytest

from broker import Hub, SpokeOptions, connect, keys
from broker import _gossip_ext as ext
from broker.config import GossipConfig
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.gossip.uplink import HubUplink
from broker.hub.topics.lagging import LaggingSubscribers
from broker.protocol.gossip import overlay, progress
from broker.protocol.gossip.membership import GossipRequested
from broker.protocol.registration import Registration
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach
from broker.spoke.component import ConnectedHub
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.rig import TIMEOUT, Peer, a_hub, until

EPOCH = "0123456789abcdef"
MESSAGE_BYTES = GossipConfig().message_bytes

EventId = tuple[str, str, int]
"""An event's publisher, epoch and sequence number."""
GOSSIP: dict[str, Any] = {"topics": {"carrier": "gossip"}}
NO_GOSSIP = {"gossip": {"enabled": False}}


def event(author: str, seq: int, detail: Any = None, *, topic: str = "a", epoch: str = EPOCH) -> bytes:
    """Encode an event as its publisher would."""
    meta = {"author": author, "epoch": epoch, "seq": seq}
    return orjson.dumps({"type": topic, "detail": seq if detail is None else detail, "meta": meta})


def streamed_details(peer: Peer, topic: str = "a") -> list[Any]:
    """Return the details of the events that a peer has received by stream."""
    return [message["detail"] for message in peer.received if message["type"] == topic]


class GossipPeer(Peer):
    """A raw peer that takes part in swarms through a spoke's own `SpokeSwarms`. The test publishes and repairs for it.

    Args:
        says: Whether it tells the hub that it has joined; see `report`.
        reports: Whether it tells the hub which events it has received; see `tolerate_lag`.
    """

    def __init__(self, *, says: bool = True, reports: bool = True, **options: Any) -> None:
        self._says, self.reports = says, reports
        self.follows = True
        """Whether it obeys invitations and dismissals."""
        self.invitations: dict[str, dict[str, Any]] = {}
        """The last ``topic.swarm`` of each topic."""
        self.events: list[EventId] = []
        """The events that have arrived by gossip."""
        self.heads: list[EventId] = []
        self.peers: set[str] = set()
        """The NodeIds on the hub's peer list."""
        self._states: dict[str, dict[str, Any]] = {}
        super().__init__(accept=True, gossip_message_bytes=MESSAGE_BYTES, **options)
        self._link = SimpleNamespace(
            endpoint=self.endpoint,
            node_id=self.node_id,
            options=SpokeOptions(),
            clock=SystemClock(),
            rng=Random(0),
            up=False,
            control=self._control,
            stats=lambda: None,
        )
        subscriptions = SimpleNamespace(
            repair_delays={},
            wants=lambda topic: False,
            matching=lambda topic: (),
            on_swarm_head=lambda *head: None,
            switch_to_stream=lambda topic: self.subscribe(topic, since={topic: self.positions(topic)}),
        )
        self._member = SpokeSwarms(self._link, subscriptions, lambda: SimpleNamespace(update_route=lambda topic: None))
        self._detach()
        self._detach = attach(self.endpoint, self, self)

    @property
    def node_id(self) -> str:
        return self.endpoint.node_id

    @property
    def swarms(self) -> dict[str, ext.Swarm]:
        """The newest swarm of each topic."""
        return {topic: swarm for topic, entry in self._member._topics.items() for swarm in entry.swarms.values()}

    async def hello(
        self, ticket: str, *, name: str = "raw", operations: tuple[str, ...] = (), kind: str = "query"
    ) -> None:
        self.ended = self.conn = None
        await self.dial(ticket)
        place = {"addrs": self.endpoint.addrs(), "relays": [], "max": MESSAGE_BYTES}
        capabilities = GOSSIP_CAPABILITIES
        detail = {"name": name, "operations": [], "protocol": 1, "capabilities": capabilities, "gossip": place}
        self.send("hub.register", detail)
        await self.receive("hub.register")

    def close(self) -> None:
        self._member.close()
        self._detach()
        self.endpoint.close(0.5)  # a dial of a neighbour that has closed would use up any timeout

    def request_swarm(self, topic: str = "a") -> None:
        """Ask for gossip delivery of a topic, until the hub dismisses this peer."""
        self._member._step(self._member._get_or_create(topic), GossipRequested())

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

    def report(self, *, joined: bool, **fields: Any) -> None:
        """Repeat the last report about topic "a" with other fields. The value of ``joined`` also limits later ones."""
        self._says = joined
        self.send("topic.swarm", self._states["a"] | {"joined": joined, **fields})

    def has_joined(self, topic: str = "a") -> bool:
        """Return whether the swarm of the last invitation reaches this peer, whatever it has told the hub."""
        return topic in self.invitations and self._member.ids(topic) == (self.invitations[topic]["id"],)

    def _control(self, type: str, detail: dict[str, Any]) -> None:
        if type == "topic.swarm":
            self._states[detail["topic"]] = detail
            detail = detail | {"joined": detail["joined"] and self._says}
        if self._link.up and (self.reports or type != "topic.head"):
            self.send(type, detail)

    async def until_joined(self, hub: Hub, topic: str = "a") -> None:
        """Wait until the hub has stopped this peer's stream. That is done early, so events in flight may be missed."""
        with patch.object(overlay, "STREAM_OVERLAP", 0.0):
            await until(lambda: out_of_stream(hub, self, topic))

    def answer(self, topic: str, author: str, epoch: str, first: int, last: int) -> None:
        """Send the hub the cached signed batches of a range, as a response to a repair request."""
        for data in self.swarms[topic].batches(author, epoch, first, last):
            self.send("topic.batch", {"topic": topic, "data": base64.b64encode(data).decode()})

    # broker.runtime.ffi.Handler and SwarmHandler

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for message in map(orjson.loads, frames):
            detail = message["detail"]
            match message["type"]:
                case "hub.register" if not self._link.up:
                    self._link.up = True
                    self._member.on_hub_connected(ConnectedHub("hub", Registration(), 1 << 20))
                case "hub.peers":
                    self._member.on_peers(detail)
                    self.peers = (set() if detail["full"] else self.peers) | set(detail["add"])
                    self.peers -= set(detail["remove"])
                case "topic.swarm":
                    self.invitations[detail["topic"]] = detail
                    if self.follows:
                        self._member.on_invitation(detail)
            self.received.append(message)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        super().closed(conn, code, reason, remote)
        self._link.up = False
        self._member.on_hub_disconnected()

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None:
        self._member.neighbour(swarm, node_id, up)

    def gossiped(self, swarm: int, author: str, epoch: str, first_seq: int, batch: Any, by_hub=False) -> None:
        count = batch[0] if isinstance(batch, tuple) else len(batch)
        self.events += [(author, epoch, seq) for seq in range(first_seq, first_seq + count)]
        self._member.gossiped(swarm, author, epoch, first_seq, batch, by_hub=by_hub)

    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None:
        self.heads.append((author, epoch, seq))
        self._member.headed(swarm, author, epoch, seq)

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
                peer.request_swarm(topic)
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


def tolerate_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep members that report no progress in their places. The hub would move them to streams within seconds."""
    for name in ("LATE_DELAY", "MAX_LAG", "MAX_SILENCE"):
        monkeypatch.setattr(progress, name, 3_600.0)


def treat_as_distant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make hubs take spokes on loopback for distant ones. A burst to a hub's own machine always goes by stream."""
    monkeypatch.setattr(HubUplink, "_is_remote", lambda _self, _stats: True)
    monkeypatch.setattr("broker.hub.gossip.uplink.DISTANT_RTT", 0.0)


def has_all_reports(hub: Hub, topic: str) -> bool:
    """Return whether a swarm's members have reported every event that the hub has sent into it."""
    return hub.router.swarms.by_topic[topic].membership.progress.idle


def event_rates_after_one_second(swarms: SwarmManager) -> dict[str, float]:
    """Return each topic's events since the last evaluation, as if that had been one second ago."""
    return {topic: rate.events for topic, rate in swarms._rates(swarms._evaluated_at + 1.0).items()}


def allow_gossip_again(swarms: SwarmManager) -> None:
    """Make the hub forget which topics it has found unsuitable for gossip."""
    swarms._stream_only.clear()


def mark_requested(swarm: TopicSwarm, publisher: str) -> None:
    """Make the hub accept repair batches of a publisher, as if it had requested them."""
    swarm.repairs._requested[publisher, EPOCH] = None


def repair_cache(lagging: LaggingSubscribers) -> dict[Any, Any]:
    """Return the hub's cache of repair responses."""
    return lagging._repair_cache


def says(member: GossipPeer, author: GossipPeer, seq: int) -> None:
    member.send("topic.head", {"topic": "a", "author": author.node_id, "epoch": EPOCH, "seq": seq})


async def publishes(author: GossipPeer, swarm: TopicSwarm, last: int) -> None:
    """Publish into the swarm up to the sequence number ``last``."""
    first = swarm.state.ring.newest(author.node_id, EPOCH) + 1
    for begin in range(first, last + 1, 64):
        await until(lambda begin=begin: author.gossip("a", begin, min(begin + 63, last)))  # type: ignore[misc]
    await until(lambda: swarm.state.ring.newest(author.node_id, EPOCH) == last)


@asynccontextmanager
async def joined(first, tmp_path, **config):
    """Start a second hub that joins the one with the data directory ``tmp_path / "first"``."""
    async with connect(first.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "first"))) as admin:
        invite = await admin.call("hub.invite", {"scopes": ["realm"]})
    async with a_hub(data=tmp_path / "second", join=invite["ticket"], **config) as second:
        await until(
            lambda: all(any(one.registration_sent for one in h.router.sessions.hubs()) for h in (first, second))
        )
        yield second


async def publish(hub, *topics):
    async with connect(hub.ticket) as spoke:
        for topic in topics:
            await spoke.publish(topic, topic)
        await spoke.flush()


async def verdict(hub, pattern, **options):
    async with connect(hub.ticket) as spoke, spoke.subscribe(pattern, **options) as events:
        return await events.settle(TIMEOUT)
