"""The ring buffer of a topic whose order is decided by a log that several hubs share.

The events before ``stored`` are those of the log, at the log's indexes. The later ones are *tentative*: they have been
delivered, but the log may put them in another order, or put events of other hubs between them. A sequence's own order
never changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.entries import Entries
from broker.protocol.topics.ring import Ring

__all__ = ["LoggedRun", "SharedRing", "Tentative"]

LoggedRun = tuple[RingSequence, int, list[bytes]]
"""Consecutive events of the log: their sequence, the number of the first, and their frames."""


class Tentative(NamedTuple):
    """An event that the hub has accepted, and that is not known to be in the log."""

    sequence: RingSequence
    seq: int
    frame: bytes
    arrival: int


class SharedRing(Ring):
    """A `Ring` that follows a shared log. A sequence whose ``watermark`` is 0 has no event in the log."""

    def add_watermark(self, number: int, index: int | None = None) -> None:
        # A watermark stands for the log, so tentative events come after it.
        Ring.add_watermark(self, number, min(self.stored, self.next_index) if index is None else index)

    def sequence_for(self, publisher: str, epoch: str, first: int) -> RingSequence:
        """Return the record of a sequence that the log has, where it begins with the number ``first``."""
        table = self.sequences
        sequence = table.active.get((publisher, epoch)) or table.admit(publisher, epoch, first)
        if not sequence.watermark:
            sequence.first = min(sequence.first, first)
            sequence.stored = sequence.removed = first - 1
        return sequence

    def note_logged(self, sequence: RingSequence, newest: int, newest_index: int, watermark: int) -> None:
        """Record how far the log has a sequence, so that its publisher is sent an acknowledgement."""
        sequence.stored = max(sequence.stored, newest)
        sequence.watermark = watermark
        sequence.newest = max(sequence.newest, newest)
        if newest_index < self.first_index:
            sequence.last_evicted_index = newest_index
        if not sequence.dirty:
            sequence.dirty = True
            self._dirty.append(sequence)

    def confirm(self, runs: Sequence[LoggedRun]) -> bool:
        """Make the log's next events the ring's next ones, and return whether that changed any event's index."""
        index = self.stored
        for sequence, first, frames in runs:
            if not self._entries.has_run(index, sequence, first, len(frames)):
                break
            index += len(frames)
        else:
            self.stored = index
            self._evict_to_capacity()
            return False
        tentative = self.take_tentative()
        # Arrival numbers must not fall within a ring, and those of tentative events order them across topics.
        arrival = tentative[0].arrival if tentative else next(self._arrivals)
        for sequence, first, frames in runs:
            for seq, frame in enumerate(frames, first):
                self._put(sequence, seq, frame, arrival)
        self.stored = self.next_index
        self.put_back(tentative)
        return True

    def skip_to(self, index: int) -> list[Tentative]:
        """Continue at an index of the log, without the events before it. Lagging subscribers read those from the store.

        Call `note_logged` for their sequences, and then pass the result to `put_back`.
        """
        tentative = self.take_tentative()
        self.leave_to_store(index)
        self._entries = Entries(index)
        self.first_index = self.next_index = self.stored = index
        self.blocked = False
        return tentative

    def take_tentative(self) -> list[Tentative]:
        """Remove and return the tentative events. A lagging subscriber that has passed some of them goes back."""
        entries = self._entries
        begin = self.stored
        end = self.next_index
        taken = [
            Tentative(*entries.origin_at(index), entries.frame(index), arrival)
            for index, arrival in enumerate(entries.arrivals(begin, end), begin)
        ]
        for sequence, *_ in taken:
            sequence.indexes.pop()
        self.bytes -= entries.bytes(begin, end)
        self.next_index = begin
        entries.truncate(begin)
        for peer, cursor in self._cursors.items():
            cursor.index = min(cursor.index, begin)
            cursor.caught_up = False
            self._put_cursor(peer, cursor)
        return taken

    def put_back(self, events: Iterable[Tentative]) -> None:
        """Append those events from `take_tentative` that the log still lacks."""
        emptied: dict[RingSequence, None] = {}
        for sequence, seq, frame, arrival in events:
            if seq > sequence.stored:
                self._put(sequence, seq, frame, arrival)
            else:
                emptied[sequence] = None
        for sequence in emptied:
            if not sequence.indexes:
                self.sequences.on_emptied(sequence)
        self._evict_to_capacity()

    def forget_after(self, sequence: RingSequence, seq: int) -> None:
        """Remove a sequence's tentative events after ``seq``, so that they are accepted again when they are resent."""
        self.put_back([one for one in self.take_tentative() if one.sequence is not sequence or one.seq <= seq])
        sequence.newest = seq

    def _put(self, sequence: RingSequence, seq: int, frame: bytes, arrival: int) -> None:
        if not sequence.indexes:
            sequence.indexes = deque()  # inactive sequences share one empty deque
        sequence.indexes.append(self.next_index)
        self._entries.append(sequence, seq, frame, arrival)
        self.next_index += 1
        self.bytes += len(frame)
