"""Detects when the processes of an experiment are short of CPU time, so that the machine limits the result."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

__all__ = ["CpuWatch"]

SAMPLE_SECONDS: Final = 0.5
SATURATED: Final = 0.8
"""The share of an interval from which a process that is running, or waiting for a core, counts as short of CPU time."""


class CpuWatch:
    """Measures for how long each kind of process was saturated. ``processes`` has the process ids of each kind.

    Only the main thread counts, because the hub, the spokes and the router each do their work on one.
    """

    def __init__(self, processes: Mapping[str, Sequence[int]]) -> None:
        self.saturated_seconds: dict[str, float] = {}
        self._processes = processes
        self._sampled_at, self._demand = time.monotonic(), self._read()

    def sample(self) -> None:
        """Account for the time since the last sample, unless that is too short to judge. Call this often."""
        now = time.monotonic()
        if (elapsed := now - self._sampled_at) < SAMPLE_SECONDS:
            return
        demand = self._read()
        for kind, pids in self._processes.items():
            if any(demand[pid] - self._demand[pid] >= SATURATED * elapsed for pid in pids):
                self.saturated_seconds[kind] = round(self.saturated_seconds.get(kind, 0) + elapsed, 2)
        self._sampled_at, self._demand = now, demand

    def _read(self) -> dict[int, float]:
        return {pid: _demand_seconds(pid) for pids in self._processes.values() for pid in pids}


def _demand_seconds(pid: int) -> float:
    """Return the seconds for which a process has run or waited for a core. Some kernels do not count the waiting."""
    with contextlib.suppress(OSError):
        running, waiting, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
        return (int(running) + int(waiting)) / 1e9
    with contextlib.suppress(psutil.Error):
        return sum(psutil.Process(pid).cpu_times()[:2])
    return 0.0
