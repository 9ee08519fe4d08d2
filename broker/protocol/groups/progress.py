"""Which of a consumer group's events are settled, and which it reads next.

Rules:
1. An event is settled once: acknowledged, dead-lettered or lost. Only that and failed attempts are stored, not
   deliveries. Only a parked dead letter, which was never delivered, becomes unsettled again.
2. Events are read in the order of the log, whatever their topic.
3. An event that the store no longer has is lost, unless a member holds it: then the member's report decides.

Events are counted by topic index, because a removed offset may have belonged to any topic. cursor.py condenses the
result for the store. The caller reads what `GroupProgress.next_read` and `next_search` ask for.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from broker.protocol.codec import decode
from broker.protocol.groups.cursor import Cursor
from broker.protocol.groups.tracks import Attempts, EventRun, IndexRanges, Location, Loss, TopicProgress
from broker.protocol.topics.retention import ttl_of

__all__ = ["Attempts", "EventRun", "GroupProgress", "IndexRanges", "LogRead", "Loss", "TopicProgress"]

PAGE_BYTES: Final = 256 * 1024
"""The bytes that a consumer group reads from the log at a time. It reads ahead while it has buffered less."""
PAGE_BYTES_PER_TOPIC: Final = 4_096
"""A page is enlarged to this size for each topic that it covers, up to `MAX_BUFFERED_BYTES`, because every read has
some work for each topic."""
MAX_BUFFERED_BYTES: Final = 4 * 1024 * 1024
"""The buffered bytes up to which a consumer group takes new events straight from their commit, without a read."""
MAX_LOSSES: Final = 8
"""How many of a consumer group's latest losses of events are listed with topic and reason. All losses are counted."""


class LogRead(NamedTuple):
    """A consumer group's request to read about ``max_bytes`` of some topics from the offset ``start`` on."""

    tracks: list[TopicProgress]
    start: int
    max_bytes: int
    turn: int


