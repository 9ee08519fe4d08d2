"""Detects when the processes of an experiment are short of CPU time, so that the machine limits the result."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

__all__ = ["CpuWatch"]

SAMPLE_SECONDS: Final = 0.3
SATURATED: Final = 0.8
"""The share of an interval from which a process that is running, or waiting for a core, counts as short of CPU time."""
STARVED: Final = 0.25
"""The share of an interval spent waiting for a core from which a process counts as short of CPU time. Waiting delays
events even if the process needs little time."""


class CpuWatch:
    """Measures for how long each kind of process was short of CPU time. ``processes`` has the process ids of each kind.

    Only the main thread counts, because the hub, the spokes and the router each do their work on one.
    """

    def __init__(self, processes: Mapping[str, Sequence[int]]) -> None:
        self.limited_seconds: dict[str, float] = {}
        self._processes = processes
        self._sampled_at, self._times = time.monotonic(), self._read()

    def sample(self) -> None:
        """Account for the time since the last sample, unless that is too short to judge. Call this often."""
        now = time.monotonic()
        if (elapsed := now - self._sampled_at) < SAMPLE_SECONDS:
            return
        times = self._read()
        for kind, pids in self._processes.items():
            if any(_is_short(self._times[pid], times[pid], elapsed) for pid in pids):
                self.limited_seconds[kind] = round(self.limited_seconds.get(kind, 0) + elapsed, 2)
        self._sampled_at, self._times = now, times

    def _read(self) -> dict[int, tuple[float, float]]:
        return {pid: _read_times(pid) for pids in self._processes.values() for pid in pids}


def _is_short(before: tuple[float, float], after: tuple[float, float], elapsed: float) -> bool:
    running, waiting = after[0] - before[0], after[1] - before[1]
    return running + waiting >= SATURATED * elapsed or waiting >= STARVED * elapsed


def _read_times(pid: int) -> tuple[float, float]:
    """Return the seconds for which a process has run, and has waited for a core. Some kernels lack the second."""
    with contextlib.suppress(OSError):
        running, waiting, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
        return int(running) / 1e9, int(waiting) / 1e9
    with contextlib.suppress(psutil.Error):
        return sum(psutil.Process(pid).cpu_times()[:2]), 0.0
    return 0.0, 0.0
