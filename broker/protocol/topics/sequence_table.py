"""The hub's record of the sequences in one topic, used to reject duplicates and to tell subscribers what they missed.

A sequence is the events of one publisher in one epoch. The `MAX_CURRENT_SEQUENCES` most recently added ones are
*current*, and every subscriber is told about them. Any other sequence is remembered while it has events in the ring.
After that it is *idle*, and only the newest `MAX_IDLE_SEQUENCES` idle ones are remembered.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final, NamedTuple

from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.positions import RingSince, received_up_to

__all__ = ["MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "SequenceTable", "SequenceTableLimits"]

MAX_CURRENT_SEQUENCES: Final = 1_024
"""The number of current sequences per topic, about 1 KB each. Those without an event in the ring are demoted first."""
MAX_IDLE_SEQUENCES: Final = 4_096
"""The number of sequences per topic that are remembered, for returning subscribers, without events in the ring.

Older ones are evicted, and a subscriber that may have missed their events is told that the history is unknown.
"""

EVICTION_BATCH: Final = 64
"""The number of idle sequences that are evicted together, so that subscribers get one notification for all of them."""

Key = tuple[str, str]


class SequenceTableLimits(NamedTuple):
    """The size limits of a `SequenceTable`, in sequences. Tests use smaller ones than the defaults."""

    current: int
    idle: int
    eviction_batch: int


class SequenceTable:
    """The sequences (one publisher in one epoch) that the hub remembers for one topic.

    Attributes:
        current: The current sequences by (publisher, epoch), in the order in which they became current.
        late_starts: New sequences that start above 1. The caller tells the subscribers, and empties the list.
        evicted: Sequences that were evicted. The caller tells the subscribers, and empties the list.
        newest_evicted_index: The topic index of the newest event of any evicted sequence, or -1.
        evicted_count: The number of sequences evicted so far.
    """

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
        """The sequences that are no longer current but still have events in the ring."""
        self._idle: dict[Key, RingSequence] = {}
        """The sequences that are no longer current and have no events in the ring, oldest first."""
        self.late_starts: list[RingSequence] = []
        self.evicted: list[RingSequence] = []
        self.newest_evicted_index, self.evicted_count = -1, 0

    def get(self, publisher: str, epoch: str) -> RingSequence | None:
        key = publisher, epoch
        return self.current.get(key) or self._buffered.get(key) or self._idle.get(key)

    def admit(self, publisher: str, epoch: str, seq: int) -> RingSequence:
        """Make a sequence current because its event ``seq`` has arrived, creating its record if there is none."""
        if len(self.current) >= self.limits.current:
            key = next(
                (key for key, sequence in self.current.items() if not sequence.indexes), next(iter(self.current))
            )
            self._demote(key, self.current.pop(key))
        key = publisher, epoch
        sequence = self._buffered.pop(key, None) or self._idle.pop(key, None)
        if sequence is None:
            sequence = RingSequence(publisher, epoch, seq)
            if seq > 1:
                self.late_starts.append(sequence)
        self.current[key] = sequence
        return sequence

    def on_emptied(self, sequence: RingSequence) -> None:
        """Mark a sequence that is not current as idle, now that its last event has left the ring."""
        key = sequence.publisher, sequence.epoch
        if self._buffered.pop(key, None) is not None:
            self._demote(key, sequence)

    def _demote(self, key: Key, sequence: RingSequence) -> None:
        """File a sequence that is not current as buffered or idle, and evict the oldest idle ones if there are too
        many."""
        if sequence.indexes:
            self._buffered[key] = sequence
            return
        self._idle[key] = sequence
        if len(self._idle) < self.limits.idle + self.limits.eviction_batch:
            return
        for oldest in list(islice(self._idle, self.limits.eviction_batch)):
            evicted = self._idle.pop(oldest)
            self.evicted.append(evicted)
            self.newest_evicted_index = max(self.newest_evicted_index, evicted.last_evicted_index)
        self.evicted_count += self.limits.eviction_batch

    def all(self) -> list[RingSequence]:
        """Return all remembered sequences: the idle ones, then the buffered ones, then the current ones."""
        return [*self._idle.values(), *self._buffered.values(), *self.current.values()]

    def received_up_to(self, since: RingSince, *, durable: bool = False) -> dict[RingSequence, int]:
        """Return, for each sequence, the number up to which a subscriber that resumes from ``since`` has its events.

        An idle sequence that the positions do not name is left out: it may have been idle before the subscriber first
        subscribed, in which case the subscriber was never told of it. In a ``durable`` topic its events are still
        available, so in doubt they are sent.
        """
        sequences = self.all()
        if isinstance(since, Mapping) and not durable:
            named = {(publisher, epoch) for publisher, (epoch, _) in since.items()}
            sequences = [
                sequence
                for sequence in sequences
                if (key := (sequence.publisher, sequence.epoch)) in named or key not in self._idle
            ]
        return received_up_to(since, sequences)
