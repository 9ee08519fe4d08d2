"""Reads from a store what `records.unfold` needs to turn the cursors of consumer groups into progress in each topic.

The functions here block, and use nothing but their arguments, so they may run on any thread.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Set
from typing import Final, Protocol

from broker.hub.groups.index import GroupIndex
from broker.hub.store import BLOCK_OFFSETS, LogPage, StoredRun, TopicRow
from broker.protocol.groups.records import CURSOR, Deleted, GroupRecords, TopicLog, forget_deleted, unfold
from broker.protocol.groups.tracks import IndexRanges, Location

__all__ = ["LogReader", "locate", "unfold_all"]

PAGE_BYTES: Final = 1024 * 1024


class LogReader(Protocol):
    """The methods of `broker.hub.store.StoreReader` that loading consumer groups needs."""

    def rows_from(self, topics: Set[str], offset: int, /) -> dict[str, StoredRun]: ...
    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int, /) -> LogPage: ...


def locate(row: StoredRun, index: int) -> Location:
    """Return the location of the event with a topic index, given the topic's first row that ends after it."""
    return Location(index, row.offsets[min(max(index - row.start, 0), row.events - 1)], row.at)


def unfold_all(
    groups: Mapping[str, GroupRecords], topics: Mapping[str, TopicRow], deleted: Deleted, store: LogReader
) -> dict[str, GroupRecords]:
    """Return the records of consumer groups in unfolded form, given the store's existing and deleted topics.

    Groups are taken in the order of their cursors, so that a topic's row is looked up once for all that it answers.
    """
    cursors = {name: records[CURSOR]["offset"] for name, records in groups.items() if CURSOR in records}
    index, consumed = GroupIndex(), defaultdict[str, list[str]](list)
    for name, records in groups.items():
        index.add(name, records[""]["patterns"])
    created = {topic: row.created_offset for topic, row in topics.items()}
    lacking: dict[str, dict[str, int]] = {name: {} for name in groups}
    for topic, events in deleted.events.items():
        for name in index.matching(topic):
            lacking[name][topic] = events
    groups = {
        name: forget_deleted(name, records, created, deleted._replace(events=lacking[name]))
        for name, records in groups.items()
    }
    for topic in topics if cursors else ():
        for name in index.matching(topic):
            consumed[name].append(topic)
    unfolded, rows = dict(groups), dict[str, StoredRun]()
    for name, offset in sorted(cursors.items(), key=lambda one: one[1]):
        later = {topic for topic in consumed[name] if topics[topic].last_offset >= offset}
        if unknown := {topic for topic in later if topic not in rows or rows[topic].offsets[-1] < offset}:
            for topic in unknown:
                rows.pop(topic, None)
            rows |= store.rows_from(unknown, offset)
        in_window = _read_window(store, later, offset, groups[name][CURSOR]["window"])
        logs = {
            topic: _describe(topics[topic], offset, rows.get(topic) if topic in later else None, in_window.get(topic))
            for topic in consumed[name]
        }
        unfolded[name] = unfold(groups[name], logs)
    return unfolded


def _describe(topic: TopicRow, cursor: int, row: StoredRun | None, in_window: list[int] | None) -> TopicLog:
    if row is None or (index := max(row.index_at(cursor), topic.first)) >= topic.next:
        at_cursor = Location(topic.next, cursor)
    else:
        at_cursor = locate(row, index)
    reason = topic.removal_reason if topic.removed_offset >= cursor else ""
    return TopicLog(topic.created_offset, topic.next, at_cursor, reason, in_window or ())


def _read_window(store: LogReader, topics: Set[str], cursor: int, edges: list[int]) -> dict[str, list[int]]:
    """Return, by topic, the indexes of the events that a cursor's window lists as settled."""
    found = defaultdict[str, list[int]](list)
    settled, start, end = IndexRanges(cursor + edge for edge in edges), cursor, cursor + max(edges, default=0)
    while start < end and topics:
        page = store.read_log(topics, start, -(-end // BLOCK_OFFSETS) * BLOCK_OFFSETS, PAGE_BYTES)
        for row in page.runs:
            found[row.topic] += (index for index, offset in enumerate(row.offsets, row.start) if offset in settled)
        start = page.end
    return found
