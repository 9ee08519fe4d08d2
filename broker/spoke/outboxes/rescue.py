"""Sets a damaged outbox aside, and puts a new one with its readable events in its place.

SQLite changes the files that it opens, and drops a damaged write-ahead log. So the events are read from copies.
"""

from __future__ import annotations

import logging
import re
import secrets
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from broker.errors import OutboxDamaged, OutboxError
from broker.protocol.text import format_count
from broker.runtime import system
from broker.spoke.outboxes.format import INSERT, SELECT, Row, explaining_errors, lock_file, open_database

__all__ = ["find_set_aside", "set_aside"]

log = logging.getLogger("broker.spoke")

SUFFIXES: Final = ("", "-wal")
"""The database moves first. A log without it is noticed after a power cut, and a database without its log is not."""
MAX_POSITION: Final = 2**62
SKIP_GROWTH: Final = 1_000
"""The search for the end of the damage takes steps of this fraction of the distance that it has covered."""


def set_aside(path: Path, damage: OutboxDamaged) -> None:
    """Rename a damaged outbox, and leave its readable events at its path. Raises OutboxError."""
    kept = path.with_name(f"damaged-{secrets.token_hex(4)}-{path.name}")
    folder = path.with_name(f".rescue-{path.name}")  # beside the file, since a device's /tmp is often in memory
    rescued = folder / "rescued.db"
    with explaining_errors(path), closing(lock_file(path)):
        try:
            try:
                count = _rescue(path, rescued)
                outcome = f"{format_count(count, 'event')} could be read, and will be sent; any others are lost"
            except OutboxError as error:
                count = 0
                outcome = f"its events are not sent, because the rescue failed: {error}"
            log.error("%s\nit is set aside as %s, and a new outbox takes its place\n%s", damage, kept.name, outcome)
            for suffix in SUFFIXES:
                with suppress(FileNotFoundError):
                    system.replace(Path(f"{path}{suffix}"), Path(f"{kept}{suffix}"))
            if count:
                system.replace(rescued, path)
            system.sync_directory(path.parent)
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def find_set_aside(path: Path) -> list[Path]:
    """Return the files that were set aside for an outbox, in any run."""
    name = re.compile(f"damaged-[0-9a-f]+-{re.escape(path.name)}")
    return sorted(one for one in path.parent.glob("damaged-*") if name.fullmatch(one.name))


def _rescue(path: Path, rescued: Path) -> int:
    """Write the intact events of an outbox to a new one, in a folder of its own, and return their number."""
    copy = rescued.with_name("copy.db")
    with explaining_errors(rescued):
        shutil.rmtree(rescued.parent, ignore_errors=True)  # of a rescue that was interrupted
        rescued.parent.mkdir(0o700)
        for suffix in SUFFIXES:
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{path}{suffix}", f"{copy}{suffix}")
        with (
            closing(sqlite3.connect(copy)) as source,
            closing(lock_file(rescued)) as lock,
            closing(open_database(rescued, lock)) as target,
        ):
            target.execute("pragma journal_mode = delete").fetchall()  # so that the commit leaves all in one file
            # The checksum does not cover the position.
            rows = (row._replace(position=position) for position, row in enumerate(_intact_rows(source), 1))
            with target:
                return target.executemany(INSERT, rows).rowcount


def _intact_rows(database: sqlite3.Connection) -> Iterator[Row]:
    database.text_factory = lambda text: text.decode(errors="replace")
    try:
        database.execute("pragma locking_mode = exclusive")  # needs no shared memory, which some file systems lack
        database.execute("pragma writable_schema = on")  # also opens a file whose end is missing
        database.execute(SELECT, (0, 0))
    except (sqlite3.DatabaseError, UnicodeDecodeError):  # SQLite's message may quote the damaged schema
        return
    start = skipped = 0
    while start + skipped < MAX_POSITION:
        try:
            values = database.execute(SELECT, (start + skipped, 1)).fetchone()
        except sqlite3.DatabaseError:
            skipped += 1 + skipped // SKIP_GROWTH
            continue
        if values is None:
            return
        if None not in values and (row := Row._make(values)).is_intact():
            yield row
        start = max(start + skipped, values[0]) + 1
        skipped = 0
