"""Measures how fast the hub could deliver a topic by stream, before it abandons a gossip swarm that seems too slow.

A slow swarm does not reveal the bandwidth of the hub's uplink. Some of its members are therefore served by stream for a
moment, and their best combined rate is a lower bound on that bandwidth. Streams are better if that rate, shared by all
subscribers, clearly exceeds the swarm's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["StreamProbe"]

SAMPLE_STRIDE: Final = 4
"""One in this many gossip swarm members is served directly by the hub for a moment, to measure whether streams would be
faster."""
INTERVAL: Final = 0.25
"""Seconds between throughput readings while the hub tests whether streams would be faster than gossip."""
SAMPLES: Final = 8
"""The number of throughput readings with which the hub tests whether streams would be faster than gossip.

Several are needed because the members must resubscribe and their connections start slowly.
"""
MARGIN: Final = 1.5
"""The factor by which the hub's streams must be faster than gossip for a topic to return to them. It allows for the
swarm's slow start."""


class StreamProbe:
    """Measures the hub's stream throughput to a sample of a gossip swarm's ``members``, to compare it with
    ``gossip_rate`` (bytes a second)."""

    def __init__(self, members: Sequence[int], gossip_rate: float, now: float) -> None:
        self.peers = list(members[::SAMPLE_STRIDE])
        """The gossip swarm members that the hub temporarily serves by stream, to measure its throughput."""
        self.gossip_rate = gossip_rate
        self.uplink = 0.0
        """The hub's measured bandwidth, in bytes a second: the highest combined rate at which the sampled subscribers
        have received."""
        self.due = now
        """The time of the next reading of the hub's stream throughput."""
        self._members, self._samples_left = len(members), SAMPLES
        self._last: tuple[int, float] | None = None

    @property
    def streams_are_faster(self) -> bool:
        return self.uplink > MARGIN * self.gossip_rate * self._members

    def add_reading(self, delivered: int, now: float) -> bool:
        """Record the total bytes that the sampled subscribers (`peers`) have received so far, and return whether the
        throughput measurement is complete."""
        if self._last is not None:
            self.uplink = max(self.uplink, (delivered - self._last[0]) / (now - self._last[1]))
            self._samples_left -= 1
        self._last, self.due = (delivered, now), now + INTERVAL
        return self.streams_are_faster or not self._samples_left
