"""A consumer group's state, and its conversion to and from the records that records.py describes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from broker.protocol.groups.dispatcher import Dispatcher, GroupRules
from broker.protocol.groups.policy import GroupPolicy
from broker.protocol.groups.progress import GroupProgress
from broker.protocol.groups.records import CURSOR, GroupRecords, TopicRecord
from broker.protocol.groups.tracks import Attempts, IndexRanges, Loss, TopicProgress
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["KIND", "ConsumerGroup", "TopicBounds", "restore"]

KIND: Final = "name"
"""The kind of the store's records that belong to consumer groups."""
GENERATIONS: Final = 2**52
"""A number beyond all usual generations, each of which is the group's own plus the offset of its topic's creation."""
MAX_REVIEWED_RECORDS: Final = 8
"""How many unchanged topic records a commit checks, in turn, for whether the group's cursor has made them needless."""


class TopicBounds(NamedTuple):
    """The events that the store has of a topic.

    Attributes:
        created: The offset at which the topic was created.
        first: The index of its oldest retained event.
        stored: The index after its newest committed event.
        last_offset: The offset of that event.
        removal_reason: Why events were last removed.
        aged: The index after the events that are retained although they are too old for consumer groups.
    """

    topic: str
    created: int
    first: int
    stored: int
    last_offset: int
    removal_reason: str
    aged: int = 0


