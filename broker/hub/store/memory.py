"""The in-memory storage engine, for a hub without a data directory. The simulator also passes one from each run of a
hub to the next, in place of a disk."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from operator import attrgetter
from typing import TypeVar

from broker.hub.store import StoredRun, StoreState, WriteBatch

__all__ = ["MemoryStore", "take_bytes"]

K = TypeVar("K")
V = TypeVar("V")
_END, _LAST = attrgetter("end"), attrgetter("last")


class MemoryStore:
    """A `broker.hub.store.StoreEngine` that keeps everything in memory. ``persistent`` lets a simulation treat it as a
    disk."""

    def __init__(self, *, persistent: bool = False) -> None:
        self.persistent = persistent
        self._state = StoreState()
        self._runs: dict[str, list[StoredRun]] = {}
        self._by_publisher: dict[tuple[str, str, str], list[StoredRun]] = {}

    def load(self) -> StoreState:
        return StoreState(dict(self._state.topics), dict(self._state.sequences), dict(self._state.records))

    def write(self, batch: WriteBatch) -> None:
        state = self._state
        for topic in batch.deleted & state.topics.keys():
            self._cut(topic, state.topics.pop(topic).next)
            self._runs.pop(topic, None)
        if batch.deleted:
            state.sequences = {key: one for key, one in state.sequences.items() if key[0] not in batch.deleted}
        for topic, index in batch.cuts.items():
            self._cut(topic, index)
        state.topics.update(batch.topics)
        for run in batch.runs:
            runs = self._runs.setdefault(run.topic, [])
            if not runs or runs[-1].end <= run.start:
                runs.append(run)
                self._by_publisher.setdefault((run.topic, run.publisher, run.epoch), []).append(run)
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
        del runs[:count]

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return take_bytes(max_bytes, self._runs_after(topic, index))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        runs = self._by_publisher.get((topic, publisher, epoch), [])
        return take_bytes(max_bytes, (runs[at] for at in range(bisect_right(runs, first - 1, key=_LAST), len(runs))))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return [run._replace(frames=[]) for run in islice(self._runs_after(topic, index), count)]

    def _runs_after(self, topic: str, index: int) -> Iterator[StoredRun]:
        runs = self._runs.get(topic, [])
        return (runs[at] for at in range(bisect_right(runs, index, key=_END), len(runs)))

    def free_space(self, reserve: int) -> None:
        return None

    def close(self) -> None:
        """Do nothing, because this engine holds no resources."""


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
