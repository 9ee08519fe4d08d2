"""Reads events from the SQLite store.

A read first selects row ids, mostly from an index alone, and then fetches those rows. So only the fetch meets a damaged
page of events, and leaves out what it cannot read. A damaged index raises sqlite3.DatabaseError.

Python releases the GIL for each step of a statement, and next to a busy event loop waits up to 5 ms to get it back. So
every query returns one row: a JSON text, and the events of all rows joined into one value.

In a fleet's store, each topic and each of a topic's rows lies on a page of its own. A read visits those in steps, and
gives way in between (worker.py). Its last step fetches the events from pages that are cached by then.
"""

from __future__ import annotations

import sqlite3
import struct
import zlib
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence, Set
from itertools import accumulate, chain, compress, pairwise
from operator import add
from typing import Any, Final, TypeVar

import orjson

from broker.hub.store import BLOCK_OFFSETS, LogPage, PlainPage, StoredRun, unpack_frames
from broker.hub.store.damage import intact_rowids, is_corrupt
from broker.hub.store.memory import take_bytes
from broker.hub.store.sqlite_format import block_end
from broker.hub.store.worker import in_steps

__all__ = ["SqliteReader"]

T = TypeVar("T")
Fetch = Callable[[list[int]], list[StoredRun]]

FEW_ROWS, MAX_ROWS = 16, 512
"""A read of one topic first looks at ``FEW_ROWS`` rows, and at ``MAX_ROWS`` if those do not reach its byte limit."""
MAX_LOG_ROWS: Final = 2_048
"""Number of rows after which a read of the log stops at the end of the block, and the most that one query scans."""
SPARSE: Final = 4
"""A read of the log changes from a scan to the index if fewer than one in this many rows match."""

_HEADER: Final = "topic, next, author, epoch, last, events, size, mark, at, nullif(expires, 0), run.rowid"
_PLAIN: Final = """
    CAST(json_group_array(topic) AS BLOB), CAST(json_group_array(next - events) AS BLOB),
    CAST(json_group_array(events) AS BLOB), CAST(json_group_array(hex(slots)) AS BLOB),
    CAST(group_concat(printf('%d %s %s %d %d', next - events, author, epoch, last - events + 1, events), '|') AS BLOB),
    '<' || group_concat(printf('I%ds%ds', 4 * events, length(frames) - 4 - 4 * events), ''),
    CAST(group_concat(frames, '') AS BLOB)
"""
"""The arguments of `_decode_plain`. The fifth and sixth follow the layout of `broker.hub.store.pack`."""
_CHOSEN: Final = "json_each(?) CROSS JOIN run ON run.rowid = value"
_BY_INDEX: Final = "INDEXED BY run_by_place WHERE topic = ? AND next > ? ORDER BY next"
_BY_SEQ: Final = "INDEXED BY run_by_number WHERE topic = ? AND epoch = ? AND last >= ? ORDER BY last"
_BY_OFFSET: Final = "INDEXED BY run_by_offset WHERE topic = ? AND offset >= ? ORDER BY offset"


