"""Finds in the store where a reader starts, given a time, a watermark or sequence numbers.

The functions that take a `StoreReader` block, so they run on the store's worker, and use nothing but their arguments.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.protocol.topics.sequence_table import SequenceTable

__all__ = [
    "SeekTarget",
    "SequenceKey",
    "TimeStart",
    "seek",
    "seek_gaps",
    "seek_nearby",
    "seek_sequence",
    "seek_time",
]

STEP_TOPICS: Final = 256
"""The topics that one query searches for a time. A search whose subscriber has left ends after that query."""

SequenceKey = tuple[str, str, str]
"""A topic, a publisher and an epoch."""


@dataclass(slots=True)
class SeekTarget:
    """The points at which a subscriber asked to start on one topic, of which the earliest counts."""

    watermark: tuple[int, int] | None = None
    """The watermark from which the subscriber resumes, with a lower bound for the matching topic index."""
    first_seqs: dict[tuple[str, str], int] = field(default_factory=dict)
    """The sequence number at which the subscriber starts, by (publisher, epoch)."""
    expected: dict[tuple[str, str], int] = field(default_factory=dict)
    """The first number that is due of each sequence, if the store may never have got it. These are no starts."""

    def start_at(self, publisher: str, epoch: str, seq: int) -> None:
        """Add a start at an event of a sequence."""
        self.first_seqs[publisher, epoch] = min(seq, self.first_seqs.get((publisher, epoch), seq))


def seek_gaps(store: StoreReader, targets: Mapping[str, SeekTarget]) -> list[tuple[int, StoredRun]]:
    """Return each ``expected`` number that the store lacks, with the header of its sequence's next row."""
    return [
        (first, run._replace(frames=[]))
        for name, target in targets.items()
        for key, first in target.expected.items()
        for run in store.find(name, *key, first, 1)[:1]
        if run.first > first
    ]


def seek(
    store: StoreReader, indexes: Mapping[str, int], targets: Mapping[str, SeekTarget]
) -> dict[str, tuple[int, int | None]]:
    """Find where a subscriber starts in each of some topics.

    Args:
        indexes: By topic, the topic index at which it starts at the latest. None exceeds the stored events' end.
        targets: By topic, the earlier starts that it may have.
    Returns:
        By topic, the topic index, and the offset of the first stored event from there on, or None if there is none.
    """
    watermarks = {name: target.watermark for name, target in targets.items() if target.watermark}
    found = {**indexes, **_after_watermarks(store, watermarks, indexes)}
    for name, target in targets.items():
        for key, first in target.first_seqs.items():
            for run in store.find(name, *key, first, 1):
                found[name] = min(found[name], run.start + max(0, first - run.first))
    rows = store.rows_at(found, None)
    return {
        name: (index, row.offsets[max(0, index - row.start)] if (row := rows[name]) else None)
        for name, index in found.items()
    }


