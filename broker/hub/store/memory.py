"""The engine of a hub without a disk, and of the simulator, which hands it from one life of a hub to the next."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from operator import attrgetter
from typing import TypeVar

from broker.hub.store import Batch, Run, State

__all__ = ["MemoryStore", "up_to"]

K = TypeVar("K")
V = TypeVar("V")
_END, _LAST = attrgetter("end"), attrgetter("last")


class MemoryStore:
    """See `broker.hub.store.Store`."""

    def __init__(self, *, lasting: bool = False) -> None:
        self.lasting = lasting
        self._state = State()
        self._runs: dict[str, list[Run]] = {}
        self._by_author: dict[tuple[str, str, str], list[Run]] = {}

    def load(self) -> State:
        return State(dict(self._state.topics), dict(self._state.sequences), dict(self._state.records))

    def write(self, batch: Batch) -> None:
        state = self._state
        for topic in batch.ended & state.topics.keys():
            self._cut(topic, state.topics.pop(topic).next)
            self._runs.pop(topic, None)
        if batch.ended:
            state.sequences = {key: one for key, one in state.sequences.items() if key[0] not in batch.ended}
        for topic, place in batch.cuts.items():
            self._cut(topic, place)
        state.topics.update(batch.topics)
        for run in batch.runs:
            runs = self._runs.setdefault(run.topic, [])
            if not runs or runs[-1].end <= run.place:
                runs.append(run)
                self._by_author.setdefault((run.topic, run.author, run.epoch), []).append(run)
        _update(state.sequences, batch.sequences)
        _update(state.records, batch.records)

    def _cut(self, topic: str, place: int) -> None:
        runs = self._runs.get(topic, [])
        count = bisect_right(runs, place, key=_END)
        for key in {(topic, run.author, run.epoch) for run in runs[:count]}:
            own = self._by_author[key]
            del own[: bisect_right(own, place, key=_END)]
            if not own:
                del self._by_author[key]
        del runs[:count]

    def read(self, topic: str, place: int, most: int) -> list[Run]:
        return up_to(most, self._after(topic, place))

    def find(self, topic: str, author: str, epoch: str, first: int, most: int) -> list[Run]:
        runs = self._by_author.get((topic, author, epoch), [])
        return up_to(most, (runs[at] for at in range(bisect_right(runs, first - 1, key=_LAST), len(runs))))

    def oldest(self, topic: str, place: int, count: int) -> list[Run]:
        return [run._replace(frames=[]) for run in islice(self._after(topic, place), count)]

    def _after(self, topic: str, place: int) -> Iterator[Run]:
        runs = self._runs.get(topic, [])
        return (runs[at] for at in range(bisect_right(runs, place, key=_END), len(runs)))

    def room(self, reserve: int) -> None:
        return None

    def close(self) -> None:
        """It holds nothing but memory."""


def up_to(most: int, runs: Iterable[Run]) -> list[Run]:
    """The first runs that have ``most`` bytes together."""
    found: list[Run] = []
    for run in runs:
        found.append(run)
        if (most := most - run.size) <= 0:
            break
    return found


def _update(table: dict[K, V], changes: Mapping[K, V | None]) -> None:
    for key, value in changes.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value