class GroupProgress:
    """Tracks which events of a consumer group are settled, and buffers those that are read from the log.

    ``cursor.changed`` and ``changed_attempts`` list what has to be stored, and ``advanced`` the topics in which events
    were settled. The caller clears them.

    Args:
        cursor: The offset at which the group starts.
    """

    def __init__(self, cursor: int = 0) -> None:
        self.tracks: dict[str, TopicProgress] = {}
        self.cursor = Cursor(cursor)
        self.total = 0
        """The number of events that the group's topics have had, settled or not."""
        self.waiting = 0
        """The number of the consumer group's events that are not yet acknowledged, dead-lettered or lost."""
        self.failed = 0
        """The number of the consumer group's unfinished events that have failed at least once."""
        self.lost = 0
        self.lost_earlier: int | None = None
        """How many of the lost events were gone before the group began. It is None if the group has not asked for past
        events, which are then no loss."""
        self.began = 0.0
        """When the consumer group was created or rewound, in seconds since 1970; 0 if it was stored without that."""
        self.losses: deque[Loss] = deque(maxlen=MAX_LOSSES)
        self.advanced: dict[str, None] = {}
        self.changed_attempts: dict[tuple[str, int], None] = {}
        self._unfetched: dict[TopicProgress, None] = {}
        """The topics with unsettled events that are yet to be fetched from the store."""
        self._moved: dict[TopicProgress, None] = {}
        """The unfetched topics whose next event to fetch may have moved from their ``location``."""
        self._position = 0
        """No unsettled event before this offset is yet to be fetched."""
        self._head = cursor
        """The offset after the newest event that the group knows of."""
        self._fetched_at = 0.0
        """When the event that was fetched last had been stored."""
        self._buffer: deque[tuple[TopicProgress, EventRun, int]] = deque()
        self._size = 0
        self._turn = 0
        """Changes whenever reading restarts, so that the answer to an earlier request is ignored."""
        self._must_search = False
        """Whether the next unsettled event may lie far ahead of ``_position``."""
        self._held_but_missing: list[tuple[TopicProgress, int]] = []
        """Events that are damaged in the store, and that a member held when that was found."""

    # Topics.

    def add(self, track: TopicProgress) -> None:
        """Add a topic. If it has unsettled events, call `reread` when all topics are added."""
        self.tracks[track.topic] = track
        self.total += track.end
        self.waiting += track.settled.count_missing(0, track.end)
        self.cursor.changed[track.topic] = None
        if track.last_offset < math.inf:
            self._head = max(self._head, int(track.last_offset) + 1)

    def extend(self, track: TopicProgress, end: int, last_offset: float) -> None:
        """Add a topic's events before the index ``end``, the last of which has the offset ``last_offset``. If any are
        new and stay unsettled, call `reread`."""
        if end >= track.end:
            self.total += end - track.end
            self.waiting += track.settled.count_missing(track.end, end)
            track.end = end
            track.last_offset = last_offset
            if self._head <= last_offset < math.inf:
                self._head = int(last_offset) + 1

    def skip(self, track: TopicProgress, begin: int, end: int) -> None:
        """Settle a topic's events from the index ``begin`` to before ``end`` without delivering them or counting them
        as lost. They may lie beyond those that the group has to process so far."""
        self._settle_range(track, begin, min(end, track.end))
        track.settled.add(begin, end)
        self._note_moved(track)
        self.cursor.changed[track.topic] = self.advanced[track.topic] = None

    def pass_over(self, track: TopicProgress, begin: int, end: int, reason: str) -> None:
        """Settle a topic's events from the index ``begin`` to before ``end``, which were removed or had expired before
        the group began. They are lost if it has asked for past events."""
        if self.lost_earlier is None:
            self.skip(track, begin, end)
        else:
            before = self.lost
            self.lose(track, begin, end, reason)
            self.lost_earlier += self.lost - before

    def unpark(self, track: TopicProgress, begin: int, end: int) -> None:
        """Make the parked dead letters from the index ``begin`` to before ``end`` unsettled. Then call `reread`."""
        track.parked.remove(begin, end)
        track.settled.remove(begin, end)
        track.read = min(track.read, begin)
        self.waiting += end - begin
        self.cursor.list_through(track, end)

    def on_stored(self, runs: Iterable[tuple[TopicProgress, EventRun]], *, buffer: bool) -> None:
        """Add the events of a commit. To ``buffer`` them, which saves a read, `can_buffer` must be true and they must
        come in the order of the log."""
        for track, run in runs:
            self.extend(track, run.start + len(run.offsets), run.offsets[-1])
            if 0 < run.expires <= run.at:
                self._settle_clears(track, run)  # otherwise a group without members would appear to lag
            if buffer:
                self._fetch(track, run)
            elif track not in self._unfetched and (index := track.settled.first_missing(track.fetched)) < track.end:
                self._unfetched[track] = self._moved[track] = None
                track.location = Location(index, run.offsets[0], run.at)
        if not self._unfetched:
            self._position = self._head

    def remove(self, track: TopicProgress, first: int, reason: str, aged: int = 0) -> None:
        """Record that the store has removed a topic's events before the index ``first``, and count those that the
        consumer group had not finished as lost. Those before ``aged`` are too old, and are treated in the same way."""
        track.removed = first
        if aged > first:
            first = aged
            reason = "age"
        track.first = first
        track.removal_reason = reason
        if track.settled.first_missing(0) < first:
            self.lose(track, 0, first, reason)
        if track.parked.edges:
            track.parked.remove(0, first)
        track.read = max(track.read, min(first, track.end))
        track.fetched = max(track.fetched, track.read)
        self._review(track)

    def drop(self, track: TopicProgress) -> None:
        """Forget a topic, and count its unsettled events as lost.

        That includes events in flight, because reports about them will be ignored.
        """
        track.in_flight.clear()
        self.remove(track, track.end, "size")
        del self.tracks[track.topic]
        self.total -= track.end
        self.cursor.changed[track.topic] = self.advanced[track.topic] = None

    # Outcomes.

    def settle(self, track: TopicProgress, index: int) -> bool:
        """Settle an event, and return whether it was unsettled."""
        return self.settle_all([(track, index)]) > 0

    def settle_all(self, events: Iterable[tuple[TopicProgress, int]]) -> int:
        """Settle events, each given as (track, index), and return how many were unsettled."""
        new = [event for event in events if event[0].settled.insert(event[1])]
        self.waiting -= len(new)
        self.cursor.on_settled(new)
        for track, index in new:
            self.advanced[track.topic] = None
            if track.attempts:
                self._forget_attempts(track, index)
            if index >= track.fetched:
                # The event was settled before it was fetched, so its topic may have nothing left to fetch.
                self._review(track)
        return len(new)

    def fail(self, track: TopicProgress, index: int, attempts: Attempts) -> None:
        self.failed += index not in track.attempts
        track.attempts[index] = attempts
        self.changed_attempts[track.topic, index] = None

    def lose(self, track: TopicProgress, begin: int, end: int, reason: str) -> None:
        """Count as lost to the consumer group the events from the index ``begin`` to before ``end``, unless they are
        finished or a member is processing them."""
        span = range(begin, min(end, track.end))
        count = 0
        for until in [*sorted(_intersect(span, track.in_flight)), span.stop]:
            count += self._settle_range(track, begin, until)
            begin = until + 1
        if count:
            self.count_lost(track.topic, reason, count)

    def count_lost(self, topic: str, reason: str, count: int) -> None:
        self.lost += count
        if self.losses and self.losses[-1][:2] == (topic, reason):
            count += self.losses.pop().events
        self.losses.append(Loss(topic, reason, count))

    def forget_losses(self) -> None:
        self.lost = 0
        self.lost_earlier = self.lost_earlier and 0
        self.losses.clear()

    def _settle_range(self, track: TopicProgress, begin: int, end: int) -> int:
        """Settle a topic's events from the index ``begin`` to before ``end``, and return how many were unsettled."""
        if count := track.settled.count_missing(begin, end):
            track.settled.add(begin, end)
            self._note_moved(track)
            self.waiting -= count
            self.advanced[track.topic] = None
            self.cursor.list_through(track, end)
            for index in _intersect(range(begin, end), track.attempts):
                self._forget_attempts(track, index)
        return count

    def _settle_clears(self, track: TopicProgress, run: EventRun) -> None:
        """Settle the events that only clear a topic's last value (``ttl=0`` and an empty payload).

        They are never delivered and carry nothing, so their expiry is no loss.
        """
        for index, frame in enumerate(run.frames, run.start):
            _, detail, meta = decode(frame)
            if ttl_of(meta or {}) == 0 and detail in (None, "", [], {}):
                self.settle(track, index)

    def _forget_attempts(self, track: TopicProgress, index: int) -> None:
        if track.attempts.pop(index, None) is not None:
            self.failed -= 1
            self.changed_attempts[track.topic, index] = None

    # Reading.

    @property
    def can_buffer(self) -> bool:
        """Whether new events are the next to be fetched, and the buffer can take them."""
        return not self._unfetched and self._size < MAX_BUFFERED_BYTES

    def next_search(self) -> dict[TopicProgress, int]:
        """Return the topics in which the location of the next event to fetch is unknown, each with that event's index.

        Pass what the headers of the stored rows say about them to `on_found`.
        """
        indexes = ((track, track.settled.first_missing(track.fetched)) for track in self._moved)
        unknown = {track: index for track, index in indexes if index != track.location.topic_index}
        self._moved = dict.fromkeys(unknown)
        return unknown

    def on_found(self, asked: Mapping[TopicProgress, int], found: Mapping[TopicProgress, Location]) -> None:
        """Record the answer to `next_search`, which lacks the topics whose remaining events are missing."""
        for track, index in asked.items():
            if index <= track.settled.first_missing(track.fetched):
                track.location = found.get(track) or track.location._replace(topic_index=index)
                self._note_moved(track)
        self._must_search = False

    @property
    def is_behind(self) -> bool:
        """Whether the store has unsettled events that the group has yet to fetch."""
        return bool(self._unfetched)

    @property
    def must_search(self) -> bool:
        """Whether `next_search` should precede the next read, because that may otherwise find only settled events."""
        return self._must_search and self.is_behind

    def next_read(self) -> LogRead | None:
        """Return what a consumer group with members needs from the log next, or None. Run one read at a time."""
        if not self._unfetched or self._size >= PAGE_BYTES:
            return None
        tracks = list(self._unfetched)
        start = max(self._position, min(track.location.offset for track in tracks))
        size = max(PAGE_BYTES, min(PAGE_BYTES_PER_TOPIC * len(tracks), MAX_BUFFERED_BYTES))
        return LogRead(tracks, start, size, self._turn)

    def on_read(self, request: LogRead, runs: Iterable[tuple[TopicProgress, EventRun]], end: int) -> None:
        """Buffer the answer to `next_read`: the stored events before the offset ``end``, in the order of the log.

        Events that it should have and does not are lost.
        """
        if request.turn != self._turn:
            return
        buffered = len(self._buffer)
        count = 0
        for track, run in runs:
            self._fetch(track, run)
            count += 1
        for track in request.tracks:
            if track.last_offset < end:
                self._lose_damaged(track, track.end)
            self._review(track)
        self._position = max(self._position, end)
        self._must_search = len(self._buffer) - buffered <= count // 4

    def take_runs(self, max_events: int) -> list[tuple[TopicProgress, EventRun]]:
        """Return the consumer group's next events to dispatch, as runs with the progress in their topic. The list is
        empty if they have not been read yet, and ends with the run that reaches ``max_events`` or `PAGE_BYTES`."""
        taken: list[tuple[TopicProgress, EventRun]] = []
        buffer = self._buffer
        rest = self._size - PAGE_BYTES
        while buffer and max_events > 0 and self._size > rest:
            track, run, size = buffer.popleft()
            self._size -= size
            max_events -= (count := len(run.frames))
            if (end := run.start + count) > track.read:
                track.read = end
            self.cursor.on_taken(track, run, size)
            if run.expires:
                if run.expires <= run.at:
                    self._settle_clears(track, run)
                if run.expires <= self.began:  # the store had merely not removed them yet
                    self.pass_over(track, run.start, end, "expired")
            taken.append((track, run))
        return taken

    def reread(self) -> None:
        """Refetch all unsettled events that the dispatcher has not taken, because some may lie before the part of
        the log that was being read."""
        self._buffer.clear()
        self._turn += 1
        self._size = self._position = 0
        self._fetched_at = 0.0
        self._must_search = True
        for track in self.tracks.values():
            track.fetched = track.read
            if track.settled.first_missing(track.read) < track.location.topic_index:
                track.location = Location(at=track.location.at)
        self._unfetched = {
            track: None for track in self.tracks.values() if track.settled.first_missing(track.fetched) < track.end
        }
        self._moved = self._unfetched.copy()
        if not self._unfetched:
            self._position = self._head

    def unload(self, unstarted: Iterable[tuple[TopicProgress, int]] = ()) -> None:
        """Take back all events from a dispatcher that has lost its last member. They will be read again.

        ``unstarted`` is as for `remember_deliveries`.
        """
        self.remember_deliveries(unstarted)
        for track in self.tracks.values():
            track.read = 0
        self.reread()

    def _fetch(self, track: TopicProgress, run: EventRun) -> None:
        start, at, _, frames, offsets = run
        end = start + len(offsets)
        if start != track.fetched or end > track.end:
            run = run.part(track.fetched, track.end)
            end = min(end, track.end)
            if not run.offsets:
                return
            start = run.start
            frames = run.frames
            self._lose_damaged(track, start)
        if not frames:
            self._lose_damaged(track, end)
        elif track.settled.first_missing(start) < end:
            size = len(frames[0]) if end == start + 1 else sum(map(len, frames))
            self._buffer.append((track, run, size))
            self._size += size
        track.fetched = end
        self._fetched_at = at

    def _lose_damaged(self, track: TopicProgress, end: int) -> None:
        """Count as lost a topic's unfetched events before the index ``end``, which the store could not supply."""
        if track.fetched < end:
            self.lose(track, track.fetched, end, "damaged")
            for index in _intersect(range(track.fetched, end), track.in_flight):
                self._held_but_missing.append((track, index))
                self.cursor.list_through(track, index + 1)
            track.fetched = end

    def _note_moved(self, track: TopicProgress) -> None:
        if track in self._unfetched:
            self._moved[track] = None

    def _review(self, track: TopicProgress) -> None:
        if track not in self._unfetched:
            return
        self._moved[track] = None
        if track.settled.first_missing(track.fetched) >= track.end:
            del self._unfetched[track], self._moved[track]
            if not self._unfetched:
                self._position = self._head

    @property
    def behind(self) -> dict[str, float]:
        """For each topic with unsettled events that the dispatcher has not taken, when the first of them was stored.

        While that event's location is unknown, an earlier time stands in for it.
        """
        unknown = self.next_search()
        times = {
            track.topic: max(track.location.at, self._fetched_at) if track in unknown else track.location.at
            for track in self._unfetched
        }
        for track, run, _ in reversed(self._buffer):
            if track.settled.first_missing(run.start) < run.start + len(run.frames):
                times[track.topic] = run.at
        return {topic: at for topic, at in times.items() if at}

    # Storing.

    def advance(self, *, empty_window: bool = False) -> None:
        """Bring the cursor up to date, before the progress is stored."""
        for track, index in self._held_but_missing:
            self.lose(track, index, index + 1, "damaged")
        self._held_but_missing = [(track, index) for track, index in self._held_but_missing if index in track.in_flight]
        limit = min(self._position, self._buffer[0][1].offsets[0]) if self._buffer else self._position
        self.cursor.advance(limit, empty_window=empty_window)

    def remember_deliveries(self, unstarted: Iterable[tuple[TopicProgress, int]] = ()) -> None:
        """Have the next commit store which unsettled events a member may have started, as nothing more is dispatched.

        ``unstarted`` has the events that the dispatcher has taken and that no member has started, as (track, index).
        """
        self.advance(empty_window=True)
        for track in self.tracks.values():
            if track.unstarted.edges:
                later = ((max(begin, track.read), end) for begin, end in track.unstarted.spans() if end > track.read)
                track.unstarted = IndexRanges(edge for span in later for edge in span)
        for track, index in unstarted:
            if index < track.dispatched:
                track.unstarted.add(index, index + 1)
        for track in self.tracks.values():
            if track.settled.first_missing(0) < track.dispatched:
                track.stored_dispatched = track.dispatched
                self.cursor.changed[track.topic] = None


def _intersect(span: range, indexes: set[int] | dict[int, Attempts]) -> list[int]:
    """Return the indexes that are in both collections, by iterating over the smaller one."""
    if len(span) < len(indexes):
        return [one for one in span if one in indexes]
    return [one for one in indexes if one in span]
