"""Keeps consumer groups in step with the store's log: tells them what is stored and removed, and runs their reads."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal

from broker.hub.history.losses import Losses
from broker.hub.history.removals import seek_cut
from broker.hub.store import BLOCK_OFFSETS, LogPage, StoredRun, StoreReader, TopicRow
from broker.hub.store.blocks import in_log_order
from broker.hub.store.purge import Progress
from broker.hub.store.topic_store import StoredTopic, StoreListener, TopicStore
from broker.hub.topics.topics import Topics
from broker.protocol.codec import decode, new_tuple
from broker.protocol.groups.dispatcher import Reread
from broker.protocol.groups.group import KIND, ConsumerGroup, TopicBounds
from broker.protocol.groups.progress import LogRead
from broker.protocol.groups.records import (
    CURSOR,
    Deleted,
    GroupRecords,
    TopicLog,
    TopicRecord,
    by_group,
    forget_deleted,
    unfold,
)
from broker.protocol.groups.tracks import EventRun, IndexRanges, Location, TopicProgress
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["GroupLog", "Start", "bounds_of", "locate", "unfold_all"]

SEARCH_INTERVAL: Final = 1.0
"""The least seconds between two look-ups of the age of a group's backlog in each topic, while it has members."""
SEARCH_INTERVAL_PER_TOPIC: Final = 0.002
"""Seconds that each topic of such a look-up adds to the interval, which keeps their cost to about 1 % of the time."""
READ_BYTES: Final = 1024 * 1024
"""The bytes that are read at a time for a cursor's window, and for the payloads that a dispatcher has dropped."""


@dataclass(frozen=True, slots=True)
class Start:
    """Where a consumer group starts.

    Attributes:
        indexes: The index of its first event in each topic. Other topics start at their oldest event.
        cursor: The offset that corresponds to them, or None if there is no such offset.
        past: The past events that it has asked for, and so misses if they are gone: all, or those from a time on.
        is_cut: Whether removed events before ``cursor`` may be from that time on.
    """

    indexes: Mapping[StoredTopic, int] = field(default_factory=dict)
    cursor: int | None = None
    past: Literal["", "all", "time"] = ""
    is_cut: bool = False

    def index_in(self, topic: StoredTopic) -> int:
        """Return the index from which a topic's events are due. Removed ones have no times, so they are not."""
        return 0 if self.past == "all" else max(self.indexes.get(topic, 0), topic.first)


