"""All names of a hub: it joins their machines (protocol/names/) to the store and to their members' connections.

A name sees an event when it is stored, and a member's report is answered when what it changed is. Not here: who may
(part.py), and an operator's changes (administration.py).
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
from broker.protocol.groups.dispatcher import GroupRules, MemberState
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
"""The record that tells this store from any other, and how far it is. A backup lacks it."""
ACCEPTED_LOSS: Final = "loss", "accepted"
"""The record of the latest `Kept.loss` that an operator has accepted for all groups, future ones included."""
LOST_STORE: Final = (
    "the hub's store was lost, restored from a backup or out of use for a run, so acknowledged events may be missing; "
    "`broker name TICKET --accept-loss` accepts that, and leaves every group's progress as it is"
)
UNUSED_STORE: Final = (
    'the hub runs with store.engine = "memory", so its stored events and consumer groups are not in use; '
    "`broker name TICKET --accept-loss` accepts that for this run"
)
NOT_DURABLE: Final = (
    "topics.keep has stopped storing topics of this group, now or in an earlier run, so it may miss acknowledged "
    "events; `broker name TICKET {} --accept-loss` accepts that"
)
MAX_MEMBERS: Final = 1_000
"""Of one name, with those that are expected back; and on one connection."""
MAX_LISTED_MEMBERS: Final = 20
SEND_RETRY_DELAY: Final = 0.02
"""Seconds after which a connection that was full is tried again."""


class MemberConnection(Protocol):
    """A connection with members, here or at another hub. Hashable."""

    @property
    def node_id(self) -> str: ...
    @property
    def label(self) -> str: ...
    def send(self, frames: list[bytes]) -> bool: ...


@dataclass(slots=True, eq=False)
class _ActiveGroup:
    """A name, and what of it is this life's alone."""

    group: ConsumerGroup
    members: dict[MemberState, _ConnectedMember] = field(default_factory=dict)
    due: float | None = None
    reading: bool = False
    reported_lost: int = 0
    """Lost events that its members have heard of."""


@dataclass(slots=True, eq=False)
class _ConnectedMember:
    connection: MemberConnection
    id: str
    active: _ActiveGroup
    state: MemberState
    unsent: deque[bytes] = field(default_factory=deque)
    """One deal at most: it is dealt nothing while this waits."""
    lost_commit: int = 0
    """The commit that the member was last told of, if the store lacks it."""
    skipped: int = 0
    """Stored events that the group left out when this member created it."""
    stored_ref: int = 0
    commit: int = 0
    needs_status: bool = False
    """It is to hear how the name stands."""
    idle: bool = False
    """For all that it knows, nothing waits."""


