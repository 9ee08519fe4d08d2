"""Decides which offers a receiver takes, verifies what arrives, and judges how much it needs the hub."""

from __future__ import annotations

import math
from typing import Final, NamedTuple, Protocol

from broker.protocol.exchange.bitmaps import all_below, bits_of, first_missing, first_run
from broker.protocol.exchange.congestion import MIN_AHEAD, DownloadWindow
from broker.protocol.exchange.messages import HASH_BYTES, SPAN, STARVED_AFTER, TICK, Need, Role, bad_packet
from broker.protocol.exchange.peer import Peer, Turn

SHUN_TIME: Final = 4.0
"""Seconds for which a receiver takes nothing from a neighbour whose run was overdue."""
MIN_PARENT_RATE: Final = 10
"""The pieces a second below which a parent is slow."""
FULL_LINE_DELAY: Final = 0.1
"""Seconds for which an offer of the hub has waited in queues if the receiver's line is full."""
FULL_LINE_TIME: Final = 10.0
"""Seconds for which the line then counts as full, and for which a child on it waits for its parent's next piece."""
QUICK_FETCH: Final = 0.5
"""Seconds within which a run from the hub arrives, unless the line is slow."""


class WrongPiece(Exception):
    """A peer has sent a piece that does not match its hash."""


class Unpacked(NamedTuple):
    """A piece that has arrived, with its compressed form and the hash of what it holds."""

    data: bytes
    packed: bytes
    hash: bytes


class Sink(Protocol):
    """Where a receiver's pieces go."""

    def room(self) -> float:
        """Return how many pieces may be expected, as far as the disk and the user's rate limit are concerned."""

    def unpack(self, first: int, body: bytes) -> list[Unpacked]:
        """Return the pieces in the body of a packet, or none if it is invalid."""

    def write(self, pieces: dict[int, Unpacked]) -> None: ...


