"""Returns the space of deleted events in the SQLite store to the file system, in small steps.

Deleting a row frees a page only if little else is on it. So the small rows that remain where many were deleted are
written again, which packs them. Then free pages are cut off the file, except those that new events will soon need.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final

from broker.hub.store.damage import MAX_ROWID
from broker.hub.store.sqlite_format import pragma

__all__ = ["Ballast", "Compactor", "empty_wal", "shrink"]

MAX_SPARE_BYTES: Final = 16 << 20
"""The most free space that the file keeps for new events."""
MIN_FREED_BYTES: Final = 1 << 20
"""The least space that is worth recovering."""
WASTE_SHARE: Final = 8
"""Rows are packed once deletions have left more than one in this many of the file's bytes unused inside pages."""
STEP_ROWS = 128
"""The most rows that one step packs, so that commits do not wait long."""
STEP_PAGES = 256
"""The most pages that one step cuts off the file, so that commits do not wait long."""
BALLAST_BYTES: Final = 8 << 20
"""Disk space that is set aside for deleting on a full disk: 4 MiB for a pending checkpoint, and as much for a step."""


class Ballast:
    """Holds disk space in a file without a name, because SQLite needs some even to delete."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.size = 0
        self._file: IO[bytes] | None = None

    def grow(self, size: int) -> None:
        """Hold ``size`` bytes, at most `BALLAST_BYTES`, if the disk has them."""
        if (size := min(size, BALLAST_BYTES)) > self.size:
            with contextlib.suppress(OSError):
                self._file = self._file or tempfile.TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115
                if hasattr(os, "posix_fallocate"):
                    os.posix_fallocate(self._file.fileno(), 0, size)
                else:
                    self._file.write(bytes(size - self.size))
                self.size = size

    def release(self) -> None:
        """Return the space to the file system."""
        if self._file is not None:
            self._file.close()
        self._file = None
        self.size = 0


class Compactor:
    """Tracks the space that deletions leave unused in one SQLite file, and recovers it."""

    def __init__(self) -> None:
        self.written_bytes = 0
        """Bytes of events that were written since the last series of steps began."""
        self._wasted_bytes = 0
        """Bytes of deleted rows for which no pages were freed."""
        self._sparse = range(0)
        """The offsets between which those rows lay."""
        self._packing = range(0)
        """The offsets that the present series of steps has still to pack."""
        self._spare_pages: int | None = None
        """The number of free pages at which the present series of steps ends; None between series."""

    @contextlib.contextmanager
    def deleting(self, db: sqlite3.Connection, rows: str, values: tuple[Any, ...]) -> Iterator[None]:
        """Account for the rows of events that the block deletes, which the SQL clauses ``rows`` select."""
        ((low, high, size),) = db.execute(f"SELECT min(offset), max(offset), total(size) FROM {rows}", values)
        before = pragma(db, "freelist_count")
        yield
        freed = (pragma(db, "freelist_count") - before) * pragma(db, "page_size")
        self._wasted_bytes = max(0, self._wasted_bytes + int(size) - freed)
        if not self._wasted_bytes:
            self._sparse = range(0)
        elif low is not None:
            known = self._sparse or range(low, high + 1)
            self._sparse = range(min(low, known.start), max(high + 1, known.stop))

    def step(self, db: sqlite3.Connection) -> bool:
        """Do a little of the work, and return whether more remains. An error ends the series of steps."""
        spare = self._spare_pages
        self._spare_pages = None
        packing = self._packing
        self._packing = range(0)
        page = pragma(db, "page_size")
        free = pragma(db, "freelist_count")
        if spare is None:
            spare = min(MAX_SPARE_BYTES, 2 * self.written_bytes) // page
            self.written_bytes = 0
            used = (pragma(db, "page_count") - free) * page
            if self._wasted_bytes >= max(MIN_FREED_BYTES, used // WASTE_SHARE):
                packing = self._sparse
                self._sparse = range(0)
                self._wasted_bytes = 0
            elif free < 2 * spare + MIN_FREED_BYTES // page:
                return False
        if packing:
            self._packing = range(_pack(db, packing, page), packing.stop)
        elif free <= spare or not shrink(db, min(STEP_PAGES, free - spare)):
            empty_wal(db)  # only this makes the files smaller
            return False
        self._spare_pages = spare
        return True


def _pack(db: sqlite3.Connection, offsets: range, page_size: int) -> int:
    """Write again the small rows at the start of a range of offsets, and return the offset at which to continue."""
    after = f"SELECT offset FROM run WHERE offset >= ? ORDER BY offset LIMIT 1 OFFSET {STEP_ROWS}"
    end = min(offsets.stop, *(db.execute(after, (offsets.start,)).fetchone() or [MAX_ROWID]))
    rows = f"run WHERE offset >= {offsets.start} AND offset < {end} AND length(frames) < {page_size}"
    db.executescript(f"""
        BEGIN IMMEDIATE;
        CREATE TEMP TABLE IF NOT EXISTS moving AS SELECT * FROM run WHERE false;
        INSERT INTO moving SELECT * FROM {rows};
        DELETE FROM {rows};
        INSERT INTO run SELECT * FROM moving;
        DELETE FROM moving;
        COMMIT;
    """)
    return max(int(end), offsets.start + 1)


def shrink(db: sqlite3.Connection, pages: int) -> bool:
    """Cut free pages off the file. Return False if it cannot shrink, because another program has turned that off."""
    before = pragma(db, "page_count")
    db.executescript(f"PRAGMA incremental_vacuum({pages})")  # `execute` frees one page
    return pragma(db, "page_count") < before


def empty_wal(db: sqlite3.Connection) -> bool:
    """Move the write-ahead log into the database and truncate it. Return False if a reader prevents that."""
    timeout = pragma(db, "busy_timeout")
    pragma(db, "busy_timeout = 0")
    try:
        return not pragma(db, "wal_checkpoint(TRUNCATE)")
    finally:
        pragma(db, f"busy_timeout = {timeout}")
