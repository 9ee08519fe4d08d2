"""Measures what streams would achieve, before a topic leaves a swarm that seems too slow.

A slow swarm does not reveal the bandwidth of the hub's uplink. Some of its members are therefore served by stream for a
moment, and their best combined rate is a lower bound on that bandwidth. Streams are better if that rate, shared by all
subscribers, clearly exceeds the swarm's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["StreamProbe"]

SAMPLE_STRIDE: Final = 4
"""One in this many swarm members is moved to the stream for a measurement."""
INTERVAL: Final = 0.5
"""Seconds between the readings of a stream measurement."""
SAMPLES: Final = 4
"""The number of readings in a stream measurement. Several are needed because the members must resubscribe and their
connections start slowly."""
MARGIN: Final = 1.5
"""The factor by which streams must be faster than gossip to replace it. It allows for the swarm's slow start."""


class StreamProbe:
    """Measures stream throughput to a sample of a swarm's ``members``, to compare it with ``gossip_rate`` (bytes a
    second)."""

    def __init__(self, members: Sequence[int], gossip_rate: float, now: float) -> None:
        self.peers = list(members[::SAMPLE_STRIDE])
        """The members that are served by stream during the measurement."""
        self.gossip_rate = gossip_rate
        self.uplink = 0.0
        """The highest combined rate that the sampled members have received, in bytes a second."""
        self.due = now
        """The time of the next reading."""
        self._members, self._samples_left = len(members), SAMPLES
        self._last: tuple[int, float] | None = None

    @property
    def streams_are_faster(self) -> bool:
        return self.uplink > MARGIN * self.gossip_rate * self._members

    def add_reading(self, delivered: int, now: float) -> bool:
        """Record the total bytes that `peers` have received so far, and return whether the measurement is complete."""
        if self._last is not None:
            self.uplink = max(self.uplink, (delivered - self._last[0]) / (now - self._last[1]))
            self._samples_left -= 1
        self._last, self.due = (delivered, now), now + INTERVAL
        return self.streams_are_faster or not self._samples_left
