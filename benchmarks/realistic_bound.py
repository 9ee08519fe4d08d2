"""The physical bound of a burst: the time that capacity and delay alone demand, whatever the protocol."""

from __future__ import annotations

import math
from collections.abc import Sequence

from benchmarks.thousand.lines import Line
from broker.lab.wan import BYTES_PER_MBIT

__all__ = ["physical_bound"]


def physical_bound(size: float, hubs: Sequence[Line], lines: Sequence[Line]) -> float:
    """Return the least seconds from when the first hub has ``size`` bytes until they have crossed every line.

    A rate of 0 is unlimited.
    """
    source = hubs[0]
    leaving = _seconds(size, source.up, [source])
    slowest_line = max(
        max(leaving, _seconds(size * _copies(line), line.down, [line])) + _delay(source, line) for line in lines
    )
    # Whatever enters a line has left another, so all uplinks together must send every copy.
    senders = [*hubs, *lines]
    uplinks = sum(line.up or math.inf for line in senders)
    all_copies = _seconds(size * sum(map(_copies, lines)), uplinks, senders)
    return max(slowest_line, all_copies)


def _copies(line: Line) -> int:
    """Return how many copies must enter a line. Devices that reach each other need only one."""
    return line.devices if line.is_isolated else 1


def _seconds(size: float, mbit: float, lines: Sequence[Line]) -> float:
    """Return the time for ``size`` bytes at a rate. What fits into the token buckets of the lines takes none."""
    beyond_buckets = max(size - sum(line.bucket.kilobytes for line in lines) * 1_000, 0)
    return beyond_buckets / (mbit * BYTES_PER_MBIT) if mbit else 0


def _delay(one: Line, other: Line) -> float:
    return (one.delay + other.delay) / 1_000
