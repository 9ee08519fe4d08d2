"""Whose events a topic's ring has had, and how far each came: to refuse doubles, and to tell others what they missed.

A *source* is one (author, epoch). The newest `MAX_AUTHORS` are *current*: every subscriber is told of them. Of the
others those that have events in the ring are known as long as they have, and the newest `MAX_SILENT` of the rest.
Not here: the events (entries.py), and who reads them (ring.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final, NamedTuple

from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.positions import RingSince, received_up_to

__all__ = ["MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "SequenceTable", "SequenceTableLimits"]

MAX_CURRENT_SEQUENCES: Final = 1_024
"""About 1 KB each. Those without an event in the ring go first."""
MAX_IDLE_SEQUENCES: Final = 4_096
"""For who comes back and has less of them. Beyond it they are forgotten, and who may have missed them is told so."""

EVICTION_BATCH: Final = 64
"""So many are forgotten together: who has to be told of it hears one word of them all."""

Key = tuple[str, str]


class SequenceTableLimits(NamedTuple):
    current: int
    idle: int
    eviction_batch: int


class SequenceTable:
    """``current``, by author and epoch, is in the order in which they were first heard.

    ``begun`` are those that begin above 1 and ``gone`` those that were forgotten: subscribers have to be told of both,
    and whoever does so empties them. ``forgot`` is the place of the newest event of all that were forgotten."""

    __slots__ = (
        "_buffered",
        "_idle",
        "current",
        "evicted",
        "evicted_count",
        "late_starts",
        "limits",
        "newest_evicted_index",
    )

    def __init__(self, limits: SequenceTableLimits | None = None) -> None:
        self.limits = limits or SequenceTableLimits(MAX_CURRENT_SEQUENCES, MAX_IDLE_SEQUENCES, EVICTION_BATCH)
        self.current: dict[Key, RingSequence] = {}
        self._buffered: dict[Key, RingSequence] = {}
        """With events in the ring."""
        self._idle: dict[Key, RingSequence] = {}
        """Without."""
        self.late_starts: list[RingSequence] = []
        self.evicted: list[RingSequence] = []
        self.newest_evicted_index, self.evicted_count = -1, 0

    def get(self, author: str, epoch: str) -> RingSequence | None:
        key = author, epoch
        return self.current.get(key) or self._buffered.get(key) or self._idle.get(key)

    def admit(self, author: str, epoch: str, seq: int) -> RingSequence:
        """Of one that is not current comes an event, or the first one, ``seq``."""
        if len(self.current) >= self.limits.current:
            key = next((key for key, one in self.current.items() if not one.indexes), next(iter(self.current)))
            self._demote(key, self.current.pop(key))
        key = author, epoch
        source = self._buffered.pop(key, None) or self._idle.pop(key, None)
        if source is None:
            source = RingSequence(author, epoch, seq)
            if seq > 1:
                self.late_starts.append(source)
        self.current[key] = source
        return source

    def on_emptied(self, source: RingSequence) -> None:
        """Its last event has left the ring."""
        key = source.publisher, source.epoch
        if self._buffered.pop(key, None) is not None:
            self._demote(key, source)

    def _demote(self, key: Key, source: RingSequence) -> None:
        if source.indexes:
            self._buffered[key] = source
            return
        self._idle[key] = source
        if len(self._idle) < self.limits.idle + self.limits.eviction_batch:
            return
        for oldest in list(islice(self._idle, self.limits.eviction_batch)):
            gone = self._idle.pop(oldest)
            self.evicted.append(gone)
            self.newest_evicted_index = max(self.newest_evicted_index, gone.last_evicted_index)
        self.evicted_count += self.limits.eviction_batch

    def all(self) -> list[RingSequence]:
        return [*self._idle.values(), *self._buffered.values(), *self.current.values()]

    def received_up_to(self, since: RingSince, *, durable: bool = False) -> dict[RingSequence, int]:
        """Up to which number a seeker has each. Positions that do not name a silent one say nothing of it: it may have
        been silent before the seeker ever subscribed, and then it was not told of it. Of a ``kept`` topic its events
        are still to be had, so in doubt they are due."""
        sources = self.all()
        if isinstance(since, Mapping) and not durable:
            named = {(author, epoch) for author, (epoch, _) in since.items()}
            sources = [one for one in sources if (key := (one.publisher, one.epoch)) in named or key not in self._idle]
        return received_up_to(since, sources)
