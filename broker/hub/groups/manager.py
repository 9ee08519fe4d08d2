"""Connects the hub's consumer groups (the state machines of protocol/groups/) to the store and to members' connections.

A group sees an event once it is stored, and a member's report is confirmed once its effects are stored.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from broker.config import HubConfig
from broker.errors import TopicError
from broker.hub.component import Component, Scheduler, earliest
from broker.hub.groups.index import GroupIndex
from broker.hub.groups.publisher import HubPublisher
from broker.hub.store import StoredRun
from broker.hub.store.topic_store import StoredTopic, StoreListener
from broker.hub.topics.topics import Topics
from broker.protocol.codec import decode
from broker.protocol.groups.dispatcher import GroupRules, MemberState, WorkCounts
from broker.protocol.groups.durability import hides_events, rules_for
from broker.protocol.groups.group import KIND, ConsumerGroup, restore
from broker.protocol.groups.messages import (
    REJOIN,
    GroupJoin,
    GroupStatus,
    MemberReport,
    dead_letter,
    describe_skipped,
    work_frames,
)
from broker.protocol.groups.progress import EventRun, StoreRead
from broker.protocol.pauses import PauseDetector
from broker.protocol.reconnect import RECONNECT_TIME
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.retention import any_durable
from broker.protocol.wire import DEAD_LETTER_PREFIX
from broker.runtime.clock import Clock

__all__ = ["ACCEPTED_LOSS", "KIND", "STORE_RECORD", "GroupManager", "MemberConnection"]

log = logging.getLogger("broker.hub")

STORE_RECORD: Final = KIND, ""
"""The key of the stored record by which the hub detects that its store has lost consumer group progress.

The record holds the store's random id and the number of its last commit of group progress. A backup lacks it.
"""
ACCEPTED_LOSS: Final = "loss", "accepted"
"""The key of the stored record that says up to what time an operator has accepted that the store lost data.

The acceptance applies to all consumer groups, future ones included.
"""
LOST_STORE: Final = (
    "the hub's store was lost, restored from a backup or out of use for a run, so acknowledged events may be missing; "
    "`broker group TICKET --accept-loss` accepts that, and leaves every group's progress as it is"
)
UNUSED_STORE: Final = (
    'the hub runs with store.engine = "memory", so its stored events and consumer groups are not in use; '
    "`broker group TICKET --accept-loss` accepts that for this run"
)
NOT_DURABLE: Final = (
    "topics.retention has stopped storing topics of this group, now or in an earlier run, so it may miss acknowledged "
    "events; `broker group TICKET {} --accept-loss` accepts that"
)
MAX_MEMBERS: Final = 1_000
"""The most members of one consumer group, including those expected back, and the most members on one connection."""
MAX_LISTED_MEMBERS: Final = 20
SEND_RETRY_DELAY: Final = 0.02
"""Seconds after which the hub tries again to send to a consumer group member whose connection was congested."""


class MemberConnection(Protocol):
    """The interface for sending to a spoke that has consumer group members, whether it is connected to this hub or to
    another one. Instances must be hashable."""

    @property
    def node_id(self) -> str: ...
    @property
    def label(self) -> str: ...
    @property
    def is_silent(self) -> bool: ...
    def send(self, frames: list[bytes]) -> bool: ...


@dataclass(slots=True, eq=False)
class _ActiveGroup:
    """A consumer group with the state that is not stored: its connected members, timer and pending read."""

    group: ConsumerGroup
    members: dict[MemberState, _ConnectedMember] = field(default_factory=dict)
    due: float | None = None
    reading: bool = False
    reported_lost: int = 0
    """The number of a consumer group's lost events that its members have been told about."""


