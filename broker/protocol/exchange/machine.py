"""The state machines of an exchange, which read packets and send the answers.

A node with room on its uplink *offers* a peer a few *runs* of consecutive pieces. The peer *takes* one, a part of one
or none, is sent its data, and answers that it has *got* it. That is one *turn*. Runs grow with the speed of the line.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

from broker.protocol.exchange.bitmaps import all_below
from broker.protocol.exchange.download import Downloader, Sink
from broker.protocol.exchange.messages import HASH_BYTES, SPAN, Kind, Need, Packet, Role, bad_packet
from broker.protocol.exchange.peer import Peer
from broker.protocol.exchange.upload import Uploader

MAX_COPIES: Final = 2.7
"""The copies of a file that a receiver uploads. With headers and acknowledgements, that makes three."""
REPORT_INTERVAL: Final = 2.0
ANNOUNCED_PIECES: Final = SPAN // 4
"""The advance of its first missing piece after which a receiver tells all peers."""
HASHES_PER_PACKET: Final = 256


class Exchange(ABC):
    """One node's part in an exchange."""

    def __init__(self, uploader: Uploader) -> None:
        self.uploader = uploader
        self.count = uploader.count
        self.peers = uploader.peers

    @property
    @abstractmethod
    def have(self) -> int:
        """The set of the node's pieces."""

    @property
    @abstractmethod
    def start(self) -> int:
        """The node's first missing piece."""

    @property
    def is_whole(self) -> bool:
        return self.start == self.count

    def add(self, peer: Peer, now: float) -> None:
        self.uploader.add(peer)

    def remove(self, peer: Peer, now: float) -> None:
        self.uploader.remove(peer)

    def receive(self, peer: Peer, data: bytes, now: float) -> None:
        """Handle a packet. After FrameError or WrongPiece, the caller must remove the peer."""
        packet = Packet.decode(data)
        if packet.start > self.count or any(run.stop > self.count for run in packet.runs):
            raise bad_packet("it names a piece beyond the file")
        if packet.kind < Kind.DATA:
            peer.on_state(packet, now)
            self._on_state(peer, packet)
        self._handle(peer, packet, now)
        self.uploader.wake(peer)
        self._offer(now)

    def _handle(self, peer: Peer, packet: Packet, now: float) -> None:
        if packet.kind == Kind.STATE:
            self.uploader.resume(peer)
        elif packet.kind == Kind.TAKE and peer.offers:
            self.uploader.on_take(peer, packet, now)
        elif packet.kind == Kind.GOT and packet.runs and peer.was_sent(packet.runs[0]):
            self.uploader.on_got(peer, packet.runs[0], now)
        else:
            raise bad_packet("it is out of turn")

    def _offer(self, now: float) -> None:
        for turn in self.uploader.make_offers(self.have, now):
            self._send(turn.peer, Kind.OFFER, turn.choices, now)

    @abstractmethod
    def _on_state(self, peer: Peer, packet: Packet) -> None: ...

    @abstractmethod
    def _send(self, peer: Peer, kind: Kind, runs: tuple[range, ...], now: float) -> None: ...