class _GroupIndex:
    """An index from topic patterns to the names of the consumer groups that use them."""

    def __init__(self) -> None:
        self._patterns = TopicTrie()
        self._groups: dict[str, dict[str, None]] = {}

    def add(self, group: str, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            if pattern not in self._groups:
                self._patterns.add(pattern)
            self._groups.setdefault(pattern, {})[group] = None

    def remove(self, group: str, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            del self._groups[pattern][group]
            if not self._groups[pattern]:
                del self._groups[pattern]
                self._patterns.remove(pattern)

    def matching(self, topic: str) -> Iterable[str]:
        """Return the name of each consumer group that consumes the topic, once. None consumes its own dead letters."""
        found = {group: None for pattern in self._patterns.patterns_matching(topic) for group in self._groups[pattern]}
        if topic.startswith(DEAD_LETTER_PREFIX):
            found.pop(topic.removeprefix(DEAD_LETTER_PREFIX), None)
        return found


@dataclass(slots=True, eq=False)
class _Reader:
    """A consumer group, and the state of its reads from the store."""

    group: ConsumerGroup
    has_members: bool = False
    is_busy: bool = False
    is_rereading: bool = False
    search_at: float | None = None
    """When the group looks up how old its backlog is in each topic; None if nothing has been read since it did."""


class GroupLog(StoreListener):
    """The consumer groups' view of the store. ``on_changed`` is called with a group whose progress has changed."""

    def __init__(
        self, topics: Topics, store: TopicStore, losses: Losses, on_changed: Callable[[ConsumerGroup], None]
    ) -> None:
        self._store = store
        self._matching_topics = topics.matching
        self._on_changed = on_changed
        self._readers: dict[str, _Reader] = {}
        self._index = _GroupIndex()
        self._losses = losses
        self._numbering = losses.numbering
        self._store.add_listener(self)

    # Groups.

    def add(self, group: ConsumerGroup) -> None:
        self._readers[group.name] = _Reader(group)
        self._index.add(group.name, group.patterns)
        self._count_deleted(group)
        for pattern in (*group.patterns, group.dead_letter_topic):
            self._store.require(pattern)

    def remove(self, group: ConsumerGroup) -> None:
        for pattern in (*group.patterns, group.dead_letter_topic):
            self._store.release(pattern)
        self._index.remove(group.name, group.patterns)
        del self._readers[group.name]

    def set_patterns(self, group: ConsumerGroup, patterns: Sequence[str]) -> None:
        """Replace a group's patterns. The caller adds and drops the topics in its progress."""
        before = group.patterns
        group.patterns = sorted(set(patterns))
        self._index.remove(group.name, before)
        self._index.add(group.name, group.patterns)
        self._count_deleted(group)
        for pattern in group.patterns:
            self._store.require(pattern)
        for pattern in before:
            self._store.release(pattern)

    def topics_of(self, name: str, patterns: Sequence[str]) -> list[StoredTopic]:
        """Return the stored topics that a group with this name and these patterns consumes."""
        letters = DEAD_LETTER_PREFIX + name
        return [one.stored for one in self._matching_topics(patterns) if one.stored and one.topic != letters]

    def tracks_of(self, topic: str) -> Iterator[tuple[ConsumerGroup, TopicProgress]]:
        """Yield the groups that record their progress through a topic, each with that progress.

        A group also does so for its own dead-letter topic, if some of its dead letters were redelivered.
        """
        owner = [topic.removeprefix(DEAD_LETTER_PREFIX)] if topic.startswith(DEAD_LETTER_PREFIX) else []
        for name in (*self._index.matching(topic), *owner):
            if (reader := self._readers.get(name)) and (track := reader.group.progress.tracks.get(topic)):
                yield reader.group, track

    def count_groups(self, topic: str) -> int:
        """Return the number of consumer groups that consume a topic."""
        return sum(1 for _ in self._index.matching(topic))

    def first_unfinished(self, topic: str) -> int | None:
        """Return the lowest index of a topic that some group has not settled, or None if no group needs the topic.

        A group needs the dead letters that it is retrying. If retention protects its events and no other group consumes
        its dead letters, it needs all open ones.
        """
        indexes: list[int] = []
        for name in self._index.matching(topic):
            track = self._readers[name].group.progress.tracks.get(topic)
            indexes.append(track.settled.first_missing(0) if track else 0)
        if topic.startswith(DEAD_LETTER_PREFIX) and (owner := self._readers.get(topic[len(DEAD_LETTER_PREFIX) :])):
            track = owner.group.progress.tracks.get(topic)
            index, end = (track.settled.first_missing(0), track.end) if track else (0, 0)
            if not indexes and any(map(self._store.retention.policies.protects, (*owner.group.patterns, topic))):
                indexes += [index, *(track.parked.edges[:1] if track else ())]
            elif index < end:
                indexes.append(index)
        return min(indexes, default=None)

    # Starts.

    def find_start(
        self, topics: list[StoredTopic], patterns: Sequence[str], when: str | float, then: Callable[[Start], object]
    ) -> None:
        """Pass to ``then`` the start for "start", "now" or a Unix time in some topics, which ``patterns`` brought."""

        def find_cut(offset: int) -> None:
            seek_cut(self._store, self._losses, topics, patterns, offset, partial(find_indexes, offset))

        def find_indexes(offset: int, is_cut: bool) -> None:
            def finish(found: dict[str, int]) -> None:
                then(Start({one: found[one.name] for one in topics}, offset, "time", is_cut))

            self._store.indexes_at(topics, offset, finish)

        if when == "start":
            then(Start(cursor=0, past="all"))
        elif isinstance(when, str):
            then(Start({topic: topic.settled_end for topic in topics}))
        else:
            self._store.offset_at(when, find_cut)

    def judge_start(
        self, group: ConsumerGroup, topics: list[StoredTopic], patterns: Sequence[str], start: Start
    ) -> None:
        """Record what a group misses of the past events that it asks for, before ``patterns`` add ``topics`` to it.

        This counts the events of deleted topics, and finds the losses that nobody can count. As for a log reader,
        those are all that may lie after a time. `ConsumerGroup.start_topic` counts the rest.
        """
        if not start.past:
            return
        progress = group.progress
        offset = start.cursor or 0
        progress.lost_earlier = progress.lost_earlier or 0
        if start.past == "all":
            for topic, events in self._deleted(group.name, patterns).events.items():
                progress.count_lost(topic, "size", events)
                progress.lost_earlier += events
        else:
            group.bypassed |= start.is_cut or self._losses.removed_end(topics, patterns) > offset
            # A store in memory has taken up these topics only now, and what they had dropped has no offset.
            group.bypassed |= any(topic.first for topic in topics if topic not in start.indexes)
        # A restore concerns all groups, until an operator accepts it or rewinds the group.
        group.bypassed |= self._losses.since_offset(offset, patterns, math.inf) not in ("", "restored")

    # Loading.

    def prepare_loading(self) -> Callable[[StoreReader], dict[str, GroupRecords]]:
        """Return a function that reads the stored groups' unfolded records, for `TopicStore.query`."""
        groups = by_group(self._store.records(KIND))
        rows = {name: _row_of(topic) for name, topic in self._store.topics.items()} if groups else {}
        return partial(unfold_all, groups, rows, self._losses.deleted())

    def read_progress(self, then: Callable[[Progress], object]) -> None:
        """Pass the groups' progress to ``then``: the present one if this hub runs them, and otherwise the stored."""

        def on_read(groups: dict[str, GroupRecords]) -> None:
            def progress(topic: str) -> list[tuple[IndexRanges, int]]:
                records = (TopicRecord(*one[topic]) for one in groups.values() if topic in one)
                return [(IndexRanges(one.settled), one.end) for one in records]

            then(progress)

        if self._readers:
            then(lambda topic: [(track.settled, track.end) for _, track in self.tracks_of(topic)])
        else:
            self._store.query(self.prepare_loading(), on_read)

    def refresh(self, name: str, records: GroupRecords, topics: Mapping[str, TopicBounds]) -> GroupRecords:
        """Return a group's unfolded records without the topics that were deleted while they were being read."""
        if CURSOR not in records:
            return records
        created = {topic: bounds.created for topic, bounds in topics.items()}
        remaining = forget_deleted(name, records, created, self._deleted(name, records[""]["patterns"]))
        return records if remaining == records else unfold(remaining, {})

    # Deleted topics. Their events are counted in each group's records, as its hub may not be the one to see them go.

    def _deleted(self, name: str, patterns: Sequence[str]) -> Deleted:
        numbering, events = self._losses.deleted(patterns)
        return Deleted(numbering, {topic: one for topic, one in events.items() if topic != DEAD_LETTER_PREFIX + name})

    def _count_deleted(self, group: ConsumerGroup) -> None:
        numbering, events = self._deleted(group.name, group.patterns)
        group.deleted = numbering, sum(events.values())

    def check_numbering(self) -> None:
        """Have all groups count their deleted events again if the store has forgotten some deleted topics."""
        if self._numbering != self._losses.numbering:
            self._numbering = self._losses.numbering
            for reader in self._readers.values():
                self._count_deleted(reader.group)
                self._on_changed(reader.group)

    # The store.

    def on_log_advanced(self, runs: list[StoredRun]) -> None:
        if not self._readers:
            return
        consumed: dict[str, list[StoredRun]] = {}
        for run in runs:
            for name in self._index.matching(run.topic):
                consumed.setdefault(name, []).append(run)
        for name, rows in consumed.items():
            reader = self._readers[name]
            topics = self._store.topics
            group = reader.group
            progress = reader.group.progress
            for row in rows:
                if row.topic not in progress.tracks:
                    group.track(row.topic, topics[row.topic].created_offset)
            buffer = reader.has_members and progress.can_buffer
            progress.on_stored(_event_runs(progress.tracks, rows, in_order=buffer), buffer=buffer)
            self._on_changed(group)

    def on_skipped(self, topic: str, index: int, offset: int) -> None:
        stored = self._store.topics[topic]
        for name in self._index.matching(topic):
            group = self._readers[name].group
            group.progress.extend(group.track(topic, stored.created_offset), stored.stored, stored.last_offset)
            group.progress.reread()
            self._on_changed(group)

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        if not self._readers:
            return
        for topic in created:
            for group, track in self.tracks_of(topic):
                group.on_topic_created(track, self._store.topics[topic].created_offset)

    def on_events_removed(self, topic: str) -> None:
        stored = self._store.topics[topic]
        for group, track in self.tracks_of(topic):
            lost = group.progress.lost
            group.on_events_removed(track, stored.first, stored.removal_reason, stored.aged)
            self._on_removed(group, lost)

    def on_spared(self, stored: StoredTopic) -> None:
        for group, track in self.tracks_of(stored.name):
            if stored.aged_at <= group.progress.began:  # retention had merely not found them yet
                group.progress.pass_over(track, stored.first, stored.aged, "age")
        self.on_events_removed(stored.name)

    def on_topic_deleted(self, topic: str) -> None:
        stored = self._store.topics[topic]
        for name in self._index.matching(topic):  # events that are not stored yet get acknowledged, so they count too
            group = self._readers[name].group
            group.progress.extend(group.track(topic, stored.created_offset), stored.next, stored.last_offset)
            group.deleted = group.deleted[0], group.deleted[1] + stored.next
        for group, track in self.tracks_of(topic):
            lost = group.progress.lost
            group.drop_topic(track)
            self._on_removed(group, lost)
        self.check_numbering()

    def _on_removed(self, group: ConsumerGroup, lost_before: int) -> None:
        if lost := group.progress.lost - lost_before:
            self._store.retention.count_unacknowledged(group.name, lost)
            self._readers[group.name].search_at = 0.0
        self._on_changed(group)

    # Reading.

    def read(self, group: ConsumerGroup, now: float, *, has_members: bool) -> float | None:
        """Start a group's next read if it needs one, and return when to call this again if nothing changes.

        A group without members reads no events. It only looks up the headers that tell how old its backlog is.
        """
        reader = self._readers[group.name]
        progress = group.progress
        reader.has_members = has_members
        if not reader.is_rereading and (again := group.dispatcher.next_reread()) is not None:
            reader.is_rereading = True
            stored = filter(None, map(self._store.topics.get, again.topics))
            self._store.read_log(stored, again.offset, READ_BYTES, partial(self._on_reread, reader, again))
        if reader.is_busy or not progress.is_behind:
            return None
        if progress.must_search or (reader.search_at is not None and (reader.search_at <= now or not has_members)):
            reader.search_at = None
            if asked := progress.next_search():
                self._search(reader, asked)
                return None
            progress.on_found({}, {})
        if has_members and (request := progress.next_read()) is not None:
            reader.is_busy = True
            if reader.search_at is None:
                reader.search_at = now + max(SEARCH_INTERVAL, SEARCH_INTERVAL_PER_TOPIC * len(request.tracks))
            topics = [self._store.topics[track.topic] for track in request.tracks]
            self._store.read_log(topics, request.start, request.max_bytes, partial(self._on_read, reader, request))
        return reader.search_at

    def _search(self, reader: _Reader, asked: dict[TopicProgress, int]) -> None:
        def on_found(rows: dict[str, StoredRun | None]) -> None:
            found = {track: locate(row, index) for track, index in asked.items() if (row := rows.get(track.topic))}
            reader.group.progress.on_found(asked, found)
            self._on_answered(reader)

        reader.is_busy = True
        indexes = {track.topic: index for track, index in asked.items()}
        self._store.query(lambda store: store.rows_at(indexes, None), on_found)

    def _on_read(self, reader: _Reader, request: LogRead, page: LogPage) -> None:
        group = reader.group
        tracks = {track.topic: track for track in request.tracks}
        if (letters := tracks.get(group.dead_letter_topic)) is not None:
            for index in _truncated_dead_letters(run for run in page.runs if run.topic == letters.topic):
                group.progress.lose(letters, index, index + 1, "size")
        jobs = self._store.retention.as_jobs(page.runs)
        group.progress.on_read(request, _event_runs(tracks, jobs, in_order=True), page.end)
        self._on_answered(reader)

    def _on_reread(self, reader: _Reader, request: Reread, page: LogPage) -> None:
        group = reader.group
        reader.is_rereading = False
        if self._readers.get(group.name) is reader:
            group.dispatcher.on_reread(request, ((run.topic, run.start, run.frames) for run in page.runs), page.end)
            self._on_changed(group)

    def _on_answered(self, reader: _Reader) -> None:
        reader.is_busy = False
        if self._readers.get(reader.group.name) is reader:
            self._on_changed(reader.group)


def bounds_of(topic: StoredTopic) -> TopicBounds:
    return TopicBounds(
        topic.name, topic.created_offset, topic.first, topic.stored, topic.last_offset, topic.removal_reason, topic.aged
    )


def _row_of(topic: StoredTopic) -> TopicRow:
    return TopicRow(
        topic.first, topic.stored, removal_reason=topic.removal_reason, last_offset=topic.last_offset,
        removed_offset=topic.removed_offset, created_offset=topic.created_offset,
    )  # fmt: skip


def _event_runs(
    tracks: Mapping[str, TopicProgress], rows: list[StoredRun], *, in_order: bool
) -> Iterator[tuple[TopicProgress, EventRun]]:
    """Yield the events of stored rows, each run with the group's progress in its topic. For ``in_order``, rows are cut
    where events of other rows lie between theirs."""
    for row, begin, end in in_log_order(rows) if in_order else ((row, 0, row.events) for row in rows):
        frames = row.frames
        offsets = row.offsets
        if end - begin < row.events:
            frames = frames[begin:end]
            offsets = offsets[begin:end]
        yield tracks[row.topic], new_tuple(EventRun, (row.start + begin, row.at, row.expires, frames, offsets))


def _truncated_dead_letters(runs: Iterator[StoredRun]) -> Iterator[int]:
    """Find the stored dead letters whose payload was left out because it was too large, and yield their indexes in the
    topic."""
    for run in runs:
        for index, frame in enumerate(run.frames, run.start):
            if "cut" in (decode(frame).meta or {}).get("dead", ()):
                yield index


# Turning cursors into progress in each topic. These functions block, and use nothing but their arguments, so they may
# run on any thread.


def locate(row: StoredRun, index: int) -> Location:
    """Return the location of the event with a topic index, given the topic's first row that ends after it."""
    return Location(index, row.offsets[min(max(index - row.start, 0), row.events - 1)], row.at)


def unfold_all(
    groups: Mapping[str, GroupRecords], topics: Mapping[str, TopicRow], deleted: Deleted, store: StoreReader
) -> dict[str, GroupRecords]:
    """Return the records of consumer groups in unfolded form, given the store's existing and deleted topics.

    Groups are taken in the order of their cursors, so that a topic's row is looked up once for all that it answers.
    """
    cursors = {name: records[CURSOR]["offset"] for name, records in groups.items() if CURSOR in records}
    index = _GroupIndex()
    consumed = defaultdict[str, list[str]](list)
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
    if cursors:
        for topic in topics:
            for name in index.matching(topic):
                consumed[name].append(topic)
    unfolded = dict(groups)
    rows = dict[str, StoredRun]()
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


def _read_window(store: StoreReader, topics: Set[str], cursor: int, edges: list[int]) -> dict[str, list[int]]:
    """Return, by topic, the indexes of the events that a cursor's window lists as settled."""
    found = defaultdict[str, list[int]](list)
    settled = IndexRanges(cursor + edge for edge in edges)
    start = cursor
    end = cursor + max(edges, default=0)
    while start < end and topics:
        page = store.read_log(topics, start, -(-end // BLOCK_OFFSETS) * BLOCK_OFFSETS, READ_BYTES)
        for row in page.runs:
            found[row.topic] += (index for index, offset in enumerate(row.offsets, row.start) if offset in settled)
        start = page.end
    return found
