"""Commits batches to the SQLite store.

Python releases the GIL for each step of a statement, and next to a busy event loop waits up to 5 ms to get it back. So
one statement writes or deletes many rows.

The table ``sequence`` has two kinds of rows. Those under a topic's name are loaded when the hub starts. Those under
`FORGOTTEN_PREFIX` and that name are sequences that the hub has dropped from memory. Only `StoreReader.newest_seq` reads
them, so that a publisher which returns with an unacknowledged event does not have it stored twice.
"""

from __future__ import annotations

import logging
import sqlite3
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from itertools import chain
from operator import itemgetter
from typing import Any, Final

import orjson

from broker.hub.store import BLOCK_BYTES, BLOCK_OFFSETS, MAX_FORGOTTEN_SEQUENCES, StoredRun, WriteBatch, pack
from broker.hub.store.damage import is_corrupt
from broker.hub.store.sqlite_format import block_end, read_head
from broker.hub.store.sqlite_space import Compactor, empty_wal, shrink

__all__ = ["SqliteWriter"]

log = logging.getLogger("broker.hub")

STATEMENT_ROWS: Final = (1, 4, 16, 64)
"""The numbers of rows for which there is an SQL statement that writes them. They are few, because each statement stays
in Python's cache with a copy of the last events that it wrote. SQLite before 3.32 allows 999 values in a statement."""
STATEMENT_BYTES: Final = 16 * BLOCK_BYTES
"""Bytes of events at which an SQL statement takes no further row. They are copied twice while it runs."""
SMALL_STEP: Final = 128
"""The most rows or pages that a transaction deletes on a full disk. Each can add several pages to the log."""
SMALL_RUN_BYTES: Final = 4_096
"""The size below which a run's events are copied into a bytearray, which sqlite3 binds faster."""
FORGOTTEN_PREFIX: Final = "~"
"""Precedes the topic in the row of a forgotten sequence. It sorts after every topic, so one comparison leaves these
rows out of a load. It is part of the stored format: the queries of sqlite.py and sqlite_reader.py have it too."""
_CUT: Final = """
    json_each(?) CROSS JOIN run INDEXED BY run_by_place
    ON topic = key AND next > json_extract(value, '$[0]') AND next <= json_extract(value, '$[1]')
"""
"""The SQL source of the runs that `Cuts` delete. Its parameter is the cuts as JSON."""
_ALL_INDEXES: Final = 0, 2**63 - 1

Cuts = Mapping[str, tuple[int, int]]
"""By topic, the topic indexes between which rows are deleted."""


