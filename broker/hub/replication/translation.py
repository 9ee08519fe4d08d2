"""Carries consumer groups' stored progress (protocol/groups/records.py) over to another hub at a failover.

Progress refers to events by their index in a hub's log of a topic, and each hub stores events in its own order. So the
indexes are converted, by matching events on their publisher, epoch (run of the publisher) and sequence number.

An event is *unsettled* until a group has acknowledged it or made it a dead letter. An event that was unsettled at the
old hub, or that the old hub never had, is unsettled at the new one. An unsettled event that the new hub lacks is lost.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Set
from dataclasses import replace
from operator import attrgetter
from typing import Any, NamedTuple

import orjson

from broker.hub.groups.loading import unfold_all
from broker.hub.store import LogPage, SequenceRow, StoredRun, TopicRow
from broker.hub.store.log_history import deleted_in
from broker.hub.store.redis import History
from broker.protocol.groups.messages import EventId, Failure, MemberReport
from broker.protocol.groups.records import CURSOR, TopicRecord, by_group
from broker.protocol.groups.tracks import IndexRanges

__all__ = ["ProgressTranslator"]

Snapshot = tuple[TopicRow, dict[tuple[str, str], SequenceRow]]


class _Piece(NamedTuple):
    """A range of events that is consecutive in the topic logs of both the old and the new hub of a failover, with its
    start position in each."""

    old: int
    new: int
    events: int


class _IndexMap(NamedTuple):
    """Maps the index of each event in one hub's log of a topic to its index in another hub's log, for a failover.

    The map starts at the first event that some consumer group has not finished.
    """

    old: TopicRow
    new: TopicRow
    common: list[_Piece]
    """The ranges of a topic's events that both the old and the new hub of a failover have, sorted by position in the
    old hub's log."""
    further: list[tuple[int, int]]
    """The ranges of positions in the new hub's topic log whose events the old hub, before the failover, never had."""
    removed: int
    """The number of a topic's events that the old hub of a failover never had and the new hub has already deleted."""

    def ranges(self, begin: int, end: int) -> Iterator[tuple[int, int]]:
        """Translate the positions from ``begin`` to before ``end`` in the old hub's topic log, and yield the ranges
        that hold those events in the new hub's log."""
        for at in range(max(bisect_right(self.common, begin, key=attrgetter("old")) - 1, 0), len(self.common)):
            old, new, events = self.common[at]
            if old >= end:
                return
            if (low := max(begin - old, 0)) < (high := min(end - old, events)):
                yield new + low, new + high

    def new_index(self, old: int) -> int | None:
        return next((new for new, _ in self.ranges(old, old + 1)), None)