class HubExchange(Exchange):
    """The hub's part. It gets its pieces by `publish`, and tells the receivers their hashes."""

    def __init__(self, uploader: Uploader) -> None:
        super().__init__(uploader)
        self._hashes = bytearray()
        self._have = 0

    @property
    def have(self) -> int:
        return self._have

    @property
    def start(self) -> int:
        return len(self._hashes) // HASH_BYTES

    def publish(self, hashes: bytes, now: float) -> None:
        """Start handing out the next pieces, which have these hashes."""
        self._hashes += hashes
        self._have = all_below(self.start)
        for peer in self.peers:
            self._send_hashes(peer)
            self.uploader.wake(peer)
        self._offer(now)

    def tick(self, now: float) -> None:
        self.uploader.tick(now, is_downloading=False)
        self._offer(now)

    def _on_state(self, peer: Peer, packet: Packet) -> None:
        peer.need = packet.need
        self._send_hashes(peer)

    def _send_hashes(self, peer: Peer) -> None:
        end = min(self.start, (peer.start + 2 * SPAN) // HASHES_PER_PACKET * HASHES_PER_PACKET)
        while peer.was_heard and (first := peer.hashed) < end:
            peer.hashed = min(end, first + HASHES_PER_PACKET)
            hashes = self._hashes[first * HASH_BYTES : peer.hashed * HASH_BYTES]
            peer.send(Packet(Kind.HASHES, first, bytes(hashes)).encode())

    def _send(self, peer: Peer, kind: Kind, runs: tuple[range, ...], now: float) -> None:
        peer.send(Packet(kind, self.start, b"", runs, Need.ANY, now).encode())


class ReceiverExchange(Exchange):
    """A receiver's part, which begins with the pieces ``have``."""

    def __init__(self, uploader: Uploader, sink: Sink, have: int, now: float) -> None:
        super().__init__(uploader)
        self.roles: list[Role] = []
        """The roles of the assigned neighbours, connected or not."""
        self._downloader = Downloader(self.count, sink, have, now)
        self._announced = self.start
        # What the hub was told last.
        self._reported_need = Need.ANY
        self._reported_have = have
        self._reported_at = now

    @property
    def have(self) -> int:
        return self._downloader.have

    @property
    def start(self) -> int:
        return self._downloader.start

    def add(self, peer: Peer, now: float) -> None:
        super().add(peer, now)
        self._send(peer, Kind.STATE, (), now)

    def remove(self, peer: Peer, now: float) -> None:
        super().remove(peer, now)
        if self._downloader.remove(peer, now):
            self._announce(now)

    def change_role(self, peer: Peer, role: Role) -> None:
        """Treat a connected neighbour in another role from now on."""
        peer.role = role
        self.uploader.add(peer)
        self.uploader.wake(peer)

    def tick(self, now: float) -> None:
        self.uploader.tick(now, is_downloading=not self.is_whole)
        if not self.is_whole:
            self._watch_download(now)
        self._offer(now)

    def _watch_download(self, now: float) -> None:
        if self._downloader.give_up_overdue(now):
            self._announce(now)
        resumed = self._downloader.tick(now)
        has_new_need = self._reported_need != self._downloader.need(self.roles, now)
        is_progress_due = now >= self._reported_at + REPORT_INTERVAL and self._reported_have != self.have
        for peer in self.peers:
            if peer in resumed or (peer.role == "hub" and (has_new_need or is_progress_due)):
                self._send(peer, Kind.STATE, (), now)

    def _on_state(self, peer: Peer, packet: Packet) -> None:
        if peer.role == "remote":
            self.uploader.note_spread(peer.has_or_expects)

    def _handle(self, peer: Peer, packet: Packet, now: float) -> None:
        if packet.kind == Kind.OFFER:
            run = None if self._waits_for_parent(peer, packet, now) else self._downloader.take(peer, packet.runs, now)
            self._send(peer, Kind.TAKE, (run,) if run else (), now)
        elif packet.kind == Kind.DATA:
            self._on_data(peer, packet, now)
        elif packet.kind == Kind.HASHES and peer.role == "hub":
            self._downloader.on_hashes(packet.start, packet.body)
        else:
            super()._handle(peer, packet, now)

    def _waits_for_parent(self, peer: Peer, offer: Packet, now: float) -> bool:
        if peer.role != "hub":
            return False
        self._downloader.on_hub_offer(peer.queue_delay_of(offer, now), now)
        is_linked = any(other.role == "parent" for other in self.peers)
        return self._downloader.waits_for_parent(self.roles, now, is_linked=is_linked)

    def _on_data(self, peer: Peer, packet: Packet, now: float) -> None:
        run = self._downloader.on_data(peer, packet.start, packet.body, now)
        self._send(peer, Kind.GOT, (run,), now)
        for other in self.peers:
            self.uploader.wake(other)
        advance = self.start - self._announced
        if advance >= ANNOUNCED_PIECES or (advance and self.is_whole):
            self._announce(now)

    def _announce(self, now: float) -> None:
        self._announced = self.start
        for peer in self.peers:
            self._send(peer, Kind.STATE, (), now)

    def _send(self, peer: Peer, kind: Kind, runs: tuple[range, ...], now: float) -> None:
        need = Need.ANY
        if peer.role == "hub":
            need = self._downloader.need(self.roles, now)
            self._reported_need = need
            self._reported_have = self.have
            self._reported_at = now
        covered = self._downloader.covered
        bitmap = covered.to_bytes((covered.bit_length() + 7) // 8, "little")
        peer.send(Packet(kind, self.start, bitmap, runs, need, now).encode())
