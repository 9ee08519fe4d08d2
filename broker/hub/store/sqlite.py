"""The engine of a hub with a data directory: one SQLite file, synced with every commit.

Python lets go of its lock for each step of a statement, and beside a busy loop waits up to 5 ms to have it back. So
many rows are written by one statement, and read as one JSON text.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any, Final

import orjson

from broker.hub.store import Batch, Run, Sequence, State, StoreError, Topic, pack, unpack
from broker.hub.store.memory import up_to

__all__ = ["FILE", "FORMAT", "SqliteStore"]

FILE: Final = "topics.db"
"""In the data directory."""
APPLICATION: Final = int.from_bytes(b"alkh")
STEPS: Final = (
    """
    CREATE TABLE topic (topic TEXT PRIMARY KEY, first, next, size, why, forgot, expires) WITHOUT ROWID;
    CREATE TABLE sequence (
        topic TEXT, author TEXT, epoch TEXT, first, newest, removed, place, mark, PRIMARY KEY (topic, author, epoch)
    ) WITHOUT ROWID;
    CREATE TABLE run (
        topic TEXT, next INTEGER, author TEXT, epoch TEXT, last INTEGER, events, size, mark, at, expires, frames BLOB
    );
    CREATE UNIQUE INDEX run_by_place ON run (topic, next);
    CREATE INDEX run_by_number ON run (topic, epoch, last);
    CREATE TABLE record (kind TEXT, key TEXT, value BLOB, PRIMARY KEY (kind, key));
    """,
)
"""What makes each format of the one before. A step that was released never changes."""
FORMAT: Final = len(STEPS)
SETTINGS: Final = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA fullfsync = ON;
    PRAGMA secure_delete = FAST;
    PRAGMA journal_size_limit = 67108864;
"""
"""With ``synchronous = NORMAL`` a power cut takes commits; Debian's ``secure_delete`` makes removal ten times as
slow."""
ROWS: Final = 64
"""Written by one statement."""
FEW_RUNS, MAX_RUNS = 8, 512
"""Looked at for one read: first, and if those were small."""
SPARE_PAGES: Final = 4_096
"""Free pages that stay in the file, and the most that are given back at a time: 16 MiB."""

BY_PLACE: Final = "topic = ? AND next > ? ORDER BY next"
BY_NUMBER: Final = "topic = ? AND author = ? AND epoch = ? AND last >= ? ORDER BY last"