class ProgressTranslator:
    """Carries consumer groups' progress over to this hub after a failover, because each hub numbers a topic's events
    differently.

    It converts the event indexes in stored progress, and in members' reports that still use the previous hub's
    numbering. ``generation`` is the number in converted event ids that tells them apart from the old ones.
    """

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._index_maps: dict[tuple[str, int], _IndexMap] = {}
        """The maps from the previous hub's event indexes to this hub's, after a consumer group failover.

        The key is the first two items of an old event id: the topic, and the generation (the id of that numbering).
        """

    async def translate_records(
        self, records: dict[str, Any], old: History, new: History, catch_up: Callable[[], Awaitable[None]]
    ) -> dict[str, Any]:
        """Return the consumer groups' stored records with their positions converted from one hub's event log, ``old``,
        to another's, ``new``. Both logs may go on growing. The result is unfolded, and has no cursors.

        ``catch_up`` must return when ``new`` has copied all that it can from ``old``.
        """
        records = await _unfold(records, old)
        begins: dict[str, list[int]] = defaultdict(list)
        for key, record in records.items():
            if len(fields := key.split()) == 2:
                track = TopicRecord(*record)
                begins[fields[1]] += [IndexRanges(track.settled).first_missing(0), *track.parked[:1]]
        before = {topic: await old.snapshot(topic) for topic in begins}
        await catch_up()
        index_maps = {topic: await _compare(topic, min(begins[topic]), old, before[topic], new) for topic in begins}
        translated: dict[str, Any] = {}
        for key, record in sorted(records.items()):
            match key.split():
                case []:
                    translated[key] = record
                case [_]:
                    translated[key] = record | {"generation": self._generation}
                case [name, topic]:
                    self._index_maps[topic, record[0]] = index_maps[topic]
                    translated[key] = self._translate_track(translated[name], topic, index_maps[topic], record)
                case [name, topic, index] if (new_index := index_maps[topic].new_index(int(index))) is not None:
                    translated[f"{name} {topic} {new_index}"] = record
        return translated

    def _translate_track(self, head: dict[str, Any], topic: str, index_map: _IndexMap, record: list[Any]) -> list[Any]:
        edges, end, dispatched = record[1:4]
        old_end = max(index_map.old.next, end)  # the old hub may have deleted the topic just now
        was_open = list(_complement(zip(edges[::2], edges[1::2], strict=True), old_end))
        is_open = [one for span in was_open for one in index_map.ranges(*span)]
        if lost := _count(was_open) - _count(is_open) + index_map.removed:
            head["lost"] += lost
            head["losses"] = [*head["losses"], [topic, index_map.new.removal_reason or "damaged", lost]]
        settled = IndexRanges(
            edge for span in _complement(sorted(is_open + index_map.further), index_map.new.next) for edge in span
        )
        ends = (
            max((high for _, high in index_map.ranges(0, old)), default=settled.first_missing(0))
            for old in (end, dispatched)
        )
        parked = IndexRanges()
        for span in IndexRanges(TopicRecord(*record).parked).spans():
            for one in index_map.ranges(*span):
                parked.add(*one)
        return [self._generation, settled.edges, *ends, *((0, [], None, parked.edges) if parked.edges else ())]

    def translate_report(self, report: MemberReport) -> MemberReport:
        """Convert the event ids in a consumer group member's progress report from the previous hub's numbering to this
        hub's.

        This lets the member keep the events that it was working on during a failover.
        """
        if not self._index_maps:
            return report
        return replace(
            report,
            done=list(map(self._translate_id, report.done)),
            failed=self._translate_failures(report.failed),
            rejected=self._translate_failures(report.rejected),
            postponed=self._translate_failures(report.postponed),
            holds=[(self._translate_id(id), key) for id, key in report.holds],
        )

    def _translate_failures(self, failures: list[Failure]) -> list[Failure]:
        return [one._replace(id=self._translate_id(one.id)) for one in failures]

    def _translate_id(self, id: EventId) -> EventId:
        index = index_map.new_index(id[2]) if (index_map := self._index_maps.get(id[:2])) else None
        return id if index is None else (id[0], self._generation, index)


async def _unfold(records: dict[str, Any], history: History) -> dict[str, Any]:
    """Replace the cursors among another hub's records, which are offsets in its log, by a record for each topic."""
    groups = by_group(records)
    # In this order, a topic that the other hub deletes meanwhile is counted twice instead of not at all.
    topics = await history.topics()
    deleted = deleted_in({key: orjson.loads(value) for key, value in (await history.records("records")).items()})
    if deleted.events or any(CURSOR in one for one in groups.values()):
        reader = _BlockingHistory(history, asyncio.get_running_loop())
        groups = await asyncio.to_thread(unfold_all, groups, topics, deleted, reader)
    unfolded = {f"{name} {key}".rstrip(): value for name, one in groups.items() for key, value in one.items()}
    others = {key: value for key, value in records.items() if not key}
    return {key: value for key, value in (others | unfolded).items() if not key.endswith(f" {CURSOR}")}


class _BlockingHistory(NamedTuple):
    """Lets another thread read a hub's log in Redis through the event loop. It implements `LogReader`."""

    history: History
    loop: asyncio.AbstractEventLoop

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        return asyncio.run_coroutine_threadsafe(self.history.rows_from(topics, offset), self.loop).result()

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        return asyncio.run_coroutine_threadsafe(self.history.read_log(topics, start, end, None), self.loop).result()


async def _compare(topic: str, begin: int, old: History, before: Snapshot, new: History) -> _IndexMap:
    (old_row, old_sequences), (new_row, new_sequences) = before, await new.snapshot(topic)
    whole = max(old_row.forgot, new_row.forgot) >= 0  # forgotten sequences show only in their runs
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


async def _heads(history: History, topic: str, index: int, end: int) -> AsyncIterator[StoredRun]:
    while index < end and (runs := await history.read(topic, index, None)):
        for run in runs:
            if run.start < end:
                yield run.from_index(index)
        index = runs[-1].end


def _complement(ranges: Iterable[tuple[int, int]], end: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of indexes before ``end`` that the sorted ``ranges`` do not cover."""
    index = 0
    for low, high in (*ranges, (end, end)):
        if index < min(low, end):
            yield index, min(low, end)
        index = max(index, high)


def _count(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(high - low for low, high in ranges)
