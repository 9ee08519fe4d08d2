"""The tables of the SQLite store, and the copying of an older or damaged file into a new one.

A row of ``run`` holds a `broker.hub.store.StoredRun`, and its row id is the offset of its last event. ``slots`` has the
position of each event in its block, as 16-bit numbers, and is empty if the offsets are consecutive.

Format 1 had the same tables without offsets. SQLite gives a new row the highest row id in use plus 1, also when it
replaces a row or when higher ones were deleted. So those row ids follow the order of the commits, and each old row
becomes the block with that number. Block 0 stays empty: offset 0 stands for the events that format 1 had deleted.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

import orjson

from broker.hub.store import BLOCK_OFFSETS, StoredRun
from broker.hub.store.by_time import LATE_RECORD, LateRanges
from broker.hub.store.damage import MAX_ROWID, intact_rowids, is_corrupt

__all__ = [
    "APPLICATION_ID",
    "FORMAT",
    "NO_OFFSETS",
    "SCHEMA",
    "block_end",
    "copy_store",
    "pragma",
    "read_head",
    "space_for_copy",
]

log = logging.getLogger("broker.hub")

APPLICATION_ID: Final = int.from_bytes(b"alkh")
FORMAT: Final = 2
SCHEMA: Final = f"""
    BEGIN IMMEDIATE;
    CREATE TABLE topic (
        topic TEXT PRIMARY KEY, first, next, size, why, forgot, expires, last_offset, removed_offset, created_offset
    ) WITHOUT ROWID;
    CREATE TABLE sequence (
        topic TEXT, author TEXT, epoch TEXT, first, newest, removed, place, mark, PRIMARY KEY (topic, author, epoch)
    ) WITHOUT ROWID;
    CREATE TABLE run (
        offset INTEGER PRIMARY KEY, topic TEXT, next INTEGER, author TEXT, epoch TEXT, last INTEGER, events, size, mark,
        at, expires, slots BLOB, frames BLOB
    );
    CREATE UNIQUE INDEX run_by_place ON run (topic, next);
    CREATE INDEX run_by_number ON run (topic, epoch, last);
    CREATE INDEX run_by_offset ON run (topic);
    CREATE TABLE record (kind TEXT, key TEXT, value BLOB, PRIMARY KEY (kind, key));
    CREATE TABLE head (id INTEGER PRIMARY KEY, head);
    INSERT INTO head VALUES (0, 0);
    PRAGMA application_id = {APPLICATION_ID};
    PRAGMA user_version = {FORMAT};
    COMMIT;
"""
"""The SQL script that creates an empty store. The log's head is the greater of the value in ``head`` and the end of the
block with the highest ``last_offset``, so that most commits need not write it."""
NO_OFFSETS: Final = "-1, -1, 0"
"""SQL values for the columns of ``topic`` that format 1 lacks."""
CHUNK_ROWS: Final = 16_384
"""Number of rows of events that one transaction of a copy writes. Each transaction rewrites three index pages for each
topic in it, and holds their old content in memory."""
PROGRESS_INTERVAL: Final = 10.0
"""Seconds between log lines about the progress of a copy."""
SPARE_SHARE = 1.25
"""A copy is assumed to need this multiple of the original's used pages. Format 2 has another index, which adds most to
small events with long topic names."""
SPARE_BYTES = 1 << 20
"""The bytes that a copy is assumed to need on top of ``SPARE_SHARE``."""

_OLD_RUNS: Final = f"""
    SELECT rowid * {BLOCK_OFFSETS} + events - 1, topic, next, author, epoch, last, events, size, mark, at, expires, x'',
        frames
    FROM old.run WHERE typeof(events) = 'integer' AND events BETWEEN 1 AND {BLOCK_OFFSETS} AND rowid >> 43 = 0
"""
_SET_OFFSETS: Final = """
    UPDATE main.topic SET
        last_offset = coalesce(
            (SELECT offset FROM main.run WHERE run.topic = topic.topic AND run.next = topic.next),
            CASE WHEN first < next THEN ?1 WHEN next > 0 THEN 0 ELSE -1 END
        ),
        removed_offset = coalesce(
            (
                SELECT CASE WHEN run.next - events < topic.first THEN offset - (run.next - topic.first) END
                FROM main.run WHERE run.topic = topic.topic AND run.next >= topic.first ORDER BY run.next LIMIT 1
            ),
            CASE WHEN first > 0 THEN 0 ELSE -1 END
        )