class SqliteWriter:
    """Writes batches to one SQLite file, through whichever connection is open."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.compactor = Compactor()
        self._head: int | None = None
        """The stored head; None until it has been read."""
        self._undeletable: dict[str, int] = {}
        """By topic, the index up to which deleted events remain in the file, because a damaged page prevents their
        removal."""

    def write(self, db: sqlite3.Connection, batch: WriteBatch) -> None:
        """Commit a batch. Raises sqlite3.Error, and may then leave a transaction open."""
        cuts = {topic: (self._undeletable.get(topic, 0), end) for topic, end in batch.cuts.items()}
        try:
            self._commit(db, batch, cuts)
        except sqlite3.DatabaseError as error:
            if not (cuts and is_corrupt(error)):
                raise
            db.rollback()
            self._commit(db, batch, {})  # a topic's `first` hides the runs before it
            for topic, indexes in cuts.items():
                if topic not in batch.deleted:
                    self._cut_unless_damaged(db, topic, indexes)
        for topic in batch.deleted:
            self._undeletable.pop(topic, None)

    def reclaim(self, db: sqlite3.Connection, batch: WriteBatch) -> None:
        """Commit only a batch's trims, in steps that need little disk space, and shrink the file.

        A topic's row changes first, which hides the events that an interruption would leave behind.
        """
        added = Counter[str]()  # the batch's topic sizes include these bytes, which are not written here
        for run in batch.runs:
            added[run.topic] += run.size
        removed: dict[str, list[tuple[Any, ...]]] = {}
        for key, sequence in batch.sequences.items():
            if sequence:
                removed.setdefault(key[0], []).append((sequence.removed, *key))
        if not empty_wal(db):  # while a reader blocks that, deleting only makes the log longer
            return
        for topic, end in batch.cuts.items():
            row = batch.topics[topic]
            db.execute("BEGIN IMMEDIATE")
            db.execute(
                "UPDATE topic SET first = ?, size = ?, why = ?, removed_offset = ? WHERE topic = ?",
                (row.first, row.size - added[topic], row.removal_reason, row.removed_offset, topic),
            )
            db.executemany(
                "UPDATE sequence SET removed = ? WHERE topic = ? AND author = ? AND epoch = ?", removed.get(topic, ())
            )
            db.execute("COMMIT")
            start = self._undeletable.get(topic, 0)
            self._cut_in_steps(db, {topic: (start, end)})
        while shrink(db, SMALL_STEP):
            empty_wal(db)

    def _commit(self, db: sqlite3.Connection, batch: WriteBatch, cuts: Cuts) -> None:
        stored_head = read_head(db) if self._head is None else self._head
        self._head = None  # if this commit fails, the next one reads it again
        head = max(stored_head, batch.head)
        runs = sorted(batch.runs, key=lambda run: run.offsets[-1])  # appending fills the pages
        db.execute("BEGIN IMMEDIATE")
        if batch.deleted:
            self._delete_topics(db, batch.deleted)
        self._cut(db, cuts)
        # `read_head` infers the head from the topics' last offsets, so most commits that only append need not write it.
        implied_head = block_end(batch.topics[runs[-1].topic].last_offset) if runs else 0
        if batch.deleted or batch.cuts or head > max(stored_head, implied_head):
            db.execute("UPDATE head SET head = ?", (head,))
        _replace(db, "topic", [(name, *topic) for name, topic in batch.topics.items()])
        for some in _by_size(runs):
            _replace(db, "run", list(map(_row, some)))
        sequences = batch.sequences.items()
        kept = [key + one for key, one in sequences if one]
        _replace(db, "sequence", kept)
        if len(kept) < len(sequences):
            _forget_sequences(db, [key for key, one in sequences if not one])
        if records := batch.records.items():
            _replace(db, "record", [(*key, one) for key, one in records if one is not None])
            _delete(db, "record", ["kind", "key"], [key for key, one in records if one is None])
        db.execute("COMMIT")
        self._head = head
        self.compactor.written_bytes += sum(map(_SIZE, runs))

    def _delete_topics(self, db: sqlite3.Connection, topics: Collection[str]) -> None:
        self._cut(db, dict.fromkeys(topics, _ALL_INDEXES))
        for table in ("sequence", "topic"):
            _delete(db, table, ["topic"], [(topic,) for topic in topics])
        _delete(db, "sequence", ["topic"], [(FORGOTTEN_PREFIX + topic,) for topic in topics])

    def _cut(self, db: sqlite3.Connection, cuts: Cuts) -> None:
        if cuts:
            values = (orjson.dumps(cuts).decode(),)
            with self.compactor.deleting(db, _CUT, values):
                db.execute(f"DELETE FROM run WHERE offset IN (SELECT offset FROM {_CUT})", values)

    def _cut_in_steps(self, db: sqlite3.Connection, cuts: Cuts) -> None:
        values = (orjson.dumps(cuts).decode(),)
        step = f"DELETE FROM run WHERE offset IN (SELECT offset FROM {_CUT} LIMIT {SMALL_STEP})"
        with self.compactor.deleting(db, _CUT, values):
            while db.execute(step, values).rowcount:
                empty_wal(db)

    def _cut_unless_damaged(self, db: sqlite3.Connection, topic: str, indexes: tuple[int, int]) -> None:
        try:
            self._cut(db, {topic: indexes})
        except sqlite3.DatabaseError as error:
            if not is_corrupt(error):
                raise
            log.error("%s is damaged: some deleted events of %s still take space in it", self._name, topic)
            self._undeletable[topic] = indexes[1]


_SIZE: Final = itemgetter(StoredRun._fields.index("size"))


def _row(run: StoredRun) -> tuple[Any, ...]:
    """Return a run's row in the table ``run``, which locates it by its end."""
    topic, start, publisher, epoch, first, events, size, watermark, at, expires, _, offsets = run
    # sqlite3 binds bytes and None several times more slowly than a string or a bytearray.
    slots: str | bytearray = ""
    if offsets[-1] - offsets[0] >= events:  # they are not consecutive, so the last does not imply the others
        slots = bytearray(struct.pack(f"<{events}H", *[offset % BLOCK_OFFSETS for offset in offsets]))
    packed = bytearray(pack(run)) if size < SMALL_RUN_BYTES else pack(run)
    where = offsets[-1], topic, start + events, publisher, epoch, first + events - 1
    return *where, events, size, watermark, at, expires, slots, packed