class SqliteReader:
    """The read operations of a `broker.hub.store.StoreReader` on one connection.

    A file of format 1 (``has_offsets`` is false) can only be read by topic, and the offsets in its rows mean nothing.
    """

    def __init__(self, db: sqlite3.Connection, *, has_offsets: bool, give_way: Callable[[], None]) -> None:
        self._db = db
        self.give_way = give_way
        self._header = f"{_HEADER}, hex(slots)" if has_offsets else f"{_HEADER}, ''"
        self._joins_blobs = self._row("SELECT CAST(group_concat(x'0001', '') AS BLOB)")[0] == b"\0\1"
        """Whether group_concat keeps zero bytes. Older versions of SQLite end its result at the first."""

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._read(_BY_INDEX, (topic, index), max_bytes, self._headers)

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        def headers(rowids: list[int]) -> list[StoredRun]:
            return [run for run in self._headers(rowids) if run.publisher == publisher]

        return self._read(_BY_SEQ, (topic, epoch, first), max_bytes, headers)

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._first(_BY_INDEX, (topic, index), count, self._headers)

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        rows = f"SELECT run.rowid id FROM run {_for_each(_BY_INDEX)} LIMIT ?"
        fields = f"json((SELECT json_group_array(id) FROM ({rows})))"
        rowids: list[list[int]] = self.select(fields, "json_each(?)", count, _to_json(dict(indexes)))
        headers = {run.offsets[-1]: run for run in self._headers_at_once(list(chain.from_iterable(rowids)))}
        found: dict[str, list[StoredRun]] = {}
        for (topic, index), own in zip(indexes.items(), rowids, strict=True):
            found[topic] = [headers[rowid] for rowid in own if rowid in headers]
            if len(found[topic]) < len(own):  # later rows take the place of unreadable ones
                found[topic] = self._first(_BY_INDEX, (topic, index), count, self._headers_at_once)
        return found

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        rowids = self._seek_each(_BY_INDEX, indexes)
        if max_bytes is not None:
            sizes = {row[0]: row[1] for row in self.sizes([one for one in rowids.values() if one is not None])}
            count = _count_within(max_bytes, [sizes.get(rowid, 0) for rowid in rowids.values()])
            rowids = dict(list(rowids.items())[:count])
        chosen = [rowid for rowid in rowids.values() if rowid is not None]
        runs = {run.topic: run for run in (self._headers if max_bytes is None else self._whole)(chosen)}
        for topic, rowid in rowids.items():
            if rowid is not None and topic not in runs:  # it is unreadable or deleted, and the next one may not be
                later = (
                    self.oldest(topic, indexes[topic], 1) if max_bytes is None else self.read(topic, indexes[topic], 1)
                )
                runs.update((topic, run) for run in later)
        return {topic: runs.get(topic) for topic in rowids}

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        rowids = self._seek_each(_BY_OFFSET, dict.fromkeys(topics, offset))
        runs = {run.topic: run for run in self._headers([rowid for rowid in rowids.values() if rowid is not None])}
        for topic, rowid in rowids.items():
            if rowid is not None and topic not in runs:
                runs.update((topic, run) for run in self._first(_BY_OFFSET, (topic, offset), 1, self._headers))
        return {topic: runs[topic] for topic in rowids if topic in runs}

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        query = "SELECT max(newest) FROM sequence WHERE topic IN (?, ?) AND author = ? AND epoch = ?"
        return self._db.execute(query, (topic, f"~{topic}", publisher, epoch)).fetchone()[0] or 0

    def next_row(self, offset: int) -> StoredRun | None:
        return next((run for rowid in intact_rowids(self._db, "run", offset) for run in self._headers([rowid])), None)

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        rowids, end = self._page(topics, start, end, max_bytes)
        return LogPage([run for run in self._whole(rowids) if run.topic in topics], end)

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        rowids, end = self._page(topics, start, end, max_bytes)
        if not (rowids and self._joins_blobs):
            return None
        try:
            columns = self._row(f"SELECT {_PLAIN} FROM {_CHOSEN} WHERE coalesce(expires, 0) = 0", _to_json(rowids))
            return _decode_plain(rowids, end, *columns)
        except (sqlite3.DatabaseError, ValueError, TypeError, struct.error) as error:
            if not _is_unreadable(error):
                raise
            return None

    # Selecting rows.

    def _page(self, topics: Set[str], start: int, end: int, max_bytes: int) -> tuple[list[int], int]:
        """Return the row ids of a page of the log, and the offset at which it ends."""
        search = _LogSearch(self, topics)
        rowids: list[int] = []
        at = start
        size = 0
        limit = FEW_ROWS
        while at < end and topics:
            found, sizes, at = search.next_rows(at, end, limit)
            totals = list(accumulate(sizes, initial=size))
            last = min(bisect_left(totals, max_bytes, 1) - 1, max(0, MAX_LOG_ROWS - len(rowids) - 1))
            if last < len(found):
                end = min(end, block_end(found[last]))
            count = bisect_left(found, end)
            rowids += found[:count]
            size = totals[count]
            expected = max(0, max_bytes - size) * len(rowids) // max(1, size)
            limit = min(MAX_LOG_ROWS, expected + BLOCK_OFFSETS // 2)
            self.give_way()
        return rowids, max(start, end)

    def _row(self, query: str, *values: Any) -> Any:
        return self._db.execute(query, values).fetchall()[0]

    def select(self, fields: str, source: str, *values: Any) -> Any:
        """Return a list with the value of the SQL expression ``fields`` for each row of ``source``."""
        return orjson.loads(self._row(f"SELECT CAST(json_group_array({fields}) AS BLOB) FROM {source}", *values)[0])

    def columns(self, fields: Sequence[str], source: str, *values: Any) -> list[Any]:
        """Return what `select` returns for each of some SQL expressions, from one query."""
        arrays = ", ".join(f"CAST(json_group_array({field}) AS BLOB)" for field in fields)
        return list(map(orjson.loads, self._row(f"SELECT {arrays} FROM {source}", *values)))

    def _first(self, where: str, values: tuple[Any, ...], count: int, fetch: Fetch) -> list[StoredRun]:
        """Return the first ``count`` results of ``fetch``, which may leave rows out, for the rows that ``where``
        selects."""
        found: list[StoredRun] = []
        seen: set[int] = set()  # not a number of rows to skip, because a commit may delete some of them
        limit = count
        while len(found) < count:
            rowids = self.select("id", f"(SELECT rowid id FROM run {where} LIMIT ?)", *values, limit)
            found += fetch([rowid for rowid in rowids if rowid not in seen] if seen else rowids)
            if len(rowids) < limit:
                break
            seen.update(rowids)
            limit *= 2
        return found[:count]

    def _read(self, where: str, values: tuple[Any, ...], max_bytes: int, headers: Fetch) -> list[StoredRun]:
        """Read the first rows that ``where`` selects and that ``headers`` returns, up to a total size."""
        while True:
            count = FEW_ROWS if max_bytes > 1 else 1
            runs = take_bytes(max_bytes, self._first(where, values, count, headers))
            if len(runs) == FEW_ROWS:
                runs = take_bytes(max_bytes, self._first(where, values, MAX_ROWS, headers))
            whole = self._whole([run.offsets[-1] for run in runs])
            # If a commit has deleted all these rows, an empty result would say that the later ones are lost too.
            if whole or not runs:
                return whole

    def _seek_each(self, where: str, positions: Mapping[str, int]) -> dict[str, Any]:
        """Return, by topic, the id of the first row that ``where`` selects for the topic and its position, or None."""
        first = f"(SELECT run.rowid FROM run {_for_each(where)} LIMIT 1)"
        rowids: list[int | None] = []
        for some in in_steps(list(positions.items()), self.give_way):
            rowids += self.select(first, "json_each(?)", _to_json(dict(some)))
        return dict(zip(positions, rowids, strict=True))

    # Fetching rows.

    def sizes(self, rowids: list[int]) -> list[Sequence[int]]:
        """Return the id and the size of each readable row."""
        fields = "json_array(run.rowid, CAST(coalesce(size, 0) AS INTEGER))"
        found: list[Sequence[int]] = []
        for step in in_steps(rowids, self.give_way):
            found += _readable(step, lambda some: self.select(fields, _CHOSEN, _to_json(some)))
        return found

    def _headers(self, rowids: list[int]) -> list[StoredRun]:
        return [run for step in in_steps(rowids, self.give_way) for run in self._headers_at_once(step)]

    def _headers_at_once(self, rowids: list[int]) -> list[StoredRun]:
        fields = f"json_array({self._header}, 0)"
        return _readable(rowids, lambda some: _decode(self.select(fields, _CHOSEN, _to_json(some)), b""))

    def _whole(self, rowids: list[int]) -> list[StoredRun]:
        """Return the readable rows with their frames, or without them if only the header is intact."""

        def fetch(some: list[int]) -> list[StoredRun]:
            if len(some) == 1:
                joined = "CAST(frames AS BLOB)"
            else:
                joined = f"CAST(group_concat({'frames' if self._joins_blobs else 'hex(frames)'}, '') AS BLOB)"
            headers = f"CAST(json_group_array(json_array({self._header}, length(frames))) AS BLOB)"
            text, packed = self._row(f"SELECT {headers}, {joined} FROM {_CHOSEN}", _to_json(some))
            if len(some) > 1 and not self._joins_blobs:
                packed = bytes.fromhex((packed or b"").decode())
            return _decode(orjson.loads(text), packed or b"")

        return _readable(rowids, fetch, self._headers_at_once)


class _LogSearch:
    """Finds the rows of some topics in the order of the log.

    A scan costs a step for each row, and the index a seek for each topic. So it scans until it has passed over more
    rows than there are topics, with few matches among them.
    """

    def __init__(self, reader: SqliteReader, topics: Set[str]) -> None:
        self._reader = reader
        self._topics = topics
        self._spare_rows = len(topics) - 1
        """The number of rows that the scan may still pass over."""

    def next_rows(self, start: int, end: int, limit: int) -> tuple[list[int], list[int], int]:
        """Look at up to ``limit`` rows between two offsets. Return the ids and the sizes of those that match, and the
        offset at which to continue."""
        reader = self._reader
        topics = self._topics
        within = "offset >= ? AND offset < ? ORDER BY offset LIMIT ?"
        if self._spare_rows > 0:
            source = f"(SELECT offset, CAST(coalesce(size, 0) AS INTEGER) size, topic FROM run WHERE {within})"
            try:
                rowids, sizes, names = reader.columns(["offset", "size", "topic"], source, start, end, limit)
            except (sqlite3.DatabaseError, ValueError) as error:
                if not _is_unreadable(error):
                    raise
                self._spare_rows = 0
            else:
                wanted = list(map(topics.__contains__, names))
                self._spare_rows -= max(0, len(rowids) - SPARSE * sum(wanted))
                at = max(start, rowids[-1]) + 1 if len(rowids) == limit else end
                return list(compress(rowids, wanted)), list(compress(sizes, wanted)), at
        chosen = "INDEXED BY run_by_offset WHERE topic IN (SELECT value FROM json_each(?))"
        source = f"(SELECT offset FROM run {chosen} AND {within})"
        rowids = []
        for some in in_steps(list(topics), reader.give_way):
            rowids += reader.select("offset", source, _to_json(some), start, end, limit)
            rowids = sorted(rowids)[:limit]
            if len(rowids) == limit:
                end = max(start, rowids[-1]) + 1
        rows = reader.sizes(rowids)
        return [row[0] for row in rows], [row[1] for row in rows], end


def _for_each(where: str) -> str:
    """Return a clause that takes its topic and position from a row of ``json_each``, instead of two parameters."""
    return where.replace("?", "key", 1).replace("?", "value")


def _to_json(value: object) -> str:
    return orjson.dumps(value).decode()


def _count_within(max_bytes: int, sizes: list[int]) -> int:
    """Return the number of sizes up to and including the one that brings their total to ``max_bytes``."""
    return next((count for count, total in enumerate(accumulate(sizes), 1) if total >= max(1, max_bytes)), len(sizes))


def _is_unreadable(error: Exception) -> bool:
    """Return whether an error comes from a damaged row: SQLite cannot read it or put it into JSON, or its values do not
    decode."""
    return not isinstance(error, sqlite3.Error) or is_corrupt(error) or "JSON cannot hold BLOB" in str(error)


def _readable(
    rowids: list[int], fetch: Callable[[list[int]], list[T]], fallback: Callable[[list[int]], list[T]] | None = None
) -> list[T]:
    """Fetch rows, halving their list until the unreadable ones are isolated. Those are passed to ``fallback``, or left
    out."""
    try:
        return fetch(rowids) if rowids else []
    except (sqlite3.DatabaseError, ValueError, TypeError, struct.error) as error:
        if not _is_unreadable(error):
            raise
    if half := len(rowids) // 2:
        return _readable(rowids[:half], fetch, fallback) + _readable(rowids[half:], fetch, fallback)
    return fallback(rowids) if fallback else []


def _offsets(last: int, events: int, slots: str) -> Sequence[int]:
    """Return the offsets of a row's events, given that of the last, and its ``slots`` in hexadecimal."""
    if not slots:
        return range(last - events + 1, last + 1)
    block = last - last % BLOCK_OFFSETS
    offsets = [block + slot for slot in struct.unpack(f"<{events}H", bytes.fromhex(slots))]
    if offsets[-1] != last or offsets != sorted(offsets):
        raise ValueError("damaged offsets")
    return offsets


def _decode_plain(rowids: list[int], end: int, *columns: Any) -> PlainPage | None:
    """Return the page for some rows, or None if it is not plain. A row of one event takes no step in Python."""
    if None in columns:
        return None
    topics, starts, counts, slots = map(orjson.loads, columns[:4])
    heads = columns[4].split(b"|")
    parts = struct.Struct(columns[5]).unpack(columns[6])
    checksums = parts[::3]
    lengths = parts[1::3]
    frames = list(parts[2::3])
    if not len(rowids) == len(topics) == len(heads) == len(frames):
        return None
    if tuple(map(zlib.crc32, frames, map(zlib.crc32, lengths, map(zlib.crc32, heads)))) != checksums:
        return None
    firsts = dict(zip(reversed(topics), reversed(starts), strict=True))
    ends = dict(zip(topics, map(add, starts, counts), strict=True))
    if sum(ends.values()) - sum(firsts.values()) != sum(counts):
        return None
    if sum(counts) > len(rowids):
        offsets = list(rowids)
        for at in compress(range(len(rowids)), map((1).__lt__, counts)):
            bounds = accumulate(struct.unpack(f"<{counts[at]}I", lengths[at]), initial=0)
            *earlier, frames[at] = [frames[at][begin:stop] for begin, stop in pairwise(bounds)]
            frames += earlier
            offsets += _offsets(rowids[at], counts[at], slots[at])[:-1]
        frames = list(map(frames.__getitem__, sorted(range(len(offsets)), key=offsets.__getitem__)))
    return PlainPage(frames, firsts, ends, end)


def _decode(rows: list[list[Any]], packed: bytes) -> list[StoredRun]:
    """Return the runs for some headers, each of which ends with the length of its part of ``packed``. Raises ValueError
    or TypeError if a header is damaged."""
    runs: list[StoredRun] = []
    begin = 0
    for topic, end, publisher, epoch, last, events, size, watermark, at, expires, offset, slots, length in rows:
        offsets = _offsets(offset, events, slots) if slots else range(offset - events + 1, offset + 1)
        if not (0 < events <= BLOCK_OFFSETS and type(topic) is type(publisher) is type(epoch) is str):
            raise ValueError("damaged header")
        # The operators refuse values of other types.
        start = (end | 0) - events
        first = (last | 0) - events + 1
        frames = []
        if length:
            frames = unpack_frames(packed[begin : (begin := begin + length)], start, publisher, epoch, first, events)
        size = size | 0
        watermark = watermark | 0
        at = at + 0.0
        expires = expires + 0.0 if expires else 0.0
        row = topic, start, publisher, epoch, first, events, size, watermark, at, expires, frames, offsets
        runs.append(tuple.__new__(StoredRun, row))  # three times as fast as the constructor
    if begin != len(packed):
        raise ValueError("damaged length")
    return runs
