"""Learns the bandwidth of the hub's outgoing link (its *uplink*) from the bytes that peers acknowledge.

Three observations contribute:

1. Any traffic shows what the uplink carries at least (`Uplink`). That holds until it is disproved.
2. A burst that is sent to ever more subscribers shows where the rate stops growing (`Ramp`). The uplink is then *full*.
3. Streams that stay behind and lose packets show the same, and correct an estimate that is too high (`StreamWatch`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from broker.protocol.gossip.policy import MEASUREMENT_LIFETIME, MIN_UPLINK

__all__ = ["FIRST_MEMBERS", "GROWTH", "HEADROOM_BYTES", "ConnectionReading", "Ramp", "StreamWatch", "Uplink"]

HEADROOM_BYTES: Final = 16_384
"""Bytes that the hub may queue for a subscriber beyond what its connection is known to carry: about QUIC's initial
window."""
MIN_INTERVAL: Final = 0.1
"""The least seconds over which the uplink's rate is measured. Acknowledgements arrive in bunches."""
GROWTH: Final = 1.25
"""The factor by which a rate must exceed another to count as higher."""
FIRST_MEMBERS: Final = 3
"""A `Ramp` starts with this many subscribers or up to twice as many, unless that leaves too few doublings."""
MIN_DOUBLINGS: Final = 2
"""The fewest times that a `Ramp` can double its members. The first time, QUIC's slow start raises the rate anyway."""
FIRST_WINDOW: Final = 8 * HEADROOM_BYTES
"""The bytes that a `Ramp` may have unacknowledged, beyond one stage at the known rate."""
WIDENING: Final = 3
"""The factor by which a `Ramp` enlarges a window that has proved too small. It then holds about a second of traffic."""
MAX_STAGES: Final = 12
"""The most stages of a `Ramp`, after which it has no result."""
MIN_QUEUE: Final = 0.02
"""The least seconds by which a round trip must grow to show a queue."""
RATE_WINDOW: Final = 0.25
"""Seconds over which a connection's rate is averaged. It is longer than a round trip."""
LOSS_WINDOW: Final = 2.0
"""Seconds within which a full uplink loses packets, even if it has a long queue. Earlier losses are ignored."""


class Uplink:
    """The estimate of the uplink's bandwidth, in bytes a second. A ``configured`` one is never exceeded."""

    def __init__(self, configured: float | None) -> None:
        self._configured = configured
        self._carried = MIN_UPLINK
        self._full_until = -math.inf
        self._was_full = False
        self._total = 0
        self._read_at = -math.inf
        self.rate = 0.0
        """What the uplink carried in the last interval."""

    def is_full(self, now: float) -> bool:
        """Return whether the uplink has recently been found to carry no more than its `bandwidth`."""
        return now < self._full_until

    def is_known(self, now: float) -> bool:
        """Return whether the `bandwidth` is more than a lower bound."""
        return self.is_full(now) or self._configured is not None

    def is_outdated(self, now: float) -> bool:
        """Return whether the last measurement of a full uplink has expired, or has been exceeded."""
        return self._was_full and not self.is_known(now)

    def bandwidth(self, now: float) -> float:
        if self._configured is None:
            return self._carried
        return min(self._carried, self._configured) if self.is_full(now) else self._configured

    def is_busy(self, now: float) -> bool:
        """Return whether more than half of the `bandwidth` is in use."""
        return 2 * self.rate > self.bandwidth(now)

    def source(self, now: float) -> Literal["configured", "measured", "at_least"]:
        """Return where the `bandwidth` comes from."""
        if self.bandwidth(now) == self._configured:
            return "configured"
        return "measured" if self.is_full(now) else "at_least"

    def observe(self, acknowledged: int, now: float) -> None:
        """Note the total bytes that distant peers have acknowledged. A rate counts if two intervals have had it."""
        if now >= self._read_at + MIN_INTERVAL:
            before = self.rate
            self.rate = (acknowledged - self._total) / (now - self._read_at)
            self._total = acknowledged
            self._read_at = now
            # On an uplink that is known to be full, a slightly higher rate is taken for a bunch of acknowledgements.
            if not self.is_full(now) or min(before, self.rate) > GROWTH**2 * self._carried:
                self.on_carried(min(before, self.rate))

    def on_carried(self, rate: float) -> None:
        """Note that the uplink has carried a rate."""
        if rate > GROWTH**2 * self._carried:
            self._full_until = -math.inf
        self._carried = max(self._carried, rate)

    def on_full(self, rate: float, now: float) -> None:
        """Note that the uplink carries no more than a rate."""
        self._carried = max(rate, MIN_UPLINK)
        self._full_until = now + MEASUREMENT_LIFETIME
        self._was_full = True