class SqliteStore:
    """See `broker.hub.store.Store`. ``read_only``: beside a hub that runs, and as the file was when it was opened."""

    lasting = True

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.path, self._read_only = path, read_only
        self._db: sqlite3.Connection | None = None
        self._mode = "ro" if read_only else "rwc"

    @contextlib.contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        """After a failure the file is opened anew: what is cached of it may not be on the disk."""
        try:
            yield self._db or self._open()
        except (sqlite3.Error, OSError, ValueError, TypeError) as error:  # the last two: a damaged row
            self.close()
            raise StoreError(f"{self.path.name}: {getattr(error, 'strerror', error)}") from None

    def _open(self) -> sqlite3.Connection:
        if self._mode == "rwc" and not self.path.exists():
            self.path.touch(0o600)
        uri = f"{self.path.resolve().as_uri()}?mode={self._mode}"
        db = self._db = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        found = _pragma(db, "user_version")
        if _pragma(db, "application_id") != APPLICATION and db.execute("SELECT 1 FROM sqlite_master").fetchall():
            raise ValueError("this is the database of another program")
        if found > FORMAT:
            raise ValueError(f"its format is {found}, and this version reads up to {FORMAT}; run a newer one")
        if self._read_only:
            db.execute("BEGIN")
            return db
        db.executescript(SETTINGS if found else f"PRAGMA auto_vacuum = INCREMENTAL; {SETTINGS}")
        if found < FORMAT:
            done = f"PRAGMA application_id = {APPLICATION}; PRAGMA user_version = {FORMAT}"
            db.executescript(f"BEGIN IMMEDIATE; {''.join(STEPS[found:])} {done}; COMMIT")
        self._mode = "rw"  # a file that vanishes is a failure, and no new beginning
        return db

    def load(self) -> State:
        with self._opened() as db:
            return State(
                {row[0]: Topic(*row[1:]) for row in db.execute("SELECT * FROM topic")},
                {row[:3]: Sequence(*row[3:]) for row in db.execute("SELECT * FROM sequence")},
                {row[:2]: row[2] for row in db.execute("SELECT * FROM record")},
            )

    def write(self, batch: Batch) -> None:
        sequences, records = batch.sequences.items(), batch.records.items()
        with self._opened() as db:
            db.execute("BEGIN IMMEDIATE")
            for table in ("run", "sequence", "topic"):
                _delete(db, f"{table} WHERE topic = ?", [(topic,) for topic in batch.ended])
            _delete(db, "run WHERE topic = ? AND next <= ?", list(batch.cuts.items()))
            _replace(db, "topic", [(name, *topic) for name, topic in batch.topics.items()])
            _replace(db, "run", [_row(run) for run in batch.runs])
            _replace(db, "sequence", [(*key, *one) for key, one in sequences if one])
            _delete(db, "sequence WHERE (topic, author, epoch) = (?, ?, ?)", [key for key, one in sequences if not one])
            _replace(db, "record", [(*key, one) for key, one in records if one is not None])
            _delete(db, "record WHERE (kind, key) = (?, ?)", [key for key, one in records if one is None])
            db.execute("COMMIT")
            if (batch.cuts or batch.ended) and _pragma(db, "freelist_count") >= 2 * SPARE_PAGES:
                db.executescript(f"PRAGMA incremental_vacuum({SPARE_PAGES})")  # `execute` frees one page

    def read(self, topic: str, place: int, most: int) -> list[Run]:
        return self._whole(BY_PLACE, (topic, place), most)

    def find(self, topic: str, author: str, epoch: str, first: int, most: int) -> list[Run]:
        return sorted(self._whole(BY_NUMBER, (topic, author, epoch, first), most), key=lambda run: run.first)

    def oldest(self, topic: str, place: int, count: int) -> list[Run]:
        with self._opened() as db:
            return _heads(db, BY_PLACE, (topic, place), count)

    def _whole(self, where: str, values: tuple[Any, ...], most: int) -> list[Run]:
        with self._opened() as db:
            runs = up_to(most, _heads(db, where, values, FEW_RUNS))
            if len(runs) == FEW_RUNS:
                runs = up_to(most, _heads(db, where, values, MAX_RUNS))
            rows = f"SELECT next, frames FROM run WHERE {where} LIMIT ?"
            if len(runs) <= 2:
                packed = dict(db.execute(rows, (*values, len(runs))))
            else:
                found = _json(db, "next, hex(frames)", rows, (*values, len(runs)))
                packed = {end: bytes.fromhex(text) for end, text in found}
            return [unpack(run, packed.get(run.end, b"")) for run in runs]

    def room(self, reserve: int) -> int:
        with self._opened() as db:
            unused = _pragma(db, "freelist_count") * _pragma(db, "page_size")
            return shutil.disk_usage(self.path.parent).free + unused - reserve

    def close(self) -> None:
        db, self._db = self._db, None
        if db is not None:
            db.close()

    # For `broker store`.

    def faults(self) -> list[str]:
        """What SQLite finds wrong with the file's structure."""
        with self._opened() as db:
            return [text for (text,) in db.execute("PRAGMA integrity_check") if text != "ok"]

    def copy(self, path: Path) -> None:
        """Writes it to an empty file."""
        with self._opened() as db, contextlib.closing(sqlite3.connect(path)) as other:
            db.backup(other)


def _row(run: Run) -> tuple[Any, ...]:
    where = run.topic, run.end, run.author, run.epoch, run.last
    return *where, run.events, run.size, run.mark, run.at, run.expires, pack(run)


def _heads(db: sqlite3.Connection, where: str, values: tuple[Any, ...], count: int) -> list[Run]:
    fields = "topic, next - events, author, epoch, last - events + 1, events, size, mark, at, expires, json_array()"
    rows = f"SELECT topic, next, author, epoch, last, events, size, mark, at, expires FROM run WHERE {where} LIMIT ?"
    return [Run(*row) for row in _json(db, fields, rows, (*values, count))]


def _json(db: sqlite3.Connection, fields: str, rows: str, values: tuple[Any, ...]) -> Any:
    query = f"SELECT CAST(json_group_array(json_array({fields})) AS BLOB) FROM ({rows})"
    return orjson.loads(db.execute(query, values).fetchall()[0][0].decode(errors="replace"))


def _replace(db: sqlite3.Connection, table: str, rows: list[tuple[Any, ...]]) -> None:
    for at in range(0, len(rows), ROWS):
        some = rows[at : at + ROWS]
        slots = ",".join([f"({','.join('?' * len(some[0]))})"] * len(some))
        db.execute(f"REPLACE INTO {table} VALUES {slots}", list(chain.from_iterable(some)))


def _delete(db: sqlite3.Connection, where: str, keys: list[tuple[Any, ...]]) -> None:
    for key in keys:
        db.execute(f"DELETE FROM {where}", key)


def _pragma(db: sqlite3.Connection, name: str) -> int:
    return int(db.execute(f"PRAGMA {name}").fetchall()[0][0])
