"""The hub's record of each publisher's sequence numbers in one topic, used to reject duplicates and to tell subscribers
what they missed.

A sequence is the events of one publisher in one epoch. The `MAX_CURRENT_SEQUENCES` most recently added ones are
*current*, and every subscriber is told about them. Any other sequence is remembered while it has events in the ring.
After that it is *idle*, and only the newest `MAX_IDLE_SEQUENCES` idle ones are remembered.

A current sequence is *active* from its latest event until the hub no longer expects it to continue, usually because its
publisher has departed. Only active ones need to be listed for a subscriber that wants no past events.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.positions import Origin, RingSince, received_up_to

__all__ = ["MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "Return", "SequenceTable", "SequenceTableLimits"]

MAX_CURRENT_SEQUENCES: Final = 1_024
"""The most publishers of one topic that the hub announces to every subscriber, at about 1 KB each.

These are called *current*, and a restarted publisher counts as a new one. At the limit, one without an event in the
ring buffer is displaced first.
"""
MAX_IDLE_SEQUENCES: Final = 4_096
"""The most inactive publishers of one topic that the hub remembers, in order to tell returning subscribers what they
missed.

Inactive (*idle*) means displaced by newer publishers and without events in the ring buffer. Each epoch counts
separately. Older ones are evicted, and a subscriber that may have missed their events is told that the hub cannot tell.
"""

EVICTION_BATCH: Final = 64
"""The number of a topic's idle publishers that the hub forgets at once, so that subscribers get one notification for
all of them."""

_NO_INDEXES: Final[deque[int]] = deque(maxlen=0)
"""The ``indexes`` that all inactive sequences without buffered events share, because an empty deque takes 600 bytes."""
_BY_INDEX: Final = itemgetter(0)

Key = tuple[str, str]


class SequenceTableLimits(NamedTuple):
    """The limits on how many publishers (counting each epoch) the hub remembers for one topic. Tests use smaller ones
    than the defaults."""

    current: int
    idle: int
    eviction_batch: int


class Return(NamedTuple):
    """A sequence that is about to continue, with its next number and its newest event's topic index at that time."""

    sequence: RingSequence
    next: int
    newest_index: int

    @classmethod
    def of(cls, sequence: RingSequence) -> Return:
        return cls(sequence, sequence.newest + 1, sequence.newest_index)


