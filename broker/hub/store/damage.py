"""Reads the intact rows of a damaged SQLite store, singly or into a new file.

A row that is left out is a gap in its topic, which readers report as lost.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from broker.hub.store import StoredRun, unpack

__all__ = ["copy_intact_rows", "intact_runs", "is_corrupt", "is_damage"]

CHUNK_ROWS: Final = 4_096
"""Number of row ids that one SQL statement copies when a damaged SQLite store is rebuilt."""
ROW_TYPES: Final = (str, int, str, str, int, int, int, int, int | float, int | float)
"""The expected Python types of the columns of the SQLite event table ``run``, without ``frames``, used to detect
damaged rows."""


def is_corrupt(error: BaseException) -> bool:
    """Return whether SQLite found a page unreadable."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CORRUPT


def is_damage(error: BaseException) -> bool:
    """Return whether an SQLite error is caused by a damaged database file: a bad page, a bad header, or text that is
    not UTF-8."""
    code = getattr(error, "sqlite_errorcode", None)  # Python's own error about text has none
    return is_corrupt(error) or (isinstance(error, sqlite3.DatabaseError) and code in (None, sqlite3.SQLITE_NOTADB))


def intact_runs(db: sqlite3.Connection, where: str, values: tuple[Any, ...], *, frames: bool) -> Iterator[StoredRun]:
    """Yield the rows of stored events that an SQL condition selects, skipping unreadable ones. Each row takes a query
    of its own.

    The condition must use one index only. Raises sqlite3.DatabaseError if that index is damaged.
    """
    with contextlib.closing(db.execute(f"SELECT rowid FROM run WHERE {where}", values)) as rowids:
        for (rowid,) in rowids:
            row = _columns(db, "topic, next, author, epoch, last, events, size, mark, at, expires", rowid)
            if row and all(map(isinstance, row, ROW_TYPES)):
                topic, end, publisher, epoch, last, events, size, watermark, at, expires = row
                run = StoredRun(
                    topic, end - events, publisher, epoch, last - events + 1, events, size, watermark, at, expires, []
                )
                packed = _columns(db, "CAST(frames AS BLOB)", rowid) if frames else None
                yield unpack(run, packed[0]) if packed and packed[0] else run


def _columns(db: sqlite3.Connection, columns: str, rowid: int) -> Any:
    try:
        return db.execute(f"SELECT {columns} FROM run WHERE rowid = ?", (rowid,)).fetchone()
    except sqlite3.DatabaseError as error:
        if is_damage(error):
            return None
        raise


def copy_intact_rows(damaged: Path, db: sqlite3.Connection) -> None:
    """Copy the readable rows of a damaged SQLite store into an empty one. Only rows of events may be left out: damage
    to another table raises sqlite3.DatabaseError."""
    db.execute("ATTACH ? AS damaged", (f"{damaged.resolve().as_uri()}?mode=ro",))
    for table in ("topic", "sequence", "record"):
        db.execute(f"INSERT INTO main.{table} SELECT * FROM damaged.{table} WHERE true")  # WHERE: builds new indexes
    end = _max_rowid(db) + 1
    for begin in range(0, end, CHUNK_ROWS):
        _copy_runs(db, begin, min(begin + CHUNK_ROWS, end))
    db.execute("DETACH damaged")


def _max_rowid(db: sqlite3.Connection) -> int:
    """Return the highest row id of the damaged file's ``run`` table, reading an index if the table itself
    is damaged."""
    for source in ("NOT INDEXED", "INDEXED BY run_by_place", "INDEXED BY run_by_number"):
        try:
            return int(db.execute(f"SELECT max(rowid) FROM damaged.run {source}").fetchone()[0] or 0)
        except sqlite3.DatabaseError as error:
            if not is_corrupt(error):
                raise
    raise sqlite3.DatabaseError("the table of events and both its indexes are damaged")


def _copy_runs(db: sqlite3.Connection, begin: int, end: int) -> None:
    """Copy the event rows with ids from ``begin`` to before ``end`` out of a damaged SQLite file, halving the range on
    failure until the unreadable rows are isolated."""
    # A range is read up to the row after it, which may be unreadable.
    where, values = ("rowid = ?", [begin]) if end - begin == 1 else ("rowid >= ? AND rowid < ?", [begin, end])
    try:
        db.execute(f"INSERT OR IGNORE INTO main.run SELECT * FROM damaged.run WHERE {where}", values)
    except sqlite3.DatabaseError as error:
        if not is_corrupt(error):
            raise
        if end - begin > 1:
            _copy_runs(db, begin, (begin + end) // 2)
            _copy_runs(db, (begin + end) // 2, end)
