"""The entry lists of a ring, compared with a plain list of events."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.entries import COMPACTION_THRESHOLD, Entries

pytestmark = pytest.mark.slow

SOURCE = RingSequence("a", "e", 1)

Sizes = list[int]


def filled(sizes: Sizes, in_bulk: int = 0) -> tuple[Entries, list[bytes]]:
    """Return entries of which the last ``in_bulk`` were added with one `extend`."""
    entries, frames = Entries(), [bytes([number % 256]) * size for number, size in enumerate(sizes)]
    single = max(0, len(frames) - in_bulk)
    for seq, frame in enumerate(frames[:single], 1):
        entries.append(SOURCE, seq, frame, 0)
    assert entries.extend(SOURCE, single + 1, frames[single:], itertools.count()) == sum(sizes[single:])
    return entries, frames


def walked(sizes: Sizes, begin: int, max_events: int, max_bytes: int) -> int:
    """Return where a batch ends, found by a linear scan."""
    end = begin
    while end < len(sizes):
        max_bytes -= sizes[end]
        if end - begin >= max_events or (end > begin and max_bytes < 0):
            break
        end += 1
    return end


@given(st.lists(st.integers(1, 40), max_size=60), st.integers(1, 20), st.integers(0, 200), st.data())
def test_a_batch_ends_where_a_linear_scan_would_end_it(
    sizes: Sizes, max_events: int, max_bytes: int, data: st.DataObject
) -> None:
    entries, frames = filled(sizes, data.draw(st.integers(0, len(sizes))))
    gone = data.draw(st.integers(0, len(sizes)))
    for index in range(gone):
        assert entries.evict(index) == (SOURCE, sizes[index])
    begin = data.draw(st.integers(gone, len(sizes)))
    end = entries.batch_end(begin, max_events, max_bytes)
    assert end == walked(sizes, begin, max_events, max_bytes)
    assert entries.frames(begin, end) == frames[begin:end]
    assert entries.bytes(begin, end) == sum(sizes[begin:end])
    for index in range(begin, len(sizes)):
        assert (entries.origin_at(index), entries.frame(index)) == ((SOURCE, index + 1), frames[index])


@given(st.integers(1, 50))
def test_indexes_are_unchanged_by_compaction(kept: int) -> None:
    count = 2 * COMPACTION_THRESHOLD + kept
    entries, frames = filled([3] * count)
    for index in range(count - kept):
        entries.evict(index)
    assert len(entries) <= max(COMPACTION_THRESHOLD, kept + 1) + kept
    entries.append(SOURCE, count + 1, b"new", 0)
    assert entries.frames(count - kept, count + 1) == [*frames[-kept:], b"new"]
    assert entries.bytes(count - kept, count + 1) == 3 * (kept + 1)
    assert entries.batch_end(count - kept, count, 3 * kept) == count
    assert entries.origin_at(count) == (SOURCE, count + 1)
