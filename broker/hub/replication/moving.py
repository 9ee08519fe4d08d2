"""The records of names (protocol/names/name.py), from one hub's order of places to another's. Both orders have an event
under the same author, epoch and number.

What was open in the old order, or was never in it, is open in the new one. What was open and is not here is lost.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any, NamedTuple

from broker.hub.store import Run, Sequence, Topic
from broker.hub.store.redis import History
from broker.protocol.groups.messages import Id, Report
from broker.protocol.groups.progress import Places

__all__ = ["Move"]

Snapshot = tuple[Topic, dict[tuple[str, str], Sequence]]


class _Piece(NamedTuple):
    """Events that follow each other in both orders, from these places on."""

    old: int
    new: int
    events: int


class _Orders(NamedTuple):
    """One topic in both, from where any name has something open."""

    old: Topic
    new: Topic
    common: list[_Piece]
    """By their old places."""
    further: list[tuple[int, int]]
    """Ranges of new places whose events the old order never had."""
    removed: int
    """How many more of those there were."""

    def ranges(self, begin: int, end: int) -> Iterator[tuple[int, int]]:
        """Where the events of a range of old places are."""
        for at in range(max(bisect_right(self.common, begin, key=attrgetter("old")) - 1, 0), len(self.common)):
            old, new, events = self.common[at]
            if old >= end:
                return
            if (low := max(begin - old, 0)) < (high := min(end - old, events)):
                yield new + low, new + high

    def place(self, old: int) -> int | None:
        return next((new for new, _ in self.ranges(old, old + 1)), None)


class Move:
    """``generation``: the tracks' from now on."""

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._orders: dict[tuple[str, int], _Orders] = {}
        """By topic and old generation."""

    async def records(
        self, records: dict[str, Any], old: History, new: History, catch_up: Callable[[], Awaitable[None]]
    ) -> dict[str, Any]:
        """``catch_up`` returns when ``new`` has what it can get of ``old``. Both may go on growing."""
        begins: dict[str, list[int]] = defaultdict(list)
        for key, record in records.items():
            if len(words := key.split()) == 2:
                begins[words[1]].append(Places(record[1]).skip(0))
        before = {topic: await old.snapshot(topic) for topic in begins}
        await catch_up()
        orders = {topic: await _compare(topic, min(begins[topic]), old, before[topic], new) for topic in begins}
        moved: dict[str, Any] = {}
        for key, record in sorted(records.items()):
            match key.split():
                case []:
                    moved[key] = record
                case [_]:
                    moved[key] = record | {"generation": self._generation}
                case [name, topic]:
                    self._orders[topic, record[0]] = orders[topic]
                    moved[key] = self._track(moved[name], topic, orders[topic], *record[1:])
                case [name, topic, place] if (there := orders[topic].place(int(place))) is not None:
                    moved[f"{name} {topic} {there}"] = record
        return moved

    def _track(
        self, head: dict[str, Any], topic: str, orders: _Orders, edges: list[int], end: int, dealt: int
    ) -> list[Any]:
        was_open = list(_between(zip(edges[::2], edges[1::2], strict=True), orders.old.next))
        is_open = [one for span in was_open for one in orders.ranges(*span)]
        if lost := _count(was_open) - _count(is_open) + orders.removed:
            head["lost"] += lost
            head["losses"] = [*head["losses"], [topic, orders.new.why or "damaged", lost]]
        settled = Places(edge for span in _between(sorted(is_open + orders.further), orders.new.next) for edge in span)
        ends = (max((high for _, high in orders.ranges(0, old)), default=settled.skip(0)) for old in (end, dealt))
        return [self._generation, settled.edges, *ends]

    def report(self, report: Report) -> Report:
        """What members were dealt by the old hub stays theirs, and their word on it counts."""
        if not self._orders:
            return report
        return replace(
            report,
            done=list(map(self._id, report.done)),
            failed=[one._replace(id=self._id(one.id)) for one in report.failed],
            holds=[(self._id(id), key) for id, key in report.holds],
        )

    def _id(self, id: Id) -> Id:
        place = orders.place(id[2]) if (orders := self._orders.get(id[:2])) else None
        return id if place is None else (id[0], self._generation, place)


async def _compare(topic: str, begin: int, old: History, before: Snapshot, new: History) -> _Orders:
    (old_row, old_sequences), (new_row, new_sequences) = before, await new.snapshot(topic)
    whole = max(old_row.forgot, new_row.forgot) >= 0  # of forgotten sequences only their runs tell
    theirs: dict[tuple[str, str], list[Run]] = defaultdict(list)
    async for run in _heads(old, topic, 0 if whole else begin, old_row.next):
        theirs[run.author, run.epoch].append(run)
    had = {key: runs[-1].last for key, runs in theirs.items()} | {key: one.newest for key, one in old_sequences.items()}

    start, removed = 0 if whole else new_row.next, 0
    for key, one in new_sequences.items():
        removed += max(one.removed - had.get(key, one.first - 1), 0)
        first = theirs[key][0].first if theirs[key] else had.get(key, 0) + 1
        if start and first <= one.newest:
            start = min([start, *(run.place for run in await new.find(topic, *key, first, None))])

    common: list[_Piece] = []
    further: list[tuple[int, int]] = []
    async for run in _heads(new, topic, max(start, new_row.first), new_row.next):
        runs, newest = theirs[run.author, run.epoch], had.get((run.author, run.epoch), 0)
        low = bisect_right(runs, run.first - 1, key=attrgetter("last"))
        for same in runs[low : bisect_right(runs, run.last, key=attrgetter("first"))]:
            first, last = max(run.first, same.first), min(run.last, same.last)
            common.append(_Piece(same.place + first - same.first, run.place + first - run.first, last - first + 1))
        if run.last > newest:
            further.append((max(run.place, run.end - (run.last - newest)), run.end))
    return _Orders(old_row, new_row, sorted(common), further, removed)


async def _heads(history: History, topic: str, place: int, end: int) -> AsyncIterator[Run]:
    while place < end and (runs := await history.read(topic, place, None)):
        for run in runs:
            if run.place < end:
                yield run.since(place)
        place = runs[-1].end


def _between(ranges: Iterable[tuple[int, int]], end: int) -> Iterator[tuple[int, int]]:
    """What ordered ranges leave of the places before ``end``."""
    place = 0
    for low, high in (*ranges, (end, end)):
        if place < min(low, end):
            yield place, min(low, end)
        place = max(place, high)


def _count(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(high - low for low, high in ranges)
