"""What all storms share to restore a store from an *unmarked* copy, and to decide from when the hub must know of it.

Such a copy has the bytes of a store that was never lost, so only a *witness* can reveal it: a spoke that was connected
for two seconds after a commit that the copy lacks, and has kept running until the restored hub answers it. The hub's
own word does not count. A `Probe` shows that a spoke and its hub were both running and connected. Only a spoke with an
ordinary subscription to the storm's topics runs one, since others learn of a commit up to a minute later.

A runner writes ``restore {backup_began, copied}`` while no hub runs. Without ``copied``, the time at which the copy was
finished, the store is marked as restored. A probe writes ``answered {spoke, asked}``.
"""

from __future__ import annotations

import asyncio
import math
import shutil
import signal
import time
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from broker import Spoke
from broker.errors import BrokerError
from tests.faults.storm.records import Record, Row

__all__ = ["ANSWERS", "Probe", "Restore", "move", "put_back", "snapshot"]

PROBE_INTERVAL: Final = 0.25
PROBE_TIMEOUT: Final = 3.0
ANSWERS: Final = 9
"""The answers that make a witness. They are counted, since two seconds by the clock can pass in a freeze."""


class Probe:
    """Asks a spoke's hub a question again and again, and records each answer."""

    def __init__(self, spoke: Spoke, record: Record) -> None:
        self._spoke, self._record = spoke, record
        self._answered = asyncio.Event()

    async def run(self) -> None:
        while True:
            asked = time.monotonic()
            with suppress(BrokerError):  # the hub is unreachable
                await self._spoke.call("hub.topics", {"limit": 1}, timeout=PROBE_TIMEOUT)
                self._record("answered", spoke=self._spoke.node_id, asked=asked)
                self._answered.set()
            await asyncio.sleep(PROBE_INTERVAL)

    async def wait(self, answers: int) -> None:
        """Wait until the running probe has the answers to so many questions that it has not asked yet."""
        for _ in range(answers + 1):
            self._answered.clear()
            await self._answered.wait()


@dataclass(frozen=True)
class Restore:
    """The times of one restore, which are infinite if there was none."""

    backed_up: float = math.inf
    """A time by which the copy had not been begun."""
    at: float = math.inf
    """A time between the end of the old hub and the start of the restored one."""
    revealed: float = math.inf
    """From when the hub must know of it: at once if the store is marked, and else when a witness has returned."""

    @classmethod
    def of(cls, row: Row | None, answers: Collection[Row], commits: Iterable[tuple[float, float]]) -> Restore:
        """Judge a row ``restore``. ``commits`` are the times before which and by which events were stored."""
        if row is None:
            return cls()
        at = row["at"]
        if "copied" not in row:
            return cls(row["backup_began"], at, at)
        outdated = min((stored for published, stored in commits if published > row["copied"]), default=math.inf)
        seen = Counter((one["by"], one["spoke"]) for one in answers if one["asked"] > outdated and one["at"] < at)
        returns = (one["at"] for one in answers if one["asked"] > at and seen[one["by"], one["spoke"]] >= ANSWERS)
        return cls(row["backup_began"], at, min(returns, default=math.inf))

    def is_hidden(self, began: float, ended: float | None = None) -> bool:
        """Return whether at some time from ``began`` to ``ended`` the restored hub could not know of the restore."""
        return self.at < self.revealed and began < self.revealed and (ended or began) > self.at


def snapshot(folders: Iterable[Path], pids: Collection[int]) -> dict[str, float]:
    """Copy folders while the processes that write to them are frozen, as a snapshot of their disks does.

    Returns the fields for the row ``restore``.
    """
    began, processes = time.monotonic(), list(map(psutil.Process, pids))
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        while not all(map(_has_stopped, processes)):
            time.sleep(0.005)  # a thread finishes its write first
        for folder in folders:
            shutil.copytree(folder, _copy_of(folder))
        return {"backup_began": began, "copied": time.monotonic()}
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def _has_stopped(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):  # a thread has just ended
        return all(psutil.Process(one.id).status() == psutil.STATUS_STOPPED for one in process.threads())
    return False


def put_back(folder: Path) -> None:
    """Replace a folder by its `snapshot`."""
    shutil.rmtree(folder)
    _copy_of(folder).rename(folder)


def move(folder: Path) -> None:
    """Give a stopped hub's folder new files with the same content, as a move to another disk does. Nothing is lost."""
    moved = shutil.copytree(folder, folder.with_suffix(".moved"))
    shutil.rmtree(folder)
    moved.rename(folder)


def _copy_of(folder: Path) -> Path:
    return folder.with_suffix(".copy")
