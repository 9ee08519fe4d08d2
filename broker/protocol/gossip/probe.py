"""Measures what streams would achieve, before a topic leaves a swarm that seems too slow.

A slow swarm does not show how wide the hub's uplink is. So a part of its members is served by stream for a moment, and
their best combined rate is a lower bound of the uplink. Streams are better if that rate, shared by all subscribers,
clearly exceeds the swarm's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["StreamProbe"]

SAMPLE_STRIDE: Final = 4
"""One member in so many is moved to the stream."""
INTERVAL: Final = 0.5
SAMPLES: Final = 4
"""Seconds between readings, and their number: the members subscribe again, and their connections start slowly."""
MARGIN: Final = 1.5
"""How many times as fast streams must be. The swarm's rate includes its slow start."""


class StreamProbe:
    """One measurement, among ``members`` to which gossip delivers ``gossip_rate`` bytes a second."""

    def __init__(self, members: Sequence[int], gossip_rate: float, now: float) -> None:
        self.peers = list(members[::SAMPLE_STRIDE])
        """The members that are served by stream."""
        self.gossip_rate = gossip_rate
        self.uplink = 0.0
        """The most bytes a second that they have received together."""
        self.due = now
        """When the next reading is due."""
        self._members, self._samples_left = len(members), SAMPLES
        self._last: tuple[int, float] | None = None

    @property
    def streams_are_faster(self) -> bool:
        return self.uplink > MARGIN * self.gossip_rate * self._members

    def add_reading(self, delivered: int, now: float) -> bool:
        """Takes the bytes that `peers` have received so far. Returns whether the measurement is over."""
        if self._last is not None:
            self.uplink = max(self.uplink, (delivered - self._last[0]) / (now - self._last[1]))
            self._samples_left -= 1
        self._last, self.due = (delivered, now), now + INTERVAL
        return self.streams_are_faster or not self._samples_left
