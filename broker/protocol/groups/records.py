"""The store's records of consumer groups, and the conversion of a cursor back into progress in each topic.

==========================  ===========================================================================
key                         value
==========================  ===========================================================================
``GROUP``                   patterns, members, losses and the like
``GROUP >``                 the cursor and its window (cursor.py), and counts of settled and deleted events
``GROUP TOPIC``             a `TopicRecord`, for a topic that the cursor does not describe
``GROUP TOPIC INDEX``       the failed attempts of an event
==========================  ===========================================================================

Records are *unfolded* when every topic of a group has a complete `TopicRecord`. A group is always rebuilt from that
form. That also migrates the records of early releases, which are unfolded and have no cursor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from broker.protocol.groups.tracks import IndexRanges, Location
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = [
    "CURSOR",
    "Deleted",
    "GroupRecords",
    "TopicLog",
    "TopicRecord",
    "by_group",
    "forget_deleted",
    "unfold",
]

CURSOR: Final = ">"
"""The suffix of the record key of a group's cursor. No topic has this name."""

GroupRecords = dict[str, Any]
"""The records of one consumer group, by what follows the group's name in their key."""


class TopicRecord(NamedTuple):
    """The stored progress of a consumer group in one topic. The fields are those of `TopicProgress`.

    ``settled``, ``unstarted`` and ``parked`` are the edges of ranges. ``passed`` and ``location`` are not stored, but
    added by `unfold`.
    """

    generation: int
    settled: Sequence[int]
    end: int
    dispatched: int
    listed: int = 0
    unstarted: Sequence[int] = ()
    created: int | None = None
    parked: Sequence[int] = ()
    passed: int = 0
    location: Location = Location()


class Deleted(NamedTuple):
    """A store's summary of its deleted topics.

    Attributes:
        numbering: Changes whenever the store forgets some of them, after which earlier sums of ``events`` are useless.
        events: The number of events that each topic had, in all its earlier lives together.
    """

    numbering: int
    events: Mapping[str, int]


class TopicLog(NamedTuple):
    """The store's facts about a topic and a group's cursor.

    Attributes:
        created: The offset at which the topic was created.
        end: The index after its newest event.
        at_cursor: Its first retained event from the cursor on. If there is none, the index is ``end``.
        removal_reason: Why events after the cursor were removed; empty if none were.
        in_window: The indexes of its events whose offsets the window lists as settled.
    """

    created: int
    end: int
    at_cursor: Location
    removal_reason: str
    in_window: Sequence[int]


def by_group(records: Mapping[str, Any]) -> dict[str, GroupRecords]:
    """Sort the store's records of consumer groups by the name of their group."""
    groups: dict[str, GroupRecords] = {}
    for key, value in records.items():
        name, _, rest = key.partition(" ")
        if name:
            groups.setdefault(name, {})[rest] = value
    return groups


def unfold(records: GroupRecords, topics: Mapping[str, TopicLog]) -> GroupRecords:
    """Return the records of a group that has a cursor, with a complete record for each of its ``topics``.

    Events that were removed or damaged since the records were written now seem to lie before the cursor. They show as a
    rise in the number of settled events, and are counted as lost.
    """
    unfolded = dict(records)
    head = records[""]
    cursor = records[CURSOR]
    for topic, log in topics.items():
        passed = log.at_cursor.topic_index
        one = TopicRecord(*records.get(topic, (head["generation"] + log.created, (), 0, 0)))
        settled = IndexRanges(one.settled)
        listed = one.listed
        settled.add(listed, passed)
        for index in log.in_window:
            if index >= one.listed:
                settled.add(index, index + 1)
                listed = max(listed, index + 1)
        # The cursor may have passed listed events that no member has had.
        dispatched = max(one.dispatched, listed if log.in_window else 0, passed if passed > one.listed else 0)
        unfolded[topic] = TopicRecord(
            one.generation, settled.edges, max(one.end, log.end), dispatched, listed, one.unstarted, log.created,
            passed=passed, location=log.at_cursor,
        )  # fmt: skip
    tracks = (TopicRecord(*one) for key, one in unfolded.items() if key not in ("", CURSOR) and " " not in key)
    count = sum(one.end - IndexRanges(one.settled).count_missing(0, one.end) for one in tracks)
    if (lost := count - cursor["settled"]) > 0:
        causes = {topic: log.removal_reason for topic, log in topics.items() if log.removal_reason}
        causes |= dict.fromkeys(cursor.get("evicted", ()), "size")
        where = next(iter(causes)) if len(causes) == 1 else ", ".join(head["patterns"])[:200]
        unfolded[""] = _with_loss(head, where, next(iter(causes.values()), "damaged"), lost)
    unfolded[CURSOR] = cursor | {"settled": count}
    return unfolded


def forget_deleted(name: str, records: GroupRecords, created: Mapping[str, int], deleted: Deleted) -> GroupRecords:
    """Return a group's records without the topics that the store has deleted since they were written.

    The events that the group had not settled count as lost; if it has a cursor, only after `unfold`.

    Args:
        created: The offset at which each existing topic was created.
        deleted: The deleted topics that the group consumes.
    """
    tracks = {key: TopicRecord(*one) for key, one in records.items() if key not in ("", CURSOR) and " " not in key}
    if records.get(CURSOR) is None:
        # Migration: records without a cursor were written before all deletions that the store remembers.
        gone = set(deleted.events)
        changed = {"": _lose_unsettled(records[""], tracks, deleted)}
    else:
        # A topic that was created again has the same name, but another offset.
        gone = {topic for topic, one in tracks.items() if created.get(topic, -1) != one.created}
        changed = _discount_deleted(name, records, {topic: tracks[topic].end for topic in gone}, deleted)
    kept = {key: value for key, value in records.items() if key.partition(" ")[0] not in gone}
    return kept | changed


def _lose_unsettled(head: dict[str, Any], tracks: Mapping[str, TopicRecord], deleted: Deleted) -> dict[str, Any]:
    """Return a group's main record with a loss for the events of deleted topics that it had not settled."""
    for topic, events in deleted.events.items():
        settled = IndexRanges(tracks[topic].settled if topic in tracks else ())
        if lost := settled.count_missing(0, events):
            head = _with_loss(head, topic, "size", lost)
    return head


def _discount_deleted(name: str, records: GroupRecords, gone: Mapping[str, int], deleted: Deleted) -> GroupRecords:
    """Return a group's main record and cursor, with all newly deleted events taken off its count of settled ones.

    That count is then too low by the deleted events that were not settled, which `unfold` reports as lost.

    Args:
        gone: The number of events of each deleted topic that has a record.
    """
    head = records[""]
    cursor = dict(records[CURSOR])
    former_numbering, former_total = cursor["deleted"]
    total = sum(deleted.events.values())
    cursor["deleted"] = [deleted.numbering, total]
    newly_deleted = total - former_total
    if former_numbering != deleted.numbering or newly_deleted < 0:  # the totals cannot be compared
        head = head | {"bypassed": True}
        newly_deleted = 0
    dead_letters = gone.get(DEAD_LETTER_PREFIX + name, 0)
    recorded = sum(gone.values())  # damage to the store leaves no tombstone
    if events := max(newly_deleted + dead_letters, recorded):
        cursor["settled"] -= events
        cursor["evicted"] = list(gone.keys() | deleted.events.keys())[:2]  # `unfold` names a topic only if it is alone
    return {"": head, CURSOR: cursor}


def _with_loss(head: dict[str, Any], topic: str, reason: str, events: int) -> dict[str, Any]:
    return head | {"lost": head["lost"] + events, "losses": [*head["losses"], [topic, reason, events]]}
