"""The storage engine of a hub with a data directory: one SQLite file, synced at every commit.

This module opens, watches and replaces the file. The SQL is in the modules named sqlite_*.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import sqlite3
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from pathlib import Path
from typing import Final, Literal, TypeVar

from broker.hub.store import LogPage, PlainPage, SequenceRow, StoredRun, StoreError, StoreState, TopicRow, WriteBatch
from broker.hub.store.damage import is_corrupt, is_damage
from broker.hub.store.sqlite_checkpoint import KEPT_WAL_BYTES, BackgroundCheckpoint
from broker.hub.store.sqlite_format import (
    APPLICATION_ID,
    FORMAT,
    NO_OFFSETS,
    SCHEMA,
    copy_store,
    pragma,
    read_head,
    space_for_copy,
)
from broker.hub.store.sqlite_reader import SqliteReader
from broker.hub.store.sqlite_space import Ballast, empty_wal
from broker.hub.store.sqlite_writer import SqliteWriter
from broker.runtime.system import sync_directory, sync_file

__all__ = ["FILE", "FORMAT", "SqliteStore", "move_records"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

FILE: Final = "topics.db"
"""Name of the SQLite database in the hub's data directory."""
CACHE_KIB: Final = 16_384
SETTINGS: Final = f"""
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA fullfsync = ON;
    PRAGMA secure_delete = FAST;
    PRAGMA journal_size_limit = {KEPT_WAL_BYTES};
    PRAGMA temp_store = MEMORY;
    PRAGMA cache_size = -{CACHE_KIB};
"""
"""The pragmas for every writable connection. With ``synchronous = NORMAL`` a power cut would lose commits, and Debian's
default for ``secure_delete`` makes deleting ten times slower. A container may have no writable temporary directory.
The default cache of 2 MB is too small for the index pages of a commit on many topics."""
LARGE_WAL: Final = 8 << 20
"""Size in bytes of SQLite's write-ahead log beyond which another program's read may be preventing checkpoints. SQLite
starts those at half this size."""
FULL_DISK: Final = 1 << 20
"""Free disk space in bytes below which an SQLite write failure is reported as a full disk."""
FAILURES: Final = sqlite3.Error, OSError, ValueError, TypeError
"""The errors that become a StoreError. A damaged row raises the last two."""
RESTORE_ADVICE: Final = (
    "the file is damaged: move topics.db* out of the data directory, and put a backup there as topics.db "
    "(`broker store DIR --copy FILE` makes backups)\n"
    "without a backup the hub then starts empty, and subscribers and consumer groups report `unknown`"
)


