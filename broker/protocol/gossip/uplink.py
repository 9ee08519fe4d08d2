"""What the hub's line takes of one topic's streams, read from the connections of a few subscribers.

Rules:
1. The streams are given `AHEAD` more than the middle one of those has sent, and what it sends in `SPAN`. So what is
   given doubles with each round trip while the line takes it. The quickest would not do: it has the share of four.
2. The line is full when half of them have been behind for `SPAN` and have lost packets meanwhile. Loss alone is a bad
   path, and being behind alone a busy subscriber: gossip helps neither.

Not here: what waits meanwhile, and what follows from a full line (hub/gossip/throttle.py).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["FAST_STREAM_RATE", "HEADROOM_BYTES", "LOSS_WINDOW", "ConnectionReading", "UplinkEstimator"]

HEADROOM_BYTES: Final = 16_384
"""Bytes for each subscriber: about what QUIC sends before it knows anything of a path."""
RATE_WINDOW: Final = 0.25
"""Seconds: more than a round trip."""
LOSS_WINDOW: Final = 2.0
"""Seconds in which a full line loses packets, also one with a long queue. What was lost earlier says nothing."""
FAST_STREAM_RATE: Final = 2_000_000.0
"""Bytes a second for each subscriber from which a swarm would be no quicker."""
IDLE_TIME: Final = 1.0
"""Seconds without a look, and so with hardly an event, after which the next events may begin a burst."""
PACING_INTERVAL: Final = 0.025
"""Seconds' worth of bytes that paced streams are given at once."""
MIN_TOPIC_SHARE: Final = 0.05
"""Of what a full line carries, below which a topic is not what fills it."""


class ConnectionReading(NamedTuple):
    """Of one connection: bytes sent and packets lost so far, and bytes that QUIC has not taken yet."""

    sent: int
    lost: int
    queued: int


@dataclass(slots=True)
class _SampledConnection:
    """``unsent``: of the topic's bytes, at least; ``carried``: of all, in the last `SPAN`; ``first``: the reading when
    the streams fell behind."""

    first: ConnectionReading
    last: ConnectionReading
    unsent: int = 0
    carried: float = 0.0

    @property
    def has_loss(self) -> bool:
        return self.last.lost > self.first.lost

    @property
    def capacity(self) -> float:
        """After a loss little: invitations to a swarm would wait behind it."""
        return self.carried / (8 if self.has_loss else 1) - self.unsent


class UplinkEstimator:
    """See the module. All bytes are those of one subscriber."""

    __slots__ = (
        "_behind_since",
        "_paced_at",
        "_queued_bytes",
        "_sampled",
        "_tokens",
        "_updated_at",
        "busy_since",
        "ring_index",
    )

    def __init__(self) -> None:
        self._sampled: dict[int, _SampledConnection] = {}
        self._updated_at = self._behind_since = -math.inf
        self._queued_bytes = 0
        self._tokens, self._paced_at = 0.0, -math.inf
        self.busy_since = -math.inf
        """The first look after `QUIET`."""
        self.ring_index = 0
        """For whoever looks: how far the topic's ring was the last time."""

    @property
    def capacity(self) -> int:
        """Bytes that the streams may be given now."""
        rooms = sorted(one.capacity for one in self._sampled.values()) or [0.0]
        return HEADROOM_BYTES + round(rooms[len(rooms) // 2])

    @property
    def rate(self) -> float:
        """Bytes a second, of late."""
        return sum(one.carried for one in self._sampled.values()) / max(len(self._sampled), 1) / RATE_WINDOW

    def update(self, readings: Mapping[int, ConnectionReading], queued_bytes: int, now: float) -> bool:
        """The streams were ``given`` so many bytes since the last look. True: the line is full."""
        if now - self._updated_at > IDLE_TIME:
            self.busy_since = now
        spans, self._updated_at = (now - self._updated_at) / RATE_WINDOW, now
        known = self._sampled
        self._sampled = {peer: known.get(peer) or _SampledConnection(one, one) for peer, one in readings.items()}
        for peer in readings.keys() & known.keys():
            probe, sent = known[peer], readings[peer].sent - known[peer].last.sent
            probe.unsent = max(0, probe.unsent + queued_bytes - sent)
            probe.carried = probe.carried * math.exp(-spans) + sent / max(spans, 1.0)
            probe.last = readings[peer]
        self._queued_bytes += queued_bytes
        self._tokens -= queued_bytes if known else 0
        return self._is_saturated(now)

    def pace(self, rate: float, now: float) -> int:
        """Returns the bytes that the streams may be given now at ``rate`` bytes a second. Call it after `look`."""
        self._tokens = min(self._tokens + (now - self._paced_at) * rate, PACING_INTERVAL * rate)
        self._paced_at = now
        return math.ceil(self._tokens)

    def _is_saturated(self, now: float) -> bool:
        probes = self._sampled.values()
        behind = [one for one in probes if 2 * (one.unsent + one.last.queued) > HEADROOM_BYTES]
        if not behind or 2 * len(behind) < len(probes):
            self._behind_since = -math.inf
            return False
        if now - self._behind_since > LOSS_WINDOW:
            self._behind_since, self._queued_bytes = now, 0
            for one in probes:
                one.first = one.last
        hurt = sum(one.has_loss for one in behind)
        sent = sum(one.last.sent - one.first.sent for one in probes) / len(probes)
        seconds = now - self._behind_since
        narrow = seconds >= RATE_WINDOW and 2 * hurt >= len(probes) and sent < FAST_STREAM_RATE * seconds
        return narrow and self._queued_bytes >= MIN_TOPIC_SHARE * sent