@dataclass(slots=True, eq=False)
class _ConnectedMember:
    """A consumer group member's connection, and what remains to be sent to it."""

    connection: MemberConnection
    id: str
    active: _ActiveGroup
    state: MemberState
    unsent: deque[bytes] = field(default_factory=deque)
    """Frames for a consumer group member that its connection has not accepted yet. Nothing more is dispatched to the
    member while any wait here."""
    lost_commit: int = 0
    """The number of a store commit that the hub confirmed to this consumer group member and the store later lost; 0 if
    there is none.

    The member quotes the last commit that was confirmed to it when it joins.
    """
    skipped: int = 0
    """The number of older stored events that a new consumer group does not receive, if this member's join created the
    group; otherwise 0."""
    stored_ref: int = 0
    commit: int = 0
    needs_status: bool = False
    """Whether this member is due to be sent its consumer group's status."""
    idle: bool = False
    """Whether this consumer group member was last told that no events are waiting."""


class GroupManager(Component, StoreListener):
    """The hub component that runs all consumer groups. It dispatches events between `start` and `stop`."""

    def __init__(
        self,
        config: HubConfig,
        topics: Topics,
        publisher: HubPublisher,
        scheduler: Scheduler,
        clock: Clock,
        rng: Random,
    ) -> None:
        self.store, self._matching_topics, self._dropped_at_start = (
            topics.store,
            topics.matching,
            topics.dropped_at_start,
        )
        self._topics = topics.by_name
        self._publisher, self._scheduler, self._clock, self._rng = publisher, scheduler, clock, rng
        self._missing, self._reconnects_until = topics.missing, clock.monotonic() + RECONNECT_TIME
        settings = config.groups
        self._rules = GroupRules(settings.max_attempts, settings.delay, settings.session_timeout, settings.grace)
        self._max_groups, self._frame_bytes = settings.max_groups, config.limits.max_frame_bytes
        self._loss_reason = LOST_STORE if self.store.persistent else UNUSED_STORE
        self._memory_advice = 'store.engine is "memory"' if config.store.engine == "memory" else "give it --data"
        self._store_id, self._commit, self._writing_commit = "", 0, 0
        self._skipped_commits = range(0)
        """A range of commit numbers that the store cannot contain. A consumer group member that quotes one has seen a
        commit that was lost.

        When the hub loads the groups, numbering jumps over this range to the current time, so that the numbers of lost
        commits are not reused.
        """
        kind, key = ACCEPTED_LOSS
        self._accepted_loss: float = self.store.records(kind).get(key, 0.0)
        self._groups: dict[str, _ActiveGroup] = {}
        self.counts: dict[str, WorkCounts] = {}
        """The work that this hub has dispatched, by group. The counts outlast `stop`, so that the sum over a cluster's
        hubs does not fall when another hub takes over."""
        self._index = GroupIndex()
        self._pauses = PauseDetector()
        self._connections: dict[MemberConnection, dict[str, _ConnectedMember]] = {}
        self._changed: dict[_ActiveGroup, None] = {}
        self._unwritten: dict[_ActiveGroup, None] = {}
        self._reported: dict[_ConnectedMember, None] = {}
        self._committing: dict[_ConnectedMember, int] | None = None
        """The consumer group members that wait for the running store commit to confirm their progress reports, each
        with its report's number; None if no commit is running."""
        self.store.add_listener(self)

    @property
    def lacks_gossip(self) -> bool:
        """Whether some hub of the cluster cannot connect to this one, because one of them has gossip disabled."""
        return self._missing.has_hub("no_gossip")

    def __len__(self) -> int:
        return len(self._groups)

    def start(self) -> None:
        """Load the consumer groups from the store, bring them up to date with their topics, and wait for
        their members."""
        records, now = self.store.records(KIND), self._clock.monotonic()
        self._store_id, last = records.get("", ("", 0))
        self._commit = max(last, int(self.store.now() * 1e6))
        self._skipped_commits = range(last + 1, self._commit)
        for group, members in restore(records, self._rules, now, self.store.now()):
            self._add(group)
            self._check_durability(group)
            for topic in filter(partial(_consumes, group), self._dropped_at_start):
                group.progress.grow(group.track(topic), self._dropped_at_start[topic])
            for topic in [topic for topic in group.progress.tracks if topic not in self.store.topics]:
                group.on_topic_deleted(topic)
            lost = group.progress.lost
            self.catch_up(group)
            self.store.retention.count_unacknowledged(group.name, group.progress.lost - lost)
            if not self._store_id or last < _commit_at(self.store.last_loss):
                group.mark_restored(self._rng.getrandbits(40))
            group.dispatcher.expect(members, now, self._reconnects_until)
        self.counts = {name: self.counts[name] for name in self._groups}
        if self._groups:
            self._write_store_record()
        self._dropped_at_start.clear()
        self._warn_of_loss()

    def _check_durability(self, group: ConsumerGroup) -> None:
        """Flag a consumer group as possibly missing events if changed retention rules mean that some of them are not
        stored.

        This is checked when the group is loaded from the store. Its verdict (whether it missed events) becomes
        `unknown`.
        """
        rules = self.store.rules
        old = rules if group.durability_rules is None else group.durability_rules
        group.durability_rules = rules_for(rules, group.patterns)
        group.bypassed |= any(hides_events(old, rules, pattern) for pattern in group.patterns)
        group.bypassed |= any(_consumes(group, topic) for topic in self._dropped_at_start)
        if group.bypassed:
            log.warning("consumer group %s reports `unknown`: %s", group.name, NOT_DURABLE.format(group.name))

    def _write_store_record(self) -> None:
        self._store_id = self._store_id or self._rng.randbytes(8).hex()
        self._commit = max(self._commit + 1, _commit_at(self.store.last_loss))
        self.store.put(*STORE_RECORD, [self._store_id, self._commit])

    def _lacks_commit(self, commit: int) -> bool:
        return commit in self._skipped_commits or commit > self._commit

    def stop(self) -> None:
        """Drop all consumer groups from memory without writing to the store."""
        for active in list(self._groups.values()):
            self._remove(active)

    # Members.

    def join(self, connection: MemberConnection, join: GroupJoin) -> None:
        """Add a member to a consumer group, creating the group if necessary, or send it a refusal.

        The caller has checked access. Joining again is harmless.
        """
        id = f"{connection.node_id} {join.member}"
        if (before := self._connections.get(connection, {}).get(join.member)) is not None:
            self._disconnect(before)
        try:
            if len(self._connections.get(connection, ())) >= MAX_MEMBERS:
                raise TopicError(f"this connection already has {MAX_MEMBERS} group members, the limit", code="LIMIT")
            self._check_patterns(join)
            skipped = 0 if join.name in self._groups else self._create_for(join)
            active = self._groups[join.name]
            if id not in active.group.dispatcher.members and len(active.group.dispatcher.members) >= MAX_MEMBERS:
                raise TopicError(
                    f"consumer group {join.name} already has {MAX_MEMBERS} members, the limit", code="LIMIT"
                )
        except TopicError as error:
            connection.send([GroupStatus(join.member, code=error.code, why=str(error)).frame()])
            return
        was_removed = bool(join.store) and id not in active.group.dispatcher.members
        state = active.group.dispatcher.join(id, join.at_once, self._clock.monotonic())
        state.was_removed |= was_removed
        if state in active.members:  # still attached to a connection whose end has not been noticed
            self._detach(active.members[state])
        lost_commit = join.commit if self._lacks_commit(join.commit) else 0
        member = _ConnectedMember(connection, join.member, active, state, lost_commit=lost_commit, skipped=skipped)
        active.members[state] = self._connections.setdefault(connection, {})[join.member] = member
        self._touch(active)

    def on_report(self, connection: MemberConnection, report: MemberReport) -> None:
        member = self._connections.get(connection, {}).get(report.member)
        if member is None or not _is_active(member):
            if member is None and not report.more:
                connection.send([GroupStatus(report.member, code=REJOIN).frame()])
            return
        member.active.group.dispatcher.on_report(member.state, report, self._clock.monotonic())
        self._reported[member] = None
        self.store.schedule_commit()
        self._touch(member.active)

    def on_member_disconnected(self, connection: MemberConnection) -> None:
        """Mark the consumer group members on a connection as disconnected, which starts the grace period in which they
        may rejoin. This is also used when they have to join again."""
        for member in list(self._connections.get(connection, {}).values()):
            self._disconnect(member)

    def on_silence_changed(self, connection: MemberConnection) -> None:
        """Stop or resume dispatching to the members on a connection whose ``is_silent`` has changed."""
        for member in self._connections.get(connection, {}).values():
            self._touch(member.active)

    def _check_patterns(self, join: GroupJoin) -> None:
        for pattern in join.topics:
            if not any_durable(self.store.rules, pattern):
                raise TopicError(
                    f"a consumer group needs durable topics, but topics.retention stores none that match {pattern}",
                    code="NOT_KEPT",
                )
        group = self.get(join.name)
        if group is not None and (group.patterns, group.dispatcher.in_order) != (
            sorted(set(join.topics)),
            join.in_order,
        ):
            raise TopicError(
                f"consumer group {join.name} was created with other patterns or another in_order "
                "(see `broker ls TICKET groups`): "
                "ask for the stored ones, and give new patterns a group of their own. To replace the group, see "
                f"docs/consumer-groups.md before you run `broker group TICKET {join.name} --forget`, "
                f"which drops its {group.progress.waiting} unacknowledged events (as of this refusal): a new group "
                "repeats finished events with since='start', and skips waiting ones without",
                code="NAME_TAKEN",
            )

    def _create_for(self, join: GroupJoin) -> int:
        """Create a consumer group when its first member joins. Return how many stored events it skips because that
        member gave no ``since``."""
        if join.store and join.store == self._store_id and not self._lacks_commit(join.commit):
            raise TopicError(
                f"consumer group {join.name} was deleted while this member was disconnected", code="NAME_FORGOTTEN"
            )
        if len(self._groups) >= self._max_groups:
            raise TopicError(
                f"the hub already has {self._max_groups} consumer groups; delete one, or raise groups.max_groups",
                code="LIMIT",
            )
        self._write_store_record()
        if not self.store.persistent:
            log.warning(
                "consumer group %s is in memory and is lost when the hub stops: %s", join.name, self._memory_advice
            )
        group = self.create(join.name, join.topics, in_order=join.in_order)
        since = "start" if join.store else join.since  # a member from another store has missed all of this one
        topics = self.topics_of(group)
        for topic in topics:
            group.progress.skip(group.track(topic.name), self.start_index(topic, since))
        letters = self.store.topics.get(DEAD_LETTER_PREFIX + group.name)
        if letters is not None:  # left by a deleted group of the same name
            group.progress.skip(group.track(letters.name), letters.next)
        self.catch_up(group)
        if skipped := 0 if since else sum(topic.next - topic.first for topic in topics):
            log.warning("%s", describe_skipped(group.name, skipped))
        return skipped

    def _disconnect(self, member: _ConnectedMember) -> None:
        self._detach(member)
        member.active.group.dispatcher.on_disconnected(member.state, self._clock.monotonic())
        self._touch(member.active)

    def _detach(self, member: _ConnectedMember) -> None:
        del member.active.members[member.state], self._connections[member.connection][member.id]
        if not self._connections[member.connection]:
            del self._connections[member.connection]
        self._reported.pop(member, None)
        (self._committing or {}).pop(member, None)

    # Groups and their topics.

    def get(self, name: str) -> ConsumerGroup | None:
        return active.group if (active := self._groups.get(name)) else None

    def create(self, name: str, patterns: Sequence[str], *, in_order: bool) -> ConsumerGroup:
        """Create a consumer group that does not read any topic yet.

        The caller must set the event at which it starts in each topic, and then call `catch_up`.
        """
        group = ConsumerGroup(name, patterns, self._rules, self._rng.getrandbits(40), in_order=in_order)
        group.durability_rules, group.progress.began = rules_for(self.store.rules, patterns), self.store.now()
        self._add(group)
        return group

    def delete(self, group: ConsumerGroup) -> None:
        """Delete a consumer group from memory and from the store."""
        self._publish_dead_letters(group)
        self._remove(self._groups[group.name])
        del self.counts[group.name]
        for key in group.record_keys():
            self.store.put(KIND, key, None)

    def count_members(self, group: ConsumerGroup) -> int:
        return sum(map(_is_active, self._groups[group.name].members.values()))

    def schedule(self, group: ConsumerGroup) -> None:
        """Schedule a consumer group whose progress has changed for dispatching events and for the next store commit."""
        self._touch(self._groups[group.name])

    def _add(self, group: ConsumerGroup) -> None:
        self._groups[group.name] = _ActiveGroup(group, reported_lost=group.progress.lost)
        group.dispatcher.counts = self.counts.setdefault(group.name, group.dispatcher.counts)
        self._index.add(group.name, group.patterns)
        for pattern in (*group.patterns, DEAD_LETTER_PREFIX + group.name):
            self.store.require(pattern)

    def _remove(self, active: _ActiveGroup) -> None:
        for member in list(active.members.values()):
            self._detach(member)
        for pattern in (*active.group.patterns, DEAD_LETTER_PREFIX + active.group.name):
            self.store.release(pattern)
        del self._groups[active.group.name]
        self._index.remove(active.group.name, active.group.patterns)
        self._changed.pop(active, None)
        self._unwritten.pop(active, None)

    def topics_of(self, group: ConsumerGroup) -> list[StoredTopic]:
        return [
            one.stored for one in self._matching_topics(group.patterns) if one.stored and _consumes(group, one.topic)
        ]

    def start_index(self, topic: StoredTopic, since: str | None) -> int:
        if since == "last" and not 0 < topic.expires <= self.store.now():
            return max(topic.first, topic.next - 1)
        return topic.first if since == "start" else topic.next

    def catch_up(self, group: ConsumerGroup) -> None:
        """Update a consumer group's progress with the events that have been stored in its topics or deleted
        from them."""
        for topic in self.topics_of(group):
            group.progress.grow(group.track(topic.name), topic.stored)
        for topic in map(self.store.topics.__getitem__, group.progress.tracks):
            group.on_events_removed(topic.name, topic.first, topic.removal_reason)
        self.schedule(group)

    def _consumers_of(self, topic: str) -> list[_ActiveGroup]:
        return [self._groups[group] for group in self._index.matching(topic) if topic != DEAD_LETTER_PREFIX + group]

    def _trackers_of(self, topic: str) -> list[_ActiveGroup]:
        """Return the consumer groups that record their progress through a topic.

        A group also does so for its own dead-letter topic, if some of its dead letters were redelivered.
        """
        among = self._consumers_of(topic)
        if (
            topic.startswith(DEAD_LETTER_PREFIX)
            and (owner := self._groups.get(topic.removeprefix(DEAD_LETTER_PREFIX))) is not None
        ):
            among.append(owner)
        return [active for active in among if topic in active.group.progress.tracks]

    # The store.

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        for active in self._consumers_of(topic) if self._groups else ():
            group = active.group
            group.progress.grow(
                group.track(topic), runs[-1].end, _readable_runs(runs), has_members=bool(active.members)
            )
            self._touch(active)

    def on_events_removed(self, topic: str) -> None:
        for active in self._trackers_of(topic):
            lost = active.group.progress.lost
            active.group.on_events_removed(
                topic, self.store.topics[topic].first, self.store.topics[topic].removal_reason
            )
            self.store.retention.count_unacknowledged(active.group.name, active.group.progress.lost - lost)
            self._touch(active)

    def on_topic_deleted(self, topic: str) -> None:
        # events that were not stored yet are acknowledged too, so they count as lost
        for active in self._consumers_of(topic):
            active.group.progress.grow(active.group.track(topic), self.store.topics[topic].next)
        for active in self._trackers_of(topic):
            active.group.on_topic_deleted(topic)
            self._touch(active)

    def on_loss(self) -> None:
        self._warn_of_loss()
        for active in self._groups.values():
            self._notify_members(active)

    def on_commit_starting(self) -> None:
        changed = False
        while self._unwritten:
            active, _ = self._unwritten.popitem()
            self._publish_dead_letters(active.group)
            for key, value in active.group.take_changes(self._clock.monotonic(), self.store.now()):
                self.store.put(KIND, key, value)
                changed = True
        if changed:
            self._write_store_record()
        self._writing_commit = self._commit
        if self._reported:
            if self._committing is None:
                self._committing = {}
                self.store.when_stored(self._on_committed)
            self._committing |= {member: member.state.last_report for member in self._reported}
            self._reported.clear()

    def _publish_dead_letters(self, group: ConsumerGroup) -> None:
        """Publish a consumer group's new dead letters, in the same store commit that marks the failed events as
        finished."""
        dead, group.dispatcher.dead_letters = group.dispatcher.dead_letters, []
        for one in dead:
            self._publisher.publish(
                DEAD_LETTER_PREFIX + group.name, partial(dead_letter, group.name, *one, max_bytes=self._frame_bytes)
            )
        if dead:
            group.dead_count += len(dead)
            log.warning(
                "consumer group %s has %d new dead letters; the last failed with %r",
                group.name,
                len(dead),
                dead[-1].reason,
            )

    def _on_committed(self) -> None:
        answered, self._committing = self._committing or {}, None
        for member, ref in answered.items():
            member.stored_ref, member.commit, member.needs_status = ref, self._writing_commit, True
            self._touch(member.active)

    def _on_read(self, active: _ActiveGroup, request: StoreRead, runs: list[StoredRun]) -> None:
        group, active.reading = active.group, False
        if self._groups.get(group.name) is not active:
            return
        if (
            request.track.topic == DEAD_LETTER_PREFIX + group.name
            and group.progress.tracks.get(request.track.topic) is request.track
        ):
            for index in _truncated_dead_letters(runs):
                group.progress.lose(request.track, index, index + 1, "size")
        group.progress.on_read(
            request, _readable_runs(runs), runs[-1].end if runs else request.end, has_members=bool(active.members)
        )
        self._touch(active)

    # Losses of the store. A group's verdict is `unknown` from when one is found until an operator accepts it.

    def accept_loss(self, loss: float) -> bool:
        """Record that an operator accepts the store's data losses up to the time ``loss``, for all consumer groups,
        future ones included. Return False if they were already accepted."""
        if loss <= self._accepted_loss:
            return False
        self._accepted_loss = loss
        self.store.put(*ACCEPTED_LOSS, loss)
        for active in self._groups.values():
            self._notify_members(active)
        return True

    def accept_all_losses(self) -> bool:
        """Record that an operator accepts all of the store's data losses so far. Return False if there was nothing to
        accept.

        Consumer groups then stop reporting that they may have missed events (`unknown`) because of those losses.
        """
        bypassed = [active.group for active in self._groups.values() if active.group.bypassed]
        for group in bypassed:
            self.accept_loss_for(group)
        return self.accept_loss(self.store.last_loss) or bool(bypassed)

    def accept_loss_for(self, group: ConsumerGroup) -> bool:
        """Record that an operator accepts the store's data losses so far for one consumer group. Return False if there
        was nothing to accept.

        The group then stops reporting that it may have missed events (`unknown`) because of those losses.
        """
        was_unknown, group.accepted_loss = self._is_unknown(group), max(group.accepted_loss, self.store.last_loss)
        if group.bypassed:  # a member ends its `unknown` when this number rises
            group.bypassed, group.accepted_loss = False, self._accepted_for(group) + 1e-6
        self._notify_members(self._groups[group.name])
        return was_unknown

    def _accepted_for(self, group: ConsumerGroup) -> float:
        return max(group.accepted_loss, self._accepted_loss)

    def _is_unknown(self, group: ConsumerGroup) -> bool:
        return group.bypassed or self._accepted_for(group) < self.store.last_loss

    def _warn_of_loss(self) -> None:
        if self._accepted_loss < self.store.last_loss:
            log.warning("consumer groups report `unknown`: %s", self._loss_reason)

    def _notify_members(self, active: _ActiveGroup) -> None:
        for member in active.members.values():
            member.needs_status = True
        self._touch(active)

    # Dispatching.

    def _touch(self, active: _ActiveGroup) -> None:
        self._changed[active] = self._unwritten[active] = None
        self._scheduler.schedule_flush(self)

    def tick(self, now: float) -> None:
        for active in self._groups.values():
            if active.due is not None and active.due <= now:
                self._changed[active] = None

    def flush(self, now: float) -> float | None:
        self._check_pause(now)
        changed, self._changed = self._changed, {}
        for active in changed:
            self._serve(active, now)
        due = earliest(*(active.due for active in self._groups.values()))  # a group with members always has one
        return earliest(due, self._pauses.next_check(needed=due is not None))

    def _check_pause(self, now: float) -> None:
        if pause := self._pauses.check(now, self._clock.time()):
            log.warning("the hub was paused for %.0f s: it removes no group member for %.0f s", pause, RECONNECT_TIME)
            self._reconnects_until = now + RECONNECT_TIME
            for active in self._groups.values():
                active.group.dispatcher.defer_expiry(self._reconnects_until)

    def _serve(self, active: _ActiveGroup, now: float) -> None:
        """Do a consumer group's pending work: remove expired members, dispatch events, send status messages, and start
        its next read from the store."""
        group, members = active.group, active.members
        dispatcher, progress = group.dispatcher, group.progress
        for state in (expired := dispatcher.expire(now)):
            log.warning(
                "consumer group %s: member %.10s timed out or lost access; its events are reassigned",
                group.name,
                state.id,
            )
            if state in members:
                self._detach(members[state])
        for member in members.values():
            _send_unsent(member)
        for state, events in dispatcher.dispatch(now, self.store.now()).items():
            members[state].unsent.extend(work_frames(members[state].id, state.last_report, events, self._frame_bytes))
            members[state].idle = False
            for event in events:
                if (topic := self._topics.get(event.id[0])) is not None:
                    topic.counters.delivered += 1
            _send_unsent(members[state])
        lost, active.reported_lost = progress.lost > active.reported_lost, progress.lost
        for member in list(members.values()):
            member.needs_status |= lost or (member.idle and progress.waiting > 0)
            if member.needs_status and member.stored_ref and not member.unsent:
                self._send_status(member)
        if not active.reading and (request := progress.next_read(wants_more=dispatcher.wants_more)) is not None:
            active.reading = True
            self.store.read(request.track.topic, request.start, partial(self._on_read, active, request))
        self._unwritten[active] = None
        if expired or lost or dispatcher.dead_letters:
            self.store.schedule_commit()
        waits = any(member.unsent or (member.needs_status and member.stored_ref) for member in members.values())
        active.due = earliest(dispatcher.next_due(), now + SEND_RETRY_DELAY if waits else None)

    def _send_status(self, member: _ConnectedMember) -> None:
        group = member.active.group
        progress, accepted, unknown = group.progress, self._accepted_for(group), self._is_unknown(group)
        reasons = [f"{events} of {topic} ({why})" for topic, why, events in progress.losses]
        if not_copied := self._missing.lacks(group.patterns, "not_copied"):
            reasons.append("events at another hub are not copied from Redis to the hub that dispatches this group")
        if group.bypassed:
            reasons.append(NOT_DURABLE.format(group.name))
        why = "; ".join([*reasons, self._loss_reason] if accepted < self.store.last_loss else reasons)
        status = GroupStatus(
            member.id, member.stored_ref, self._store_id, self._rules.session_timeout,
            progress.waiting, progress.lost, why,
            commit=member.commit, unsure=unknown or not_copied or member.lost_commit > _commit_at(accepted),
            accepted=accepted or None, skipped=member.skipped or None, removed=member.state.was_removed or None,
        )  # fmt: skip
        member.needs_status, member.idle = not member.connection.send([status.frame()]), not status.waiting
        member.state.was_removed &= member.needs_status
        if not member.needs_status and not _is_active(member) and member.stored_ref == member.state.last_report:
            self._detach(member)

    # Listings.

    def rows(self) -> dict[str, dict[str, Any]]:
        """Return each consumer group's row of the ``hub.names`` listing, by group name."""
        return {name: self._row(active) for name, active in self._groups.items()}

    def _row(self, active: _ActiveGroup) -> dict[str, Any]:
        group, now = active.group, self.store.now()
        progress, topics = group.progress, self.store.topics
        ages = {
            topic: max(now - at, 0.0) for topic, at in group.dispatcher.oldest_unsettled().items() if topic in topics
        }
        shares = [age / max_age for topic, age in ages.items() if (max_age := topics[topic].policy.age)]
        members = [member.connection.label for member in active.members.values() if _is_active(member)]
        out = sum(len(state.in_flight) for state in group.dispatcher.members.values())
        return {
            "name": group.name,
            "patterns": group.patterns,
            "inOrder": group.dispatcher.in_order,
            "members": members[:MAX_LISTED_MEMBERS],
            "connected": len(members),
            "waiting": max(progress.waiting - out, 0),
            "out": out,
            "failed": progress.failed,
            "dead": group.dead_count,
            "unhandled": self._count_unhandled_dead_letters(group),
            "lost": progress.lost,
            "losses": [loss._asdict() for loss in progress.losses],
            "unknown": self._is_unknown(group),
            "oldest": round(max(ages.values(), default=0.0), 3),
            "aged": round(max(shares, default=0.0), 3),
        }

    def _count_unhandled_dead_letters(self, group: ConsumerGroup) -> int:
        """Return how many of a consumer group's dead letters are stored and not settled, either by the group itself
        after a redelivery or by a group that consumes them."""
        if (letters := self.store.topics.get(DEAD_LETTER_PREFIX + group.name)) is None:
            return 0
        tracks = (active.group.progress.tracks[letters.name] for active in self._trackers_of(letters.name))
        unsettled = (track.settled.count_missing(letters.first, letters.stored) for track in tracks)
        return min(unsettled, default=max(letters.stored - letters.first, 0))


