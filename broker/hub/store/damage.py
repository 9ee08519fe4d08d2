"""Recognises damage to an SQLite store, and finds the rows that it has spared.

A row that is left out is a gap in its topic, which readers report as lost.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Final

__all__ = ["MAX_ROWID", "intact_rowids", "is_corrupt", "is_damage"]

MAX_ROWID: Final = 2**63 - 1
STEP_SHARE: Final = 64
"""The search for the end of a damaged range of row ids advances by the distance covered, divided by this. So it takes
at most some thousand steps, and passes over intact rows only between two damaged ranges that are much wider."""


def is_corrupt(error: BaseException) -> bool:
    """Return whether SQLite found a page unreadable."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CORRUPT


def is_damage(error: BaseException) -> bool:
    """Return whether an SQLite error is caused by a damaged database file: a bad page, a bad header, or text that is
    not UTF-8."""
    code = getattr(error, "sqlite_errorcode", None)  # Python's own error about text has none
    return is_corrupt(error) or (isinstance(error, sqlite3.DatabaseError) and code in (None, sqlite3.SQLITE_NOTADB))


def intact_rowids(db: sqlite3.Connection, table: str, start: int) -> Iterator[int]:
    """Yield a table's row ids from ``start`` on, passing over unreadable pages. This needs no index, and takes a query
    for each row."""

    def seek(rowid: int) -> list[int] | None:
        """Return the first row id from ``rowid`` on in a list, which is empty at the end; None on a damaged page."""
        try:
            rows = db.execute(f"SELECT rowid FROM {table} WHERE rowid >= ? ORDER BY rowid LIMIT 1", (rowid,)).fetchall()
        except sqlite3.DatabaseError as error:
            if not is_corrupt(error):
                raise
            return None
        return None if rows and rows[0][0] < rowid else [found for (found,) in rows]

    while start < MAX_ROWID:
        low = high = start
        while (found := seek(high)) is None and high < MAX_ROWID:
            low, high = high, min(MAX_ROWID, high + 1 + (high - start) // STEP_SHARE)
        while high - low > 1:
            if (earlier := seek(middle := (low + high) // 2)) is None:
                low = middle
            else:
                high = middle
                found = earlier
        if not found:
            return
        yield found[0]
        start = found[0] + 1
