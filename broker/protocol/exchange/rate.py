"""A token bucket that limits the bytes of a file's transfer."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

PACKET_OVERHEAD: Final = 1.05
"""The bytes on the wire for each byte of a frame, with the headers of QUIC, UDP and IP."""
BURST_SECONDS: Final = 0.5
"""The time for which unused bytes are saved up."""


class RateLimit:
    """Allows ``rate`` bytes a second, which may be infinite. Bytes beyond the credit are paid back by waiting."""

    def __init__(self, rate: float, now: Callable[[], float]) -> None:
        self.rate = rate
        self._now = now
        self._spent_until = now()
        """The time up to which the allowed bytes have been used."""

    def credit(self) -> float:
        """Return the bytes that may pass now, which are negative after too many have."""
        if self.rate == math.inf:
            return math.inf
        return self.rate * min(self._now() - self._spent_until, BURST_SECONDS)

    def spend(self, size: int) -> None:
        self._spent_until = max(self._spent_until, self._now() - BURST_SECONDS) + size / self.rate


class RateLimits(NamedTuple):
    """A receiver's limit in each direction."""

    down: RateLimit
    up: RateLimit
