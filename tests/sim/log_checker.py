"""Checks order, completeness and retention across topics, for a run's groups, log readers and replays.

It knows what the publishers' applications did, which events the disk gained and lost, and what the consumers'
applications were given. It never looks at an offset or a topic index. An event is identified by its payload, which is
its position among all ``publish`` calls of the run.

Order: a consumer first starts the events of one publisher process with one key in publish order, across topics.
Repeated starts have no order. The one exception is an event that retention deleted, and that a restore then brought
back or made its publisher resend: the consumer has rightly gone past it.

Completeness: a consumer finishes every event that the disk has stored, unless retention deleted it and it is counted as
lost. Events that a restore erased are not counted, and so no verdict may be ``complete`` once a restore is
revealed (witnesses.py). Before the first restore none may be ``unknown``, however often the hub is killed.
Only a log reader starts afresh, in a process that resumes from positions that were saved under ``unknown``.
A reader does not go back for an event that it has counted as lost, even if a restore brings the event back.

Last values: a subscription that starts after a restore is revealed gets none that the restored store had.

Retention: an ``until_acked`` event leaves the disk only after every group has handled it or has a dead letter for it.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from broker.protocol.codec import decode
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import DEAD_LETTER_PREFIX
from tests.sim.witnesses import Witnesses
from tests.sim.world import Failure

__all__ = ["Consumer", "LogChecker"]


class Published(NamedTuple):
    process: str
    topic: str
    key: str | None


@dataclass
class Consumer:
    """The record of one consumer group, of one replay, or of one log reader over all its processes."""

    name: str
    patterns: tuple[str, ...]
    across_keys: bool = False
    """Whether all events of a publisher must be in order, whatever their keys."""
    is_replay: bool = False
    """Whether it knows events by their sequence numbers, and so ignores a lost one that its publisher sends again."""
    known_restores: int = 0
    """The number of restores for which a log reader's earlier processes reported ``unknown`` at their positions,
    or that came before a kiosk's start."""
    started: set[int] = field(default_factory=set)
    finished: set[int] = field(default_factory=set)
    newest: dict[tuple[str, str | None], int] = field(default_factory=dict)
    """The latest-published event that was started, by publisher process and key."""

    def covers(self, topic):
        return any(matches(pattern, topic) for pattern in self.patterns)


