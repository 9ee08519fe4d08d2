"""Decides which piece goes to whom and when. The hub and the receivers run the same state machine.

A node with room on its uplink *offers* a peer a few rare pieces. The peer *takes* one or none, is sent its data, and
answers that it has *got* it. That is one *turn*. Sets of pieces are integers with one bit for each.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Literal, Protocol

from broker.protocol.exchange.messages import HASH_BYTES, SPAN, Kind, Need, Packet, Role, bad_packet, hash_piece

TICK: Final = 0.1
"""Seconds between two calls of `Exchange.tick`."""
MAX_COPIES: Final = 2.7
"""The copies of a file that a receiver uploads. With headers and acknowledgements, that makes three."""
TARGET_DELAY: Final = 0.08
"""Seconds of queue on the uplink above which the window of turns shrinks."""
QUICK_TURN, SLOW_TURN = 0.05, 0.4
"""Seconds beyond its two round trips below which a turn has met no queue, and above which QUIC holds one."""
FIRST_WINDOW, FIRST_HUB_WINDOW, GROWTH, SHRINKAGE = 1.9, 4.0, 0.4, 0.5
"""The window at the start, and its change with each turn. A receiver tries one piece first."""
MAX_GAIN: Final = 3
"""The most pieces that one quick piece makes room for. A turn takes two round trips, so this is QUIC's slow start."""
SMOOTHING: Final = 0.2
"""The weight of the newest time in an average."""
MAX_WINDOW, MAX_TURNS, LOCAL_TURNS = 512, 128, 8
"""The most open turns of a node, with one peer, and with a peer at the same site."""
CHOICES, COMPARED_PEERS = 6, 5
"""The pieces in an offer, and the peers that are compared for one."""
PATIENCE, OVERDUE_FACTOR = 1.5, 3
"""The seconds, and the multiple of the usual time, after which a turn is overdue, so that others take its place."""
REST_TIME: Final = 20.0
"""Seconds without uploads after a single piece was overdue. On so slow an uplink, it holds up the own download."""
SHUN_TIME: Final = 4.0
"""Seconds for which a receiver takes nothing from a neighbour whose piece was overdue."""
STARVED_AFTER: Final = 2.0
"""Seconds without a piece from its neighbours after which a receiver relies on the hub."""
MIN_PARENT_RATE: Final = 10
"""The pieces a second below which a parent is slow."""
MIN_AHEAD, DOWNLINK_QUEUE = 3, 0.4
"""A receiver takes these pieces ahead, and at least as many as have arrived in these seconds and a round trip."""
PAUSE: Final = 0.4
"""Seconds without offers for a peer that cannot take more pieces."""
REPORT_INTERVAL: Final = 2.0
CLOCK_DRIFT: Final = 2e-4
HASHES_PER_PACKET: Final = 256
_ALL: Final = (1 << SPAN) - 1


class WrongPiece(Exception):
    """A peer has sent a piece that does not match its hash."""


@dataclass(slots=True, eq=False)
class _Turn:
    peer: Peer
    at: float
    pieces: tuple[int, ...]


@dataclass(slots=True, eq=False)
class Peer:
    """The other end of a link. ``start``, ``covered`` and ``need`` are from its last packet."""

    send: Callable[[bytes], object]
    role: Role | Literal["hub"]
    round_trip: float
    is_direct: bool = True
    start: int = 0
    covered: int = _ALL
    need: int = Need.ANY
    hashed: int = 0
    """The piece up to which the hub has sent it the hashes."""
    sent: int = 0
    offers: deque[_Turn] = field(default_factory=deque)
    uploads: dict[int, _Turn] = field(default_factory=dict)
    unread: set[int] = field(default_factory=set)
    """The uploads that wait for the disk."""
    shunned_until: float = -math.inf
    heard_at: float = -math.inf
    least_out: float = math.inf
    least_back: float = math.inf
    """With ``least_out``, the shortest one-way delays. They include the difference between the clocks."""

    @property
    def is_local(self) -> bool:
        return self.role in ("parent", "child")

    @property
    def turns(self) -> int:
        return len(self.offers) + len(self.uploads)

    def data_packet(self, index: int, packed: bytes) -> bytes:
        """Return the packet of an upload, which must be sent now."""
        self.unread.discard(index)
        return Packet(Kind.DATA, index, packed).encode()

    def lacks(self, start: int) -> int:
        """Return the pieces from ``start`` on that it would take, and that no open turn is likely to bring."""
        bits = _ALL ^ self.covered
        for turn in (*self.offers, *self.uploads.values()):
            if 0 <= (place := turn.pieces[0] - self.start) < SPAN:
                bits &= ~(1 << place)
        return bits >> (start - self.start) if start >= self.start else bits << min(self.start - start, SPAN)


