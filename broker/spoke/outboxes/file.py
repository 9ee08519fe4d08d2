"""Numbers, stores, reads and deletes the events of one outbox, for any thread.

The counters are never read back from the file. Each run starts new epochs, so a restored or copied disk cannot give one
number to two events.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
import shutil
import sqlite3
import threading
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import orjson

from broker.errors import Closed, EventTooLarge, OutboxError, OutboxFull, TopicError
from broker.protocol.codec import encode
from broker.protocol.text import format_count
from broker.protocol.topics.outbox_queue import RefusedEvents, StoredEvent
from broker.protocol.topics.patterns import check_topic
from broker.protocol.values import dumps
from broker.runtime import system
from broker.spoke.outboxes.format import (
    INSERT,
    SELECT,
    Row,
    explaining_errors,
    has_recipe_table,
    inodes,
    lock_file,
    open_database,
    pragma,
)
from broker.spoke.outboxes.rescue import find_set_aside

__all__ = ["OutboxFile"]

log = logging.getLogger("broker.spoke")

BATCH_EVENTS: Final = 256
BATCH_BYTES: Final = 256 * 1024
"""A read ends at this many events or bytes."""
MAX_UNDELETED: Final = 16
"""The number of acknowledged events whose deletion is worth a commit of its own. Fewer wait for the next `add`."""
DISK_RESERVE: Final = 2 * 1024 * 1024
"""The bytes of its disk that the file does not grow into, because deleting events needs space too."""
MAX_COUNTERS: Final = 10_000
"""The most topics whose numbering is remembered. Any other starts a new epoch."""
EPOCH_BYTES: Final = 8


def _random_epoch() -> str:
    return secrets.token_hex(EPOCH_BYTES)


class OutboxFile:
    """An open outbox. Its methods wait for the disk, and raise `OutboxError`. Its attributes can be read at any time.

    Attributes:
        author: The NodeId whose events are added and read.
        events: The number of its events that the hub has not acknowledged.
        foreign_events: The number of events of other NodeIds.
        used_bytes: The size of the file without its free pages.
        end: The position of the next event.
        new_epoch: Names a new sequence; the simulator replaces it.
    """

    def __init__(self, path: Path, author: str, max_bytes: int, *, adopt: bool, now_ms: int) -> None:
        self.path = path
        self.author = author
        self.max_bytes = max_bytes
        self.events = 0
        self.foreign_events = 0
        self.used_bytes = 0
        self.end = 0
        self.new_epoch = _random_epoch
        self.is_closed = False
        self.is_inherited = False
        self._reusable_bytes = 0
        self._lock = threading.Lock()
        self._counters: dict[str, tuple[str, int]] = {}
        """The epoch and the newest number of each topic, least recently used first."""
        self._undeleted: set[int] = set()
        """The positions of the acknowledged events that are still in the file."""
        with explaining_errors(path), ExitStack() as on_failure:
            self._file_lock = on_failure.enter_context(closing(lock_file(path)))
            self._database = on_failure.enter_context(closing(open_database(path, self._file_lock)))
            _files.add(self)
            self._load(adopt, now_ms)
            self._inodes = inodes(path)
            self._set_aside = find_set_aside(path)
            on_failure.pop_all()

    @property
    def damaged_files(self) -> tuple[Path, ...]:
        """The damaged files that were set aside for this outbox, and that nobody has removed yet."""
        return tuple(filter(os.path.exists, self._set_aside))

    def add(self, topic: str, detail: Any, meta: dict[str, Any], max_frame_bytes: int) -> None:
        """Write an event, and flush it to the disk."""
        payload = _encode_payload(topic, detail)
        with self._locked():
            if inodes(self.path) != self._inodes:
                raise OutboxError(
                    f"the event was not added: the outbox {self.path} or its write-ahead log was deleted or replaced\n"
                    "its earlier events are still sent; flush it, and then open it again"
                )
            row = self._next_row(topic, payload, meta)
            if (size := len(row.frame())) > max_frame_bytes:
                raise EventTooLarge(
                    f"topic {topic!r}: an event of {size} bytes, the limit is {max_frame_bytes}. "
                    "Send a reference to the data, or split it.",
                    size=size,
                    limit=max_frame_bytes,
                )
            if self._shortage(size):
                self._delete_acknowledged()
                if shortage := self._shortage(size):
                    raise OutboxFull(f"the event was not added to the outbox {self.path}: {shortage}")
            with self._using_number(row):
                self._commit([row])

    def read(self, start: int, skipped: Container[str]) -> tuple[list[StoredEvent], int]:
        """Return a batch of the events to send, without the topics ``skipped``, and the start of the next batch."""
        with self._locked():
            rows = self._batch(start)
            following = rows[-1].position + 1 if rows else self.end
            wanted = [row for row in rows if self._is_waiting(row) and row.topic not in skipped]
        return [_stored_event(row) for row in wanted], following

    def acknowledge(self, positions: list[int], *, delete_now: bool = False) -> None:
        """Take events out of the backlog, and empty the list. A disk that cannot be written does not prevent that."""
        with suppress(OutboxError), self._locked():
            while positions:
                self._undeleted.add(positions.pop())
                self.events -= 1
            if delete_now or len(self._undeleted) >= MAX_UNDELETED:
                self._delete_acknowledged()

    def renumber(self, epoch: str) -> None:
        """Move the waiting events of a sequence to a new one."""
        with self._locked():
            self._counters = {topic: counter for topic, counter in self._counters.items() if counter[0] != epoch}
            self._delete_acknowledged()
            self._renumber(lambda row: row.epoch == epoch and row.author == self.author)

    def discard(self, topic: str, refused: RefusedEvents) -> int:
        """Delete the events of a topic that a refusal applies to, and return their number."""
        last = self.end if refused.is_whole_topic else refused.position
        with self._locked():
            self._delete_acknowledged()
            count = 0
            with self._database:
                for row in self._rows(refused.position):
                    if row.position > last:
                        break
                    if row.topic == topic and self._is_waiting(row):
                        self._database.execute("delete from events where position = ?", (row.position,))
                        count += 1
            self.events -= count
            self._measure()
            return count

    def close(self) -> None:
        """Release the file. Acknowledged events that cannot be deleted now are recognised in the next run."""
        with suppress(Closed, OutboxError), self._locked(), closing(self._file_lock), closing(self._database):
            self.is_closed = True
            self._delete_acknowledged()

    def check_open(self) -> None:
        if self.is_inherited:
            raise OutboxError(f"the outbox {self.path} was opened before a fork; give each process its own file")
        if self.is_closed:
            raise Closed(f"the outbox {self.path} was closed")

    def on_fork(self) -> None:
        """Keep a child from ever closing the connection, which would delete its parent's write-ahead log."""
        import ctypes

        self.is_inherited = True
        self._file_lock.close()
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._database))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self.check_open()  # a forked child may have inherited a lock that is held
        with self._lock, explaining_errors(self.path):
            self.check_open()
            yield

    def _load(self, adopt: bool, now_ms: int) -> None:
        self._count()
        if adopt and self.foreign_events:
            self._renumber(lambda row: row.author != self.author)
            self._count()
        if self.foreign_events:
            log.warning(
                "the outbox %s keeps %s of another key unsent; if this device replaces that one, pass adopt=True",
                *(self.path, format_count(self.foreign_events, "event")),
            )
        if has_recipe_table(self._database):
            self._import_recipe(now_ms)
        self._measure()

    def _count(self) -> None:
        query = "select count(*), total(cast(author as text) = ?), coalesce(max(position), 0) from events"
        [(count, own, newest)] = self._database.execute(query, (self.author,))
        self.events = int(own)
        self.foreign_events = count - int(own)
        self.end = max(self.end, newest + 1)

    def _measure(self) -> None:
        page_bytes = pragma(self._database, "page_size")
        self._reusable_bytes = pragma(self._database, "freelist_count") * page_bytes
        self.used_bytes = pragma(self._database, "page_count") * page_bytes - self._reusable_bytes

    def _shortage(self, size: int) -> str | None:
        """Return why there is no room for an event, if there is none."""
        if self.used_bytes + size > self.max_bytes:
            return (
                f"it is full, with {self.used_bytes} of {self.max_bytes} bytes; "
                "reach the hub, discard the topics in backlog().refused, or raise max_bytes"
            )
        needed = DISK_RESERVE + 2 * size  # in the log and in the database
        if size > self._reusable_bytes and (free := shutil.disk_usage(self.path.parent).free) < needed:
            return f"its disk is full, with {free} bytes free and {needed} needed; free some space"
        return None

    def _next_row(self, topic: str, payload: bytes, meta: dict[str, Any]) -> Row:
        epoch, newest = self._counters.get(topic) or (self.new_epoch(), 0)
        return Row(self.end, self.author, topic, epoch, newest + 1, payload, dumps(meta)).sealed()

    @contextmanager
    def _using_number(self, row: Row) -> Iterator[None]:
        """Surround the write of a new row. One that fails may still be on the disk, so its sequence ends there."""
        self._counters.pop(row.topic, None)
        self.end += 1
        try:
            yield
            self.events += 1
        except sqlite3.Error:
            raise
        except BaseException:  # from a signal handler, which usually runs just after the commit
            self._delete_acknowledged()
            self._count()
            raise
        self._counters[row.topic] = (row.epoch, row.seq)
        if len(self._counters) > MAX_COUNTERS:
            del self._counters[next(iter(self._counters))]

    def _commit(self, rows: Iterable[Row] = ()) -> None:
        """Write rows, and delete a batch of acknowledged events with the same flush."""
        deleted = list(islice(self._undeleted, BATCH_EVENTS))
        with self._database:
            self._database.executemany("delete from events where position = ?", zip(deleted))
            self._database.executemany(INSERT, rows)
        self._undeleted.difference_update(deleted)
        self._measure()

    def _delete_acknowledged(self) -> None:
        while self._undeleted:
            self._commit()

    def _is_waiting(self, row: Row) -> bool:
        return row.author == self.author and row.position not in self._undeleted

    def _batch(self, start: int) -> list[Row]:
        rows = []
        size = 0
        with closing(self._database.execute(SELECT, (start, BATCH_EVENTS))) as cursor:
            for row in map(Row._make, cursor):
                rows.append(row)
                size += len(row.detail) + len(row.meta)
                if size >= BATCH_BYTES:
                    break
        return rows

    def _rows(self, start: int = 0) -> Iterator[Row]:
        """Yield the rows from a position on. The caller may change them meanwhile."""
        while rows := self._batch(start):
            yield from rows
            start = rows[-1].position + 1

    def _renumber(self, is_chosen: Callable[[Row], bool]) -> None:
        """Give events to this author, in sequences that start at 1.

        The new epoch follows from the old numbering, so the hub recognises a copy of the file that is adopted again.
        """
        firsts: dict[str, int] = {}
        with self._database:
            for row in filter(is_chosen, self._rows()):
                if row.is_intact():
                    first = firsts.setdefault(row.epoch, row.seq)
                    epoch = hashlib.sha256(f"{row.epoch} {first}".encode()).digest()[:EPOCH_BYTES].hex()
                    moved = row._replace(author=self.author, epoch=epoch, seq=row.seq - first + 1).sealed()
                else:
                    moved = row._replace(author=self.author)
                self._database.execute(INSERT, moved)

    def _import_recipe(self, now_ms: int) -> None:
        """Take over the events of the fleet guide's former ``outbox.py``. Its table stays, for a rollback."""
        query = "select rowid, id, topic, detail from outbox order by rowid"
        problem = ""
        with self._database, closing(self._database.execute(query)) as rows:
            for rowid, id, topic, detail in rows:
                try:
                    row = self._next_row(topic, _encode_payload(topic, json.loads(detail)), {"id": id, "ts": now_ms})
                except (TopicError, TypeError, ValueError) as error:
                    problem = problem or f"row {rowid}: {error}"
                    continue
                self._database.execute(INSERT, row)
                self._database.execute("delete from outbox where rowid = ?", (rowid,))
                self.end += 1
                self.events += 1
                self._counters[topic] = (row.epoch, row.seq)
        if problem:
            log.warning("the table 'outbox' in %s keeps events that no hub accepts, such as %s", self.path, problem)


def _stored_event(row: Row) -> StoredEvent:
    is_intact = row.is_intact()
    key = orjson.loads(row.meta).get("key") if is_intact else None
    return StoredEvent(row.position, row.topic, row.epoch, row.seq, row.frame(), is_intact, key)


def _encode_payload(topic: str, detail: Any) -> bytes:
    """Return an event's payload as JSON, after the same checks as for a published one."""
    check_topic(topic)
    envelope = encode(topic, None).removesuffix(b"null}")
    return encode(topic, detail).removeprefix(envelope).removesuffix(b"}")


_files: Final = weakref.WeakSet[OutboxFile]()


def _on_fork() -> None:
    for file in _files:
        file.on_fork()


system.register_at_fork(after_in_child=_on_fork)