class SequenceTable:
    """A bounded table in which the hub remembers how far each publisher of one topic has numbered its events.

    A *sequence* is the numbered events of one run (epoch) of a publisher. The most recent sequences are *current*;
    older ones are evicted when there are too many.

    Attributes:
        current: The current sequences by (publisher, epoch), in the order in which they became current.
        active: Those of them that are expected to continue.
        returned: Sequences that continue after being inactive. The caller tells the subscribers, and empties the list.
        late_starts: New sequences that start above 1. The caller tells the subscribers, and empties the list.
        evicted: Sequences that were evicted. The caller tells the subscribers, and empties the list.
        newest_evicted_index: The topic index of the newest event of any evicted sequence, or -1.
        evicted_count: The number of sequences evicted so far because the table was full.
    """

    __slots__ = (
        "_buffered",
        "_idle",
        "_inactive",
        "_newest_evicted",
        "_newest_inactive",
        "_newest_inactive_index",
        "active",
        "current",
        "evicted",
        "evicted_count",
        "late_starts",
        "limits",
        "newest_evicted_index",
        "returned",
    )

    def __init__(self, limits: SequenceTableLimits | None = None) -> None:
        self.limits = limits or SequenceTableLimits(MAX_CURRENT_SEQUENCES, MAX_IDLE_SEQUENCES, EVICTION_BATCH)
        self.current: dict[Key, RingSequence] = {}
        self.active: dict[Key, RingSequence] = {}
        self._inactive: list[tuple[int, RingSequence]] = []
        """All other sequences, sorted by the topic index that their newest event had when they became inactive."""
        self._newest_inactive_index = -1
        """An upper bound on the topic indexes of the events of sequences that are not active."""
        self._newest_inactive: Key = "", ""
        """The sequence that has set that bound."""
        self.returned: list[Return] = []
        self._buffered: dict[Key, RingSequence] = {}
        """The records of the topic's older publishers that still have events in the ring buffer, but are no longer
        announced to every subscriber."""
        self._idle: dict[Key, RingSequence] = {}
        """The records of the topic's older publishers that have no events in the ring buffer and are no longer
        announced to every subscriber, oldest first."""
        self.late_starts: list[RingSequence] = []
        self.evicted: list[RingSequence] = []
        self._newest_evicted: RingSequence | None = None
        self.newest_evicted_index = -1
        self.evicted_count = 0

    def __len__(self) -> int:
        return len(self.current) + len(self._buffered) + len(self._idle)

    def get(self, publisher: str, epoch: str) -> RingSequence | None:
        """Return a sequence that the table remembers, whether or not it is current."""
        key = publisher, epoch
        return self.current.get(key) or self._buffered.get(key) or self._idle.get(key)

    def admit(self, publisher: str, epoch: str, seq: int) -> RingSequence:
        """Add a publisher to those that the hub announces to the topic's subscribers, and return its record.

        ``seq`` is the sequence number of the event that has just arrived from it. The record is created if necessary,
        and displaces another publisher if the table is full.
        """
        key = publisher, epoch
        if key not in self.current and len(self.current) >= self.limits.current:
            oldest = next((key for key, one in self.current.items() if not one.indexes), next(iter(self.current)))
            self.deactivate(oldest)
            self._demote(oldest, self.current.pop(oldest))
        sequence = self.current.get(key) or self._buffered.pop(key, None) or self._idle.pop(key, None)
        if sequence is None:
            sequence = RingSequence(publisher, epoch, seq)
            if seq > 1:
                self.late_starts.append(sequence)
        else:
            self.note_return(sequence)
            if key not in self.active:
                self._remove_inactive(sequence)
            sequence.indexes = sequence.indexes or deque()
        self.current[key] = self.active[key] = sequence
        return sequence

    def note_return(self, sequence: RingSequence) -> None:
        """Record that a sequence is about to continue, unless it is active."""
        if (sequence.publisher, sequence.epoch) not in self.active:
            self.returned.append(Return.of(sequence))

    def deactivate(self, key: Key) -> None:
        """Record that a sequence is not expected to continue. If it does, it appears in ``returned``."""
        if (sequence := self.active.pop(key, None)) is not None:
            if (index := sequence.newest_index) >= self._newest_inactive_index:
                self._newest_inactive = key
                self._newest_inactive_index = index
            sequence.indexes = sequence.indexes or _NO_INDEXES
            insort(self._inactive, (index, sequence), key=_BY_INDEX)

    def _remove_inactive(self, sequence: RingSequence) -> None:
        index = sequence.newest_index
        start = bisect_left(self._inactive, index, key=_BY_INDEX)
        try:
            del self._inactive[self._inactive.index((index, sequence), start)]
        except ValueError:  # a shared log has moved its uncommitted events
            self._inactive = [entry for entry in self._inactive if entry[1] is not sequence]

    def newest_first(self) -> Iterator[RingSequence]:
        """Yield the sequences by their newest event, latest first. Inactive ones cost nothing until their turn."""
        active = [(one.newest_index, one) for one in self.active.values()]
        active.sort(key=_BY_INDEX, reverse=True)
        return map(itemgetter(1), heapq.merge(active, reversed(self._inactive), key=_BY_INDEX, reverse=True))

    def recent(self, index: int) -> list[RingSequence]:
        """Return the sequences that are active or have an event at the topic index ``index`` or later."""
        if self._newest_inactive_index < index:
            return list(self.active.values())
        if self._newest_inactive_index == index and (last := self.get(*self._newest_inactive)):
            return list({**self.active, self._newest_inactive: last}.values())
        return [one for one in self.all() if one.newest_index >= index or (one.publisher, one.epoch) in self.active]

    def on_emptied(self, sequence: RingSequence) -> None:
        """Note that a publisher's last event has left the ring buffer, so that its record may be evicted.

        This has no effect on a publisher that the hub still announces to every subscriber.
        """
        key = sequence.publisher, sequence.epoch
        if key not in self.active:
            sequence.indexes = _NO_INDEXES
        if self._buffered.pop(key, None) is not None:
            self._demote(key, sequence)

    def _demote(self, key: Key, sequence: RingSequence) -> None:
        """Move a publisher's record out of a topic's bounded set of recent publishers, to make space for a new one.

        Records of older publishers with events in the ring buffer are always kept. Of the others, the oldest are
        evicted when there are too many.
        """
        if sequence.indexes:
            self._buffered[key] = sequence
            return
        self._idle[key] = sequence
        if len(self._idle) < self.limits.idle + self.limits.eviction_batch:
            return
        for oldest in list(islice(self._idle, self.limits.eviction_batch)):
            self.evict(oldest)
        self.evicted_count += self.limits.eviction_batch

    def evict(self, key: Key) -> None:
        """Forget a sequence that has no events in the ring."""
        self.evicted.append(evicted := self.current.pop(key, None) or self._idle.pop(key))
        if self.active.pop(key, None) is None:
            self._remove_inactive(evicted)
        if evicted.last_evicted_index >= self.newest_evicted_index:
            self.newest_evicted_index = evicted.last_evicted_index
            self._newest_evicted = evicted

    def forgotten_at(self, index: int) -> Origin | None:
        """Return the event at a topic index, if it is the newest of all whose sequence is forgotten."""
        one = self._newest_evicted
        return Origin(one.publisher, one.epoch, one.newest) if one and one.last_evicted_index == index >= 0 else None

    def all(self) -> list[RingSequence]:
        """Return what the hub remembers about each publisher of the topic, such as its newest sequence number.

        Older publishers without buffered events come first, then older ones with buffered events, then the recent ones.
        """
        return [*self._idle.values(), *self._buffered.values(), *self.current.values()]

    def received_up_to(self, since: RingSince, *, durable: bool = False) -> dict[RingSequence, int]:
        """Return the last sequence number that a subscriber resuming from ``since`` already has, for each publisher and
        epoch.

        A long-inactive (idle) publisher that ``since`` does not name is left out. It may have been idle before the
        subscriber first subscribed, in which case the subscriber was never told of it. In a ``durable`` topic its
        events are still available, so in doubt they are sent.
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
