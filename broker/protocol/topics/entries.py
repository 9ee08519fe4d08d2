"""The storage behind a topic's ring buffer: parallel lists, addressed by topic index.

A topic index is an event's position in the hub's log of the topic, counted from 0. A batch for a lagging subscriber is
a slice of these lists, so reading takes no Python step per event. ring.py decides which entries are evicted.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, groupby, islice
from typing import Final

from broker.protocol.topics.cursor import RingSequence

__all__ = ["COMPACTION_THRESHOLD", "Entries"]

COMPACTION_THRESHOLD: Final = 8
"""The number of evicted events at which a ring buffer frees their list slots, provided that those make up half of its
lists."""


class Entries:
    """The storage of a topic's ring buffer: the encoded events, each with its publisher and sequence number.

    Events are addressed by their index in the topic's log. Callers may only pass indexes that have been appended and
    not yet evicted.
    """

    __slots__ = ("_arrivals", "_base", "_byte_offsets", "_frames", "_seqs", "_sequences")

    def __init__(self, base: int = 0) -> None:
        self._base = base
        self._sequences: list[RingSequence | None] = []
        self._seqs = array("Q")
        self._arrivals = array("Q")
        """Each event's arrival number, which orders it among the events of all the hub's topics."""
        self._frames: list[bytes] = []
        self._byte_offsets = array("Q", [0])
        """The cumulative size in bytes of all events before each event in the ring buffer, followed by the total."""

    def __len__(self) -> int:
        """Return the number of the ring buffer's event slots in memory, including evicted ones that have not been cut
        off yet."""
        return len(self._frames)

    def append(self, sequence: RingSequence, seq: int, frame: bytes, arrival: int) -> None:
        self._arrivals.append(arrival)
        self._sequences.append(sequence)
        self._seqs.append(seq)
        self._frames.append(frame)
        self._byte_offsets.append(self._byte_offsets[-1] + len(frame))

    def extend(self, sequence: RingSequence, first_seq: int, frames: list[bytes], arrivals: Iterator[int]) -> int:
        """Append consecutive events of one publisher to the ring buffer, and return their total size in bytes."""
        before = self._byte_offsets[-1]
        self._sequences += [sequence] * len(frames)
        self._seqs.extend(range(first_seq, first_seq + len(frames)))
        self._arrivals.extend(islice(arrivals, len(frames)))
        self._frames.extend(frames)
        self._byte_offsets.extend(islice(accumulate(map(len, frames), initial=before), 1, None))
        return self._byte_offsets[-1] - before

    def truncate(self, index: int) -> None:
        """Remove the events from the log position ``index`` on."""
        at = index - self._base
        del self._sequences[at:], self._seqs[at:], self._arrivals[at:], self._frames[at:], self._byte_offsets[at + 1 :]

    def has_run(self, index: int, sequence: RingSequence, first_seq: int, count: int) -> bool:
        """Return whether ``count`` consecutive events of a sequence lie at the log position ``index``."""
        begin = index - self._base
        if self._sequences[begin : begin + count].count(sequence) != count:
            return False
        return self._seqs[begin] == first_seq and self._seqs[begin + count - 1] == first_seq + count - 1

    def origin_at(self, index: int) -> tuple[RingSequence, int]:
        """Return the publisher's record and the sequence number of the event at a position in the topic's log."""
        sequence = self._sequences[index - self._base]
        assert sequence is not None, "an entry is read only while it is in the ring"
        return sequence, self._seqs[index - self._base]

    def frame(self, index: int) -> bytes:
        return self._frames[index - self._base]

    def frames(self, begin: int, end: int) -> list[bytes]:
        """Return the encoded events from the log position ``begin`` up to, but not including, ``end``."""
        return self._frames[begin - self._base : end - self._base]

    def arrivals(self, begin: int, end: int) -> Sequence[int]:
        """Return the arrival numbers of the events from the log position ``begin`` to before ``end``."""
        return self._arrivals[begin - self._base : end - self._base]

    def index_of_arrival(self, arrival: int, begin: int) -> int:
        """Return the first log position from ``begin`` on whose event's arrival number is at least ``arrival``."""
        return self._base + bisect_left(self._arrivals, arrival, begin - self._base)

    def newest_seqs(self, begin: int, end: int) -> dict[RingSequence, int]:
        """Return each publisher's last sequence number among the events from the log position ``begin`` to before
        ``end``."""
        span = slice(begin - self._base, end - self._base)
        return dict(zip(filter(None, self._sequences[span]), self._seqs[span], strict=True))

    def runs(
        self, begin: int, until: int, max_events: int, max_bytes: int
    ) -> Iterator[tuple[int, RingSequence, int, list[bytes]]]:
        """Split the events from the log position ``begin`` to before ``until`` into runs that have one publisher and
        consecutive sequence numbers.

        Yields the topic index, the sequence, the first sequence number and the frames of each run.
        """
        base = self._base
        for sequence, same in groupby(filter(None, self._sequences[begin - base : until - base])):
            stop = begin + len(list(same))
            if stop == begin + 1:  # usual with many topics or publishers
                yield begin, sequence, self._seqs[begin - base], [self._frames[begin - base]]
                begin = stop
            while begin < stop:
                end = self.batch_end(begin, min(max_events, stop - begin), max_bytes)
                first = self._seqs[begin - base]
                while self._seqs[end - 1 - base] - first != end - 1 - begin:  # a gap in the numbers
                    end = (begin + end) // 2
                yield begin, sequence, first, self.frames(begin, end)
                begin = end

    def read_skipping(
        self, index: int, end: int, skip: Mapping[RingSequence, int], max_events: int, max_bytes: int
    ) -> tuple[list[bytes], list[int], int]:
        """Read a batch of events for a resuming subscriber, leaving out those that it already has.

        The batch comes from the log indexes ``index`` to before ``end``. ``skip`` holds the last sequence number to
        leave out for each publisher. Returns the encoded events, their indexes, and the index at which the next batch
        starts.
        """
        frames: list[bytes] = []
        indexes: list[int] = []
        while index < end:
            sequence, seq = self.origin_at(index)
            if seq > skip.get(sequence, 0):
                frame = self.frame(index)
                max_bytes -= len(frame)
                if len(frames) >= max_events or (frames and max_bytes < 0):
                    break
                frames.append(frame)
                indexes.append(index)
            index += 1
        return frames, indexes, index

    def bytes(self, begin: int, end: int) -> int:
        """Return the total size of the encoded events from the log position ``begin`` up to, but not including,
        ``end``."""
        return self._byte_offsets[end - self._base] - self._byte_offsets[begin - self._base]

    def batch_end(self, begin: int, max_events: int, max_bytes: int) -> int:
        """Return the log position after the largest batch of events that starts at ``begin`` and fits the limits. A
        batch has at least one entry if any is left."""
        at = begin - self._base
        count = len(self._frames)
        offsets = self._byte_offsets
        end = bisect_right(offsets, offsets[at] + max_bytes, at, min(at + max_events, count) + 1) - 1
        return min(max(end, at + 1), count) + self._base

    def evict(self, index: int) -> tuple[RingSequence, int]:
        """Remove the ring buffer's oldest event, which is at ``index``, and return its publisher's record and its size
        in bytes."""
        sequence, _ = self.origin_at(index)
        at = index - self._base
        size = len(self._frames[at])
        self._sequences[at] = None
        self._frames[at] = b""
        if at >= COMPACTION_THRESHOLD and at * 2 >= len(self._frames):
            for column in (self._sequences, self._seqs, self._arrivals, self._frames, self._byte_offsets):
                del column[: at + 1]
            self._base = index + 1
        return sequence, size
