"""The events of a ring by their place: what many readers read alike is a slice, and takes no step for each event.

Places are counted from the ring's beginning. Not here: which of them stay, and who reads which (ring.py).
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate, groupby, islice
from typing import Final

from broker.protocol.topics.cursor import RingSequence

__all__ = ["COMPACTION_THRESHOLD", "Entries"]

COMPACTION_THRESHOLD: Final = 1_024
"""Places that have been given up are cut off the lists when there are so many, and as many as entries."""


class Entries:
    """``of`` and the others ask for places that were appended and not given up."""

    __slots__ = ("_base", "_byte_offsets", "_frames", "_seqs", "_sequences")

    def __init__(self, base: int = 0) -> None:
        self._base = base
        self._sequences: list[RingSequence | None] = []
        self._seqs = array("Q")
        self._frames: list[bytes] = []
        self._byte_offsets = array("Q", [0])
        """Bytes that ever came before an entry, and before the next one to come."""

    def __len__(self) -> int:
        """What memory holds, places that were given up among them."""
        return len(self._frames)

    def append(self, source: RingSequence, seq: int, frame: bytes) -> None:
        self._sequences.append(source)
        self._seqs.append(seq)
        self._frames.append(frame)
        self._byte_offsets.append(self._byte_offsets[-1] + len(frame))

    def extend(self, source: RingSequence, first_seq: int, frames: list[bytes]) -> int:
        """Consecutive events of a source. Returns their bytes."""
        before = self._byte_offsets[-1]
        self._sequences += [source] * len(frames)
        self._seqs.extend(range(first_seq, first_seq + len(frames)))
        self._frames.extend(frames)
        self._byte_offsets.extend(islice(accumulate(map(len, frames), initial=before), 1, None))
        return self._byte_offsets[-1] - before

    def origin_at(self, index: int) -> tuple[RingSequence, int]:
        """Whose event it is, and its number."""
        source = self._sequences[index - self._base]
        assert source is not None, "an entry is read only while it is in the ring"
        return source, self._seqs[index - self._base]

    def frame(self, index: int) -> bytes:
        return self._frames[index - self._base]

    def frames(self, begin: int, end: int) -> list[bytes]:
        """From a place to before another."""
        return self._frames[begin - self._base : end - self._base]

    def runs(
        self, begin: int, until: int, max_events: int, max_bytes: int
    ) -> Iterator[tuple[int, RingSequence, int, list[bytes]]]:
        """Between two places, the events that follow each other in a sequence: place, source, first number, frames."""
        for _, same in groupby(self._sequences[begin - self._base : until - self._base]):
            stop = begin + len(list(same))
            while begin < stop:
                end = self.batch_end(begin, min(max_events, stop - begin), max_bytes)
                source, first = self.origin_at(begin)
                while self.origin_at(end - 1)[1] - first != end - 1 - begin:  # a gap in the numbers
                    end = (begin + end) // 2
                yield begin, source, first, self.frames(begin, end)
                begin = end

    def read_skipping(
        self, index: int, end: int, skip: Mapping[RingSequence, int], max_events: int, max_bytes: int
    ) -> tuple[list[bytes], list[int], int]:
        """A batch from a place on and before another, without what a reader has: a source up to a number. Its frames,
        their places, and where the next one begins."""
        frames: list[bytes] = []
        indexes: list[int] = []
        while index < end:
            source, seq = self.origin_at(index)
            if seq > skip.get(source, 0):
                frame = self.frame(index)
                max_bytes -= len(frame)
                if len(frames) >= max_events or (frames and max_bytes < 0):
                    break
                frames.append(frame)
                indexes.append(index)
            index += 1
        return frames, indexes, index

    def bytes(self, begin: int, end: int) -> int:
        """Of the frames from a place to before another."""
        return self._byte_offsets[end - self._base] - self._byte_offsets[begin - self._base]

    def batch_end(self, begin: int, max_events: int, max_bytes: int) -> int:
        """Before which place a batch from ``begin`` on ends: it has one entry at least, if there is one."""
        at, count = begin - self._base, len(self._frames)
        end = (
            bisect_right(self._byte_offsets, self._byte_offsets[at] + max_bytes, at, min(at + max_events, count) + 1)
            - 1
        )
        return min(max(end, at + 1), count) + self._base

    def evict(self, index: int) -> tuple[RingSequence, int]:
        """The oldest goes: whose it was, and its bytes."""
        source, _ = self.origin_at(index)
        at = index - self._base
        size = len(self._frames[at])
        self._sequences[at], self._frames[at] = None, b""
        if at >= COMPACTION_THRESHOLD and at * 2 >= len(self._frames):
            for by_place in (self._sequences, self._seqs, self._frames, self._byte_offsets):
                del by_place[: at + 1]
            self._base = index + 1
        return source, size