class ConsumerGroup:
    """The progress and dispatcher of one consumer group, and their conversion to store records.

    Args:
        generation: A random number, so that reports meant for an earlier group of the same name match no event.
        cursor: The offset at which the group starts.
    """

    def __init__(
        self, name: str, patterns: Sequence[str], rules: GroupRules, generation: int, *, in_order: bool, cursor: int = 0
    ) -> None:
        self.name = name
        self.patterns = sorted(set(patterns))
        self._generation = generation
        self.dead_letter_topic = DEAD_LETTER_PREFIX + name
        self.progress = GroupProgress(cursor)
        self.dispatcher = Dispatcher(self.progress, rules, in_order=in_order)
        self.dead_count = 0
        self.since = 0.0
        """The system time from which the group was asked for events when it was created or rewound; 0 for all."""
        self.accepted_loss = 0.0
        """The time of the latest data loss in the hub's store that an operator has told this consumer group to
        disregard, or 0.

        Rewinding the group after a loss has the same effect. A new group starts with 0, since it may replace one that
        was lost.
        """
        self.durability_rules: dict[str, bool] | None = None
        """The rules on which topics are durable, as they were when the consumer group last ran, to detect a change.

        They come from `durability.rules_for`, and are None until a group that was stored without them runs.
        """
        self.bypassed = False
        """Whether the consumer group may have missed events because its topics were not durable for some time, or were
        removed uncounted, and no operator has accepted that."""
        self.deleted = 0, 0
        """The `Deleted.numbering` of the store, and the number of events in the deleted topics that the group consumes.
        A difference at the next load reveals topics that were deleted while no hub ran the group."""
        self.is_closed = False
        """Whether the hub is shutting down, dispatches nothing more, and has recorded which events it had sent."""
        self.has_left_topics = False
        """Whether a change of patterns has ever removed topics, whose progress the group has then forgotten."""
        self._left_topics = 0
        """How often the group has left topics since it was loaded."""
        self._written: dict[str, Any] = {}
        """The values that the group's head and cursor have in the store."""
        self._topic_records: dict[str, Any] = {}
        """The group's topic records in the store, in the order in which they are due for review."""

    def consumes(self, topic: str) -> bool:
        """Return whether the group gets a topic's new events. It never does for its own dead letters."""
        return topic != self.dead_letter_topic and any(matches(pattern, topic) for pattern in self.patterns)

    def track(self, topic: str, created: int) -> TopicProgress:
        """Return the group's progress in a topic, which the store created at the offset ``created``. A topic that is
        new to the group has no events yet."""
        if (track := self.progress.tracks.get(topic)) is None:
            self.progress.add(track := TopicProgress(topic, self._generation + created, created))
        return track

    def on_topic_created(self, track: TopicProgress, created: int) -> None:
        """Record the offset at which a shared log has created a topic that the group has tracked without events."""
        track.generation = self._generation + created
        track.created = created
        self.progress.cursor.changed[track.topic] = None

    def start_topic(
        self, bounds: TopicBounds, start: int, *, at_cursor: bool = False, is_due: bool = False
    ) -> TopicProgress:
        """Add a topic's stored events from the index ``start`` on, and skip the others. Then call
        `GroupProgress.reread`.

        ``at_cursor`` says that ``start`` is the topic's first event from the group's cursor on. Otherwise the topic is
        an exception until its stored events are settled. ``is_due`` says that the group has asked for the events from
        ``start`` on, so that removed ones are lost.
        """
        track = self.track(bounds.topic, bounds.created)
        progress = self.progress
        known = track.end
        asked = start
        start = max(start, bounds.first)
        progress.extend(track, max(start, bounds.stored), bounds.last_offset if start <= bounds.stored else math.inf)
        if is_due:
            progress.pass_over(track, asked, start, bounds.removal_reason or "size")
            progress.pass_over(track, start, bounds.aged, "age")
        progress.skip(track, known, max(start, bounds.aged))
        if at_cursor:
            track.passed = start
        else:
            progress.cursor.list_through(track, track.end)
        self.on_events_removed(track, bounds.first, bounds.removal_reason, bounds.aged)
        return track

    def on_events_removed(self, track: TopicProgress, first: int, reason: str, aged: int = 0) -> None:
        """Record that the store has removed a topic's events before the index ``first``.

        Those that the consumer group had not finished count as lost, and so do those before ``aged``.
        """
        lost = self.progress.lost
        self.progress.remove(track, first, reason, aged)
        if self.progress.lost > lost:
            self.dispatcher.drop_lost()

    def drop_topic(self, track: TopicProgress) -> None:
        """Forget a topic, and count as lost its events that the consumer group had not finished."""
        was_open = track.settled.first_missing(0) < track.read
        self.progress.drop(track)
        if was_open:
            self.dispatcher.drop_lost()

    def join_topic(self, bounds: TopicBounds, start: int, *, is_due: bool = False) -> None:
        """Add a topic that a change of patterns has brought in, as with `start_topic`.

        Its events get ids of their own, because a member may still hold one from an earlier time in the group. If
        there can have been such a time, they are marked as redelivered.
        """
        track = self.start_topic(bounds, start, is_due=is_due)
        track.generation += GENERATIONS + self._left_topics
        if self.has_left_topics:
            track.dispatched = track.stored_dispatched = track.end

    def leave_topics(self, topics: Sequence[str]) -> None:
        """Forget topics that the group's patterns no longer match. Their unsettled events do not count as lost."""
        self._left_topics += 1
        for track in map(self.progress.tracks.__getitem__, topics):
            self.progress.skip(track, 0, track.end)
            self.progress.drop(track)
        self.dispatcher.drop_lost()

    def mark_restored(self, generation: int) -> None:
        """Adjust the consumer group after the hub's store was restored from a backup.

        Its events will be marked as redelivered. Their ids get a new ``generation`` number, which invalidates the ids
        that members still hold: the same indexes will now be used for other events.
        """
        self._generation = generation
        for track in self.progress.tracks.values():
            track.generation = generation + track.created
            self.progress.cursor.changed[track.topic] = None
        self.mark_all_dispatched()
        self.progress.remember_deliveries()

    def mark_all_dispatched(self) -> None:
        """Presume that some member has started every stored event."""
        for track in self.progress.tracks.values():
            track.dispatched = track.end
            track.unstarted = IndexRanges()

    # Records.

    def record_keys(self) -> Iterator[str]:
        """Yield the keys of all records that the consumer group may have in the store."""
        progress = self.progress
        attempts = [(topic, index) for topic, track in progress.tracks.items() for index in track.attempts]
        yield self.name
        yield from (f"{self.name} {topic}" for topic in (CURSOR, *self._topic_records))
        yield from (f"{self.name} {topic} {index}" for topic, index in (*attempts, *progress.changed_attempts))

    def replace_records(self, stored: GroupRecords) -> None:
        """Have the next commit delete or overwrite those of the group's ``stored`` records that are out of date."""
        for key, value in stored.items():
            match key.split():
                case [topic] if topic != CURSOR:
                    self._topic_records[topic] = value
                    self.progress.cursor.changed[topic] = None
                case [topic, index]:
                    self.progress.changed_attempts[topic, int(index)] = None

    def take_changes(self, now: float, wall: float) -> Iterator[tuple[str, Any]]:
        """Yield the key and value of each of the consumer group's store records that has changed since the last call.
        None as a value deletes the record."""
        progress = self.progress
        cursor = self.progress.cursor
        progress.advance()
        counts = {"settled": progress.total - progress.waiting, "deleted": list(self.deleted)}
        for key, value in (
            (self.name, self._head()),
            (f"{self.name} {CURSOR}", {"offset": cursor.offset, "window": cursor.window_edges(), **counts}),
        ):
            if value != self._written.get(key):
                self._written[key] = value
                yield key, value
        yield from self._take_topic_changes()
        retried = progress.changed_attempts
        progress.changed_attempts = {}
        for topic, index in retried:
            attempts = progress.tracks[topic].attempts.get(index) if topic in progress.tracks else None
            yield f"{self.name} {topic} {index}", attempts and list(attempts._replace(due=attempts.due - now + wall))

    def _head(self) -> dict[str, Any]:
        progress = self.progress
        return {
            "patterns": self.patterns,
            "inOrder": self.dispatcher.in_order,
            "policy": self.dispatcher.policy.to_json(),
            "generation": self._generation,
            "members": list(self.dispatcher.members),
            "closed": self.is_closed,
            "dead": self.dead_count,
            "accepted": self.accepted_loss,
            "durable": self.durability_rules,
            "bypassed": self.bypassed,
            "left": self.has_left_topics,
            "began": progress.began,
            "since": self.since,
            "lost": progress.lost,
            "earlier": progress.lost_earlier,
            "losses": list(map(list, progress.losses)),
        }

    def _take_topic_changes(self) -> Iterator[tuple[str, Any]]:
        """Yield the key and value of each topic's record that must be written, with None for one to delete."""
        tracks = self.progress.tracks
        records = self._topic_records
        cursor = self.progress.cursor
        changed = cursor.changed
        cursor.changed = {}
        reviewed = dict.fromkeys(islice(records, MAX_REVIEWED_RECORDS if self.progress.waiting else None))
        for topic in changed | reviewed:
            track = tracks.get(topic)
            before = records.pop(topic, ())  # a record that stays goes to the back, so all are reviewed in turn
            if track is None or not self._is_exception(track):
                if before:
                    yield f"{self.name} {topic}", None
            elif (topic in changed or before[0] != track.generation) and (value := _topic_record(track)) != before:
                records[topic] = value
                yield f"{self.name} {topic}", value
            else:
                records[topic] = before

    def _is_exception(self, track: TopicProgress) -> bool:
        """Return whether a topic needs a record of its own. An unusual generation ends when no event has it."""
        unsettled = track.settled.first_missing(0)
        if unsettled >= track.end and not track.in_flight and track.topic != self.dead_letter_topic:
            track.generation = self._generation + track.created
        return (
            not self.progress.cursor.describes(track)
            or unsettled < track.stored_dispatched
            or track.generation != self._generation + track.created
            or track.topic == self.dead_letter_topic
        )


