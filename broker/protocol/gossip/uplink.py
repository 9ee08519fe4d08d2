"""Estimates how fast the hub's outgoing link (uplink) can stream one topic to its subscribers, by sampling a few of
their connections.

Rules:
1. The streams may be given what the median connection has sent, plus what it sends in `RATE_WINDOW`, plus
   `HEADROOM_BYTES`. The amount therefore doubles with each round trip while the uplink keeps up. The fastest
   connection would mislead, since it gets the share of four.
2. The uplink is saturated when half of the connections have been behind for `RATE_WINDOW` and have lost packets in that
   time. Loss alone indicates a bad path, and being behind alone a busy subscriber; gossip helps with neither.

The ingress throttle (hub/gossip/throttle.py) queues the events and acts on the result.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["FAST_STREAM_RATE", "HEADROOM_BYTES", "LOSS_WINDOW", "ConnectionReading", "UplinkEstimator"]

HEADROOM_BYTES: Final = 16_384
"""Bytes that the hub may queue for each subscriber beyond what its connection is known to carry: about QUIC's initial
window."""
RATE_WINDOW: Final = 0.25
"""Seconds over which a connection's send rate is averaged. It is longer than a round trip."""
LOSS_WINDOW: Final = 2.0
"""Seconds within which the hub's outgoing link is expected to lose packets if it is saturated, even if it has a long
queue. Earlier losses are ignored."""
FAST_STREAM_RATE: Final = 2_000_000.0
"""The bytes a second to each subscriber above which the hub never treats its outgoing link as saturated, since gossip
would be no faster."""
IDLE_TIME: Final = 1.0
"""Seconds without an update of a topic's bandwidth estimate, and so almost without events, after which new events may
be the start of a burst."""
PACING_INTERVAL: Final = 0.025
"""Seconds' worth of traffic that the hub may send in one burst while it rate-limits a topic."""
MIN_TOPIC_SHARE: Final = 0.05
"""The fraction of the traffic on the hub's saturated outgoing link that a topic must have to count as the cause."""


class ConnectionReading(NamedTuple):
    """A snapshot of one connection: total bytes sent, total packets lost, and bytes that QUIC has not accepted yet."""

    sent: int
    lost: int
    queued: int


@dataclass(slots=True)
class _SampledConnection:
    """The state of one subscriber's connection that is sampled to estimate the hub's outgoing bandwidth.

    ``first`` is the reading when the streams fell behind, ``unsent`` is a lower bound on the topic's unsent bytes, and
    ``carried`` is the bytes of all topics sent in the last `RATE_WINDOW`.
    """

    first: ConnectionReading
    last: ConnectionReading
    unsent: int = 0
    carried: float = 0.0

    @property
    def has_loss(self) -> bool:
        return self.last.lost > self.first.lost

    @property
    def capacity(self) -> float:
        """The bytes that the hub may queue on this subscriber's connection now.

        After packet loss that is little, since swarm invitations would queue behind them.
        """
        return self.carried / (8 if self.has_loss else 1) - self.unsent


class UplinkEstimator:
    """Estimates how fast the hub can send one topic to its subscribers, and detects that its outgoing link is
    saturated. Byte counts are per subscriber."""

    def __init__(self) -> None:
        self._sampled: dict[int, _SampledConnection] = {}
        self._updated_at = self._behind_since = -math.inf
        self._queued_bytes = 0
        self._tokens, self._paced_at = 0.0, -math.inf
        self.busy_since = -math.inf
        """The time at which the topic's current burst began: the first update after an idle period of `IDLE_TIME`."""
        self.ring_index = 0
        """The end of the topic's event log, as an index, when the bandwidth estimate was last updated. The caller
        maintains it."""

    @property
    def capacity(self) -> int:
        """The bytes of the topic that the hub may queue for each subscriber now."""
        capacities = sorted(connection.capacity for connection in self._sampled.values()) or [0.0]
        return HEADROOM_BYTES + round(capacities[len(capacities) // 2])

    @property
    def rate(self) -> float:
        """The recent send rate of the sampled connections, in bytes a second on average."""
        return (
            sum(connection.carried for connection in self._sampled.values()) / max(len(self._sampled), 1) / RATE_WINDOW
        )

    def update(self, readings: Mapping[int, ConnectionReading], queued_bytes: int, now: float) -> bool:
        """Add new readings of the sampled subscriber connections, and return whether the hub's outgoing link is
        saturated.

        Args:
            queued_bytes: The bytes that each stream was given since the last update.
        """
        if now - self._updated_at > IDLE_TIME:
            self.busy_since = now
        windows, self._updated_at = (now - self._updated_at) / RATE_WINDOW, now
        known = self._sampled
        self._sampled = {
            peer: known.get(peer) or _SampledConnection(reading, reading) for peer, reading in readings.items()
        }
        for peer in readings.keys() & known.keys():
            connection, sent = known[peer], readings[peer].sent - known[peer].last.sent
            connection.unsent = max(0, connection.unsent + queued_bytes - sent)
            connection.carried = connection.carried * math.exp(-windows) + sent / max(windows, 1.0)
            connection.last = readings[peer]
        self._queued_bytes += queued_bytes
        self._tokens -= queued_bytes if known else 0
        return self._is_saturated(now)

    def pace(self, rate: float, now: float) -> int:
        """Return the bytes that the hub may queue for each subscriber now, under a rate limit of ``rate`` bytes a
        second. Call `update` first."""
        self._tokens = min(self._tokens + (now - self._paced_at) * rate, PACING_INTERVAL * rate)
        self._paced_at = now
        return math.ceil(self._tokens)

    def _is_saturated(self, now: float) -> bool:
        sampled = self._sampled.values()
        behind = [
            connection for connection in sampled if 2 * (connection.unsent + connection.last.queued) > HEADROOM_BYTES
        ]
        if not behind or 2 * len(behind) < len(sampled):
            self._behind_since = -math.inf
            return False
        if now - self._behind_since > LOSS_WINDOW:
            self._behind_since, self._queued_bytes = now, 0
            for connection in sampled:
                connection.first = connection.last
        lossy = sum(connection.has_loss for connection in behind)
        sent = sum(connection.last.sent - connection.first.sent for connection in sampled) / len(sampled)
        seconds = now - self._behind_since
        saturated = seconds >= RATE_WINDOW and 2 * lossy >= len(sampled) and sent < FAST_STREAM_RATE * seconds
        return saturated and self._queued_bytes >= MIN_TOPIC_SHARE * sent
