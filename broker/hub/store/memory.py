"""The in-memory storage engine, for a hub without a data directory. The simulator also passes one from each run of a
hub to the next, in place of a disk."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import islice
from operator import attrgetter
from typing import Final, TypeVar

from broker.hub.store import (
    BLOCK_OFFSETS,
    MAX_FORGOTTEN_SEQUENCES,
    LogPage,
    PlainPage,
    StoredRun,
    StoreState,
    WriteBatch,
)

__all__ = ["MemoryStore", "take_bytes"]

K = TypeVar("K")
V = TypeVar("V")
_END = attrgetter("end")
_LAST = attrgetter("last")
MAX_SCANNED_ROWS: Final = 20_000
"""Number of rows after which a read of the log stops at the end of the block, because it runs on the event loop."""


class MemoryStore:
    """A `broker.hub.store.StoreEngine` that keeps everything in memory. ``persistent`` lets a simulation treat it as a
    disk."""

    def __init__(self, *, persistent: bool = False) -> None:
        self.persistent = persistent
        self._state = StoreState()
        self._runs: dict[str, list[StoredRun]] = {}
        self._by_publisher: dict[tuple[str, str, str], list[StoredRun]] = {}
        self._forgotten: dict[str, list[tuple[tuple[str, str, str], int]]] = {}
        self._rows: dict[int, StoredRun] = {}
        """All rows, by their last offset."""
        self._log: list[int] = []
        """The keys of ``_rows`` in order, among those of deleted rows until these are the majority."""

    def load(self) -> StoreState:
        state = self._state
        return StoreState(dict(state.topics), dict(state.sequences), dict(state.records), state.head)

    def write(self, batch: WriteBatch) -> None:
        state = self._state
        for topic in batch.deleted & state.topics.keys():
            self._cut(topic, state.topics.pop(topic).next)
            self._runs.pop(topic, None)
            self._forgotten.pop(topic, None)
        if batch.deleted:
            state.sequences = {key: one for key, one in state.sequences.items() if key[0] not in batch.deleted}
        for topic, index in batch.cuts.items():
            self._cut(topic, index)
        state.topics.update(batch.topics)
        state.head = max(state.head, batch.head)
        for run in sorted(batch.runs, key=_last_offset):
            runs = self._runs.setdefault(run.topic, [])
            if not runs or runs[-1].end <= run.start:  # a run that overlaps the stored ones is ignored
                runs.append(run)
                self._rows[run.offsets[-1]] = run
                self._log.append(run.offsets[-1])
                self._by_publisher.setdefault((run.topic, run.publisher, run.epoch), []).append(run)
        if self.persistent:
            for key, row in batch.sequences.items():
                if row is None and key in state.sequences:
                    self._forgotten.setdefault(key[0], []).append((key, state.sequences[key].newest))
                    del self._forgotten[key[0]][:-MAX_FORGOTTEN_SEQUENCES]
        _update(state.sequences, batch.sequences)
        _update(state.records, batch.records)

    def _cut(self, topic: str, index: int) -> None:
        runs = self._runs.get(topic, [])
        count = bisect_right(runs, index, key=_END)
        for key in {(topic, run.publisher, run.epoch) for run in runs[:count]}:
            own = self._by_publisher[key]
            del own[: bisect_right(own, index, key=_END)]
            if not own:
                del self._by_publisher[key]
        for run in runs[:count]:
            del self._rows[run.offsets[-1]]
        del runs[:count]
        if len(self._log) > 2 * len(self._rows):
            self._log = list(self._rows)

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return take_bytes(max_bytes, self._runs_after(topic, index))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        runs = self._by_publisher.get((topic, publisher, epoch), [])
        return take_bytes(max_bytes, (runs[at] for at in range(bisect_right(runs, first - 1, key=_LAST), len(runs))))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return [run._replace(frames=[]) for run in islice(self._runs_after(topic, index), count)]

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        return {topic: self.oldest(topic, index, count) for topic, index in indexes.items()}

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        found: list[StoredRun] = []
        block = -1
        for scanned, run in enumerate(self._rows_from(start)):
            if run.offsets[-1] >= end:
                break
            if run.offsets[-1] // BLOCK_OFFSETS != block:
                block = run.offsets[-1] // BLOCK_OFFSETS
                if scanned and (max_bytes <= 0 or scanned >= MAX_SCANNED_ROWS):
                    return LogPage(found, block * BLOCK_OFFSETS)
            if run.topic in topics:
                found.append(run)
                max_bytes -= run.size
        return LogPage(found, max(start, end))

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        return None

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        found: dict[str, StoredRun | None] = {}
        for topic, index in indexes.items():
            run = next(self._runs_after(topic, index), None)
            found[topic] = run._replace(frames=[]) if run and max_bytes is None else run
            if run and max_bytes is not None and (max_bytes := max_bytes - run.size) <= 0:
                break
        return found

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        return {
            topic: runs[at]._replace(frames=[])
            for topic in topics
            if (at := bisect_left(runs := self._runs.get(topic, []), offset, key=_last_offset)) < len(runs)
        }

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        row = self._state.sequences.get(key := (topic, publisher, epoch))
        return row.newest if row else dict(self._forgotten.get(topic, ())).get(key, 0)

    def next_row(self, offset: int) -> StoredRun | None:
        return next((run._replace(frames=[]) for run in self._rows_from(offset)), None)

    def _rows_from(self, offset: int) -> Iterator[StoredRun]:
        log = self._log
        return filter(None, (self._rows.get(log[at]) for at in range(bisect_left(log, offset), len(log))))

    def _runs_after(self, topic: str, index: int) -> Iterator[StoredRun]:
        runs = self._runs.get(topic, [])
        return (runs[at] for at in range(bisect_right(runs, index, key=_END), len(runs)))

    def free_space(self, reserve: int) -> None:
        return None

    def compact(self) -> bool:
        return False

    def close(self) -> None:
        """Do nothing, because this engine holds no resources."""


def _last_offset(run: StoredRun) -> int:
    return run.offsets[-1]


def take_bytes(max_bytes: int, runs: Iterable[StoredRun]) -> list[StoredRun]:
    """Return the first rows of stored events, up to and including the one that brings their total size to
    ``max_bytes``."""
    found: list[StoredRun] = []
    for run in runs:
        found.append(run)
        if (max_bytes := max_bytes - run.size) <= 0:
            break
    return found


def _update(table: dict[K, V], changes: Mapping[K, V | None]) -> None:
    for key, value in changes.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value
