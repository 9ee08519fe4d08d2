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

from broker.hub.store import SequenceRow, StoredRun, TopicRow
from broker.hub.store.redis import History
from broker.protocol.groups.messages import EventId, MemberReport
from broker.protocol.groups.progress import IndexRanges

__all__ = ["ProgressTranslator"]

Snapshot = tuple[TopicRow, dict[tuple[str, str], SequenceRow]]


class _Piece(NamedTuple):
    """Events that follow each other in both orders, from these places on."""

    old: int
    new: int
    events: int


class _IndexMap(NamedTuple):
    """One topic in both, from where any name has something open."""

    old: TopicRow
    new: TopicRow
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

    def new_index(self, old: int) -> int | None:
        return next((new for new, _ in self.ranges(old, old + 1)), None)


class ProgressTranslator:
    """``generation``: the tracks' from now on."""

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._index_maps: dict[tuple[str, int], _IndexMap] = {}
        """By topic and old generation."""

    async def translate_records(
        self, records: dict[str, Any], old: History, new: History, catch_up: Callable[[], Awaitable[None]]
    ) -> dict[str, Any]:
        """``catch_up`` returns when ``new`` has what it can get of ``old``. Both may go on growing."""
        begins: dict[str, list[int]] = defaultdict(list)
        for key, record in records.items():
            if len(words := key.split()) == 2:
                begins[words[1]].append(IndexRanges(record[1]).first_missing(0))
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
                    self._index_maps[topic, record[0]] = orders[topic]
                    moved[key] = self._translate_track(moved[name], topic, orders[topic], *record[1:])
                case [name, topic, place] if (there := orders[topic].new_index(int(place))) is not None:
                    moved[f"{name} {topic} {there}"] = record
        return moved

    def _translate_track(
        self, head: dict[str, Any], topic: str, orders: _IndexMap, edges: list[int], end: int, dealt: int
    ) -> list[Any]:
        was_open = list(_complement(zip(edges[::2], edges[1::2], strict=True), orders.old.next))
        is_open = [one for span in was_open for one in orders.ranges(*span)]
        if lost := _count(was_open) - _count(is_open) + orders.removed:
            head["lost"] += lost
            head["losses"] = [*head["losses"], [topic, orders.new.removal_reason or "damaged", lost]]
        settled = IndexRanges(
            edge for span in _complement(sorted(is_open + orders.further), orders.new.next) for edge in span
        )
        ends = (
            max((high for _, high in orders.ranges(0, old)), default=settled.first_missing(0)) for old in (end, dealt)
        )
        return [self._generation, settled.edges, *ends]

    def translate_report(self, report: MemberReport) -> MemberReport:
        """What members were dealt by the old hub stays theirs, and their word on it counts."""
        if not self._index_maps:
            return report
        return replace(
            report,
            done=list(map(self._translate_id, report.done)),
            failed=[one._replace(id=self._translate_id(one.id)) for one in report.failed],
            holds=[(self._translate_id(id), key) for id, key in report.holds],
        )

    def _translate_id(self, id: EventId) -> EventId:
        place = orders.new_index(id[2]) if (orders := self._index_maps.get(id[:2])) else None
        return id if place is None else (id[0], self._generation, place)


async def _compare(topic: str, begin: int, old: History, before: Snapshot, new: History) -> _IndexMap:
    (old_row, old_sequences), (new_row, new_sequences) = before, await new.snapshot(topic)
    whole = max(old_row.forgot, new_row.forgot) >= 0  # of forgotten sequences only their runs tell
    theirs: dict[tuple[str, str], list[StoredRun]] = defaultdict(list)
    async for run in _heads(old, topic, 0 if whole else begin, old_row.next):
        theirs[run.publisher, run.epoch].append(run)
    had = {key: runs[-1].last for key, runs in theirs.items()} | {key: one.newest for key, one in old_sequences.items()}

    start, removed = 0 if whole else new_row.next, 0
    for key, one in new_sequences.items():
        removed += max(one.removed - had.get(key, one.first - 1), 0)
        first = theirs[key][0].first if theirs[key] else had.get(key, 0) + 1
        if start and first <= one.newest:
            start = min([start, *(run.start for run in await new.find(topic, *key, first, None))])

    common: list[_Piece] = []
    further: list[tuple[int, int]] = []
    async for run in _heads(new, topic, max(start, new_row.first), new_row.next):
        runs, newest = theirs[run.publisher, run.epoch], had.get((run.publisher, run.epoch), 0)
        low = bisect_right(runs, run.first - 1, key=attrgetter("last"))
        for same in runs[low : bisect_right(runs, run.last, key=attrgetter("first"))]:
            first, last = max(run.first, same.first), min(run.last, same.last)
            common.append(_Piece(same.start + first - same.first, run.start + first - run.first, last - first + 1))
        if run.last > newest:
            further.append((max(run.start, run.end - (run.last - newest)), run.end))
    return _IndexMap(old_row, new_row, sorted(common), further, removed)


async def _heads(history: History, topic: str, place: int, end: int) -> AsyncIterator[StoredRun]:
    while place < end and (runs := await history.read(topic, place, None)):
        for run in runs:
            if run.start < end:
                yield run.from_index(place)
        place = runs[-1].end


def _complement(ranges: Iterable[tuple[int, int]], end: int) -> Iterator[tuple[int, int]]:
    """What ordered ranges leave of the places before ``end``."""
    place = 0
    for low, high in (*ranges, (end, end)):
        if place < min(low, end):
            yield place, min(low, end)
        place = max(place, high)


def _count(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(high - low for low, high in ranges)
