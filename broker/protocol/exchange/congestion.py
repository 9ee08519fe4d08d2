"""Congestion control for an exchange: how many pieces may be under way from a node, and to it.

A run's *weight* is its size on the wire, in pieces that do not compress.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from broker.protocol.exchange.peer import LOCAL_TURNS, Peer, Turn

TARGET_DELAY: Final = 0.08
"""Seconds of queue on the uplink above which the window shrinks."""
QUICK_TURN: Final = 0.05
"""Seconds beyond its two round trips below which a turn has met no queue."""
SLOW_TURN: Final = 0.4
"""Seconds beyond its two round trips above which a turn has waited in QUIC's queue."""
FIRST_WINDOW: Final = 1.9
"""A receiver's first window, with which it tries a single piece."""
FIRST_HUB_WINDOW: Final = 4.0
MIN_WINDOW: Final = 1.0
MIN_HUB_WINDOW: Final = 2.0
MAX_WINDOW: Final = 512
GROWTH: Final = 0.4
SHRINKAGE: Final = 0.5
"""With `GROWTH`, the change of the window for each piece."""
MAX_GAIN: Final = 3
"""The most pieces that one quick piece makes room for. A turn takes two round trips, so this is QUIC's slow start."""
SMOOTHING: Final = 0.2
"""The share of the newest time in an average."""
FIRST_TURN_SECONDS: Final = 0.3
FIRST_FETCH_SECONDS: Final = 0.5
MAX_FETCH_SECONDS: Final = 20.0
PATIENCE: Final = 1.5
OVERDUE_FACTOR: Final = 3
"""A turn is overdue after `PATIENCE` seconds and this multiple of the usual time. Others then take its place."""
MIN_AHEAD: Final = 3
DOWNLINK_QUEUE: Final = 0.4
"""A receiver takes `MIN_AHEAD` pieces ahead, and as many as have arrived in these seconds and a round trip."""


class _Load(NamedTuple):
    weight: float
    is_starved: bool


class UploadWindow:
    """Limits the weight of a node's open turns with peers at other sites.

    It follows the offers' one-way delay, as LEDBAT does (RFC 6817). A round trip would include the peer's queue.
    """

    def __init__(self, *, is_hub: bool) -> None:
        self.size = FIRST_HUB_WINDOW if is_hub else FIRST_WINDOW
        self._min_size = MIN_HUB_WINDOW if is_hub else MIN_WINDOW
        self._open: dict[Turn, _Load] = {}
        self._used = 0.0
        self._used_by_starved = 0.0
        self._turn_time = FIRST_TURN_SECONDS
        self._recent_excess = 0.0
        """The seconds that recent turns took beyond their round trips. It rises at once, and falls slowly."""
        self._has_shrunk = False
        self._delays = deque[float](maxlen=2)
        """The queueing delays of the last offers. Only what they have in common is this node's own."""

    def __contains__(self, turn: Turn) -> bool:
        return turn in self._open

    @property
    def is_full(self) -> bool:
        return self._used + 1 > self.size

    @property
    def owes_starved(self) -> bool:
        """Whether starved peers have less than the half of the window to which they are entitled."""
        return 2 * self._used_by_starved < self.size - 1

    def open(self, turn: Turn, weight: float) -> None:
        """Count a turn against the window, or change its weight."""
        self.close(turn)
        self._open[turn] = _Load(weight, turn.peer.is_starved)
        self._used += weight
        if turn.peer.is_starved:
            self._used_by_starved += weight

    def close(self, turn: Turn) -> None:
        if load := self._open.pop(turn, None):
            self._used -= load.weight
            if load.is_starved:
                self._used_by_starved -= load.weight

    def close_overdue(self, now: float) -> list[Turn]:
        limit = now - _patience(self._turn_time)
        overdue = [turn for turn in self._open if turn.at <= limit]
        for turn in overdue:
            self.close(turn)
        return overdue

    def on_answer(self, queue_delay: float) -> None:
        self._delays.append(queue_delay)

    def on_got(self, turn: Turn, weight: float, peer_count: int, now: float) -> None:
        """Close a turn that has succeeded, and adjust the window."""
        took = now - turn.at
        self._turn_time += SMOOTHING * (min(took, OVERDUE_FACTOR * self._turn_time) - self._turn_time)
        excess = took - 2 * turn.peer.round_trip
        faded = self._recent_excess + SMOOTHING * (excess - self._recent_excess)
        self._recent_excess = min(max(excess, faded), SLOW_TURN)
        is_piling_up = excess > SLOW_TURN and self.size > peer_count  # behind a router that drops early
        was_overdue = turn not in self._open
        if is_piling_up or was_overdue or min(self._delays) > TARGET_DELAY:
            self.size = max(self.size - weight * SHRINKAGE, self._min_size)
            self._has_shrunk = True
        elif self._used + 1 >= self.size:
            self.size = min(self.size + weight * self._growth(excess), MAX_WINDOW)
        self.close(turn)

    def _growth(self, excess: float) -> float:
        """Return the growth of a full window for each piece of a turn."""
        # On a narrow uplink, a single turn is quick whenever it falls into a gap between the others.
        gain = float(excess < QUICK_TURN) if self._has_shrunk else _gain(self._recent_excess, SLOW_TURN)
        return max(gain, GROWTH)


class DownloadWindow:
    """Limits the pieces that a receiver expects to what its downlink carries soon."""

    def __init__(self) -> None:
        self._arrivals = deque[float](maxlen=MAX_WINDOW)
        self._gain = 1.0
        self._fetch_time = FIRST_FETCH_SECONDS

    @property
    def patience(self) -> float:
        """The seconds after which an expected run is overdue."""
        return _patience(self._fetch_time)

    def size_for(self, peer: Peer, now: float) -> float:
        while self._arrivals and self._arrivals[0] < now - DOWNLINK_QUEUE - peer.round_trip:
            self._arrivals.popleft()
        least = LOCAL_TURNS if peer.is_local else MIN_AHEAD
        return least + self._gain * len(self._arrivals)

    def on_arrived(self, peer: Peer, turn: Turn | None, count: int, now: float) -> None:
        """Record new pieces. They have no turn if they were given up."""
        took = now - turn.at if turn else OVERDUE_FACTOR * self._fetch_time
        self._fetch_time += SMOOTHING * (min(took, MAX_FETCH_SECONDS) - self._fetch_time)
        self._arrivals.extend([now] * count)
        self._gain = max(_gain(took - peer.round_trip, DOWNLINK_QUEUE), 1)


def _patience(usual_time: float) -> float:
    return max(PATIENCE, OVERDUE_FACTOR * usual_time)


def _gain(delay: float, limit: float) -> float:
    """Return how many more pieces may join each that is under way, before a queueing delay reaches its limit."""
    return limit / max(delay, limit / (MAX_GAIN + 1)) - 1
