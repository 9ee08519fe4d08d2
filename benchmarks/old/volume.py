"""Builds and controls volume.c, the model of a small cloud volume."""

from __future__ import annotations

import ctypes
import mmap
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

__all__ = ["Usage", "Volume"]

SOURCE = Path(__file__).with_suffix(".c")
MAX_PAGES = 1 << 25
ABSENT = b"\0"
READ = b"\1"


class _State(ctypes.Structure):
    """The memory that the volume's processes share. The layout must match ``state`` in volume.c."""

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("is_slow", "free_at", "written_bytes", "writes", "reads")),
        ("cache", ctypes.c_uint8 * MAX_PAGES),
    )


class Usage(NamedTuple):
    """The work of a volume. ``writes`` and ``reads`` count operations."""

    written_bytes: int
    writes: int
    reads: int


class Volume:
    """The volume under the SQLite file ``database``, for the processes that get ``environment``.

    Until `slow_down` it only counts, and the real disk sets the pace. Its own files are in ``directory``.
    """

    def __init__(self, database: Path, directory: Path) -> None:
        library = directory / "volume.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-pthread", "-o", library, SOURCE], check=True)
        with (directory / "volume.state").open("w+b") as file:
            file.truncate(ctypes.sizeof(_State))
            self._memory = mmap.mmap(file.fileno(), 0)
        self._state = _State.from_buffer(self._memory)
        self._total = Usage(0, 0, 0)
        self.environment = os.environ | {
            "LD_PRELOAD": str(library),
            "VOLUME_STATE": file.name,
            "VOLUME_FILE": str(database.resolve()),
        }

    def slow_down(self) -> None:
        """Make each operation take the model's time."""
        self._state.is_slow = True

    def evict(self) -> None:
        """Drop the cached pages that have only been read. Those that commits change stay, as they would in Linux."""
        start = _State.cache.offset
        end = self._memory.rfind(READ, start) + 1
        self._memory[start:end] = self._memory[start:end].replace(READ, ABSENT)

    def lap(self) -> Usage:
        """Return the volume's work since the last call."""
        last = self._total
        self._total = Usage(self._state.written_bytes, self._state.writes, self._state.reads)
        return Usage._make(now - before for now, before in zip(self._total, last, strict=True))