class Ramp:
    """Measures the uplink with a burst, which the caller sends to its nearest ``members`` within a ``window``.

    The members double with each stage of two round trips. If the rate then stops growing, the uplink is full. That
    takes a second stage unless packets queue or are lost, since new members start slowly. If the rate grows until all
    are served, the limit is in the subscribers' own lines, which gossip cannot widen. A rate that stops growing while
    nothing queues shows only that the window is too small, until that has been widened and serves most members.
    """

    def __init__(self, uplink: Uplink, subscribers: int, round_trip: float, acknowledged: int, now: float) -> None:
        self._uplink = uplink
        self._subscribers = subscribers
        self._stage = max(2 * round_trip, MIN_INTERVAL)
        self._halvings = max(int(math.log2(subscribers / FIRST_MEMBERS)), MIN_DOUBLINGS)
        self._began = now
        self._total = acknowledged
        self._updated_at = now
        self._stages = 0
        self._best = 0.0
        self._was_starved = False
        self._has_doubled = False
        self.line_rate = 0.0
        """The most that the members have had on average. If all subscribers get less, their lines are not the limit."""
        self._lowest: dict[int, tuple[int, float]] = {}
        self._served: set[int] = set()
        self._acknowledged_before: dict[int, int] = {}
        self._is_congested = self._is_flat = False
        self._has_been_congested = False
        self._widening = 1
        self._has_loss = False
        self.has_slow_members = False
        """Whether most members' own uplinks may delay their acknowledgements. Only loss then shows a full uplink."""

    @property
    def members(self) -> int:
        return math.ceil(self._subscribers / (1 << self._halvings))

    def window(self, now: float) -> float:
        """Return the bytes that the members together may have unacknowledged.

        That lets the rate double. More would overflow the uplink's queue just when a swarm takes the burst over.
        """
        rate = self._best or min(self._uplink.bandwidth(now), 10 * FIRST_WINDOW)
        return self._widening * (FIRST_WINDOW + self._stage * rate)

    def observe(self, readings: Mapping[int, ConnectionReading]) -> None:
        """Note the members' connections. They are congested if a third of the busy ones lose packets or queue."""
        affected = []
        for peer, reading in readings.items():
            lost, round_trip = self._lowest.get(peer, (reading.lost, math.inf))
            self._lowest[peer] = lost, min(round_trip, reading.round_trip)
            if reading.unacknowledged:
                self._served.add(peer)
                self._has_loss |= reading.lost > lost
                affected.append(reading.lost > lost or reading.round_trip > round_trip + MIN_QUEUE)
        self._is_congested = 3 * sum(affected) >= max(len(affected), 1)
        self._has_been_congested |= self._is_congested

    def headroom(self, readings: Mapping[int, ConnectionReading]) -> int:
        """Return the bytes that may be added for members which share a line. That doubles with each round trip.

        A slow line would otherwise be full just when its members must link.
        """
        headroom = HEADROOM_BYTES
        for peer, reading in readings.items():
            before = self._acknowledged_before.setdefault(peer, reading.acknowledged)
            headroom += reading.acknowledged - before - reading.unacknowledged
        return headroom

    def on_starved(self) -> None:
        """Note that the members have been sent everything, and the window has room for more."""
        self._halvings = max(self._halvings - 1, 0)
        self._was_starved = True

    def update(self, acknowledged: int, now: float) -> Literal["full", "lines", "unknown"] | None:
        """Note the total bytes that distant peers have acknowledged, and return the result once there is one."""
        has_paused = now > self._updated_at + self._stage / 2
        self._updated_at = now
        self._was_starved |= has_paused  # the hub was busy with something else
        if now < self._began + self._stage:
            return None
        rate = (acknowledged - self._total) / (now - self._began)
        if self._stages:
            self.line_rate = max(self.line_rate, rate / self.members)
        else:
            rate = min(rate, FIRST_WINDOW / self._stage)  # the rest was sent earlier
        self._uplink.on_carried(rate)
        result = self._judge_stage(rate, now)
        self._stages += 1
        self._began = now
        self._total = acknowledged
        self._was_starved = False
        if result is not None:
            return result
        self._has_doubled = self._halvings > 0
        self._halvings = max(self._halvings - 1, 0)
        return "unknown" if self._stages >= MAX_STAGES else None

    def _judge_stage(self, rate: float, now: float) -> Literal["full", "lines"] | None:
        """Compare the rate of the stage that has ended with the best before it, and return what that proves."""
        is_comparable = self._stages > 0 and not self._was_starved
        if self._stages == 1 and GROWTH * rate < self._best:  # the first stage included other subscribers' bytes
            self._best = 0.0
            is_comparable = False
        has_grown = rate > GROWTH * self._best
        self._best = max(self._best, rate)
        was_flat = self._is_flat
        self._is_flat = is_comparable and not has_grown and self._best > 0
        if self._is_flat:
            serves_few = 2 * len(self._served) < self.members  # the window has room for only a few large events
            if not self._has_been_congested and (serves_few or self._widening == 1):
                self._widening = WIDENING
            elif was_flat or self._is_congested:  # new members start slowly, so one flat stage alone proves nothing
                if self.has_slow_members and not self._has_loss:
                    return "lines"
                bandwidth = max((self._best + rate) / 2, self._best / GROWTH)
                self._uplink.on_full(bandwidth, now)
                return "full"
        elif is_comparable and has_grown:
            # A large event goes to few members at once, whose slow start also looks like growth.
            serves_most = not self._halvings and 2 * len(self._served) > self._subscribers
            if serves_most and (self._has_doubled or was_flat):
                return "lines"
        return None