class SqliteStore:
    """A `broker.hub.store.StoreEngine` on one SQLite file.

    With ``read_only`` it can be used while a hub is running, and sees the file as it was when opened. It then
    leaves a file of format 1 as it is, and can read that only by topic.
    """

    persistent = True

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.path = path
        self._read_only = read_only
        self._db: sqlite3.Connection | None = None
        self._reader: SqliteReader | None = None
        self._writer = SqliteWriter(path.name)
        self._checkpoint = BackgroundCheckpoint(path, lambda: _connect(path, "rw"))
        self.give_way: Callable[[], None] = lambda: None
        """Called between the steps of a read, where other jobs may use the engine (worker.py)."""
        self.format = FORMAT
        """The format of the file, once it is open."""
        self._mode = "ro" if read_only else "rwc"
        self._wal = Path(f"{path.resolve()}-wal")
        self._damaged = Path(f"{path.resolve()}.damaged")
        self._ballast = Ballast(self._wal.parent)
        self._inodes: tuple[int | None, int | None] = None, None
        """The inodes of the open database and its write-ahead log."""
        self._refusing = False
        """Whether writes are being refused because the last check of the database files failed, for example because
        they were removed.

        The next write must repeat that check (`_check_files`) before committing.
        """

    @contextlib.contextmanager
    def _connection(self, advice: str = "") -> Iterator[sqlite3.Connection]:
        """Yield the SQLite connection, opening it if necessary, and turn errors into StoreError. A failure other than
        a full disk closes it, because its cached pages may not be on the disk.

        ``advice`` is appended to the error if the file is damaged.
        """
        try:
            yield self._db or self._open()
        except FAILURES as error:
            raise self._on_failure(error, advice) from None

    def _on_failure(self, error: Exception, advice: str = "") -> StoreError:
        if self._db and self._inodes[0] and self.format == FORMAT and _is_full(error):
            self._db.rollback()  # it stays open, because opening needs disk space
        elif self._inodes[0] in (None, _stat(self.path)[0]):  # else only this connection still has the file
            self._disconnect()
        return StoreError(f"{self.path.name}: {self._describe(error)}{advice if is_damage(error) else ''}")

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
        try:
            db = self._db or self._open()
            try:
                return work(db)
            except sqlite3.DatabaseError as error:
                if self._read_only or not is_corrupt(error):
                    raise
            db.rollback()
            self._repair(db)
            return work(self._open())
        except FAILURES as error:
            raise self._on_failure(error) from None

    def _open(self) -> sqlite3.Connection:
        if self._mode == "rwc" and not self.path.exists():
            self.path.touch(0o600)
        db = self._db = _connect(self.path, self._mode)
        self.format = pragma(db, "user_version")
        if pragma(db, "application_id") != APPLICATION_ID and db.execute("SELECT 1 FROM sqlite_master").fetchall():
            raise ValueError("this is the database of another program")
        if self.format > FORMAT:
            raise ValueError(f"its format is {self.format}, and this version reads up to {FORMAT}; run a newer one")
        try:
            db.execute("SELECT json_array()")
        except sqlite3.OperationalError:
            raise ValueError(
                f"this Python's SQLite {sqlite3.sqlite_version} was built without JSON functions"
            ) from None
        if self._read_only:
            if not self.format:
                raise ValueError("the file is empty")
            db.executescript(f"PRAGMA cache_size = -{CACHE_KIB}; BEGIN")
            return db
        db.executescript(SETTINGS if self.format else f"PRAGMA auto_vacuum = INCREMENTAL; {SETTINGS} {SCHEMA}")
        self.format = pragma(db, "user_version")  # any read opens the write-ahead log
        self._inodes = _stat(self.path)[0], _stat(self._wal)[0]
        if self._mode == "rwc":  # a copy that was interrupted
            Path(f"{self.path.resolve()}.new").unlink(missing_ok=True)
        self._mode = "rw"  # a file that vanishes is an error, and must not be created again
        if self.format < FORMAT:
            self._upgrade(db)
            return self._open()
        return db

    def load(self) -> StoreState:
        with self._connection(f"\n{RESTORE_ADVICE}" if self.path.name == FILE else "") as db:
            has_offsets = self.format == FORMAT
            topics = db.execute(f"SELECT *{'' if has_offsets else f', {NO_OFFSETS}'} FROM topic")
            return StoreState(
                {row[0]: TopicRow(*row[1:]) for row in topics},
                {row[:3]: SequenceRow(*row[3:]) for row in db.execute("SELECT * FROM sequence WHERE topic < '~'")},
                {row[:2]: row[2] for row in db.execute("SELECT * FROM record")},
                read_head(db) if has_offsets else 0,
            )

    def write(self, batch: WriteBatch) -> None:
        def write(db: sqlite3.Connection) -> None:
            self._checkpoint.hand_back(db)
            self._run_with_room(db, batch, lambda: self._write_if_room(db, batch))
            wal_bytes = self._check_files(db)
            if wal_bytes > LARGE_WAL:
                self._checkpoint.on_large_log(db, wal_bytes)

        self._run_with_repair(write)

    def _write_if_room(self, db: sqlite3.Connection, batch: WriteBatch) -> None:
        """Commit a batch, unless it fits only into the write-ahead log, which could then never be emptied."""
        if self._refusing:
            self._check_files(db)
        if (size := sum(run.size for run in batch.runs)) > FULL_DISK:
            growth = max(0, size - _unused_bytes(db))
            if size + growth > self._free_bytes() + _stat(self._wal)[1]:
                raise OSError(errno.ENOSPC, "database or disk is full")
        self._writer.write(db, batch)

    def _run_with_room(self, db: sqlite3.Connection, batch: WriteBatch, work: Callable[[], T]) -> T:
        """Run ``work``. If the disk is full, free the space of a batch's trims and of unused pages, and try again."""
        try:
            return work()
        except (sqlite3.Error, OSError) as error:
            if not _is_full(error):
                raise
            db.rollback()
            if not (batch.cuts or _unused_bytes(db)):
                raise
        held = self._ballast.size
        self._ballast.release()
        try:
            self._writer.reclaim(db, batch)
        finally:
            self._ballast.grow(min(held, self._free_bytes()))
        return work()

    def compact(self) -> bool:
        with self._connection() as db:
            # While another program reads the file, nothing can shrink, and the write-ahead log would only grow.
            if self._refusing or self._checkpoint.is_busy or (_stat(self._wal)[1] > LARGE_WAL and not empty_wal(db)):
                raise StoreError(f"{self.path.name} is in use by another program")
            return self._run_with_room(db, WriteBatch(), lambda: self._writer.compactor.step(db))

    # The files.

    def _check_files(self, db: sqlite3.Connection) -> int:
        """Check the SQLite files, and return the size of the write-ahead log.

        Raises:
            StoreError: They were removed or replaced, so that a restart would lose commits, or another program's read
                is making the write-ahead log fill the disk.
        """
        self._refusing = True
        self._check_inode()
        wal_inode, wal_bytes = _stat(self._wal)
        if wal_inode != self._inodes[1]:
            if empty_wal(db):  # into the database, which is still there
                self._disconnect()
            raise StoreError(f"{self._wal.name} was removed or replaced while the hub was running")
        # A checkpoint may need as much space as the log has. Without it the log could never be emptied.
        if wal_bytes > LARGE_WAL and wal_bytes > self._free_bytes() and not empty_wal(db):
            raise StoreError(
                f"{self._wal.name} is filling the disk because another program, such as a backup, is reading "
                f"{self.path.name}: let it finish, or stop it"
            )
        self._refusing = False
        return wal_bytes

    def _check_inode(self) -> None:
        if _stat(self.path)[0] != self._inodes[0]:
            raise StoreError(
                f"{self.path.name} was removed or replaced while the hub was running: move it back, or restart the hub"
            )

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._wal.parent).free

    def _upgrade(self, db: sqlite3.Connection) -> None:
        name = self.path.name
        old = self.format
        began = time.monotonic()
        log.warning("upgrading %s (%d MB) from format %d to %d", name, _stat(self.path)[1] // 10**6, old, FORMAT)
        try:
            missing = self._rewrite(db, keep=False)
        except StoreError as error:
            self._disconnect()
            raise StoreError(
                f"{name} cannot be upgraded to format {FORMAT}: {error}\n"
                "its data is unchanged, and the previous release can still use it"
            ) from None
        if missing:
            log.error("%s was damaged: %d event(s) are reported as lost; see %s", name, missing, self._damaged.name)
        log.warning("upgraded %s in %.1f s; earlier releases can no longer open it", name, time.monotonic() - began)

    def _repair(self, db: sqlite3.Connection) -> None:
        name = self.path.name
        try:
            self._rewrite(db, keep=True)
        except StoreError as error:
            raise StoreError(f"{name} is damaged, and cannot be rebuilt: {error}") from None
        log.error("%s was damaged, and is rebuilt without the unreadable events; see %s", name, self._damaged.name)

    def _rewrite(self, db: sqlite3.Connection, *, keep: bool) -> int:
        """Replace the database file by a new one with all its intact rows, close the connection, and return the number
        of events that are missing. If there are any, or with ``keep``, the old file stays as ``topics.db.damaged``.

        The old file is complete until one rename replaces it, so this may be interrupted anywhere.
        """
        self._check_inode()
        path = self.path.resolve()
        new = Path(f"{path}.new")
        needed = space_for_copy(db)
        try:
            new.unlink(missing_ok=True)
            if not empty_wal(db):
                raise StoreError("another program is reading it; let that finish")
            if self._free_bytes() < needed:
                raise self._no_space(needed)
            new.touch(0o600)
            missing = copy_store(path, new)
            _copy_permissions(path, new)
            with new.open("r+b") as file:
                sync_file(file.fileno())
        except BaseException as error:
            reached = _stat(new)[1]
            is_full = _is_full(error) or (isinstance(error, sqlite3.Error) and self._free_bytes() < FULL_DISK)
            new.unlink(missing_ok=True)
            if is_full and not is_damage(error):
                raise self._no_space(needed if reached < needed else 2 * reached) from None
            raise
        self._disconnect()
        if keep or missing:
            with contextlib.suppress(OSError):  # some file systems have no hard links
                self._damaged.unlink(missing_ok=True)
                self._damaged.hardlink_to(path)
        for suffix in ("-wal", "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
        new.replace(path)
        sync_directory(path.parent)
        self._writer = SqliteWriter(self.path.name)
        return missing

    def _no_space(self, needed: int) -> StoreError:
        return StoreError(
            f"that needs about {-(-needed // 10**6)} MB of free space in {self._wal.parent}, which has "
            f"{self._free_bytes() // 10**6} MB; free some, or move the data directory to a larger disk"
        )

    # Reading.

    def _read(self, read: Callable[[SqliteReader], T]) -> T:
        def run(db: sqlite3.Connection) -> T:
            self._reader = self._reader or SqliteReader(
                db, has_offsets=self.format == FORMAT, give_way=self._between_steps
            )
            return read(self._reader)

        self.give_way()
        return self._run_with_repair(run)

    def _between_steps(self) -> None:
        db = self._db
        self.give_way()
        if self._db is not db:
            raise StoreError(f"{self.path.name} was closed during a read, after another failure")

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._read(lambda reader: reader.read(topic, index, max_bytes))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        return self._read(lambda reader: reader.find(topic, publisher, epoch, first, max_bytes))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._read(lambda reader: reader.oldest(topic, index, count))

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        return self._read(lambda reader: reader.oldest_of_each(indexes, count))

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        return self._read(lambda reader: reader.read_log(topics, start, end, max_bytes))

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        return self._read(lambda reader: reader.read_plain(topics, start, end, max_bytes))

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        return self._read(lambda reader: reader.rows_at(indexes, max_bytes))

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        return self._read(lambda reader: reader.rows_from(topics, offset))

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        return self._read(lambda reader: reader.newest_seq(topic, publisher, epoch))

    def next_row(self, offset: int) -> StoredRun | None:
        return self._read(lambda reader: reader.next_row(offset))

    def free_space(self, reserve: int) -> int | None:
        with self._connection() as db:

            def measure() -> int:
                return self._free_bytes() + _unused_bytes(db) - reserve

            self._ballast.grow((self._ballast.size + self._free_bytes()) // 2)
            if (free := measure()) >= 0:
                return free
            try:
                if not empty_wal(db):  # while a reader blocks that, deleting only makes the log longer
                    return None
            except sqlite3.Error as error:
                if not _is_full(error):
                    raise
            if measure() < 0 and self._damaged.exists():
                log.warning("%s is deleted, because the disk has less free than store.free_bytes", self._damaged.name)
                self._damaged.unlink()
            return measure()

    def close(self) -> None:
        self._ballast.release()
        self._disconnect()

    def _disconnect(self) -> None:
        db = self._db
        self._db = None
        self._reader = None
        self._inodes = (None, None)
        if db is not None:
            self._checkpoint.close(db)

    # For `broker store`.

    def read_records(self, kind: str) -> dict[tuple[str, str], bytes]:
        """Return the records of one kind, without loading the rest."""
        with self._connection() as db:
            return {row[:2]: row[2] for row in db.execute("SELECT * FROM record WHERE kind = ?", (kind,))}

    def count_rows(self, table: Literal["run", "sequence"]) -> int:
        with self._connection() as db:
            return int(db.execute(f"SELECT count(*) FROM {table}").fetchone()[0])

    def forgotten_sequences(self) -> Iterator[tuple[str, str, str, int]]:
        """Yield the topic, publisher, epoch and newest number of the forgotten sequences, by topic and oldest first."""
        query = "SELECT substr(topic, 2), author, epoch, newest FROM sequence WHERE topic > '~' ORDER BY topic, place"
        with self._connection() as db:
            yield from iter(db.execute(query).fetchone, None)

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
        """Write a consistent backup of the database to an empty file, in the same format. It needs no write-ahead log,
        so it can be read on a read-only disk.

        Raises:
            OSError: The backup cannot be written.
            StoreError: The database cannot be read.
        """
        with self._connection() as db:
            try:
                with contextlib.closing(sqlite3.connect(path)) as other:
                    db.backup(other)
                    other.execute("PRAGMA journal_mode = DELETE")
                return
            except sqlite3.Error as error:
                if is_damage(error) or error.sqlite_errorcode == sqlite3.SQLITE_IOERR_READ:
                    raise
                cause = "its disk is full" if _is_full(error) else str(error)
        raise OSError(None, cause)


def move_records(
    path: Path, moves: Mapping[tuple[str, str], tuple[str, str] | None], added: Iterable[tuple[str, str, bytes]] = ()
) -> None:
    """Give records, by kind and key, another kind and key, or delete them for None. No hub may be using the store, and
    its format stays as it is. The same transaction then writes the kinds, keys and values in ``added``.

    Raises:
        OSError: The file cannot be changed.
    """
    try:
        with contextlib.closing(_connect(path, "rw")) as db:
            db.executescript("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; BEGIN IMMEDIATE")
            for old, new in moves.items():
                if new is None:
                    db.execute("DELETE FROM record WHERE kind = ? AND key = ?", old)
                else:
                    db.execute("UPDATE OR REPLACE record SET kind = ?, key = ? WHERE kind = ? AND key = ?", new + old)
            db.executemany("REPLACE INTO record VALUES (?, ?, ?)", added)
            db.execute("COMMIT")
    except sqlite3.Error as error:
        raise OSError(None, "its disk is full" if _is_full(error) else str(error)) from None


def _connect(path: Path, mode: str) -> sqlite3.Connection:
    path = path.resolve()
    # SQLite would create files beside a database even to read it. Without them, no hub is using it.
    if mode == "ro" and not os.access(path.parent, os.W_OK) and not _stat(Path(f"{path}-shm"))[0]:
        if _stat(Path(f"{path}-wal"))[1]:
            raise ValueError(f"its newest commits are in {path.name}-wal: copy both files to a writable directory")
        mode += "&immutable=1"
    return sqlite3.connect(f"{path.as_uri()}?mode={mode}", uri=True, isolation_level=None, check_same_thread=False)


def _unused_bytes(db: sqlite3.Connection) -> int:
    return pragma(db, "freelist_count") * pragma(db, "page_size")


def _is_full(error: BaseException) -> bool:
    code = getattr(error, "sqlite_errorcode", None)
    number = getattr(error, "errno", None)
    return code == sqlite3.SQLITE_FULL or number in (errno.ENOSPC, errno.EDQUOT)


def _copy_permissions(source: Path, target: Path) -> None:
    found = source.stat()
    with contextlib.suppress(OSError):
        target.chmod(stat.S_IMODE(found.st_mode))
        if hasattr(os, "chown"):
            os.chown(target, found.st_uid, found.st_gid)


def _stat(path: Path) -> tuple[int | None, int]:
    """Return a file's inode and size; None and 0 if it is not there."""
    try:
        found = path.stat()
    except OSError:
        return None, 0
    return found.st_ino, found.st_size
