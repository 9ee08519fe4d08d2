"""Decides which peer gets a node's next offer, and follows each turn to its end."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from broker.protocol.exchange.bitmaps import bits_of
from broker.protocol.exchange.choice import choose_runs, rank_by_rarity
from broker.protocol.exchange.congestion import MAX_GAIN, UploadWindow
from broker.protocol.exchange.messages import STARVED_AFTER, TICK, Need, Packet
from broker.protocol.exchange.peer import LOCAL_TURNS, MAX_TURNS, Peer, Turn

COMPARED_PEERS: Final = 5
"""The peers whose pieces show which are rare."""
REST_TIME: Final = 20.0
"""Seconds without uploads after a single piece was overdue. On so slow an uplink, it holds up the own download."""
PAUSE: Final = 0.4
"""Seconds without offers for a peer that cannot take more pieces."""
RUNS_PER_WINDOW: Final = 4
"""The fewest runs that fill the window. With fewer, the line would idle during an offer."""
RUNS_PER_PEER: Final = 16
"""The most runs of full length that are open with a neighbour. They fit into its send queue."""
HUB_RUNS_PER_PEER: Final = 48
"""The most runs that the hub has open with a receiver. It reads a run only when the send queue has room.

Only runs that compress well reach this limit. The others fill the window first."""

_Queue = dict[Peer, None]


class Uploader:
    """The uploading half of a node.

    Args:
        upload: Sends a peer its `Peer.data_packet`, now or later.
        allowance: The pieces that the node may still upload.
        rate: The most pieces a second for peers that have other suppliers.
        weigh: Returns the weight of a run (congestion.py).
        credit: Returns the pieces that the user's rate limit allows now.
    """

    def __init__(
        self,
        count: int,
        upload: Callable[[Peer, range], object],
        random: Callable[[], float],
        now: float,
        *,
        is_hub: bool,
        allowance: float = math.inf,
        rate: float = math.inf,
        weigh: Callable[[range], float] = len,
        credit: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.count = count
        self.allowance = allowance
        self.peers: dict[Peer, None] = {}
        self._upload = upload
        self._random = random
        self._is_hub = is_hub
        self._rate = rate
        self._weigh = weigh
        self._credit = credit
        self._window = UploadWindow(is_hub=is_hub)
        self._children: dict[Peer, None] = {}
        # The peers that may want an offer, in the order of their turns.
        self._local: _Queue = {}
        self._starved: _Queue = {}
        self._others: _Queue = {}
        self._paused: dict[Peer, float] = {}
        self._paced_until = now
        self._busy_at = now
        """When a peer that depends on this node has last taken a run."""
        self._spread = 0
        """The pieces that this node has passed on, or that a neighbour has."""

    def set_rate(self, rate: float, now: float) -> None:
        """Change the ``rate``, and end a pause that the former one has caused."""
        if rate != self._rate:
            self._rate = rate
            self._paced_until = now

    def add(self, peer: Peer) -> None:
        """Add a peer, or note its new role."""
        self.peers[peer] = None
        if peer.role == "child":
            self._children[peer] = None
        else:
            self._children.pop(peer, None)

    def remove(self, peer: Peer) -> None:
        for table in (self.peers, self._children, self._local, self._starved, self._others, self._paused):
            table.pop(peer, None)
        for turn in (*peer.offers, *peer.uploads.values()):
            self._window.close(turn)
        self.allowance += sum(len(turn.run) for turn in peer.offers)
        peer.offers.clear()
        peer.uploads.clear()

    def wake(self, peer: Peer) -> None:
        """Consider a peer for the next offers."""
        if peer.is_local:
            self._local[peer] = None
        elif peer.is_starved:
            self._starved[peer] = None
        elif peer.role != "hub":
            self._others[peer] = None

    def resume(self, peer: Peer) -> None:
        self._paused.pop(peer, None)

    def note_spread(self, pieces: int) -> None:
        self._spread |= pieces

    def tick(self, now: float, *, is_downloading: bool) -> None:
        for turn in self._window.close_overdue(now):
            was_single = self._window.size < 2
            if was_single and turn.peer.uploads and is_downloading:
                self._paced_until = now + REST_TIME
        for peer in [peer for peer, until in self._paused.items() if until <= now]:
            self.resume(peer)
            self.wake(peer)

    # Offers.

    def make_offers(self, have: int, now: float) -> Iterator[Turn]:
        """Open as many turns as there is room for. The caller sends the offer of each."""
        credit = self._credit()
        while self.allowance >= 1 and credit > 0 and (queue := self._next_queue(credit, now)):
            peer = next(iter(queue))
            del queue[peer]
            length = self._run_length(peer, credit, now)
            if length and (wanted := (have >> peer.start) & peer.lacks(peer.start)):
                choices = choose_runs(self._rank(peer, wanted, queue), peer.start, length, self._random)
                yield self._open_turn(peer, choices, now)

    def _next_queue(self, credit: float, now: float) -> _Queue:
        """Return the peers of which the first gets the next offer."""
        if self._local or self._window.is_full or self._is_reserved_for_children(credit):
            return self._local
        if self._paced_until > now or (self._starved and self._window.owes_starved):
            return self._starved
        return self._others or self._starved

    def _is_reserved_for_children(self, credit: float) -> bool:
        """Return whether the node's children need all of its allowance, or all of its limited rate."""
        if not self._children:
            return False
        owed = sum(self.count - child.sent for child in self._children)
        return credit < math.inf or self.allowance - owed < 1

    def _run_length(self, peer: Peer, credit: float, now: float) -> int:
        """Return the most pieces for a peer's next turn, or 0 if it gets none now."""
        is_low_priority = peer.need == Need.SPARE and now < self._busy_at + STARVED_AFTER
        if is_low_priority or not peer.is_direct:
            self._paused[peer] = now + PAUSE
        if not self._is_ready(peer):
            return 0
        offered = (peer.offered >> peer.start).bit_count()
        under_way = offered + sum(map(len, peer.uploads))
        max_runs = HUB_RUNS_PER_PEER if self._is_hub else RUNS_PER_PEER
        if offered >= credit or under_way >= max(MAX_TURNS, max_runs * peer.max_run):
            return 0
        length = min(peer.run_length(now), self.allowance, credit - offered)
        if not peer.is_local:
            length = min(length, self._window.size / RUNS_PER_WINDOW)
        return 1 << int(math.log2(max(length, 1)))  # powers of two leave the fewest fragments

    def _is_ready(self, peer: Peer) -> bool:
        if peer in self._paused or peer.need == Need.NONE or len(peer.offers) >= peer.max_offers:
            return False
        if peer.sent >= self.count and not self._is_hub:
            return False
        if peer.is_local:
            return peer.turns < LOCAL_TURNS
        oldest = (*islice(peer.offers, 1), *islice(peer.uploads.values(), 1))
        is_overdue = any(turn not in self._window for turn in oldest)
        return peer.turns < MAX_TURNS and not is_overdue

    def _rank(self, peer: Peer, wanted: int, queue: _Queue) -> list[int]:
        """Return the tiers of an offer: the pieces that have not left this node, and then the others by rarity."""
        if not _spreads_pieces(peer):
            return [wanted]
        lacked = (other.lacks(peer.start) for other in islice(queue, COMPARED_PEERS))
        return [wanted & ~(self._spread >> peer.start), *rank_by_rarity(wanted, lacked)]

    def _open_turn(self, peer: Peer, choices: tuple[range, ...], now: float) -> Turn:
        turn = Turn(peer, now, choices[0], choices, peer.is_local)
        peer.offers.append(turn)
        peer.offered |= bits_of(turn.run)
        self.allowance -= len(turn.run)
        if not turn.is_local:
            self._window.open(turn, self._weigh(turn.run))
        if _spreads_pieces(peer):
            self._spread |= bits_of(turn.run)
        self.wake(peer)
        return turn

    # Answers.

    def on_take(self, peer: Peer, packet: Packet, now: float) -> None:
        """Handle the answer to a peer's oldest offer."""
        turn = peer.offers.popleft()
        peer.offered ^= bits_of(turn.run)
        self.allowance += len(turn.run)
        if not turn.is_local:
            self._window.on_answer(peer.measure_queue(packet.clock - turn.at))
        declined = bits_of(turn.run) & ~peer.has_or_expects
        self._spread &= ~declined
        if packet.runs and _may_take(turn, packet.runs[0]):
            self._start_upload(turn, packet.runs[0], now)
            return
        self._window.close(turn)
        if declined:
            self._paused[peer] = now + PAUSE
            peer.max_offers = max(peer.max_offers // 2, 1)

    def _start_upload(self, turn: Turn, run: range, now: float) -> None:
        peer = turn.peer
        turn.run = run
        peer.uploads[run] = turn
        peer.uploading |= bits_of(run)
        peer.unread.add(run)
        peer.sent += len(run)
        peer.max_offers = min(peer.max_offers + MAX_GAIN, MAX_TURNS)
        self.allowance -= len(run)
        weight = self._weigh(run)
        if turn in self._window:
            self._window.open(turn, weight)
        if not peer.is_starved:
            self._paced_until = max(self._paced_until, now - TICK) + weight / self._rate
        if peer.need != Need.SPARE:
            self._busy_at = now
        self._upload(peer, run)

    def on_got(self, peer: Peer, run: range, now: float) -> None:
        turn = peer.uploads.pop(run)
        peer.uploading ^= bits_of(run)
        self.resume(peer)
        if not turn.is_local:
            self._window.on_got(turn, self._weigh(run), len(self.peers), now)


def _spreads_pieces(peer: Peer) -> bool:
    """Return whether a peer passes pieces on to other sites, so that it should get rare ones."""
    return not peer.is_local and peer.need != Need.ALL


def _may_take(turn: Turn, run: range) -> bool:
    is_offered = any(run.start in choice and run[-1] in choice for choice in turn.choices)
    return is_offered and not turn.peer.uploading & bits_of(run)