def _by_size(runs: list[StoredRun]) -> Iterator[list[StoredRun]]:
    """Split runs into the lists that one SQL statement each writes."""
    begin = size = 0
    for end, run in enumerate(runs, 1):
        size += run.size
        if size >= STATEMENT_BYTES or end - begin == STATEMENT_ROWS[-1] or end == len(runs):
            yield runs[begin:end]
            begin = end
            size = 0


def _replace(db: sqlite3.Connection, table: str, rows: list[tuple[Any, ...]]) -> None:
    """Write rows with few statements. A statement's spare slots get rows that begin with NULL, which it skips."""
    if len(rows) == 1:
        db.execute(_replace_statement(table, len(rows[0]), 1)[0], rows[0])
        return
    for begin in range(0, len(rows), STATEMENT_ROWS[-1]):
        some = rows[begin : begin + STATEMENT_ROWS[-1]]
        statement, filler = _replace_statement(table, len(some[0]), len(some))
        db.execute(statement, [*chain.from_iterable(some), *filler])


@cache
def _replace_statement(table: str, width: int, rows: int) -> tuple[str, Iterable[int | None]]:
    """Return the statement that writes a number of rows, and the values for its spare slots."""
    count = next(count for count in STATEMENT_ROWS if count >= rows)
    slot = f"({','.join('?' * width)})"
    source = f"VALUES {','.join([slot] * count)}"
    if count > rows:
        source = f"SELECT * FROM ({source}) WHERE column1 IS NOT NULL"
    spare_row = (None, *[0] * (width - 1))
    return f"REPLACE INTO {table} {source}", spare_row * (count - rows)


def _forget_sequences(db: sqlite3.Connection, keys: list[tuple[str, str, str]]) -> None:
    """Mark the rows of sequences as forgotten, and keep only the newest `MAX_FORGOTTEN_SEQUENCES` of each topic."""
    mark = f"UPDATE OR REPLACE sequence SET topic = '{FORGOTTEN_PREFIX}' || topic"
    db.executemany(f"{mark} WHERE topic = ? AND author = ? AND epoch = ?", keys)
    newest_first = "SELECT place FROM sequence WHERE topic = ? ORDER BY place DESC"
    first_surplus = f"{newest_first} LIMIT 1 OFFSET {MAX_FORGOTTEN_SEQUENCES}"
    for name in {FORGOTTEN_PREFIX + topic for topic, _, _ in keys}:
        db.execute(f"DELETE FROM sequence WHERE topic = ? AND place <= ({first_surplus})", (name, name))


def _delete(db: sqlite3.Connection, table: str, columns: list[str], keys: list[tuple[str, ...]]) -> None:
    where = " AND ".join(f"{column} = ?" for column in columns)
    for key in keys:
        db.execute(f"DELETE FROM {table} WHERE {where}", key)