def _commit_at(loss: float) -> int:
    """Return the store commit number that corresponds to ``loss``, the Unix time at which a data loss was detected.

    Commit numbering starts from the Unix time in microseconds, so the result divides the commits before the loss from
    those after it.
    """
    return math.ceil(loss * 1e6)


def _consumes(group: ConsumerGroup, topic: str) -> bool:
    return topic != DEAD_LETTER_PREFIX + group.name and any(matches(pattern, topic) for pattern in group.patterns)


def _is_active(member: _ConnectedMember) -> bool:
    """Return whether a connected member still belongs to its consumer group.

    The hub holds the record of a member that has left until it has confirmed the departure.
    """
    return member.active.group.dispatcher.members.get(member.state.id) is member.state


def _send_unsent(member: _ConnectedMember) -> None:
    while member.unsent and member.connection.send([member.unsent[0]]):
        member.unsent.popleft()
    member.state.is_congested, member.state.is_silent = bool(member.unsent), member.connection.is_silent


def _readable_runs(runs: list[StoredRun]) -> list[EventRun]:
    return [EventRun(run.start, run.at, run.expires, run.frames) for run in runs if run.frames]


def _truncated_dead_letters(runs: list[StoredRun]) -> Iterator[int]:
    """Find the stored dead letters whose payload was left out because it was too large, and yield their indexes in the
    topic."""
    for run in runs:
        for index, frame in enumerate(run.frames, run.start):
            if "cut" in (decode(frame).meta or {}).get("dead", ()):
                yield index
