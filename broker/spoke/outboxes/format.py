"""The format of an outbox's SQLite file, and how one is opened, locked and checked."""

from __future__ import annotations

import os
import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from broker.errors import OutboxDamaged, OutboxError, OutboxFull
from broker.runtime import system
from broker.runtime.files import describe_error
from broker.spoke.outboxes.lock import FileLock
from broker.spoke.outboxes.wal import hides_commits

__all__ = [
    "INSERT",
    "SELECT",
    "Row",
    "explaining_errors",
    "has_recipe_table",
    "inodes",
    "lock_file",
    "open_database",
    "pragma",
]

APPLICATION_ID: Final = int.from_bytes(b"BrOb")
FORMAT_VERSION: Final = 1
PAGE_BYTES: Final = 2_048
"""Half of SQLite's default, because a commit writes whole pages."""
RECIPE_PAGE_BYTES: Final = 4_096
"""The page size of a file that was taken over from ``outbox.py``."""
CHECKPOINT_PAGES: Final = 100
"""The length of the write-ahead log. A short one is soon overwritten in place, which spares the file system work."""
KEPT_LOG_BYTES: Final = 1024 * 1024
PRIMARY_CODE_MASK: Final = 0xFF

SCHEMA: Final = """create table events (
    position integer primary key,
    author text not null,
    topic text not null,
    epoch text not null,
    seq integer not null,
    detail blob not null,
    meta blob not null,
    checksum integer not null
)"""
INSERT: Final = "insert or replace into events values (?, ?, ?, ?, ?, ?, ?, ?)"
SELECT: Final = """select position, cast(author as text), cast(topic as text), cast(epoch as text),
    cast(seq as integer), cast(detail as blob), cast(meta as blob), cast(checksum as integer)
    from events where position >= ? order by position limit ?"""
"""The casts leave it to the checksum to find a value whose type is damaged."""


class Row(NamedTuple):
    """One event in the file.

    Attributes:
        detail: The payload as JSON.
        meta: A JSON object with ``ts``, and any of ``id``, ``key`` and ``headers``.
        checksum: The CRC-32 of `frame`.
    """

    position: int
    author: str
    topic: str
    epoch: str
    seq: int
    detail: bytes
    meta: bytes
    checksum: int = 0

    def frame(self) -> bytes:
        """Return the event as it is sent. The checksum makes these bytes a part of the format."""
        numbering = orjson.dumps({"author": self.author, "epoch": self.epoch, "seq": self.seq})
        meta = numbering.removesuffix(b"}") + b"," + self.meta.removeprefix(b"{")
        return b'{"type":%b,"detail":%b,"meta":%b}' % (orjson.dumps(self.topic), self.detail, meta)

    def sealed(self) -> Row:
        """Return this row with its checksum."""
        return self._replace(checksum=zlib.crc32(self.frame()))

    def is_intact(self) -> bool:
        return self.checksum == zlib.crc32(self.frame())


def lock_file(path: Path) -> FileLock:
    """Lock an outbox's file, which is created if necessary."""
    with suppress(FileExistsError):
        os.close(system.create_file(path, 0o600))
    try:
        return FileLock(path)
    except BlockingIOError as error:
        raise _already_open(path) from error


def open_database(path: Path, lock: FileLock) -> sqlite3.Connection:
    """Open an outbox, or make one of an empty file. Any other file is left as it is."""
    _check_log(path)
    database = sqlite3.connect(lock.uri, uri=True, timeout=0, check_same_thread=False)
    try:
        database.text_factory = lambda text: text.decode(errors="replace")
        database.executescript(
            f"""pragma locking_mode = exclusive;
            pragma page_size = {PAGE_BYTES};
            pragma synchronous = extra;
            pragma fullfsync = on;
            pragma secure_delete = off;
            pragma wal_autocheckpoint = {CHECKPOINT_PAGES};
            pragma journal_size_limit = {KEPT_LOG_BYTES};"""
        )
        with database:
            database.execute("begin exclusive")
            _check_or_create(database, path)
        database.execute("pragma journal_mode = wal").fetchall()
    except BaseException:
        database.close()
        raise
    return database


def inodes(path: Path) -> tuple[int, int] | None:
    """Return the inodes of an outbox and of its write-ahead log, or None if either is missing."""
    try:
        return path.stat().st_ino, Path(f"{path}-wal").stat().st_ino
    except FileNotFoundError:
        return None


def pragma(database: sqlite3.Connection, name: str) -> int:
    [(value,)] = database.execute(f"pragma {name}")
    return int(value)


def has_recipe_table(database: sqlite3.Connection) -> bool:
    """Return whether the file has the table of the ``outbox.py`` that the fleet guide gave until 0.5.0."""
    return [name for _, name, *_ in database.execute("pragma table_info(outbox)")] == ["id", "topic", "detail"]


@contextmanager
def explaining_errors(path: Path) -> Iterator[None]:
    """Turn the errors of SQLite and of the system into an `OutboxError` that names the file."""
    try:
        yield
    except OSError as error:
        raise OutboxError(f"cannot use the outbox {path}: {describe_error(error, path)}") from error
    except sqlite3.Error as error:
        match getattr(error, "sqlite_errorcode", 0) & PRIMARY_CODE_MASK:
            case sqlite3.SQLITE_BUSY:
                raise _already_open(path) from error
            case sqlite3.SQLITE_FULL:
                raise OutboxFull(f"the disk of the outbox {path} is full; free some space") from error
            case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_NOTADB:
                raise _damaged(path, str(error)) from error
            case _:
                raise OutboxError(f"cannot use the outbox {path}: {error}") from error


def _check_log(path: Path) -> None:
    if _has_content(Path(f"{path}-wal")) and not _has_content(path):  # SQLite would delete the log
        raise _damaged(path, "it is empty or missing, but its write-ahead log is not")
    with suppress(FileNotFoundError), open(f"{path}-wal", "r+b") as log:
        # A killed process may have left its last commit unflushed. A power cut must not tear that one later.
        system.sync_file(log.fileno())
        if any(hides_commits(log, size) for size in (PAGE_BYTES, RECIPE_PAGE_BYTES)):
            raise _damaged(path, "its write-ahead log has events behind an invalid part")


def _check_or_create(database: sqlite3.Connection, path: Path) -> None:
    [(finding,)] = database.execute("pragma quick_check(1)")
    if finding != "ok":
        raise _damaged(path, finding.splitlines()[-1])
    application = pragma(database, "application_id")
    if application == APPLICATION_ID:
        if (version := pragma(database, "user_version")) != FORMAT_VERSION:
            raise OutboxError(
                f"the outbox {path} has format {version}, and this release reads format {FORMAT_VERSION}; "
                "open it with the release that wrote it"
            )
        return
    tables = {name for (name,) in database.execute("select name from sqlite_master where type = 'table'")}
    if has_recipe_table(database):
        tables.discard("outbox")
    if application or tables:
        raise OutboxError(f"{path} is another database, with the tables {sorted(tables)}; give the outbox its own file")
    database.execute(SCHEMA)
    database.execute(f"pragma application_id = {APPLICATION_ID}")
    database.execute(f"pragma user_version = {FORMAT_VERSION}")


def _has_content(path: Path) -> bool:
    return path.exists() and path.stat().st_size > 0


def _already_open(path: Path) -> OutboxError:
    return OutboxError(f"the outbox {path} is already open; give each process its own file")


def _damaged(path: Path, finding: str) -> OutboxDamaged:
    return OutboxDamaged(f"the outbox {path} is damaged: {finding}")
