"""Hands out one file or patch: the hub's end of the exchange, and the neighbours of its members."""

from __future__ import annotations

import logging
import math
from collections import Counter
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, NamedTuple

from broker.hub.exchange.sources import Source
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.exchange.machine import Exchange, Peer
from broker.protocol.exchange.mesh import Mesh, Node
from broker.protocol.exchange.messages import (
    HASH_BYTES,
    ContentMessage,
    JoinMessage,
    NeighboursMessage,
    PacketMessage,
    Role,
    count_pieces,
)
from broker.runtime.clock import Clock
from broker.transport import CALLS, TOPICS, Transport

__all__ = ["Context", "Distribution", "Member"]

log = logging.getLogger("broker.hub")

MIN_SHARED_BYTES: Final = 8_192
"""The size below which connecting to neighbours costs more than it saves."""
HASH_PACKET_RATE: Final = 300
"""The most packets a second with the hashes of a file that is still arriving."""


class Context(NamedTuple):
    transport: Transport
    sessions: Sessions
    swarms: SwarmManager
    clock: Clock
    rng: Random
    counts: Counter[str]


@dataclass(slots=True, eq=False)
class Member:
    """A follower in one exchange. It has a ``peer`` while it lacks pieces, and a ``node`` if it gets neighbours."""

    session: Session
    join: JoinMessage
    distribution: Distribution
    peer: Peer | None = None
    node: Node | None = None
    is_placed: bool = False


class Distribution:
    """The exchange of one source."""

    def __init__(self, context: Context, source: Source) -> None:
        self._context, self.source, self._state = context, source, source.state
        self.members: dict[Member, None] = {}
        self._exchange: Exchange | None = None
        self._mesh, self._publish_at = Mesh(self._tell, context.rng.random), 0.0
        self._by_peer, self._by_node_id = dict[Peer, Member](), dict[str, Member]()

    @property
    def is_active(self) -> bool:
        """Whether any member lacks pieces."""
        return bool(self._by_peer or (self.members and self._state in (None, "unlikely")))

    def add(self, member: Member) -> None:
        self.members[member] = None
        self._answer(member)

    def remove(self, member: Member) -> None:
        del self.members[member]
        self._stop_serving(member)
        self._remove_node(member)

    def close(self) -> None:
        """Break the reference cycles, so that a patch is freed at once."""
        del self._exchange, self._mesh

    def update(self) -> None:
        """Pass on what has changed in the source."""
        source, now = self.source, self._context.clock.monotonic()
        if self._state != source.state:
            self._state = source.state
            for member in self.members:
                self._answer(member)
        if self.is_active:
            source.advance()
        if self._exchange and (hashes := source.hashes[self._exchange.start * HASH_BYTES :]):
            is_all = len(source.hashes) == self._exchange.count * HASH_BYTES
            if is_all or now >= self._publish_at:
                self._publish_at = now + len(self._by_peer) / HASH_PACKET_RATE
                self._exchange.publish(bytes(hashes), now)

    def tick(self, now: float) -> None:
        self._mesh.settle()
        self.update()
        if self._exchange:
            self._exchange.tick(now)

    def on_packet(self, member: Member, packet: bytes) -> bool:
        """Handle a member's packet, and return whether it shows that its download advances."""
        if (peer := member.peer) is None or self._exchange is None:
            return False
        before = peer.start + peer.covered.bit_count()
        self._exchange.receive(peer, packet, self._context.clock.monotonic())
        if peer.start == self._exchange.count:
            self._stop_serving(member)
            if member.node:
                self._mesh.finish(member.node)
        self._place(member)  # its path may have become direct
        return peer.start + peer.covered.bit_count() > before

    def give_up(self, member: Member, neighbour: str, *, is_wrong: bool) -> None:
        if member.node and self._mesh.give_up(member.node, neighbour) and is_wrong:
            self._context.counts["wrong"] += 1
            sender = self._by_node_id[neighbour].session.label
            log.warning("%s: %s reports a wrong piece from %s", self.source.topic, member.session.label, sender)

    def _answer(self, member: Member) -> None:
        (transport, sessions, swarms, clock, rng, _), source = self._context, self.source
        conn, number, step, now = member.session.peer, member.join.number, source.transfer.step, clock.monotonic()
        if self._state is not None:
            sessions.queue(conn, ContentMessage(number, self._state, source.sha256, source.size).frame())
        if self._state != "ready":
            self._stop_serving(member)
            return
        if self._exchange is None:
            rate = swarms.uplink.bandwidth(now) / step if swarms.uplink.source(now) == "configured" else math.inf
            self._exchange = Exchange(count_pieces(source.size, step), self._upload, rng.random, now, rate=rate)
        if not member.join.is_whole and (stats := transport.stats(conn)):
            round_trip = min(stats.rtt or math.inf, swarms.directory.peers.round_trip(conn))
            member.peer = Peer(
                lambda data: sessions.queue(conn, PacketMessage.wrap(number, data)), "remote", round_trip
            )
            self._by_peer[member.peer] = member
            self._exchange.add(member.peer, now)
        self._place(member)

    def _stop_serving(self, member: Member) -> None:
        if member.peer and self._exchange:
            self._exchange.remove(member.peer, self._context.clock.monotonic())
            del self._by_peer[member.peer]
            member.peer = None
        if not self._by_peer:
            self.source.cache.clear()

    def _upload(self, peer: Peer, index: int) -> None:
        self.source.read(index, partial(self._send_piece, peer, index))

    def _send_piece(self, peer: Peer, index: int, packed: bytes) -> None:
        if member := self._by_peer.get(peer):
            context, conn = self._context, member.session.peer
            context.counts["patch" if member.join.base else "file"] += 1
            frame = PacketMessage.wrap(member.join.number, peer.data_packet(index, packed))
            # Only what is packed gets compressed, which undoes base64.
            frames = context.transport.pack([frame]) if len(frame) <= context.sessions.max_frame_bytes else None
            if frames is None or not any(context.transport.send(conn, frames, lane) for lane in (TOPICS, CALLS)):
                context.sessions.queue(conn, frame)

    def _place(self, member: Member) -> None:
        """Have a member get neighbours, if it may."""
        swarms, session, topic = self._context.swarms, member.session, self.source.topic
        if member.is_placed or not member.join.uploads or self.source.size < MIN_SHARED_BYTES:
            return
        if not (swarms.enabled and swarms.directory.may_join(session.peer, topic)):
            return
        if (
            swarms.setting_for(topic) != "stream"
            and (site := swarms.directory.peers.locate(session.peer)[0]) is not None
        ):
            if earlier := self._by_node_id.get(session.node_id):  # the connection of a killed spoke lingers
                self._remove_node(earlier)
            member.node, member.is_placed = Node(session.node_id, site, member.peer is None), True
            self._by_node_id[session.node_id] = member
            self._mesh.add(member.node)

    def _remove_node(self, member: Member) -> None:
        if member.node:
            self._mesh.remove(member.node)
            del self._by_node_id[member.node.id]
            member.node = None

    def _tell(self, node: Node, other: Node, role: Role | None) -> None:
        member, contact = self._by_node_id[node.id], self._context.swarms.directory.peers.contact(other.id)
        change = {"add": [[contact, role]]} if role and contact else {"remove": [other.id]}
        self._context.sessions.send(
            member.session.peer, NeighboursMessage.TYPE, {"number": member.join.number} | change
        )
