"""Remembers the topics for which gossip was slower than the hub's own streams, and how long each waits to try gossip
again.

Every attempt that fails delays a burst by several seconds. A fleet that was too slow usually stays so, and so the time
until the next attempt grows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from broker.protocol.gossip.policy import BACKOFF

__all__ = ["FailedMoves"]

MAX_TOPICS: Final = 10_000
"""The most topics for which the hub remembers that gossip was too slow. Beyond that, the one that failed longest ago is
forgotten."""


class _Failure(NamedTuple):
    strikes: int
    until: float
    rate: float


class FailedMoves:
    """Remembers the topics for which gossip turned out slower than the hub's streams, and when each may try gossip
    again."""

    def __init__(self) -> None:
        self._topics: dict[str, _Failure] = {}
        self._latest: tuple[str, frozenset[int]] = "", frozenset()

    def add(self, topic: str, rate: float, now: float, members: Iterable[int] = ()) -> float:
        """Record that gossip delivered a topic at only ``rate`` bytes a second, and return the seconds until it may try
        gossip again.

        A topic that has not failed for the longest backoff since its last one ended starts again at the shortest.
        """
        last = self._topics.pop(topic, None)
        strikes = 0 if last is None or now > last.until + BACKOFF[-1] else min(last.strikes + 1, len(BACKOFF) - 1)
        if len(self._topics) >= MAX_TOPICS:
            del self._topics[next(iter(self._topics))]
        self._topics[topic] = _Failure(strikes, now + BACKOFF[strikes], rate)
        self._latest = topic, frozenset(members)
        return BACKOFF[strikes]

    def rate(self, topic: str, now: float, subscribers: Collection[int] = ()) -> float | None:
        """Return the bytes a second that gossip achieved when it last proved too slow for a topic, or None if it may
        try gossip again. The latest failure also counts for other topics if most ``subscribers`` took part in it."""
        latest, members = self._latest
        is_shared = 2 * len(members.intersection(subscribers)) > len(subscribers)
        failures = filter(None, map(self._topics.get, (topic, latest) if is_shared else (topic,)))
        return next((one.rate for one in failures if now < one.until), None)