class GroupManager(Component, StoreListener):
    """It deals between `start` and `stop`."""

    def __init__(
        self,
        config: HubConfig,
        topics: Topics,
        publisher: HubPublisher,
        scheduler: Scheduler,
        clock: Clock,
        rng: Random,
    ) -> None:
        self.store, self._covered, self._given_up = topics.store, topics.matching, topics.dropped_at_start
        self._publisher, self._scheduler, self._clock, self._rng = publisher, scheduler, clock, rng
        self._missing, self._reconnects_until = topics.missing, clock.monotonic() + RECONNECT_TIME
        self._rules = GroupRules(*(getattr(config.names, rule) for rule in GroupRules._fields))
        self._max_groups, self._frame_bytes = config.names.most, config.limits.max_frame_bytes
        self._loss_reason = LOST_STORE if self.store.persistent else UNUSED_STORE
        self._memory_advice = 'store.engine is "memory"' if config.store.engine == "memory" else "give it --data"
        self._store_id, self._commit, self._writing_commit = "", 0, 0
        self._skipped_commits = range(0)
        """Each start leaps to the time, so that the numbers of commits that the store has lost are not given again."""
        kind, key = ACCEPTED_LOSS
        self._accepted_loss: float = self.store.records(kind).get(key, 0.0)
        self._groups: dict[str, _ActiveGroup] = {}
        self._index = GroupIndex()
        self._pauses = PauseDetector()
        self._connections: dict[MemberConnection, dict[str, _ConnectedMember]] = {}
        self._changed: dict[_ActiveGroup, None] = {}
        self._unwritten: dict[_ActiveGroup, None] = {}
        self._reported: dict[_ConnectedMember, None] = {}
        self._committing: dict[_ConnectedMember, int] | None = None
        """The reports that the commit under way answers."""
        self.store.add_listener(self)

    @property
    def lacks_gossip(self) -> bool:
        """Whether some hub of the cluster cannot connect to this one, because one of them has gossip disabled."""
        return self._missing.has_hub("no_gossip")

    def __len__(self) -> int:
        return len(self._groups)

    def start(self) -> None:
        records, now = self.store.records(KIND), self._clock.monotonic()
        self._store_id, last = records.get("", ("", 0))
        self._commit = max(last, int(self.store.now() * 1e6))
        self._skipped_commits = range(last + 1, self._commit)
        for name, members in restore(records, self._rules, now, self.store.now()):
            self._add(name)
            self._check_durability(name)
            for topic in filter(partial(_consumes, name), self._given_up):
                name.progress.grow(name.track(topic), self._given_up[topic])
            for topic in [topic for topic in name.progress.tracks if topic not in self.store.topics]:
                name.on_topic_deleted(topic)
            lost = name.progress.lost
            self.catch_up(name)
            self.store.retention.count_unacknowledged(name.name, name.progress.lost - lost)
            if not self._store_id or last < _commit_at(self.store.last_loss):
                name.mark_restored(self._rng.getrandbits(40))
            name.dispatcher.expect(members, now, self._reconnects_until)
        if self._groups:
            self._write_store_record()
        self._given_up.clear()
        self._warn_of_loss()

    def _check_durability(self, name: ConsumerGroup) -> None:
        """Make a restored group's verdict `unknown` if the present retention rules hide events from it."""
        rules = self.store.rules
        old, name.durability_rules = (
            rules if name.durability_rules is None else name.durability_rules,
            rules_for(rules, name.patterns),
        )
        name.bypassed |= any(hides_events(old, rules, pattern) for pattern in name.patterns)
        name.bypassed |= any(_consumes(name, topic) for topic in self._given_up)
        if name.bypassed:
            log.warning("consumer group %s reports `unknown`: %s", name.name, NOT_DURABLE.format(name.name))

    def _write_store_record(self) -> None:
        self._store_id = self._store_id or self._rng.randbytes(8).hex()
        self._commit = max(self._commit + 1, _commit_at(self.store.last_loss))
        self.store.put(*STORE_RECORD, [self._store_id, self._commit])

    def _lacks_commit(self, commit: int) -> bool:
        return commit in self._skipped_commits or commit > self._commit

    def stop(self) -> None:
        """It forgets all, and writes nothing."""
        for served in list(self._groups.values()):
            self._remove(served)

    # Members.

    def join(self, peer: MemberConnection, join: GroupJoin) -> None:
        """It may subscribe to these patterns. Joining again is harmless."""
        id = f"{peer.node_id} {join.member}"
        if (before := self._connections.get(peer, {}).get(join.member)) is not None:
            self._disconnect(before)
        try:
            if len(self._connections.get(peer, ())) >= MAX_MEMBERS:
                raise TopicError(f"a connection has {MAX_MEMBERS} members of names at most", code="LIMIT")
            self._check_patterns(join)
            skipped = 0 if join.name in self._groups else self._create_for(join)
            served = self._groups[join.name]
            if id not in served.group.dispatcher.members and len(served.group.dispatcher.members) >= MAX_MEMBERS:
                raise TopicError(f"name {join.name} has {MAX_MEMBERS} members, which is the most", code="LIMIT")
        except TopicError as error:
            peer.send([GroupStatus(join.member, code=error.code, why=str(error)).frame()])
            return
        was_removed = bool(join.store) and id not in served.group.dispatcher.members
        seat = served.group.dispatcher.join(id, join.at_once, self._clock.monotonic())
        seat.was_removed |= was_removed
        if seat in served.members:  # on a connection whose end has not been noticed
            self._detach(served.members[seat])
        served.members[seat] = self._connections.setdefault(peer, {})[join.member] = _ConnectedMember(
            peer, join.member, served, seat
        )
        served.members[seat].lost_commit = join.commit if self._lacks_commit(join.commit) else 0
        served.members[seat].skipped = skipped
        self._touch(served)

    def on_report(self, peer: MemberConnection, report: MemberReport) -> None:
        member = self._connections.get(peer, {}).get(report.member)
        if member is None or not _is_active(member):
            if member is None and not report.more:
                peer.send([GroupStatus(report.member, code=REJOIN).frame()])
            return
        member.active.group.dispatcher.on_report(member.state, report, self._clock.monotonic())
        self._reported[member] = None
        self.store.schedule_commit()
        self._touch(member.active)

    def on_member_disconnected(self, peer: MemberConnection) -> None:
        """Its connection has ended, or it has to join anew. Who means to stay away has said so before."""
        for member in list(self._connections.get(peer, {}).values()):
            self._disconnect(member)

    def _check_patterns(self, join: GroupJoin) -> None:
        for pattern in join.topics:
            if not any_durable(self.store.rules, pattern):
                raise TopicError(f"a name needs kept topics, and topics.keep leaves out {pattern}", code="NOT_KEPT")
        name = self.get(join.name)
        if name is not None and (name.patterns, name.dispatcher.in_order) != (sorted(set(join.topics)), join.in_order):
            raise TopicError(
                f"name {join.name} was made with other patterns or another in_order (`broker ls TICKET names`): "
                f"take another name, or `broker name TICKET {join.name} --forget`, "
                f"which drops its {name.progress.waiting} unacknowledged events",
                code="NAME_TAKEN",
            )

    def _create_for(self, join: GroupJoin) -> int:
        """Create the group for its first member. Return how many stored events it skips for lack of a ``since``."""
        if join.store and join.store == self._store_id and not self._lacks_commit(join.commit):
            raise TopicError(f"name {join.name} was forgotten while this member was away", code="NAME_FORGOTTEN")
        if len(self._groups) >= self._max_groups:
            raise TopicError(f"the hub has {self._max_groups} names, which is names.most", code="LIMIT")
        self._write_store_record()
        if not self.store.persistent:
            log.warning("name %s is in memory and ends with this hub: %s", join.name, self._memory_advice)
        name = self.create(join.name, join.topics, in_order=join.in_order)
        since = "start" if join.store else join.since  # who comes from another store has missed all of this one
        topics = self.topics_of(name)
        for topic in topics:
            name.progress.skip(name.track(topic.name), self.start_index(topic, since))
        if (
            letters := self.store.topics.get(DEAD_LETTER_PREFIX + name.name)
        ) is not None:  # those of a name that was forgotten
            name.progress.skip(name.track(letters.name), letters.next)
        self.catch_up(name)
        if skipped := 0 if since else sum(topic.next - topic.first for topic in topics):
            log.warning("%s", describe_skipped(name.name, skipped))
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

    # Names and their topics.

    def get(self, name: str) -> ConsumerGroup | None:
        return served.group if (served := self._groups.get(name)) else None

    def create(self, name: str, patterns: Sequence[str], *, in_order: bool) -> ConsumerGroup:
        """Add a group without progress. The caller sets where it starts in each topic, then calls `catch_up`."""
        group = ConsumerGroup(name, patterns, self._rules, self._rng.getrandbits(40), in_order=in_order)
        group.durability_rules = rules_for(self.store.rules, patterns)
        self._add(group)
        return group

    def delete(self, name: ConsumerGroup) -> None:
        """Remove a group, from the store too."""
        self._publish_dead_letters(name)
        self._remove(self._groups[name.name])
        for key in name.record_keys():
            self.store.put(KIND, key, None)

    def count_members(self, name: ConsumerGroup) -> int:
        return sum(map(_is_active, self._groups[name.name].members.values()))

    def schedule(self, name: ConsumerGroup) -> None:
        """Store and dispatch what has changed in a group's progress."""
        self._touch(self._groups[name.name])

    def _add(self, name: ConsumerGroup) -> None:
        self._groups[name.name] = _ActiveGroup(name, reported_lost=name.progress.lost)
        self._index.add(name.name, name.patterns)
        for pattern in (*name.patterns, DEAD_LETTER_PREFIX + name.name):
            self.store.require(pattern)

    def _remove(self, served: _ActiveGroup) -> None:
        for member in list(served.members.values()):
            self._detach(member)
        for pattern in (*served.group.patterns, DEAD_LETTER_PREFIX + served.group.name):
            self.store.release(pattern)
        del self._groups[served.group.name]
        self._index.remove(served.group.name, served.group.patterns)
        self._changed.pop(served, None)
        self._unwritten.pop(served, None)

    def topics_of(self, name: ConsumerGroup) -> list[StoredTopic]:
        return [one.stored for one in self._covered(name.patterns) if one.stored and _consumes(name, one.topic)]

    def start_index(self, topic: StoredTopic, since: str | None) -> int:
        if since == "last" and not 0 < topic.expires <= self.store.now():
            return max(topic.first, topic.next - 1)
        return topic.first if since == "start" else topic.next

    def catch_up(self, name: ConsumerGroup) -> None:
        """Bring a group up to date with what its topics have stored and removed."""
        for topic in self.topics_of(name):
            name.progress.grow(name.track(topic.name), topic.stored)
        for topic in map(self.store.topics.__getitem__, name.progress.tracks):
            name.on_events_removed(topic.name, topic.first, topic.removal_reason)
        self.schedule(name)

    def _consumers_of(self, topic: str) -> list[_ActiveGroup]:
        return [self._groups[group] for group in self._index.matching(topic) if topic != DEAD_LETTER_PREFIX + group]

    def _trackers_of(self, topic: str) -> list[_ActiveGroup]:
        """A name does not follow its own dead letters, but may have been given some back."""
        among = self._consumers_of(topic)
        if (
            topic.startswith(DEAD_LETTER_PREFIX)
            and (owner := self._groups.get(topic.removeprefix(DEAD_LETTER_PREFIX))) is not None
        ):
            among.append(owner)
        return [served for served in among if topic in served.group.progress.tracks]

    # The store.

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        for served in self._consumers_of(topic) if self._groups else ():
            name = served.group
            name.progress.grow(name.track(topic), runs[-1].end, _readable_runs(runs), has_members=bool(served.members))
            self._touch(served)

    def on_events_removed(self, topic: str) -> None:
        for served in self._trackers_of(topic):
            lost = served.group.progress.lost
            served.group.on_events_removed(
                topic, self.store.topics[topic].first, self.store.topics[topic].removal_reason
            )
            self.store.retention.count_unacknowledged(served.group.name, served.group.progress.lost - lost)
            self._touch(served)

    def on_topic_deleted(self, topic: str) -> None:
        for served in self._consumers_of(topic):  # what was not stored yet is acknowledged too
            served.group.progress.grow(served.group.track(topic), self.store.topics[topic].next)
        for served in self._trackers_of(topic):
            served.group.on_topic_deleted(topic)
            self._touch(served)

    def on_loss(self) -> None:
        self._warn_of_loss()
        for served in self._groups.values():
            self._notify_members(served)

    def on_commit_starting(self) -> None:
        changed = False
        while self._unwritten:
            served, _ = self._unwritten.popitem()
            self._publish_dead_letters(served.group)
            for key, value in served.group.take_changes(self._clock.monotonic(), self.store.now()):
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

    def _publish_dead_letters(self, name: ConsumerGroup) -> None:
        """In the commit that settles them."""
        dead, name.dispatcher.dead_letters = name.dispatcher.dead_letters, []
        for one in dead:
            self._publisher.publish(
                DEAD_LETTER_PREFIX + name.name, partial(dead_letter, name.name, *one, most=self._frame_bytes)
            )
        if dead:
            name.dead_count += len(dead)
            log.warning("name %s has given up %d more events, the last for %r", name.name, len(dead), dead[-1].reason)

    def _on_committed(self) -> None:
        answered, self._committing = self._committing or {}, None
        for member, ref in answered.items():
            member.stored_ref, member.commit, member.needs_status = ref, self._writing_commit, True
            self._touch(member.active)

    def _on_read(self, served: _ActiveGroup, wanted: StoreRead, runs: list[StoredRun]) -> None:
        name, served.reading = served.group, False
        if self._groups.get(name.name) is not served:
            return
        if (
            wanted.track.topic == DEAD_LETTER_PREFIX + name.name
            and name.progress.tracks.get(wanted.track.topic) is wanted.track
        ):
            for place in _truncated_dead_letters(runs):
                name.progress.lose(wanted.track, place, place + 1, "size")
        name.progress.on_read(
            wanted, _readable_runs(runs), runs[-1].end if runs else wanted.end, has_members=bool(served.members)
        )
        self._touch(served)

    # Losses of the store. A group's verdict is `unknown` from when one is found until an operator accepts it.

    def accept_loss(self, loss: float) -> bool:
        """Accept the losses up to this one for all groups, future ones included. Return False if none was open."""
        if loss <= self._accepted_loss:
            return False
        self._accepted_loss = loss
        self.store.put(*ACCEPTED_LOSS, loss)
        for served in self._groups.values():
            self._notify_members(served)
        return True

    def accept_all_losses(self) -> bool:
        """Accept all losses so far for all groups. Return False if none was open."""
        bypassed = [served.group for served in self._groups.values() if served.group.bypassed]
        for name in bypassed:
            self.accept_loss_for(name)
        return self.accept_loss(self.store.last_loss) or bool(bypassed)

    def accept_loss_for(self, name: ConsumerGroup) -> bool:
        """Accept all losses so far for one group. Return False if none was open."""
        was_unknown, name.accepted_loss = self._is_unknown(name), max(name.accepted_loss, self.store.last_loss)
        if name.bypassed:  # a member ends its `unknown` when this number rises
            name.bypassed, name.accepted_loss = False, self._accepted_for(name) + 1e-6
        self._notify_members(self._groups[name.name])
        return was_unknown

    def _accepted_for(self, name: ConsumerGroup) -> float:
        return max(name.accepted_loss, self._accepted_loss)

    def _is_unknown(self, name: ConsumerGroup) -> bool:
        return name.bypassed or self._accepted_for(name) < self.store.last_loss

    def _warn_of_loss(self) -> None:
        if self._accepted_loss < self.store.last_loss:
            log.warning("consumer groups report `unknown`: %s", self._loss_reason)

    def _notify_members(self, served: _ActiveGroup) -> None:
        for member in served.members.values():
            member.needs_status = True
        self._touch(served)

    # Its turn.

    def _touch(self, served: _ActiveGroup) -> None:
        self._changed[served] = self._unwritten[served] = None
        self._scheduler.schedule_flush(self)

    def tick(self, now: float) -> None:
        for served in self._groups.values():
            if served.due is not None and served.due <= now:
                self._changed[served] = None

    def flush(self, now: float) -> float | None:
        self._check_pause(now)
        moved, self._changed = self._changed, {}
        for served in moved:
            self._serve(served, now)
        due = earliest(*(served.due for served in self._groups.values()))  # a group with members always has one
        return earliest(due, self._pauses.next_check(needed=due is not None))

    def _check_pause(self, now: float) -> None:
        if pause := self._pauses.check(now, self._clock.time()):
            log.warning("the hub was paused for %.0f s: it removes no group member for %.0f s", pause, RECONNECT_TIME)
            self._reconnects_until = now + RECONNECT_TIME
            for served in self._groups.values():
                served.group.dispatcher.defer_expiry(self._reconnects_until)

    def _serve(self, served: _ActiveGroup, now: float) -> None:
        name, members = served.group, served.members
        dealer, progress = name.dispatcher, name.progress
        for seat in (gone := dealer.expire(now)):
            log.warning("name %s has lost a member (%.10s): others get its events", name.name, seat.id)
            if seat in members:
                self._detach(members[seat])
        for member in members.values():
            _send_unsent(member)
        for seat, events in dealer.dispatch(now, self.store.now()).items():
            members[seat].unsent.extend(work_frames(members[seat].id, seat.last_report, events, self._frame_bytes))
            members[seat].idle = False
            _send_unsent(members[seat])
        lost, served.reported_lost = progress.lost > served.reported_lost, progress.lost
        for member in list(members.values()):
            member.needs_status |= lost or (member.idle and progress.waiting > 0)
            if member.needs_status and member.stored_ref and not member.unsent:
                self._send_status(member)
        if not served.reading and (wanted := progress.next_read(wants_more=dealer.wants_more)) is not None:
            served.reading = True
            self.store.read(wanted.track.topic, wanted.start, partial(self._on_read, served, wanted))
        self._unwritten[served] = None
        if gone or lost or dealer.dead_letters:
            self.store.schedule_commit()
        waits = any(member.unsent or (member.needs_status and member.stored_ref) for member in members.values())
        served.due = earliest(dealer.next_due(), now + SEND_RETRY_DELAY if waits else None)

    def _send_status(self, member: _ConnectedMember) -> None:
        name = member.active.group
        progress, accepted, unknown = name.progress, self._accepted_for(name), self._is_unknown(name)
        reasons = [f"{events} of {topic} ({why})" for topic, why, events in progress.losses]
        if not_copied := self._missing.lacks(name.patterns, "not_copied"):
            reasons.append("events at another hub are not copied from Redis to the hub that dispatches this group")
        if name.bypassed:
            reasons.append(NOT_DURABLE.format(name.name))
        why = "; ".join([*reasons, self._loss_reason] if accepted < self.store.last_loss else reasons)
        said = GroupStatus(
            member.id, member.stored_ref, self._store_id, self._rules.silence, progress.waiting, progress.lost, why,
            commit=member.commit, unsure=unknown or not_copied or member.lost_commit > _commit_at(accepted),
            accepted=accepted or None, skipped=member.skipped or None, removed=member.state.was_removed or None,
        )  # fmt: skip
        member.needs_status, member.idle = not member.connection.send([said.frame()]), not said.waiting
        member.state.was_removed &= member.needs_status
        if not member.needs_status and not _is_active(member) and member.stored_ref == member.state.last_report:
            self._detach(member)

    # For people.

    def rows(self) -> dict[str, dict[str, Any]]:
        return {name: self._row(served) for name, served in self._groups.items()}

    def _row(self, served: _ActiveGroup) -> dict[str, Any]:
        name, now = served.group, self.store.now()
        progress, topics = name.progress, self.store.topics
        ages = {
            topic: max(now - at, 0.0) for topic, at in name.dispatcher.oldest_unsettled().items() if topic in topics
        }
        shares = [age / most for topic, age in ages.items() if (most := topics[topic].policy.age)]
        members = [member.connection.label for member in served.members.values() if _is_active(member)]
        out = sum(len(seat.in_flight) for seat in name.dispatcher.members.values())
        return {
            "name": name.name,
            "patterns": name.patterns,
            "inOrder": name.dispatcher.in_order,
            "members": members[:MAX_LISTED_MEMBERS],
            "connected": len(members),
            "waiting": max(progress.waiting - out, 0),
            "out": out,
            "failed": progress.failed,
            "dead": name.dead_count,
            "lost": progress.lost,
            "losses": [loss._asdict() for loss in progress.losses],
            "unknown": self._is_unknown(name),
            "oldest": round(max(ages.values(), default=0.0), 3),
            "aged": round(max(shares, default=0.0), 3),
        }


def _commit_at(loss: float) -> int:
    """Return the commit number that divides the commits before a loss of the store from those after it."""
    return math.ceil(loss * 1e6)


def _consumes(name: ConsumerGroup, topic: str) -> bool:
    return topic != DEAD_LETTER_PREFIX + name.name and any(matches(pattern, topic) for pattern in name.patterns)


def _is_active(member: _ConnectedMember) -> bool:
    """False for one that has left, and waits for the answer to that."""
    return member.active.group.dispatcher.members.get(member.state.id) is member.state


def _send_unsent(member: _ConnectedMember) -> None:
    while member.unsent and member.connection.send([member.unsent[0]]):
        member.unsent.popleft()
    member.state.is_congested = bool(member.unsent)


def _readable_runs(runs: list[StoredRun]) -> list[EventRun]:
    return [EventRun(run.start, run.at, run.expires, run.frames) for run in runs if run.frames]


def _truncated_dead_letters(runs: list[StoredRun]) -> Iterator[int]:
    """The places of dead letters that had no room for their event."""
    for run in runs:
        for place, frame in enumerate(run.frames, run.start):
            if "cut" in (decode(frame).meta or {}).get("dead", ()):
                yield place