class Downloader:
    """The downloading half of a receiver, which begins with the pieces ``have`` of ``count``."""

    def __init__(self, count: int, sink: Sink, have: int, now: float) -> None:
        self.have = have
        self.start = first_missing(have)
        self._count = count
        self._sink = sink
        self._window = DownloadWindow()
        self._hashes = bytearray()
        """The known hashes, from that of the piece ``start`` on."""
        self._known = self.start
        """The piece up to which the hub has sent the hashes."""
        self._turns: dict[range, Turn] = {}
        self._expected = 0
        """The set of the pieces in ``_turns``."""
        self._held_off: dict[Peer, None] = {}
        """The peers whose offers were declined because of the sink."""
        self._supplied_at = now
        self._parent_kept_up_until = now
        """The time up to which the parent has kept `MIN_PARENT_RATE`."""
        self._line_full_at = -math.inf
        self._fetched_quickly_at = -math.inf

    @property
    def covered(self) -> int:
        """The pieces from ``start`` on that the receiver has or expects."""
        return (self.have | self._expected) >> self.start

    @property
    def _end(self) -> int:
        """The first piece that cannot be accepted yet."""
        return min(self._known, self.start + SPAN)

    @property
    def _expected_count(self) -> int:
        return (self._expected >> self.start).bit_count()

    def on_hashes(self, first: int, hashes: bytes) -> None:
        if first != self._known or first >= self.start + 2 * SPAN:
            raise bad_packet("it is out of turn")
        end = min(first + len(hashes) // HASH_BYTES, self._count)
        # After a restart, pieces that had arrived early can take the start beyond the known hashes.
        skipped = max(self.start - first, 0)
        self._hashes += hashes[skipped * HASH_BYTES : (end - first) * HASH_BYTES]
        self._known = end

    def on_hub_offer(self, queue_delay: float, now: float) -> None:
        """Note how long an offer of the hub has waited in queues, which shows whether the line is full."""
        is_own_queue = now < self._fetched_quickly_at + 2 * QUICK_FETCH  # that of a download on a good line
        if queue_delay > FULL_LINE_DELAY and not is_own_queue:
            self._line_full_at = now

    def waits_for_parent(self, roles: list[Role], now: float, *, is_linked: bool) -> bool:
        """Return whether a child declines the hub's offers. ``is_linked`` is whether its parent is connected.

        The two share a line. If that is full, the child's pieces delay its parent's, and so starve its siblings too.
        """
        if self._count <= MIN_AHEAD:  # so small a file arrives before a parent is linked
            return False
        if self.need(roles, now) == Need.NONE:  # the hub may not have heard of that yet
            return True
        return is_linked and now < min(self._line_full_at, self._supplied_at) + FULL_LINE_TIME

    def take(self, peer: Peer, choices: tuple[range, ...], now: float) -> range | None:
        """Return the pieces of an offer that the receiver expects from now on."""
        expected = self._expected_count
        sink_room = self._sink.room() - expected
        if sink_room <= 0:
            self._held_off[peer] = None
        room = min(sink_room, self._window.size_for(peer, now) - expected)
        if room <= 0 or peer.shunned_until > now:
            return None
        wanted = all_below(max(self._end - self.start, 0)) & ~self.covered
        for choice in choices:
            if bits := wanted & (bits_of(choice) >> self.start):
                run = first_run(bits, math.ceil(room), self.start)
                self._turns[run] = Turn(peer, now, run)
                self._expected |= bits_of(run)
                return run
        return None

    def on_data(self, peer: Peer, first: int, body: bytes, now: float) -> range:
        """Write the new pieces of a run, and return that run."""
        if not (pieces := self._sink.unpack(first, body)):
            raise WrongPiece
        run = range(first, first + len(pieces))
        if run.stop > self._end:
            raise bad_packet("it is out of turn")
        had = (self.have >> first) & all_below(len(run))
        new = {first + place: piece for place, piece in enumerate(pieces) if not (had >> place) & 1}
        if any(piece.hash != self._hash_of(index) for index, piece in new.items()):
            raise WrongPiece
        is_expected = run in self._turns and self._turns[run].peer is peer
        turn = self._close(run) if is_expected else None
        if new:
            self._add(run)
            self._sink.write(new)
            self._window.on_arrived(peer, turn, len(new), now)
        if turn and peer.role == "hub" and now < turn.at + QUICK_FETCH:
            self._fetched_quickly_at = now
        if new and peer.role in ("remote", "parent"):
            self._supplied_at = now
            self._parent_kept_up_until = min(self._parent_kept_up_until + len(new) / MIN_PARENT_RATE, now)
        return run

    def _hash_of(self, index: int) -> bytes:
        offset = (index - self.start) * HASH_BYTES
        return bytes(self._hashes[offset : offset + HASH_BYTES])

    def _add(self, run: range) -> None:
        self.have |= bits_of(run)
        passed = first_missing(self.have >> self.start)
        self.start += passed
        del self._hashes[: passed * HASH_BYTES]

    def _close(self, run: range) -> Turn:
        self._expected ^= bits_of(run)
        return self._turns.pop(run)

    def remove(self, peer: Peer, now: float) -> bool:
        """Stop expecting a peer's runs, and return whether there were any."""
        self._held_off.pop(peer, None)
        return self._give_up([turn for turn in self._turns.values() if turn.peer is peer], now)

    def give_up_overdue(self, now: float) -> bool:
        """Stop expecting the runs that are overdue, and return whether there were any."""
        is_ending = self.start + self.covered.bit_count() == self._count
        limit = now - self._window.patience / (2 if is_ending else 1)
        return self._give_up([turn for turn in self._turns.values() if turn.at < limit], now)

    def _give_up(self, turns: list[Turn], now: float) -> bool:
        for turn in turns:
            self._close(turn.run)
            if turn.peer.role != "hub":
                turn.peer.shunned_until = now + SHUN_TIME
        return bool(turns)

    def tick(self, now: float) -> list[Peer]:
        """Return the peers that were held off and may offer again."""
        waits_for_sender = self.start >= self._known
        if waits_for_sender or self._held_off:  # neither is the neighbours' fault
            self._supplied_at = min(self._supplied_at + TICK, now)
            self._parent_kept_up_until = min(self._parent_kept_up_until + TICK, now)
        if self._sink.room() <= self._expected_count:
            return []
        resumed = list(self._held_off)
        self._held_off.clear()
        return resumed

    def need(self, roles: list[Role], now: float) -> Need:
        """Return the need for the hub of a receiver whose neighbours have these roles."""
        is_supplied = now < self._supplied_at + STARVED_AFTER
        if is_supplied and "parent" in roles:
            return Need.NONE if now < self._parent_kept_up_until + STARVED_AFTER else Need.SPARE
        if is_supplied and "remote" in roles:
            return Need.ANY
        return Need.MANY if roles else Need.ALL
