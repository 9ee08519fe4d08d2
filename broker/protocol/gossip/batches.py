"""The entries of a signed gossip batch. An event that is too large for one is listed by size and hash, and travels in
chunks. If those do not arrive, it leaves a gap that is repaired by stream."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

__all__ = ["Frame", "split_runs"]

Frame = bytes | tuple[int, bytes]
"""An entry of a signed gossip batch: an encoded event, or a *reference* with the size and hash of a missing one."""


def split_runs(first_seq: int, frames: Sequence[Frame]) -> Iterator[tuple[int, list[bytes]]]:
    """Split a signed gossip batch at the large events that it only refers to by hash, and yield each run of included
    events with its first sequence number.

    A reference is yielded as an empty run.
    """
    start = first_seq
    for kind, group in groupby(frames, type):
        run: list[Any] = list(group)
        if kind is bytes:
            yield start, run
        else:
            yield from ((seq, []) for seq in range(start, start + len(run)))
        start += len(run)