"""
"""The statement that completes the topics of format 1. One whose newest row is unreadable gets the ``last_offset``
given, so that readers look for that row and report it as lost."""


def pragma(db: sqlite3.Connection, name: str) -> int:
    """Run a pragma, and return its first value."""
    return int(db.execute(f"PRAGMA {name}").fetchall()[0][0])


def block_end(offset: int) -> int:
    """Return the first offset after the block that ``offset`` lies in; 0 for -1."""
    return offset - offset % BLOCK_OFFSETS + BLOCK_OFFSETS


def read_head(db: sqlite3.Connection) -> int:
    """Return the offset at which the log of a store in the current format ends."""
    ((head, last_offset),) = db.execute("SELECT head, (SELECT coalesce(max(last_offset), -1) FROM topic) FROM head")
    return max(int(head), block_end(last_offset))


def space_for_copy(db: sqlite3.Connection) -> int:
    """Return the free bytes that `copy_store` needs for a copy of this store."""
    used = (pragma(db, "page_count") - pragma(db, "freelist_count")) * pragma(db, "page_size")
    return int(used * SPARE_SHARE) + SPARE_BYTES


def copy_store(source: Path, target: Path) -> int:
    """Copy the readable rows of a store of any format to an empty file, in the current format and without syncing it.
    Return the number of retained events that the copy lacks.

    Raises:
        sqlite3.Error: The copy cannot be written, or a table other than that of the events is damaged.
    """
    with contextlib.closing(sqlite3.connect(target.as_uri(), uri=True, isolation_level=None)) as db:
        db.executescript(f"""
            PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF;
            PRAGMA temp_store = MEMORY; PRAGMA cache_size = -32768; {SCHEMA}
        """)
        db.execute("ATTACH ? AS old", (f"{source.as_uri()}?mode=ro",))
        is_old = pragma(db, "old.user_version") == 1
        # With WHERE, SQLite builds new indexes in place of copying the old ones.
        db.execute(f"INSERT INTO main.topic SELECT *{f', {NO_OFFSETS}' * is_old} FROM old.topic WHERE true")
        for table in ("sequence", "record") if is_old else ("sequence", "record", "head"):
            db.execute(f"REPLACE INTO main.{table} SELECT * FROM old.{table} WHERE true")
        report_at = time.monotonic() + PROGRESS_INTERVAL
        for _ in _copy_runs(db, _OLD_RUNS if is_old else "SELECT * FROM old.run WHERE true"):
            if time.monotonic() >= report_at:
                report_at = time.monotonic() + PROGRESS_INTERVAL
                log.warning("%s: %d MB copied so far", source.name, target.stat().st_size // 10**6)
        db.execute("DETACH old")
        if is_old:
            _complete_offsets(db)
        return _count_missing(db)


def _copy_runs(db: sqlite3.Connection, rows: str) -> Iterator[None]:
    """Copy the rows of events that the query ``rows`` selects, and yield after each chunk of them."""
    insert = f"INSERT OR IGNORE INTO main.run {rows} AND"
    begin = 0
    while begin < MAX_ROWID:
        try:
            after = f"SELECT rowid FROM old.run WHERE rowid > ? ORDER BY rowid LIMIT 1 OFFSET {CHUNK_ROWS}"
            end = max(begin + 1, *(db.execute(after, (begin,)).fetchone() or [MAX_ROWID]))
            db.execute(f"{insert} rowid >= ? AND rowid < ?", (begin, end))
        except sqlite3.DatabaseError as error:
            if not is_corrupt(error):
                raise
            rowids = list(islice(intact_rowids(db, "old.run", begin), CHUNK_ROWS))
            for rowid in rowids:
                try:
                    db.execute(f"{insert} rowid = ?", (rowid,))
                except sqlite3.DatabaseError as error:
                    if not is_corrupt(error):
                        raise
            end = rowids[-1] + 1 if rowids else MAX_ROWID
        begin = end
        yield


def _complete_offsets(db: sqlite3.Connection) -> None:
    """Store what format 2 derives from the offsets of the rows: the head, the topics' offsets, and the ranges in which
    arrival times do not rise, as after a repeated commit or a change of the date."""
    ((newest,),) = db.execute("SELECT coalesce(max(offset), 0) FROM run")
    head = block_end(newest) + BLOCK_OFFSETS
    db.execute("UPDATE head SET head = ?", (head,))
    db.execute(_SET_OFFSETS, (head - 1,))
    late = LateRanges([], 0.0)
    latest = 0.0
    begin = 0
    for offset, at in db.execute("SELECT offset, CAST(coalesce(at, 0) AS REAL) FROM run ORDER BY offset"):
        end = block_end(offset)
        if at < latest:
            late = LateRanges(late.ranges, latest)
            late.add([StoredRun("", 0, "", "", 0, 1, 0, 0, at, 0.0, [])], begin, end)
        else:
            latest = at
        begin = end
    if late.ranges:
        db.execute("REPLACE INTO record VALUES (?, ?, ?)", (*LATE_RECORD, orjson.dumps(late.ranges)))


def _count_missing(db: sqlite3.Connection) -> int:
    ((retained,),) = db.execute("SELECT total(next - first) FROM topic")
    ((found,),) = db.execute(
        "SELECT total(min(events, run.next - first)) FROM run NOT INDEXED CROSS JOIN topic USING (topic) "
        "WHERE run.next > first"
    )
    return max(0, int(retained - found))
