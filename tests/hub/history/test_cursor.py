"""The cursor accounts for every event of a page exactly once, as sent or as lost."""

from types import SimpleNamespace

import pytest

from broker.hub.history.cursor import LogCursor
from broker.hub.store import LogPage, PlainPage, StoredRun, TopicRow
from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.topics.retention import RetentionPolicy

NOW, MAX_BYTES = 100.0, 8


def a_topic(first=0, stored=4):
    """Return a topic whose events have their indexes as offsets."""
    row = TopicRow(first, stored, last_offset=stored - 1)
    return StoredTopic("t", SimpleNamespace(stored=stored), RetentionPolicy(), row)


def a_row(start, frames, *, events=None, expires=0.0):
    events = events or len(frames)
    size, offsets = sum(map(len, frames)), range(start, start + events)
    return StoredRun("t", start, "ann", "epoch", start + 1, events, size, 0, 1.0, expires, frames, offsets)


def a_cursor(topic, index=0, skip=0):
    return LogCursor({topic: index}, NOW, MAX_BYTES, {topic} if skip else (), lambda *_: skip)


def frames_of(cursor):
    return b"".join(frame for run in cursor.runs for frame in run.frames)


AB, CD = a_row(0, [b"a", b"b"]), a_row(2, [b"c", b"d"])


@pytest.mark.parametrize(
    ("first", "index", "skip", "rows", "sent", "lost"),
    [
        (0, 0, 0, [AB, CD], b"abcd", []),
        (0, 3, 0, [AB, CD], b"d", []),
        (0, 0, 3, [AB, CD], b"d", [(0, 2, "unwanted"), (2, 3, "unwanted")]),
        (1, 0, 0, [CD], b"cd", [(0, 1, "removed"), (1, 2, "missing")]),
        (0, 0, 0, [AB], b"ab", [(2, 4, "missing")]),
        (0, 0, 0, [AB._replace(expires=NOW), CD._replace(expires=NOW + 1)], b"cd", [(0, 2, "expired")]),
        (0, 1, 0, [a_row(0, [], events=2), CD], b"cd", [(1, 2, "damaged")]),
        (0, 0, 0, [a_row(0, [b"a", b"b" * 9, b"c", b"d"])], b"acd", [(1, 2, "frame_limit")]),
    ],
)
def test_each_event_is_sent_or_lost(first, index, skip, rows, sent, lost):
    cursor = a_cursor(topic := a_topic(first), index, skip)
    cursor.take(LogPage(rows, 512), {"t": topic})
    assert frames_of(cursor) == sent
    assert [(one.start, one.end, one.reason) for one in cursor.losses] == lost
    assert (cursor.events, cursor.unread) == ({topic: len(sent)}, {topic: 4})


def test_events_beyond_the_page_are_not_lost():
    cursor = a_cursor(topic := a_topic())
    cursor.take(LogPage([AB], 2), {"t": topic})
    assert (cursor.losses, cursor.unread) == ([], {topic: 2})


@pytest.mark.parametrize(
    ("first", "index", "skip", "frame", "is_taken"),
    [(0, 1, 0, b"b", True), (0, 0, 0, b"b", False), (2, 1, 0, b"b", False), (0, 1, 2, b"b", False),
     (0, 1, 0, b"b" * 9, False)],
)  # fmt: skip
def test_a_plain_page_is_taken_whole_or_not_at_all(first, index, skip, frame, is_taken):
    cursor = a_cursor(topic := a_topic(first), index, skip)
    assert cursor.take_plain(PlainPage([frame], {"t": 1}, {"t": 2}, 2), {"t": topic}) == is_taken
    assert (cursor.losses, cursor.unread) == ([], {topic: index + is_taken})
