"""The storage engine of a hub with a data directory: one SQLite file, synced at every commit.

Python releases the GIL for each step of a statement, and next to a busy event loop waits up to 5 ms to get it back. So
many rows are written by one statement, and read as one JSON text.
"""

from __future__ import annotations

import contextlib
import logging
import shutil
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, TypeVar

import orjson

from broker.hub.store import SequenceRow, StoredRun, StoreError, StoreState, TopicRow, WriteBatch, pack, unpack
from broker.hub.store.damage import copy_intact_rows, intact_runs, is_corrupt, is_damage
from broker.hub.store.memory import take_bytes
from broker.runtime.files import sync_directory, sync_file

__all__ = ["FILE", "FORMAT", "SqliteStore"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

FILE: Final = "topics.db"
"""Name of the SQLite database in the hub's data directory."""
APPLICATION_ID: Final = int.from_bytes(b"alkh")
MIGRATIONS: Final = (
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
"""The SQL scripts that upgrade the SQLite store's schema from each version to the next. A released migration must never
change."""
FORMAT: Final = len(MIGRATIONS)
SETTINGS: Final = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA fullfsync = ON;
    PRAGMA secure_delete = FAST;
    PRAGMA journal_size_limit = 67108864;
    PRAGMA temp_store = MEMORY;
"""
"""The pragmas for every writable connection. With ``synchronous = NORMAL`` a power cut would lose commits, and Debian's
default for ``secure_delete`` makes deleting ten times slower. A container may have no writable temporary directory."""
STATEMENT_ROWS: Final = (1, 4, 16, 64)
"""The numbers of rows for which there is an SQL statement that writes them. They are few, because each statement stays
in Python's cache with a copy of the last events that it wrote."""
STATEMENT_BYTES: Final = 4 << 20
"""Bytes of events at which an SQL statement takes no further row. They are copied twice while it runs."""
FEW_RUNS, MAX_RUNS = 8, 512
"""The row limits of the two SQL queries with which a read fetches the headers of stored events.

The first query takes ``FEW_RUNS`` rows. If their events do not reach the read's byte limit, a second takes
``MAX_RUNS``.
"""
SPARE_PAGES: Final = 4_096
"""Number of free pages (16 MiB) that the SQLite file keeps when it shrinks. It is also the most that are returned to
the file system at a time."""
LARGE_WAL: Final = 8 << 20
"""Size in bytes of SQLite's write-ahead log beyond which another program's read may be preventing checkpoints. SQLite
starts those at half this size."""
FULL_DISK: Final = 1 << 20
"""Free disk space in bytes below which an SQLite write failure is reported as a full disk."""
RESTORE_ADVICE: Final = (
    "the file is damaged: move topics.db* out of the data directory, and put a backup there as topics.db "
    "(`broker store DIR --copy FILE` makes backups)\n"
    "without a backup the hub then starts empty, and subscribers and consumer groups report `unknown`"
)

BY_INDEX: Final = "topic = ? AND next > ? ORDER BY next"
BY_SEQ: Final = "topic = ? AND author = ? AND epoch = ? AND last >= ? ORDER BY last"
BY_EPOCH: Final = "topic = ? AND epoch = ? AND last >= ? ORDER BY last"
CUT: Final = "run WHERE topic = ? AND next > ? AND next <= ?"

Query = Callable[[sqlite3.Connection], list[StoredRun]]


class SqliteStore:
    """A `broker.hub.store.StoreEngine` on one SQLite file.

    With ``read_only`` it can be used while a hub is running, and sees the file as it was when opened.
    """

    persistent = True

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.path, self._read_only = path, read_only
        self._db: sqlite3.Connection | None = None
        self._mode = "ro" if read_only else "rwc"
        self._wal, self._damaged = Path(f"{path.resolve()}-wal"), Path(f"{path.resolve()}.damaged")
        self._inodes: tuple[int | None, int | None] = None, None
        """The inodes of the open database and its write-ahead log."""
        self._refusing = False
        """Whether writes are being refused because the last check of the database files failed, for example because
        they were removed.

        The next write must repeat that check (`_check_files`) before committing.
        """
        self._undeletable: dict[str, int] = {}
        """By topic, the log position up to which deleted events remain in the SQLite file, because a damaged page
        prevents their removal."""

    @contextlib.contextmanager
    def _connection(self, advice: str = "") -> Iterator[sqlite3.Connection]:
        """Yield the SQLite connection, opening it if necessary, and turn errors into StoreError. A failure closes it,
        because its cached pages may not be on the disk.

        ``advice`` is appended to the error if the file is damaged.
        """
        try:
            yield self._db or self._open()
        except (sqlite3.Error, OSError, ValueError, TypeError) as error:  # the last two: a damaged row
            if self._inodes[0] in (None, _stat(self.path)[0]):  # else only this connection still has the file
                self.close()
            raise StoreError(f"{self.path.name}: {self._describe(error)}{advice if is_damage(error) else ''}") from None

    def _describe(self, error: Exception) -> str:
        """Return the cause of an SQLite or file error, as text for the operator. SQLite reports a full disk as an I/O
        error when it cannot create a file."""
        cause = str(getattr(error, "strerror", error))
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        with contextlib.suppress(OSError):
            if code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN) and self._free_bytes() < FULL_DISK:
                return f"the disk is full ({cause}): free some space on it, but do not delete {self.path.name}*"
        return cause

    def _run_with_repair(self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``work`` on the SQLite connection. If a damaged page stops it, rebuild the file and run it again."""
        with self._connection() as db:
            try:
                return work(db)
            except sqlite3.DatabaseError as error:
                if self._read_only or not is_corrupt(error):
                    raise
            db.rollback()
            self._rebuild(db)
            return work(self._open())

    def _open(self) -> sqlite3.Connection:
        if self._mode == "rwc" and not self.path.exists():
            self.path.touch(0o600)
        uri = f"{self.path.resolve().as_uri()}?mode={self._mode}"
        db = self._db = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        found = _pragma(db, "user_version")
        if _pragma(db, "application_id") != APPLICATION_ID and db.execute("SELECT 1 FROM sqlite_master").fetchall():
            raise ValueError("this is the database of another program")
        if found > FORMAT:
            raise ValueError(f"its format is {found}, and this version reads up to {FORMAT}; run a newer one")
        if self._read_only:
            db.execute("BEGIN")
            return db
        db.executescript(SETTINGS if found else f"PRAGMA auto_vacuum = INCREMENTAL; {SETTINGS}")
        if found < FORMAT:
            done = f"PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT}"
            db.executescript(f"BEGIN IMMEDIATE; {''.join(MIGRATIONS[found:])} {done}; COMMIT")
        _pragma(db, "user_version")  # any read opens the write-ahead log
        self._inodes = _stat(self.path)[0], _stat(self._wal)[0]
        self._mode = "rw"  # a file that vanishes is an error, and must not be created again
        return db

    def load(self) -> StoreState:
        with self._connection(f"\n{RESTORE_ADVICE}") as db:
            return StoreState(
                {row[0]: TopicRow(*row[1:]) for row in db.execute("SELECT * FROM topic")},
                {row[:3]: SequenceRow(*row[3:]) for row in db.execute("SELECT * FROM sequence")},
                {row[:2]: row[2] for row in db.execute("SELECT * FROM record")},
            )

    def write(self, batch: WriteBatch) -> None:
        self._run_with_repair(lambda db: self._write(db, batch))

    def _write(self, db: sqlite3.Connection, batch: WriteBatch) -> None:
        if self._refusing:
            self._check_files(db)
        cuts = [(topic, self._undeletable.get(topic, 0), end) for topic, end in batch.cuts.items()]
        try:
            _commit(db, batch, cuts)
        except sqlite3.DatabaseError as error:
            if not (cuts and is_corrupt(error)):
                raise
            db.rollback()
            _commit(db, batch, [])  # a topic's `first` hides the runs before it
            for topic, begin, end in cuts:
                self._cut_unless_damaged(db, topic, begin, end)
        for topic in batch.deleted:
            self._undeletable.pop(topic, None)
        self._check_files(db)
        if (batch.cuts or batch.deleted) and _pragma(db, "freelist_count") >= 2 * SPARE_PAGES:
            db.executescript(f"PRAGMA incremental_vacuum({SPARE_PAGES})")  # `execute` frees one page

    def _cut_unless_damaged(self, db: sqlite3.Connection, topic: str, begin: int, end: int) -> None:
        try:
            _delete(db, CUT, [(topic, begin, end)])
        except sqlite3.DatabaseError as error:
            if not is_corrupt(error):
                raise
            log.error("%s is damaged: some deleted events of %s still take space in it", self.path.name, topic)
            self._undeletable[topic] = end

    def _check_files(self, db: sqlite3.Connection) -> None:
        """Raise StoreError if the SQLite files were removed or replaced, so that a restart would lose commits, or if
        another program's read is making the write-ahead log fill the disk."""
        self._refusing = True
        self._check_inode()
        wal_inode, wal_bytes = _stat(self._wal)
        if wal_inode != self._inodes[1]:
            if _empty_wal(db):  # into the database, which is still there
                self.close()
            raise StoreError(f"{self._wal.name} was removed or replaced while the hub was running")
        # A checkpoint may need as much space as the log has. Without it the log could never be emptied.
        if wal_bytes > LARGE_WAL and wal_bytes > self._free_bytes() and not _empty_wal(db):
            raise StoreError(
                f"{self._wal.name} is filling the disk because another program, such as a backup, is reading "
                f"{self.path.name}: let it finish, or stop it"
            )
        self._refusing = False

    def _check_inode(self) -> None:
        if _stat(self.path)[0] != self._inodes[0]:
            raise StoreError(
                f"{self.path.name} was removed or replaced while the hub was running: move it back, or restart the hub"
            )

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._wal.parent).free

    def _rebuild(self, db: sqlite3.Connection) -> None:
        """Replace the database file by a new one with all its intact rows, and close the connection. The old file is
        kept as ``topics.db.damaged``."""
        self._check_inode()
        path = self.path.resolve()
        new = Path(f"{path}.new")
        new.unlink(missing_ok=True)
        if not _empty_wal(db):
            raise StoreError(f"{path.name} is damaged, and cannot be rebuilt while another program is reading it")
        if self._free_bytes() < (size := _stat(path)[1]):
            raise StoreError(f"{path.name} is damaged, and rebuilding it needs {size} free bytes on its disk")
        try:
            with contextlib.closing(SqliteStore(new)) as store:
                other = store._open()
                other.executescript("PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF")
                copy_intact_rows(path, other)
            with new.open("r+b") as file:
                sync_file(file.fileno())
            self.close()
            with contextlib.suppress(OSError):  # some file systems have no hard links
                self._damaged.unlink(missing_ok=True)
                self._damaged.hardlink_to(path)
            for suffix in ("-wal", "-shm"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
            new.replace(path)
            sync_directory(path.parent)
        finally:
            new.unlink(missing_ok=True)
        self._undeletable.clear()
        log.error("%s was damaged, and is rebuilt without the unreadable events; see %s", path.name, self._damaged.name)

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._select(
            lambda db: _read_runs(db, BY_INDEX, (topic, index), max_bytes),
            lambda db: take_bytes(max_bytes, islice(intact_runs(db, BY_INDEX, (topic, index), frames=True), MAX_RUNS)),
        )

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        def row_by_row(db: sqlite3.Connection) -> list[StoredRun]:
            runs = intact_runs(db, BY_EPOCH, (topic, epoch, first), frames=True)
            return take_bytes(max_bytes, islice((run for run in runs if run.publisher == publisher), MAX_RUNS))

        runs = self._select(lambda db: _read_runs(db, BY_SEQ, (topic, publisher, epoch, first), max_bytes), row_by_row)
        return sorted(runs, key=lambda run: run.first)

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._select(
            lambda db: _read_headers(db, BY_INDEX, (topic, index), count),
            lambda db: list(islice(intact_runs(db, BY_INDEX, (topic, index), frames=False), count)),
        )

    def _select(self, in_bulk: Query, row_by_row: Query) -> list[StoredRun]:
        """Read stored events with the query ``in_bulk``, falling back to ``row_by_row`` if a row is damaged."""

        def select(db: sqlite3.Connection) -> list[StoredRun]:
            try:
                return in_bulk(db)
            except (sqlite3.DatabaseError, ValueError, TypeError):
                return row_by_row(db)  # it raises any error that is not damage

        return self._run_with_repair(select)

    def free_space(self, reserve: int) -> int | None:
        with self._connection() as db:

            def measure() -> int:
                return self._free_bytes() + _pragma(db, "freelist_count") * _pragma(db, "page_size") - reserve

            if (free := measure()) >= 0:
                return free
            if not _empty_wal(db):  # while a reader blocks that, deleting only makes the log longer
                return None
            if measure() < 0 and self._damaged.exists():
                log.warning("%s is deleted, because the disk has less free than store.free_bytes", self._damaged.name)
                self._damaged.unlink()
            return measure()

    def close(self) -> None:
        db, self._db, self._inodes = self._db, None, (None, None)
        if db is not None:
            db.close()

    # For `broker store`.

    def check_integrity(self) -> list[str]:
        """Return the problems that SQLite's integrity check finds in the file."""
        with self._connection() as db:
            try:
                return [text for (text,) in db.execute("PRAGMA integrity_check") if text != "ok"]
            except sqlite3.DatabaseError as error:
                if not is_corrupt(error):
                    raise
                return [f"{self.path.name}: {error}"]

    def copy(self, path: Path) -> None:
        """Write a consistent backup of the database to an empty file."""
        with self._connection() as db, contextlib.closing(sqlite3.connect(path)) as other:
            db.backup(other)


def _stat(path: Path) -> tuple[int | None, int]:
    """Return a file's inode and size; None and 0 if it is not there."""
    try:
        found = path.stat()
    except OSError:
        return None, 0
    return found.st_ino, found.st_size


def _empty_wal(db: sqlite3.Connection) -> bool:
    """Move the write-ahead log into the database and truncate it. Return False if a reader prevents that."""
    timeout = _pragma(db, "busy_timeout")
    _pragma(db, "busy_timeout = 0")
    try:
        return not _pragma(db, "wal_checkpoint(TRUNCATE)")
    finally:
        _pragma(db, f"busy_timeout = {timeout}")


def _commit(db: sqlite3.Connection, batch: WriteBatch, cuts: list[tuple[Any, ...]]) -> None:
    sequences, records = batch.sequences.items(), batch.records.items()
    db.execute("BEGIN IMMEDIATE")
    for table in ("run", "sequence", "topic"):
        _delete(db, f"{table} WHERE topic = ?", [(topic,) for topic in batch.deleted])
    _delete(db, CUT, cuts)
    _replace(db, "topic", [(name, *topic) for name, topic in batch.topics.items()])
    _replace(db, "run", map(_row, batch.runs))
    _replace(db, "sequence", [(*key, *one) for key, one in sequences if one])
    _delete(db, "sequence WHERE (topic, author, epoch) = (?, ?, ?)", [key for key, one in sequences if not one])
    _replace(db, "record", [(*key, one) for key, one in records if one is not None])
    _delete(db, "record WHERE (kind, key) = (?, ?)", [key for key, one in records if one is None])
    db.execute("COMMIT")


def _read_runs(db: sqlite3.Connection, where: str, values: tuple[Any, ...], max_bytes: int) -> list[StoredRun]:
    runs = take_bytes(max_bytes, _read_headers(db, where, values, FEW_RUNS))
    if len(runs) == FEW_RUNS:
        runs = take_bytes(max_bytes, _read_headers(db, where, values, MAX_RUNS))
    rows = f"SELECT next, frames FROM run WHERE {where} LIMIT ?"
    if len(runs) <= 2:
        packed = dict(db.execute(rows, (*values, len(runs))))
    else:
        found = _json(db, "next, hex(frames)", rows, (*values, len(runs)))
        packed = {end: bytes.fromhex(text) for end, text in found}
    return [unpack(run, packed.get(run.end, b"")) for run in runs]


def _row(run: StoredRun) -> tuple[Any, ...]:
    where = run.topic, run.end, run.publisher, run.epoch, run.last
    return *where, run.events, run.size, run.watermark, run.at, run.expires, pack(run)


def _read_headers(db: sqlite3.Connection, where: str, values: tuple[Any, ...], count: int) -> list[StoredRun]:
    fields = "topic, next - events, author, epoch, last - events + 1, events, size, mark, at, expires, json_array()"
    rows = f"SELECT topic, next, author, epoch, last, events, size, mark, at, expires FROM run WHERE {where} LIMIT ?"
    return [StoredRun(*row) for row in _json(db, fields, rows, (*values, count))]


def _json(db: sqlite3.Connection, fields: str, rows: str, values: tuple[Any, ...]) -> Any:
    query = f"SELECT CAST(json_group_array(json_array({fields})) AS BLOB) FROM ({rows})"
    return orjson.loads(db.execute(query, values).fetchall()[0][0].decode(errors="replace"))


def _replace(db: sqlite3.Connection, table: str, rows: Iterable[tuple[Any, ...]]) -> None:
    """Write rows with few statements. A statement's spare slots get rows that begin with NULL, which it skips."""
    for some in _by_statement(rows):
        count, width = next(count for count in STATEMENT_ROWS if count >= len(some)), len(some[0])
        slots = ",".join([f"({','.join('?' * width)})"] * count)
        filler = [None, *[0] * (width - 1)]  # sqlite3 binds None many times more slowly than an integer
        values = [*chain.from_iterable(some), *filler * (count - len(some))]
        db.execute(f"REPLACE INTO {table} SELECT * FROM (VALUES {slots}) WHERE column1 IS NOT NULL", values)


def _by_statement(rows: Iterable[tuple[Any, ...]]) -> Iterator[list[tuple[Any, ...]]]:
    """Split rows into those of each SQL statement. Only a row's last column can be large."""
    some: list[tuple[Any, ...]] = []
    size = 0
    for row in rows:
        some.append(row)
        size += len(row[-1]) if isinstance(row[-1], bytes) else 0
        if len(some) == STATEMENT_ROWS[-1] or size >= STATEMENT_BYTES:
            yield some
            some, size = [], 0
    if some:
        yield some


def _delete(db: sqlite3.Connection, where: str, keys: list[tuple[Any, ...]]) -> None:
    for key in keys:
        db.execute(f"DELETE FROM {where}", key)


def _pragma(db: sqlite3.Connection, name: str) -> int:
    return int(db.execute(f"PRAGMA {name}").fetchall()[0][0])