def _after_watermarks(
    store: StoreReader, watermarks: Mapping[str, tuple[int, int]], ends: Mapping[str, int]
) -> dict[str, int]:
    """Return the index of each topic's first row that arrived after a watermark, or else its value in ``ends``.

    Watermarks rise within a topic, but not quite along the log, so the topics are bisected side by side. The first
    probe is at the lower bound, which is exact unless the hub has restarted.
    """
    bounds = {name: (min(low, ends[name]), ends[name]) for name, (_, low) in watermarks.items()}
    probes = {name: low for name, (low, high) in bounds.items() if low < high}
    while probes:
        for name, run in store.rows_at(probes, None).items():
            low, high = bounds[name]
            if run and run.watermark < watermarks[name][0]:
                bounds[name] = min(run.end, high), high
            else:
                bounds[name] = low, min(probes[name], run.start) if run else probes[name]
        probes = {name: (low + high) // 2 for name, (low, high) in bounds.items() if low < high}
    return {name: low for name, (low, _) in bounds.items()}


def seek_nearby(
    store: StoreReader, topics: Mapping[str, tuple[int, int, int]], watermark: int
) -> dict[SequenceKey, int]:
    """Return the number at which each sequence continues that has an event shortly before a watermark.

    ``topics`` has, by topic, a lower and an upper bound for the watermark's index, and the number of events to examine.
    """
    lows = {name: (watermark, low) for name, (low, _, _) in topics.items()}
    indexes = _after_watermarks(store, lows, {name: high for name, (_, high, _) in topics.items()})
    return {
        (name, run.publisher, run.epoch): run.last + 1
        for name, (*_, count) in topics.items()
        for run in store.oldest(name, max(0, indexes[name] - count), count)
        if run.watermark < watermark
    }


def seek_sequence(
    store: StoreReader, key: SequenceKey, first: int, last: int, watermark: int
) -> tuple[int, bool, bool]:
    """Find the first of a sequence's stored events ``first`` to ``last`` that arrived after a watermark.

    Returns:
        Its number, whether the store has earlier events of the sequence, and whether it shows that no removed event
        came after the watermark too.
    """
    rows = store.find(*key, first, 1)
    if rows and rows[0].watermark < watermark:
        found = _bisect(store, key, rows[0].last + 1, last, lambda run: run.events * (run.watermark < watermark))
        return found, True, True
    found = min(rows[0].first, last + 1) if rows else last + 1
    return found, False, found <= first or any(row.watermark < watermark for row in store.oldest(key[0], 0, 1))


def _bisect(
    store: StoreReader, key: SequenceKey, low: int, high: int, count_earlier: Callable[[StoredRun], int]
) -> int:
    """Bisect a sequence's stored numbers ``low`` to ``high`` for a start, given how many events of a row precede it."""
    probe = low
    while low <= high:
        runs = store.find(*key, probe, 1)
        if not runs or (earlier := count_earlier(runs[0])) <= 0:
            high = min(probe, runs[0].first if runs else probe) - 1
        elif earlier < runs[0].events:
            return runs[0].first + earlier
        else:
            low = runs[0].last + 1
        probe = (low + high) // 2
    return low


# By time.


class TimeStart(NamedTuple):
    """A topic's first index from a time on, the first number there of each sequence that has earlier events, and
    whether an event from the time on may be gone."""

    index: int  # type: ignore[assignment]
    first_seqs: dict[tuple[str, str], int]
    is_cut: bool


class _Snapshot(NamedTuple):
    """A stored topic at the start of a look-up.

    Attributes:
        forgot: The topic index of the newest event that belongs to none of the ``sequences``, or -1.
        sequences: The lowest and highest retained number of each, and the topic index of its newest event.
    """

    first: int
    stored: int
    removed_offset: int
    forgot: int
    sequences: dict[tuple[str, str], tuple[int, int, int]]


def seek_time(
    store: TopicStore,
    get_topics: Callable[[], Mapping[StoredTopic, SequenceTable]],
    time: float,
    is_wanted: Callable[[], bool],
    then: Callable[[dict[StoredTopic, TimeStart]], object],
) -> None:
    """Pass to ``then`` the start at a system time of some topics, unless ``is_wanted`` returns False before.

    ``get_topics`` is called during the search, and returns them, each with its sequences.
    """

    def with_offset(offset: int) -> None:
        remaining = iter(get_topics().items())
        store_time = time - store.now.jump
        starts: dict[StoredTopic, TimeStart] = {}

        def search_next(found: dict[StoredTopic, TimeStart]) -> None:
            starts.update(found)
            topics = {topic: _snapshot(topic, sequences) for topic, sequences in islice(remaining, STEP_TOPICS)}
            if not topics:
                then(starts)
            elif is_wanted():
                store.query(partial(_find_starts, topics, offset, store_time), search_next)

        search_next({})

    store.offset_at(time, with_offset)


def _snapshot(topic: StoredTopic, sequences: SequenceTable) -> _Snapshot:
    ranges = {
        (one.publisher, one.epoch): (max(one.first, one.removed + 1), one.stored, one.newest_index)
        for one in sequences.all()
    }
    return _Snapshot(topic.first, topic.stored, topic.removed_offset, sequences.newest_evicted_index, ranges)


def _find_starts(
    topics: Mapping[StoredTopic, _Snapshot], offset: int, time: float, store: StoreReader
) -> dict[StoredTopic, TimeStart]:
    """Find each topic's start, given an offset before which all events are older than ``time``."""
    rows = store.rows_from({one.name for one in topics}, offset)
    starts = {one: _find_start(store, one.name, topic, rows.get(one.name), time) for one, topic in topics.items()}

    # If the row before a start is missing, its time is not known.
    previous = {one.name: start.index - 1 for one, start in starts.items() if start.index > topics[one].first}
    rows_before = store.rows_at(previous, None)
    removed = {topic.removed_offset for one, topic in topics.items() if one.name not in previous}
    too_old = _known_to_be_older(store, removed, offset)
    for one, topic in topics.items():
        if one.name in previous:
            row = rows_before[one.name]
            is_cut = row is None or row.start > previous[one.name]
        else:
            is_cut = topic.first > 0 and topic.removed_offset not in too_old
        starts[one] = starts[one]._replace(is_cut=is_cut)
    return starts


def _known_to_be_older(store: StoreReader, removed: set[int], offset: int) -> set[int]:
    """Return those offsets of removed events that are followed by a row, of any topic, before ``offset``."""

    def may_be_newer(removed_offset: int) -> bool:
        later = store.next_row(removed_offset + 1)
        return later is None or later.offsets[-1] >= offset

    candidates = sorted(one for one in removed if 0 <= one < offset)
    return set(candidates[: bisect_left(candidates, True, key=may_be_newer)])


def _find_start(store: StoreReader, name: str, topic: _Snapshot, run: StoredRun | None, time: float) -> TimeStart:
    """Find one topic's start, except for ``is_cut``, given its first row that may be from the time on."""
    while run and run.at < time and run.end <= topic.stored:
        run = next(iter(store.oldest(name, run.end, 1)), None)
    index = min(max(topic.first, run.start), topic.stored) if run else topic.stored
    known = {(run.publisher, run.epoch): run.first} if run and run.start == index else {}

    first_seqs = dict(known)
    most_events = 0
    for key, (low, high, newest_index) in topic.sequences.items():
        earliest = first_seqs.setdefault(key, high + 1 if newest_index < index else low)
        most_events += max(0, high + 1 - earliest)

    # If these earliest starts add up to the topic's events from the index on, they are exact. That is so where runs
    # follow each other, as on a device's own topic.
    if topic.forgot >= index or most_events != topic.stored - index:
        for key, (_, high, _) in topic.sequences.items():
            if key not in known:
                first_seqs[key] = _bisect(store, (name, *key), first_seqs[key], high, lambda row: index - row.start)
    return TimeStart(index, first_seqs, is_cut=False)