class ConnectionReading(NamedTuple):
    """A snapshot of one connection: its totals of acknowledged bytes and of lost packets, and its present state."""

    acknowledged: int
    lost: int
    unacknowledged: int
    round_trip: float = 0.0


@dataclass(slots=True)
class _Connection:
    """A connection's reading when the streams fell behind, its last one, and the bytes of the last `RATE_WINDOW`."""

    first: ConnectionReading
    last: ConnectionReading
    carried: float = 0.0

    @property
    def unsent(self) -> float:
        return max(self.last.unacknowledged - self.carried * self.last.round_trip / RATE_WINDOW, 0.0)

    @property
    def has_loss(self) -> bool:
        return self.last.lost > self.first.lost

    @property
    def capacity(self) -> float:
        """The bytes that may be queued now. After a loss that is little, since invitations would queue behind them."""
        return self.carried / (8 if self.has_loss else 1) - self.unsent


class StreamWatch:
    """Follows a sample of one topic's streams. Byte counts are for one subscriber.

    The streams are saturated when half of them have been behind for `RATE_WINDOW` and have lost packets in that time.
    Loss alone indicates a bad path, and being behind alone a busy subscriber; gossip helps with neither.
    """

    def __init__(self) -> None:
        self._sampled: dict[int, _Connection] = {}
        self._updated_at = self._behind_since = -math.inf
        self._given = 0

    @property
    def is_behind(self) -> bool:
        return self._behind_since > -math.inf

    @property
    def capacity(self) -> int:
        """The bytes that the streams may be given now, which double with each round trip while they keep up.

        The median connection decides. The fastest would mislead, since it gets the share of four.
        """
        capacities = sorted(connection.capacity for connection in self._sampled.values()) or [0.0]
        return HEADROOM_BYTES + round(capacities[len(capacities) // 2]) - self._given

    def on_given(self, size: int) -> None:
        """Note bytes that each stream is given, and that the next readings will show."""
        self._given += size

    def update(self, readings: Mapping[int, ConnectionReading], now: float) -> float | None:
        """Add new readings, and return the streams' average rate if they are saturated."""
        windows = (now - self._updated_at) / RATE_WINDOW
        self._updated_at = now
        known = self._sampled
        self._sampled = {peer: known.get(peer) or _Connection(one, one) for peer, one in readings.items()}
        for peer, connection in self._sampled.items():
            acknowledged = readings[peer].acknowledged - connection.last.acknowledged
            connection.carried = connection.carried * math.exp(-windows) + acknowledged / max(windows, 1.0)
            connection.last = readings[peer]
        self._given = 0
        sampled = self._sampled.values()
        behind = [connection for connection in sampled if 2 * connection.unsent > HEADROOM_BYTES]
        if not behind or 2 * len(behind) < len(sampled):
            self._behind_since = -math.inf
            return None
        if now - self._behind_since > LOSS_WINDOW:
            self._behind_since = now
            for connection in sampled:
                connection.first = connection.last
        carried = sum(one.last.acknowledged - one.first.acknowledged for one in sampled) / len(sampled)
        seconds = now - self._behind_since
        lossy = sum(connection.has_loss for connection in behind)
        is_saturated = seconds >= RATE_WINDOW and 2 * lossy >= len(sampled)
        return carried / seconds if is_saturated else None
