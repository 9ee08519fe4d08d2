"""Remembers the topics that gossip has not helped, and for how long each stays on streams.

Every attempt that fails delays a burst by several seconds. A fleet that was too slow usually stays so, and so the time
until the next attempt grows.
"""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = ["FailedMoves"]

BACKOFF: Final = (300.0, 3_600.0, 86_400.0)
"""Seconds that a topic stays on streams after its first, second and later failed moves to gossip."""
MAX_TOPICS: Final = 10_000
"""The most topics whose failures are remembered. Beyond that, the one that failed longest ago is forgotten."""


class _Failure(NamedTuple):
    strikes: int
    until: float
    rate: float


class FailedMoves:
    """Remembers, by topic, the moves to gossip that turned out slower than streams, and when the next may be tried."""

    def __init__(self) -> None:
        self._topics: dict[str, _Failure] = {}

    def add(self, topic: str, rate: float, now: float) -> float:
        """Record that gossip delivered only ``rate`` bytes a second, and return the seconds until the next attempt.

        A topic that has not failed for the longest backoff since its last one ended starts again at the shortest."""
        last = self._topics.pop(topic, None)
        strikes = 0 if last is None or now > last.until + BACKOFF[-1] else min(last.strikes + 1, len(BACKOFF) - 1)
        if len(self._topics) >= MAX_TOPICS:
            del self._topics[next(iter(self._topics))]
        self._topics[topic] = _Failure(strikes, now + BACKOFF[strikes], rate)
        return BACKOFF[strikes]

    def rate(self, topic: str, now: float) -> float | None:
        """Return the bytes a second that gossip achieved in a topic's last failure, or None if it may try
        gossip again."""
        last = self._topics.get(topic)
        return last.rate if last is not None and now < last.until else None
