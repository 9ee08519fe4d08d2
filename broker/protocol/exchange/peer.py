"""The state that a node of an exchange keeps about the other end of a link."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, Literal

from broker.protocol.exchange.bitmaps import all_below
from broker.protocol.exchange.messages import SPAN, Kind, Need, Packet, Role

MAX_TURNS: Final = 128
"""The most open turns with one peer."""
LOCAL_TURNS: Final = 8
"""The most open turns with a peer at the same site."""
RUN_SECONDS: Final = 0.1
"""A run has as many pieces as the peer gets in this time, so it delays little that is sent behind it."""
SPEED_SECONDS: Final = 0.5
"""The time over which a peer's speed is averaged."""
CLOCK_DRIFT: Final = 2e-4
WHOLE_SPAN: Final = all_below(SPAN)


@dataclass(slots=True, eq=False)
class Turn:
    """A turn that began at the time ``at``. Until the offer is answered, ``run`` is the first of its ``choices``."""

    peer: Peer
    at: float
    run: range
    choices: tuple[range, ...] = ()
    is_local: bool = False
    """Whether the peer was local when it got the offer, so that the turn does not count against the upload window."""


@dataclass(slots=True, eq=False)
class Peer:
    """The other end of a link. ``start``, ``covered`` and ``need`` are from its last packet."""

    send: Callable[[bytes], object]
    role: Role | Literal["hub"]
    round_trip: float
    max_run: int = 1
    """The most pieces that the peer accepts in one turn."""
    is_direct: bool = True
    start: int = 0
    covered: int = WHOLE_SPAN
    need: int = Need.ANY
    hashed: int = 0
    """The piece up to which the hub has sent it the hashes."""
    sent: int = 0
    offers: deque[Turn] = field(default_factory=deque)
    offered: int = 0
    """The set of the pieces in the first choices of ``offers``."""
    max_offers: int = MAX_TURNS
    """The most unanswered offers. It falls while the peer declines."""
    uploads: dict[range, Turn] = field(default_factory=dict)
    uploading: int = 0
    """The set of the pieces in ``uploads``."""
    unread: set[range] = field(default_factory=set)
    """The uploads that wait for the disk or the connection."""
    shunned_until: float = -math.inf
    heard_at: float = -math.inf
    _least_out: float = math.inf
    _least_back: float = math.inf
    """With ``_least_out``, the shortest one-way delays. They include the difference between the clocks."""
    _speed: float = 0.0
    """The pieces a second that the peer takes from all of its suppliers, as of ``heard_at``."""

    @property
    def is_local(self) -> bool:
        return self.role in ("parent", "child")

    @property
    def is_starved(self) -> bool:
        return self.need >= Need.MANY

    @property
    def was_heard(self) -> bool:
        return self.heard_at > -math.inf

    @property
    def turns(self) -> int:
        return len(self.offers) + len(self.uploads)

    @property
    def progress(self) -> int:
        """The number of pieces that the peer has or expects."""
        return self.start + self.covered.bit_count()

    @property
    def has_or_expects(self) -> int:
        return (self.covered << self.start) | all_below(self.start)

    def lacks(self, start: int) -> int:
        """Return the pieces from ``start`` on that the peer would take, and that no open turn is likely to bring."""
        promised = (self.offered | self.uploading) >> self.start
        bits = WHOLE_SPAN & ~(self.covered | promised)
        if start >= self.start:
            return bits >> (start - self.start)
        return bits << min(self.start - start, SPAN)

    def was_sent(self, run: range) -> bool:
        return run in self.uploads and run not in self.unread

    def data_packet(self, run: range, packed: Iterable[bytes]) -> bytes:
        """Return the packet of an upload, which must be sent now."""
        self.unread.discard(run)
        return Packet(Kind.DATA, run.start, b"".join(packed)).encode()

    def on_state(self, packet: Packet, now: float) -> None:
        before = self.progress
        self.start = packet.start
        self.covered = int.from_bytes(packet.body, "little")
        if self.was_heard:
            self._speed = self._speed_at(now) + (self.progress - before) / SPEED_SECONDS
        else:
            self.hashed = packet.start
        drift = CLOCK_DRIFT * (now - self.heard_at)
        self.heard_at = now
        self._least_out += drift
        self._least_back = min(self._least_back + drift, now - packet.clock)

    def measure_queue(self, delay: float) -> float:
        """Record a packet's one-way delay to the peer, and return how much of it was spent in queues."""
        self._least_out = min(self._least_out, delay)
        return delay - min(self._least_out, self.round_trip - self._least_back)

    def queue_delay_of(self, packet: Packet, now: float) -> float:
        """Return how much longer than the quickest a packet from the peer has taken."""
        return now - packet.clock - self._least_back

    def run_length(self, now: float) -> float:
        """Return the pieces in a run that suits the peer's line."""
        return min(self._speed_at(now) * RUN_SECONDS, self.max_run)

    def _speed_at(self, now: float) -> float:
        return self._speed * math.exp((self.heard_at - now) / SPEED_SECONDS)