class Sink(Protocol):
    """Where a receiver's pieces go."""

    def has_room(self) -> bool: ...
    def unpack(self, packed: bytes) -> bytes | None: ...
    def write(self, index: int, data: bytes, packed: bytes) -> None: ...


class Exchange:
    """One node's part in the exchange of ``count`` pieces. The hub has no ``sink``, and gets its pieces by `publish`.

    Args:
        upload: Sends a peer its `Peer.data_packet`, now or later.
        allowance: The pieces that the node may still upload.
        rate: The most pieces a second for peers that have other suppliers.
    """

    def __init__(
        self,
        count: int,
        upload: Callable[[Peer, int], object],
        random: Callable[[], float],
        now: float,
        *,
        sink: Sink | None = None,
        have: int = 0,
        allowance: float = math.inf,
        rate: float = math.inf,
    ) -> None:
        self.count, self.have, self.start, self.allowance = count, have, _first_missing(have), allowance
        self._upload, self._random, self._sink, self._rate = upload, random, sink, rate
        self.peers: dict[Peer, None] = {}
        self.roles: list[Role] = []
        """The roles of the assigned neighbours, connected or not."""
        self._hashes, self._hashes_from = bytearray(), self.start
        self._now = self._supplied_at = self._reported_at = self._paced_until = self._busy_at = now
        self._credit_at = now
        """The time up to which the parent has kept `MIN_PARENT_RATE`."""
        # Uploading.
        self._local, self._starved, self._others = dict[Peer, None](), dict[Peer, None](), dict[Peer, None]()
        """The peers that may want an offer, in the order of their turns."""
        self._paused: dict[Peer, float] = {}
        self._open: dict[_Turn, bool] = {}
        """The turns that count against the window, and whether each is with a starved peer."""
        self._window, self._turn_time = FIRST_WINDOW if sink else FIRST_HUB_WINDOW, 0.3
        self._is_starting = True
        """Whether the window has never shrunk."""
        self._delays = deque[float](maxlen=2)
        """The queueing delays of the last offers. Only what they have in common is this node's own."""
        self._spread = 0
        """The pieces that this node has passed on, or that a neighbour has."""
        # Downloading.
        self._expected: dict[int, _Turn] = {}
        self._arrivals, self._gain = deque[float](maxlen=MAX_WINDOW), 1.0
        self._fetch_time, self._announced, self._reported = 0.5, self.start, (Need.ANY, have)

    @property
    def is_whole(self) -> bool:
        return self.start == self.count

    @property
    def _known(self) -> int:
        return self._hashes_from + len(self._hashes) // HASH_BYTES

    def add(self, peer: Peer, now: float) -> None:
        self.peers[peer], self._now = None, now
        if self._sink:
            self._send(peer, Kind.STATE)

    def remove(self, peer: Peer, now: float) -> None:
        self._now = now
        for table in (self.peers, self._local, self._starved, self._others, self._paused):
            table.pop(peer, None)
        for turn in (*peer.offers, *peer.uploads.values()):
            self._open.pop(turn, None)
        self.allowance += len(peer.offers)
        peer.offers, peer.uploads = deque(), {}
        self._give_up([index for index, turn in self._expected.items() if turn.peer is peer])

    def publish(self, hashes: bytes, now: float) -> None:
        """Start handing out the hub's next pieces, which have these hashes."""
        self._hashes += hashes
        self._now, self.start, self.have = now, self._known, (1 << self._known) - 1
        for peer in self.peers:
            self._send_hashes(peer)
            self._wake(peer)
        self._offer()

    def receive(self, peer: Peer, data: bytes, now: float) -> None:
        """Handle a packet. After FrameError or `WrongPiece`, the caller must remove the peer."""
        packet, self._now = Packet.decode(data), now
        if max((packet.start - 1, *packet.pieces)) >= self.count:
            raise bad_packet("it names a piece beyond the file")
        if packet.kind < Kind.DATA:
            self._on_state(peer, packet)
        if packet.kind == Kind.TAKE and peer.offers:
            self._on_take(peer, packet)
        elif packet.kind == Kind.GOT and packet.pieces and packet.pieces[0] in peer.uploads.keys() - peer.unread:
            turn = peer.uploads.pop(packet.pieces[0])
            self._paused.pop(peer, None)
            if not peer.is_local:
                self._adjust_window(turn)
        elif packet.kind == Kind.OFFER and self._sink:
            self._on_offer(peer, packet.pieces if self._sink.has_room() else ())
        elif packet.kind == Kind.DATA and self._sink and packet.start < min(self._known, self.start + SPAN):
            self._on_data(peer, packet.start, packet.body, self._sink)
        elif packet.kind == Kind.HASHES and peer.role == "hub" and packet.start == self._known < self.start + 2 * SPAN:
            self._hashes += packet.body[: (self.count - packet.start) * HASH_BYTES]
        elif packet.kind != Kind.STATE:
            raise bad_packet("it is out of turn")
        self._wake(peer)
        self._offer()

    def tick(self, now: float) -> None:
        self._now = now
        overdue = now - max(PATIENCE, OVERDUE_FACTOR * self._turn_time)
        for turn in [turn for turn in self._open if turn.at <= overdue]:
            del self._open[turn]
            if self._window < 2 and turn.peer.uploads and self._sink and not self.is_whole:
                self._paced_until = now + REST_TIME
        for peer in [peer for peer, until in self._paused.items() if until <= now]:
            del self._paused[peer]
            self._wake(peer)
        if self._sink and not self.is_whole:
            self._watch_download()
        self._offer()

    def _send(self, peer: Peer, kind: Kind, pieces: tuple[int, ...] = ()) -> None:
        covered, need = self.have >> self.start, Need.ANY
        for index in self._expected:
            covered |= 1 << (index - self.start)
        if peer.role == "hub":
            need = self._need()
            self._reported, self._reported_at = (need, self.have), self._now
        bitmap = covered.to_bytes((covered.bit_length() + 7) // 8, "little")
        peer.send(Packet(kind, self.start, bitmap, pieces, need, self._now).encode())

    def _on_state(self, peer: Peer, packet: Packet) -> None:
        if peer.heard_at == -math.inf:
            peer.hashed = packet.start
        peer.start, peer.covered = packet.start, int.from_bytes(packet.body, "little")
        drift, peer.heard_at = CLOCK_DRIFT * (self._now - peer.heard_at), self._now
        peer.least_out += drift
        peer.least_back = min(peer.least_back + drift, self._now - packet.clock)
        if not self._sink:
            peer.need = packet.need
            self._send_hashes(peer)
        elif peer.role == "remote":
            self._spread |= ((peer.covered + 1) << peer.start) - 1

    def _send_hashes(self, peer: Peer) -> None:
        end = min(self._known, (peer.start + 2 * SPAN) // HASHES_PER_PACKET * HASHES_PER_PACKET)
        while (first := peer.hashed) < end and peer.heard_at > -math.inf:
            peer.hashed = min(end, first + HASHES_PER_PACKET)
            hashes = self._hashes[first * HASH_BYTES : peer.hashed * HASH_BYTES]
            peer.send(Packet(Kind.HASHES, first, bytes(hashes)).encode())

    # Downloading.

    def _on_offer(self, peer: Peer, offered: tuple[int, ...]) -> None:
        while self._arrivals and self._arrivals[0] < self._now - DOWNLINK_QUEUE - peer.round_trip:
            self._arrivals.popleft()
        room = (LOCAL_TURNS if peer.is_local else MIN_AHEAD) + self._gain * len(self._arrivals) - len(self._expected)
        end = min(self._known, self.start + SPAN) if room > 0 and peer.shunned_until <= self._now else 0
        taken = tuple(one for one in offered if one < end and one not in self._expected and not _has(self.have, one))
        if taken:
            self._expected[taken[0]] = _Turn(peer, self._now, taken)
        self._send(peer, Kind.TAKE, taken[:1])

    def _on_data(self, peer: Peer, index: int, packed: bytes, sink: Sink) -> None:
        if is_new := not _has(self.have, index):
            data, at = sink.unpack(packed), (index - self._hashes_from) * HASH_BYTES
            if data is None or hash_piece(index, data) != self._hashes[at : at + HASH_BYTES]:
                raise WrongPiece
            self.have |= 1 << index
            self.start += _first_missing(self.have >> self.start)
            sink.write(index, data, packed)
            turn = self._expected.pop(index, None)
            took = self._now - turn.at if turn and turn.peer is peer else OVERDUE_FACTOR * self._fetch_time
            self._fetch_time += SMOOTHING * (min(took, REST_TIME) - self._fetch_time)
            self._arrivals.append(self._now)
            self._gain = max(_gain(took - peer.round_trip, DOWNLINK_QUEUE), 1)
            if peer.role in ("remote", "parent"):
                self._supplied_at = self._now
                self._credit_at = min(self._credit_at + 1 / MIN_PARENT_RATE, self._now)
            for other in self.peers:
                self._wake(other)
        self._send(peer, Kind.GOT, (index,))
        if is_new and (self.is_whole or self.start >= self._announced + SPAN // 4):
            self._announce()

    def _announce(self) -> None:
        self._announced, used = self.start, min(self.start, self._known)
        del self._hashes[: (used - self._hashes_from) * HASH_BYTES]
        self._hashes_from = used
        for peer in self.peers:
            self._send(peer, Kind.STATE)

    def _give_up(self, pieces: list[int]) -> None:
        """Let other peers offer pieces that were expected."""
        for index in pieces:
            if (peer := self._expected.pop(index).peer).role != "hub":
                peer.shunned_until = self._now + SHUN_TIME
        if pieces:
            self._announce()

    def _watch_download(self) -> None:
        is_ending = self.have.bit_count() + len(self._expected) == self.count
        overdue = self._now - max(PATIENCE, OVERDUE_FACTOR * self._fetch_time) / (2 if is_ending else 1)
        self._give_up([index for index, turn in self._expected.items() if turn.at < overdue])
        if self.start >= self._known:  # it waits for the sender
            self._supplied_at = min(self._supplied_at + TICK, self._now)
            self._credit_at = min(self._credit_at + TICK, self._now)
        need, have = self._reported
        if need != self._need() or (have != self.have and self._now >= self._reported_at + REPORT_INTERVAL):
            for peer in self.peers:
                if peer.role == "hub":
                    self._send(peer, Kind.STATE)

    def _need(self) -> Need:
        if self._now < self._supplied_at + STARVED_AFTER and ("parent" in self.roles or "remote" in self.roles):
            if "parent" not in self.roles:
                return Need.ANY
            return Need.NONE if self._now < self._credit_at + STARVED_AFTER else Need.SPARE
        return Need.MANY if self.roles else Need.ALL

    # Uploading.

    def _queue_of(self, peer: Peer) -> dict[Peer, None]:
        return self._local if peer.is_local else self._starved if peer.need >= Need.MANY else self._others

    def _wake(self, peer: Peer) -> None:
        if peer.role != "hub":
            self._queue_of(peer)[peer] = None

    def _on_take(self, peer: Peer, packet: Packet) -> None:
        turn = peer.offers.popleft()
        peer.least_out = min(peer.least_out, delay := packet.clock - turn.at)
        if not peer.is_local:
            self._delays.append(delay - min(peer.least_out, peer.round_trip - peer.least_back))
        if packet.pieces and (index := packet.pieces[0]) in turn.pieces and index not in peer.uploads:
            turn.pieces, peer.uploads[index] = (index,), turn
            peer.sent += 1
            if peer.need < Need.MANY:
                self._paced_until = max(self._paced_until, self._now - TICK) + 1 / self._rate
            if peer.need != Need.SPARE:
                self._busy_at = self._now
            peer.unread.add(index)
            self._upload(peer, index)
            return
        self.allowance += 1
        self._open.pop(turn, None)
        if (place := turn.pieces[0] - peer.start) >= 0 and not _has(peer.covered, place):
            self._paused[peer] = self._now + PAUSE
            self._spread &= ~(1 << turn.pieces[0])

    def _adjust_window(self, turn: _Turn) -> None:
        """Follow the offers' one-way delay, as LEDBAT does (RFC 6817). A round trip would include the peer's queue."""
        took = self._now - turn.at
        self._turn_time += SMOOTHING * (min(took, OVERDUE_FACTOR * self._turn_time) - self._turn_time)
        excess = took - 2 * turn.peer.round_trip
        is_piling_up = excess > SLOW_TURN and self._window > len(self.peers)  # behind a router that drops early
        if is_piling_up or min(self._delays) > TARGET_DELAY or turn not in self._open:
            self._window, self._is_starting = max(self._window - SHRINKAGE, 1.0 if self._sink else 2.0), False
        elif len(self._open) >= self._window - 1:
            growth = _gain(excess, SLOW_TURN) if self._is_starting else float(excess < QUICK_TURN)
            self._window = min(self._window + max(growth, GROWTH), MAX_WINDOW)
        self._open.pop(turn, None)

    def _next_queue(self) -> dict[Peer, None]:
        """Return the peers of which one gets the next offer. Starved peers are entitled to half of the window."""
        children = [one for one in self.peers if one.role == "child"] if "child" in self.roles else []
        reserved = sum(self.count - one.sent for one in children)
        if self._local or len(self._open) + 1 > self._window or self.allowance - reserved < 1:
            return self._local
        if self._paced_until > self._now or (self._starved and 2 * sum(self._open.values()) < self._window - 1):
            return self._starved
        return self._others or self._starved

    def _offer(self) -> None:
        while self.allowance >= 1 and (queue := self._next_queue()):
            del queue[peer := next(iter(queue))]
            if not (self._is_ready(peer) and (wanted := (self.have >> peer.start) & peer.lacks(peer.start))):
                continue
            turn = _Turn(peer, self._now, self._choose(peer, wanted, islice(queue, COMPARED_PEERS)))
            peer.offers.append(turn)
            self.allowance -= 1
            if not peer.is_local:
                self._open[turn] = peer.need >= Need.MANY
            if not peer.is_local and peer.need != Need.ALL:
                self._spread |= 1 << turn.pieces[0]
            self._wake(peer)
            self._send(peer, Kind.OFFER, turn.pieces)

    def _is_ready(self, peer: Peer) -> bool:
        if not peer.is_direct or (peer.need == Need.SPARE and self._now < self._busy_at + STARVED_AFTER):
            self._paused[peer] = self._now + PAUSE
        if peer in self._paused or peer.need == Need.NONE or (self._sink and peer.sent >= self.count):
            return False
        if peer.is_local:
            return peer.turns < LOCAL_TURNS
        oldest = (*islice(peer.offers, 1), *islice(peer.uploads.values(), 1))
        return peer.turns < MAX_TURNS and all(turn in self._open for turn in oldest)

    def _choose(self, peer: Peer, wanted: int, compared: Iterable[Peer]) -> tuple[int, ...]:
        """Return the pieces to offer: in order those that have not left this node, and then the rarest at random."""
        tiers, chosen = [wanted], list[int]()
        if not peer.is_local and peer.need != Need.ALL:
            for other in compared:  # each tier has the pieces that one peer fewer lacks
                lacks = other.lacks(peer.start)
                tiers = [more | (fewer & lacks) for more, fewer in zip((0, *tiers), (*tiers, _ALL), strict=True)]
                tiers[-1] = wanted
            tiers.insert(0, ~(self._spread >> peer.start))
        for rank, tier in enumerate(tiers):
            while len(chosen) < CHOICES and (bits := tier & wanted):
                skipped = int(self._random() * bits.bit_length()) if rank else 0
                place = skipped + _first_missing(~bits >> skipped)
                chosen.append(peer.start + place)
                wanted ^= 1 << place
        return tuple(chosen)


def _gain(delay: float, limit: float) -> float:
    """Return how many more pieces may join each that is under way, before a queueing delay reaches its limit."""
    return limit / max(delay, limit / (MAX_GAIN + 1)) - 1


def _has(bits: int, place: int) -> bool:
    return bool((bits >> place) & 1)


def _first_missing(bits: int) -> int:
    return (~bits & (bits + 1)).bit_length() - 1