class LogChecker:
    """Raises `Failure` on a violation. ``protected`` is the pattern of the ``until_acked`` topics, or None.
    ``involved`` returns the spokes that have published an event or subscribe to it."""

    def __init__(self, count, groups, protected, involved):
        self._count, self.groups, self._protected, self._involved = count, groups, protected, involved
        self.published = []
        self.witnesses = Witnesses(count)
        self._stored, self._deleted = set(), set()
        """The events that the disk has ever stored and deleted, without those of a history that a restore undid."""
        self._erased, self._undeleted = set(), set()
        """The events whose storing, and those whose deletion, a restore has undone."""
        self._revived = set()
        """The deleted events that a restore has put back at their old place in the log."""
        self._restored = {}
        """The events in the store after each restore, by its number."""
        self._backup, self._newest_stored = None, {}

    @property
    def restores(self):
        return self.witnesses.restores

    def on_publish(self, process, topic, key):
        """Record a ``publish`` call, and return the payload for it."""
        self.published.append(Published(process, topic, key))
        return len(self.published) - 1

    # -- the disk

    def on_stored(self, frames):
        for topic, number, _ in map(decode, frames):
            if topic.startswith(DEAD_LETTER_PREFIX):
                self.groups[topic.removeprefix(DEAD_LETTER_PREFIX)].finished.add(number)
                self._count("dead letters")
                continue
            if number in self._stored:
                raise Failure(f"{self._describe(number)} is stored twice")
            self._stored.add(number)
            self.witnesses.on_commit(self._involved(self.published[number]))
            self._count("resent after a restore", number in self._erased)
            process = self.published[number].process
            newest = self._newest_stored[process] = max(number, self._newest_stored.get(process, 0))
            self._count("overtaken while it waited", number < newest and number not in self._erased)

    def on_deleted(self, frames):
        for topic, number, _ in map(decode, frames):
            if topic.startswith(DEAD_LETTER_PREFIX):
                continue
            self._deleted.add(number)
            is_protected = self._protected is not None and matches(self._protected, topic)
            self._count("deleted after its ack" if is_protected else "deleted by retention")
            if is_protected:
                for group in self.groups.values():
                    if group.covers(topic) and number not in group.finished:
                        raise Failure(
                            f"until_acked: {self._describe(number)} is deleted before {group.name} finished it"
                        )

    def stored_without_gaps(self):
        """Return the events that the disk has now, except those behind a gap that a restore left in their sequence."""
        found, broken = set(), set()
        for number, (process, topic, _) in enumerate(self.published):
            if number not in self._stored:
                broken.add((process, topic))
            elif (process, topic) not in broken and number not in self._deleted:
                found.add(number)
        return found

    def on_backed_up(self):
        self._backup = set(self._stored), set(self._deleted)
        self.witnesses.on_copied()

    def on_restored(self, *, is_marked):
        stored, deleted = map(set, self._backup)
        self._count("restores" if is_marked else "restores from unmarked copies")
        self._count("erased by a restore", len(self._stored - stored))
        self._erased |= self._stored - stored
        self._undeleted |= self._deleted - deleted
        self._revived |= (self._deleted - deleted) & stored
        self._stored, self._deleted = stored, deleted
        self.witnesses.on_restored(is_marked=is_marked)
        self._restored[self.restores] = set(stored)

    # -- consumers

    def on_started(self, consumer, topic, number):
        """Check the order in which a consumer's application is given an event, unless it has had the event before."""
        process, published_on, key = self.published[number]
        if topic != published_on or not consumer.covers(topic):
            raise Failure(f"{consumer.name} gets {self._describe(number)} on {topic}")
        if number in consumer.started:
            return
        consumer.started.add(number)
        if key is None and not consumer.across_keys:
            return
        queue = process, None if consumer.across_keys else key
        newest = consumer.newest.setdefault(queue, number)
        if number >= newest:
            consumer.newest[queue] = number
            self._count("order held across topics", self.published[newest].topic != topic)
        elif number in self._undeleted:
            self._count("order excused")
        else:
            raise Failure(f"order: {consumer.name} starts {self._describe(number)} after {self._describe(newest)}")

    def on_last_value(self, who, number, revealed):
        """Check an event of a subscription to last values, which began when the restore ``revealed`` was the latest
        revealed one."""
        if revealed == self.restores > 0:
            if number in self._restored[revealed]:
                raise Failure(f"gone back: {who} gets {self._describe(number)} from before a restore")
            self._count("new last values after a restore")

    def check_verdict(self, consumer, verdict, spoke):
        if verdict == "unknown" and not self.restores:
            raise Failure(f"false alarm: {consumer.name} is unknown without a restore")
        if not spoke.link.up:
            return
        if self.witnesses.known_to(spoke, spoke.link.connection.hub) > consumer.known_restores:
            if verdict.startswith(("complete", "repaired")):
                raise Failure(f"false verdict: {consumer.name} is {verdict} after a restore")
            self._count("unknown after a restore", verdict == "unknown")
        else:
            self._count("complete before a witness", self.witnesses.revealed < self.restores and verdict == "complete")

    def check_finished(self, consumer, lost, *, exact=False, passed=0):
        """Check, once the run has settled, that a consumer has finished every stored event or counts it in ``lost``.

        ``lost`` is None if there is no count to check, as for a log reader that has reported ``unknown``.
        ``passed`` is the number of deleted events that a reader has gone past and counted.
        """
        due = {number for number in self._stored if consumer.covers(self.published[number].topic)}
        missed = due - consumer.finished
        there = missed - self._deleted
        if len(revived := there & (self._undeleted if consumer.is_replay else self._revived)) <= passed:
            there -= revived
            self._count("lost and then restored", len(revived))
        if there:
            raise Failure(f"skipped: {consumer.name} never finished {self._describe(min(there))}, which is stored")
        if lost is None:
            return
        if lost < len(missed) or (exact and lost > len(missed)):
            raise Failure(f"miscounted: {consumer.name} missed {len(missed)} events, and counts {lost} as lost")
        self._count("missed and counted", len(missed))

    def check_lost(self, consumer, lost):
        """Check that a consumer counts no more events as lost than retention has deleted."""
        deleted = sum(consumer.covers(self.published[number].topic) for number in self._deleted)
        if lost > deleted:
            raise Failure(f"miscounted: {consumer.name} counts {lost} as lost, but only {deleted} were deleted")

    def check_stored(self, survivors):
        """Check that the events of the publisher processes ``survivors`` were all stored at some time."""
        for number, one in enumerate(self.published):
            if one.process in survivors and number not in self._stored and number not in self._erased:
                raise Failure(f"{self._describe(number)} was never stored")

    def _describe(self, number):
        process, topic, key = self.published[number]
        return f"event {number} ({process}, {topic}, key {key})"
