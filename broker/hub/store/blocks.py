"""Gives the events of a commit their offsets in the log, and puts rows that were read back into that order.

A row for each stretch of adjacent events would make alternating topics six times as costly to write. So a commit fills
*blocks* of offsets, and a row holds one sequence's events within a block, wherever they lie in it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, groupby, repeat
from operator import attrgetter, itemgetter

from broker.hub.store import BLOCK_BYTES, BLOCK_OFFSETS, StoredRun, as_offsets

__all__ = ["assign_offsets", "frames_in_order", "in_log_order"]


def assign_offsets(runs: Sequence[StoredRun], head: int) -> tuple[list[StoredRun], int]:
    """Give new events their offsets, in the order of their arrival and in fresh blocks from the offset ``head`` on.

    Args:
        runs: The events. Their ``offsets`` hold arrival numbers, which rise within each topic.
        head: The first offset of a block that has no events.
    Returns:
        The rows to store, in the order of ``runs`` and split at the ends of blocks; and the new head.
    """
    if len(runs) == 1 and (run := runs[0]).events <= BLOCK_OFFSETS and run.size <= BLOCK_BYTES:
        return [_with_offsets(run, range(head, head + run.events))], head + BLOCK_OFFSETS
    arrivals = list(chain.from_iterable(map(attrgetter("offsets"), runs)))
    sizes = list(map(len, chain.from_iterable(map(attrgetter("frames"), runs))))
    order = sorted(range(len(arrivals)), key=arrivals.__getitem__)
    totals = list(accumulate(map(sizes.__getitem__, order), initial=0))
    by_rank: list[int] = []
    while (begin := len(by_rank)) < len(order):
        fitting = bisect_right(totals, totals[begin] + BLOCK_BYTES, begin) - 1 - begin
        by_rank += range(head, head + max(1, min(fitting, BLOCK_OFFSETS)))
        head += BLOCK_OFFSETS
    offsets = list(map(by_rank.__getitem__, sorted(range(len(order)), key=order.__getitem__)))
    rows: list[StoredRun] = []
    end = 0
    for run in runs:
        begin, end = end, end + run.events
        if (first := offsets[begin]) // BLOCK_OFFSETS != (last := offsets[end - 1]) // BLOCK_OFFSETS:
            rows += _split_at_blocks(run, offsets[begin:end])
        else:
            rows.append(_with_offsets(run, range(first, last + 1) if last - first < run.events else offsets[begin:end]))
    return rows, head


def _with_offsets(run: StoredRun, offsets: Sequence[int]) -> StoredRun:
    return tuple.__new__(StoredRun, run[:-1] + (offsets,))  # noqa: RUF005 - unpacking builds a list first


def _split_at_blocks(run: StoredRun, offsets: list[int]) -> Iterator[StoredRun]:
    begin = 0
    while begin < run.events:
        end = bisect_left(offsets, (offsets[begin] // BLOCK_OFFSETS + 1) * BLOCK_OFFSETS)
        frames = run.frames[begin:end]
        yield run._replace(
            start=run.start + begin,
            first=run.first + begin,
            events=end - begin,
            size=sum(map(len, frames)),
            frames=frames,
            offsets=as_offsets(offsets[begin:end]),
        )
        begin = end


def in_log_order(runs: Sequence[StoredRun]) -> Iterator[tuple[StoredRun, int, int]]:
    """Yield the events of some rows in the order of the log, as (row, begin, end): that row's events from its position
    ``begin`` to before ``end``."""
    if all(isinstance(run.offsets, range) for run in runs):
        yield from ((run, 0, run.events) for run in sorted(runs, key=lambda run: run.offsets[0]))
        return
    owners = sorted(chain.from_iterable(zip(run.offsets, repeat(at)) for at, run in enumerate(runs)))
    taken = [0] * len(runs)
    for at, same in groupby(map(itemgetter(1), owners)):
        begin = taken[at]
        taken[at] += len(list(same))
        yield runs[at], begin, taken[at]


def frames_in_order(runs: Sequence[StoredRun]) -> list[bytes]:
    """Return the frames of some rows in the order of the log, without a step in Python for each event."""
    pairs = chain.from_iterable(zip(run.offsets, run.frames, strict=False) for run in runs)
    return list(map(itemgetter(1), sorted(pairs, key=itemgetter(0))))
