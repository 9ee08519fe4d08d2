"""Reads the data directory of a stopped hub for a move, and marks its store as moved."""

from __future__ import annotations

import hashlib
import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import Final

import orjson

from broker.hub.cluster_state import KEY_FILE, Cluster
from broker.hub.data_dir import read_state
from broker.hub.restoring import RESTORE_MOVES
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD, LogPage, StoreError
from broker.hub.store.redis_migration import MOVE_FIELD, move_id_of
from broker.hub.store.sqlite import FILE, FORMAT, SqliteStore, move_records
from broker.hub.store.sqlite_format import SPARE_SHARE, copy_store

__all__ = ["Source", "open_source"]

PAGE_BYTES: Final = 1 << 20
"""The bytes of events that a move reads and writes at a time."""


class Source:
    """The store and the saved state in a data directory that the caller has claimed."""

    def __init__(self, directory: Path, store: SqliteStore) -> None:
        self.path = directory / FILE
        self.store = store
        self.state = store.load()
        self.hub = read_state(directory)
        self.had_other_hubs = (directory / KEY_FILE).exists() and Cluster.load(directory, "", Random()).has_other_hubs
        self.move_id = move_id_of(self.state.records)
        """The id of the move that has marked the store, or an empty string."""

    def digest(self) -> str:
        """Return a text that changes with the store. Every commit, and every start of a hub, changes its state."""
        digest = hashlib.sha256()
        for table in (self.state.topics, self.state.sequences, self.state.records):
            for entry in table.items():
                digest.update(repr(entry).encode())
        return digest.hexdigest()

    def pages(self, offset: int) -> Iterator[LogPage]:
        """Yield the retained rows from an offset on, without damaged ones. Readers report the gaps as lost."""
        topics = self.state.topics
        while offset < self.state.head:
            runs, offset = self.store.read_log(topics.keys(), offset, self.state.head, PAGE_BYTES)
            yield LogPage([run for run in runs if run.frames and run.end > topics[run.topic].first], offset)

    def mark(self, move_id: str) -> None:
        """Close the store, and mark it as restored, with the id of the move."""
        records = self.state.records
        former = records.get(INCARNATION_RECORD) or records.get(FORMER_INCARNATION_RECORD)
        marked = orjson.loads(former or b'{"life": "", "number": 0}') | {MOVE_FIELD: move_id}
        self.store.close()  # a reader would keep the mark in the write-ahead log, which a copy of the file lacks
        try:
            move_records(self.path, RESTORE_MOVES, [(*FORMER_INCARNATION_RECORD, orjson.dumps(marked))])
        except OSError as error:
            raise StoreError(f"{self.path} cannot be marked as moved: {error.strerror}") from None


@contextmanager
def open_source(directory: Path) -> Iterator[Source]:
    """Open a claimed data directory. A store of an older format is read through a temporary, upgraded copy."""
    path = (directory / FILE).resolve()
    if not os.access(path, os.W_OK):
        raise StoreError(f"{path} cannot be marked as moved: run the command as the hub's user")
    with ExitStack() as stack:
        store = stack.enter_context(closing(SqliteStore(path, read_only=True)))
        store.read_records(INCARNATION_RECORD[0])  # opens the file, which tells its format
        if store.format < FORMAT:
            store.close()
            copy = stack.enter_context(_upgraded_copy(path))
            store = stack.enter_context(closing(SqliteStore(copy, read_only=True)))
        yield Source(directory, store)


@contextmanager
def _upgraded_copy(path: Path) -> Iterator[Path]:
    copy = Path(f"{path}.new")  # a hub's own upgrade uses this name too, and so removes what a kill has left
    copy.unlink(missing_ok=True)
    copy.touch(0o600)
    try:
        try:
            copy_store(path, copy)
        except sqlite3.Error as error:
            raise StoreError(
                f"{path} has an older format, and cannot be converted: {error}\n"
                f"that needs free space of {SPARE_SHARE} times its size beside it"
            ) from None
        yield copy
    finally:
        copy.unlink(missing_ok=True)
