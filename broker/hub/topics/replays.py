"""Remembers which history subscribers have asked to have replayed with ``since="start"``.

They asked for whichever of those events the hub still has, so the metrics do not count the others as lost. No delivery
or verdict depends on this record.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Final

from broker.protocol.topics.cursor import RingSequence

__all__ = ["MAX_REMEMBERED", "Replays"]

MAX_REMEMBERED: Final = 100_000
"""Maximum number of replays and their sequences that a hub remembers, over all subscribers and topics: about 25 MB.

The oldest replays are forgotten first. Missing history is reported at the start of a replay, so they rarely matter.
"""

_Newest = Mapping[tuple[str, str], int]


class Replays:
    """The newest sequence number of each (publisher, epoch) at the start of each replay, by connection and topic."""

    def __init__(self) -> None:
        self._replays: OrderedDict[tuple[int, str], _Newest] = OrderedDict()
        self._topics: dict[int, set[str]] = {}
        self._size = 0

    def add(self, peer: int, topic: str, sequences: Iterable[RingSequence]) -> None:
        """Record that a connection starts to replay a topic that has these sequences."""
        self._forget(peer, topic)
        newest = {(one.publisher, one.epoch): one.newest for one in sequences}
        self._size += 1 + len(newest)
        while self._size > MAX_REMEMBERED and self._replays:
            self._forget(*next(iter(self._replays)))
        self._replays[peer, topic] = newest
        self._topics.setdefault(peer, set()).add(topic)

    def newest(self, peer: int, topic: str) -> _Newest:
        """Return how far each sequence went when a connection last replayed a topic; nothing if that is not known."""
        return self._replays.get((peer, topic), {})

    def remove(self, peer: int) -> None:
        """Forget the replays of a connection that has closed."""
        for topic in list(self._topics.get(peer, ())):
            self._forget(peer, topic)
        self._topics.pop(peer, None)

    def _forget(self, peer: int, topic: str) -> None:
        if (newest := self._replays.pop((peer, topic), None)) is not None:
            self._size -= 1 + len(newest)
            self._topics[peer].remove(topic)