def _topic_record(track: TopicProgress) -> list[Any]:
    settled = list(track.settled.edges)
    unstarted = list(track.unstarted.edges)
    parked = list(track.parked.edges)
    return [track.generation, settled, track.end, track.dispatched, track.listed, unstarted, track.created, parked]


def restore(
    name: str,
    records: GroupRecords,
    topics: Mapping[str, TopicBounds],
    head: int,
    rules: GroupRules,
    now: float,
    wall: float,
) -> ConsumerGroup:
    """Rebuild a consumer group from its unfolded records, and bring it up to date with the store.

    The cursor and the fields that have defaults here are missing from the records of early releases.

    Args:
        topics: The stored topics that the group consumes, and that of its dead letters.
        head: The offset at which the log ends.
    """
    saved = records[""]
    cursor = records.get(CURSOR)
    offset = head if cursor is None else min(cursor["offset"], head)
    group = ConsumerGroup(name, saved["patterns"], rules, saved["generation"], in_order=saved["inOrder"], cursor=offset)
    progress = group.progress
    group.dead_count, progress.lost, group.since = saved["dead"], saved["lost"], saved.get("since", 0.0)
    group.accepted_loss, progress.began = saved["accepted"], saved.get("began", 0.0)
    group.durability_rules, group.bypassed = saved.get("durable"), saved.get("bypassed", False)
    group.has_left_topics, progress.lost_earlier = saved.get("left", False), saved.get("earlier")
    group.dispatcher.set_policy(GroupPolicy.from_json(saved.get("policy", {})))
    progress.losses.extend(Loss(*loss) for loss in saved["losses"])
    for topic, value in records.items():
        if topic not in ("", CURSOR) and " " not in topic:
            _restore_track(group, topic, TopicRecord(*value), topics.get(topic))
    for key, value in records.items():
        topic, _, index = key.partition(" ")
        if index and (track := progress.tracks.get(topic)) is not None and int(index) not in track.settled:
            attempts = Attempts(*value)
            rest = min(attempts.due - wall, attempts.delay)  # the clock may have been set back
            progress.fail(track, int(index), attempts._replace(due=now + rest))
    for topic, bounds in topics.items():
        if topic != group.dead_letter_topic:
            track = group.track(topic, bounds.created)
            progress.extend(track, bounds.stored, bounds.last_offset)
        elif (track := progress.tracks.get(topic)) is None:
            continue
        if cursor is None or topic == group.dead_letter_topic:
            progress.cursor.list_through(track, track.end)
        progress.remove(track, bounds.first, bounds.removal_reason, bounds.aged)
    progress.unload()
    return group


def _restore_track(group: ConsumerGroup, topic: str, record: TopicRecord, bounds: TopicBounds | None) -> None:
    track = TopicProgress(
        topic,
        record.generation,
        settled=IndexRanges(record.settled),
        end=record.end,
        dispatched=record.dispatched,
        unstarted=IndexRanges(record.unstarted),
        parked=IndexRanges(record.parked),
        location=record.location,
        passed=record.passed,
        listed=record.listed,
    )
    if bounds is not None:
        track.created = bounds.created
        track.last_offset = bounds.last_offset
    group.progress.add(track)
    if bounds is None or record.created not in (None, bounds.created):
        group.drop_topic(track)
