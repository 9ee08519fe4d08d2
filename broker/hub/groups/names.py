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

from broker.runtime.clock import Clock
from broker.config import HubConfig
from broker.errors import TopicError
from broker.hub.groups.author import Author
from broker.hub.groups.index import GroupIndex
from broker.hub.part import Agenda, Part, earliest
from broker.hub.store import Run
from broker.hub.store.kept import KeptTopic, Listener
from broker.hub.topics.topics import Topics
from broker.protocol.codec import decode
from broker.protocol.groups.dealing import Rules, Seat
from broker.protocol.groups.durability import hides_events, rules_for
from broker.protocol.groups.messages import REJOIN, Join, Report, Standing, dead_letter, describe_skipped, work_frames
from broker.protocol.groups.name import KIND, Name, restore
from broker.protocol.groups.progress import Stored, Wanted
from broker.protocol.pauses import PauseDetector
from broker.protocol.reconnect import RECONNECT_TIME
from broker.protocol.topics.keeping import keeps_some
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import DEAD

__all__ = ["ACCEPTED_LOSS", "KIND", "STORE", "Names", "Peer"]

log = logging.getLogger("broker.hub")

STORE: Final = KIND, ""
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
SHOWN_MEMBERS: Final = 20
SEND_AGAIN: Final = 0.02
"""Seconds after which a connection that was full is tried again."""


class Peer(Protocol):
    """A connection with members, here or at another hub. Hashable."""

    @property
    def node_id(self) -> str: ...
    @property
    def label(self) -> str: ...
    def send(self, frames: list[bytes]) -> bool: ...


@dataclass(slots=True, eq=False)
class _Served:
    """A name, and what of it is this life's alone."""

    name: Name
    members: dict[Seat, _Member] = field(default_factory=dict)
    due: float | None = None
    reading: bool = False
    told: int = 0
    """Lost events that its members have heard of."""


@dataclass(slots=True, eq=False)
class _Member:
    peer: Peer
    id: str
    of: _Served
    seat: Seat
    unsent: deque[bytes] = field(default_factory=deque)
    """One deal at most: it is dealt nothing while this waits."""
    lost_commit: int = 0
    """The commit that the member was last told of, if the store lacks it."""
    skipped: int = 0
    """Stored events that the group left out when this member created it."""
    stored: int = 0
    commit: int = 0
    owed: bool = False
    """It is to hear how the name stands."""
    idle: bool = False
    """For all that it knows, nothing waits."""


class Names(Part, Listener):
    """It deals between `start` and `stop`."""

    def __init__(
        self, config: HubConfig, topics: Topics, author: Author, agenda: Agenda, clock: Clock, chance: Random
    ) -> None:
        self.kept, self._covered, self._given_up = topics.kept, topics.covered, topics.given_up
        self._author, self._agenda, self._clock, self._chance = author, agenda, clock, chance
        self._missing, self._reconnects_until = topics.missing, clock.monotonic() + RECONNECT_TIME
        self._rules = Rules(*(getattr(config.names, rule) for rule in Rules._fields))
        self._most, self._frame_bytes = config.names.most, config.limits.max_frame_bytes
        self._loss_reason = LOST_STORE if self.kept.lasting else UNUSED_STORE
        self._memory_advice = 'store.engine is "memory"' if config.store.engine == "memory" else "give it --data"
        self._store, self._commit, self._writing = "", 0, 0
        self._leapt = range(0)
        """Each start leaps to the time, so that the numbers of commits that the store has lost are not given again."""
        kind, key = ACCEPTED_LOSS
        self._accepted: float = self.kept.records(kind).get(key, 0.0)
        self._all: dict[str, _Served] = {}
        self._index = GroupIndex()
        self._pauses = PauseDetector()
        self._peers: dict[Peer, dict[str, _Member]] = {}
        self._moved: dict[_Served, None] = {}
        self._unwritten: dict[_Served, None] = {}
        self._reported: dict[_Member, None] = {}
        self._committing: dict[_Member, int] | None = None
        """The reports that the commit under way answers."""
        self.kept.listen(self)

    @property
    def lacks_gossip(self) -> bool:
        """Whether some hub of the cluster cannot connect to this one, because one of them has gossip disabled."""
        return self._missing.has_hub("no_gossip")

    def __len__(self) -> int:
        return len(self._all)

    def start(self) -> None:
        records, now = self.kept.records(KIND), self._clock.monotonic()
        self._store, last = records.get("", ("", 0))
        self._commit = max(last, int(self.kept.now() * 1e6))
        self._leapt = range(last + 1, self._commit)
        for name, members in restore(records, self._rules, now, self.kept.now()):
            self._add(name)
            self._check_durability(name)
            for topic in filter(partial(_follows, name), self._given_up):
                name.progress.grow(name.track(topic), self._given_up[topic])
            for topic in [topic for topic in name.progress.tracks if topic not in self.kept.topics]:
                name.ended(topic)
            lost = name.progress.lost
            self.catch_up(name)
            self.kept.retention.count_unacknowledged(name.name, name.progress.lost - lost)
            if not self._store or last < _commit_at(self.kept.loss):
                name.from_backup(self._chance.getrandbits(40))
            name.dealer.expect(members, now, self._reconnects_until)
        if self._all:
            self._name_store()
        self._given_up.clear()
        self._warn_of_loss()

    def _check_durability(self, name: Name) -> None:
        """Make a restored group's verdict `unknown` if the present retention rules hide events from it."""
        rules = self.kept.rules
        old, name.durable = rules if name.durable is None else name.durable, rules_for(rules, name.patterns)
        name.bypassed |= any(hides_events(old, rules, pattern) for pattern in name.patterns)
        name.bypassed |= any(_follows(name, topic) for topic in self._given_up)
        if name.bypassed:
            log.warning("consumer group %s reports `unknown`: %s", name.name, NOT_DURABLE.format(name.name))

    def _name_store(self) -> None:
        self._store = self._store or self._chance.randbytes(8).hex()
        self._commit = max(self._commit + 1, _commit_at(self.kept.loss))
        self.kept.put(*STORE, [self._store, self._commit])

    def _lacks(self, commit: int) -> bool:
        return commit in self._leapt or commit > self._commit

    def stop(self) -> None:
        """It forgets all, and writes nothing."""
        for served in list(self._all.values()):
            self._remove(served)

    # Members.

    def join(self, peer: Peer, join: Join) -> None:
        """It may subscribe to these patterns. Joining again is harmless."""
        id = f"{peer.node_id} {join.member}"
        if (before := self._peers.get(peer, {}).get(join.member)) is not None:
            self._away(before)
        try:
            if len(self._peers.get(peer, ())) >= MAX_MEMBERS:
                raise TopicError(f"a connection has {MAX_MEMBERS} members of names at most", code="LIMIT")
            self._check_patterns(join)
            skipped = 0 if join.name in self._all else self._create_for(join)
            served = self._all[join.name]
            if id not in served.name.dealer.seats and len(served.name.dealer.seats) >= MAX_MEMBERS:
                raise TopicError(f"name {join.name} has {MAX_MEMBERS} members, which is the most", code="LIMIT")
        except TopicError as error:
            peer.send([Standing(join.member, code=error.code, why=str(error)).frame()])
            return
        was_removed = bool(join.store) and id not in served.name.dealer.seats
        seat = served.name.dealer.join(id, join.at_once, self._clock.monotonic())
        seat.was_removed |= was_removed
        if seat in served.members:  # on a connection whose end has not been noticed
            self._detach(served.members[seat])
        served.members[seat] = self._peers.setdefault(peer, {})[join.member] = _Member(peer, join.member, served, seat)
        served.members[seat].lost_commit = join.commit if self._lacks(join.commit) else 0
        served.members[seat].skipped = skipped
        self._touch(served)

    def handled(self, peer: Peer, report: Report) -> None:
        member = self._peers.get(peer, {}).get(report.member)
        if member is None or not _seated(member):
            if member is None and not report.more:
                peer.send([Standing(report.member, code=REJOIN).frame()])
            return
        member.of.name.dealer.report(member.seat, report, self._clock.monotonic())
        self._reported[member] = None
        self.kept.soon()
        self._touch(member.of)

    def left(self, peer: Peer) -> None:
        """Its connection has ended, or it has to join anew. Who means to stay away has said so before."""
        for member in list(self._peers.get(peer, {}).values()):
            self._away(member)

    def _check_patterns(self, join: Join) -> None:
        for pattern in join.topics:
            if not keeps_some(self.kept.rules, pattern):
                raise TopicError(f"a name needs kept topics, and topics.keep leaves out {pattern}", code="NOT_KEPT")
        name = self.get(join.name)
        if name is not None and (name.patterns, name.dealer.in_order) != (sorted(set(join.topics)), join.in_order):
            raise TopicError(
                f"name {join.name} was made with other patterns or another in_order (`broker ls TICKET names`): "
                f"take another name, or `broker name TICKET {join.name} --forget`, "
                f"which drops its {name.progress.waiting} unacknowledged events",
                code="NAME_TAKEN",
            )

    def _create_for(self, join: Join) -> int:
        """Create the group for its first member. Return how many stored events it skips for lack of a ``since``."""
        if join.store and join.store == self._store and not self._lacks(join.commit):
            raise TopicError(f"name {join.name} was forgotten while this member was away", code="NAME_FORGOTTEN")
        if len(self._all) >= self._most:
            raise TopicError(f"the hub has {self._most} names, which is names.most", code="LIMIT")
        self._name_store()
        if not self.kept.lasting:
            log.warning("name %s is in memory and ends with this hub: %s", join.name, self._memory_advice)
        name = self.create(join.name, join.topics, in_order=join.in_order)
        since = "start" if join.store else join.since  # who comes from another store has missed all of this one
        topics = self.topics_of(name)
        for topic in topics:
            name.progress.skip(name.track(topic.name), self.start_index(topic, since))
        if (letters := self.kept.topics.get(DEAD + name.name)) is not None:  # those of a name that was forgotten
            name.progress.skip(name.track(letters.name), letters.next)
        self.catch_up(name)
        if skipped := 0 if since else sum(topic.next - topic.first for topic in topics):
            log.warning("%s", describe_skipped(name.name, skipped))
        return skipped

    def _away(self, member: _Member) -> None:
        self._detach(member)
        member.of.name.dealer.away(member.seat, self._clock.monotonic())
        self._touch(member.of)

    def _detach(self, member: _Member) -> None:
        del member.of.members[member.seat], self._peers[member.peer][member.id]
        if not self._peers[member.peer]:
            del self._peers[member.peer]
        self._reported.pop(member, None)
        (self._committing or {}).pop(member, None)

    # Names and their topics.

    def get(self, name: str) -> Name | None:
        return served.name if (served := self._all.get(name)) else None

    def create(self, name: str, patterns: Sequence[str], *, in_order: bool) -> Name:
        """Add a group without progress. The caller sets where it starts in each topic, then calls `catch_up`."""
        group = Name(name, patterns, self._rules, self._chance.getrandbits(40), in_order=in_order)
        group.durable = rules_for(self.kept.rules, patterns)
        self._add(group)
        return group

    def delete(self, name: Name) -> None:
        """Remove a group, from the store too."""
        self._bury(name)
        self._remove(self._all[name.name])
        for key in name.records():
            self.kept.put(KIND, key, None)

    def count_members(self, name: Name) -> int:
        return sum(map(_seated, self._all[name.name].members.values()))

    def schedule(self, name: Name) -> None:
        """Store and dispatch what has changed in a group's progress."""
        self._touch(self._all[name.name])

    def _add(self, name: Name) -> None:
        self._all[name.name] = _Served(name, told=name.progress.lost)
        self._index.add(name.name, name.patterns)
        for pattern in (*name.patterns, DEAD + name.name):
            self.kept.want(pattern)

    def _remove(self, served: _Served) -> None:
        for member in list(served.members.values()):
            self._detach(member)
        for pattern in (*served.name.patterns, DEAD + served.name.name):
            self.kept.unwant(pattern)
        del self._all[served.name.name]
        self._index.remove(served.name.name, served.name.patterns)
        self._moved.pop(served, None)
        self._unwritten.pop(served, None)

    def topics_of(self, name: Name) -> list[KeptTopic]:
        return [one.kept for one in self._covered(name.patterns) if one.kept and _follows(name, one.topic)]

    def start_index(self, topic: KeptTopic, since: str | None) -> int:
        if since == "last" and not 0 < topic.expires <= self.kept.now():
            return max(topic.first, topic.next - 1)
        return topic.first if since == "start" else topic.next

    def catch_up(self, name: Name) -> None:
        """Bring a group up to date with what its topics have stored and removed."""
        for topic in self.topics_of(name):
            name.progress.grow(name.track(topic.name), topic.stored)
        for topic in map(self.kept.topics.__getitem__, name.progress.tracks):
            name.removed(topic.name, topic.first, topic.why)
        self.schedule(name)

    def _following(self, topic: str) -> list[_Served]:
        return [self._all[group] for group in self._index.matching(topic) if topic != DEAD + group]

    def _tracking(self, topic: str) -> list[_Served]:
        """A name does not follow its own dead letters, but may have been given some back."""
        among = self._following(topic)
        if topic.startswith(DEAD) and (owner := self._all.get(topic.removeprefix(DEAD))) is not None:
            among.append(owner)
        return [served for served in among if topic in served.name.progress.tracks]

    # The store.

    def stored(self, topic: str, runs: list[Run]) -> None:
        for served in self._following(topic) if self._all else ():
            name = served.name
            name.progress.grow(name.track(topic), runs[-1].end, _whole(runs), attended=bool(served.members))
            self._touch(served)

    def removed(self, topic: str) -> None:
        for served in self._tracking(topic):
            lost = served.name.progress.lost
            served.name.removed(topic, self.kept.topics[topic].first, self.kept.topics[topic].why)
            self.kept.retention.count_unacknowledged(served.name.name, served.name.progress.lost - lost)
            self._touch(served)

    def ended(self, topic: str) -> None:
        for served in self._following(topic):  # what was not stored yet is acknowledged too
            served.name.progress.grow(served.name.track(topic), self.kept.topics[topic].next)
        for served in self._tracking(topic):
            served.name.ended(topic)
            self._touch(served)

    def doubted(self) -> None:
        self._warn_of_loss()
        for served in self._all.values():
            self._notify_members(served)

    def writing(self) -> None:
        changed = False
        while self._unwritten:
            served, _ = self._unwritten.popitem()
            self._bury(served.name)
            for key, value in served.name.changes(self._clock.monotonic(), self.kept.now()):
                self.kept.put(KIND, key, value)
                changed = True
        if changed:
            self._name_store()
        self._writing = self._commit
        if self._reported:
            if self._committing is None:
                self._committing = {}
                self.kept.when_stored(self._committed)
            self._committing |= {member: member.seat.heard for member in self._reported}
            self._reported.clear()

    def _bury(self, name: Name) -> None:
        """In the commit that settles them."""
        dead, name.dealer.dead = name.dealer.dead, []
        for one in dead:
            self._author.publish(DEAD + name.name, partial(dead_letter, name.name, *one, most=self._frame_bytes))
        if dead:
            name.dead += len(dead)
            log.warning("name %s has given up %d more events, the last for %r", name.name, len(dead), dead[-1].why)

    def _committed(self) -> None:
        answered, self._committing = self._committing or {}, None
        for member, ref in answered.items():
            member.stored, member.commit, member.owed = ref, self._writing, True
            self._touch(member.of)

    def _took(self, served: _Served, wanted: Wanted, runs: list[Run]) -> None:
        name, served.reading = served.name, False
        if self._all.get(name.name) is not served:
            return
        if wanted.track.topic == DEAD + name.name and name.progress.tracks.get(wanted.track.topic) is wanted.track:
            for place in _cut_letters(runs):
                name.progress.lose(wanted.track, place, place + 1, "size")
        name.progress.took(wanted, _whole(runs), runs[-1].end if runs else wanted.end, attended=bool(served.members))
        self._touch(served)

    # Losses of the store. A group's verdict is `unknown` from when one is found until an operator accepts it.

    def accept_loss(self, loss: float) -> bool:
        """Accept the losses up to this one for all groups, future ones included. Return False if none was open."""
        if loss <= self._accepted:
            return False
        self._accepted = loss
        self.kept.put(*ACCEPTED_LOSS, loss)
        for served in self._all.values():
            self._notify_members(served)
        return True

    def accept_all_losses(self) -> bool:
        """Accept all losses so far for all groups. Return False if none was open."""
        bypassed = [served.name for served in self._all.values() if served.name.bypassed]
        for name in bypassed:
            self.accept_loss_for(name)
        return self.accept_loss(self.kept.loss) or bool(bypassed)

    def accept_loss_for(self, name: Name) -> bool:
        """Accept all losses so far for one group. Return False if none was open."""
        was_unknown, name.accepted = self._is_unknown(name), max(name.accepted, self.kept.loss)
        if name.bypassed:  # a member ends its `unknown` when this number rises
            name.bypassed, name.accepted = False, self._accepted_for(name) + 1e-6
        self._notify_members(self._all[name.name])
        return was_unknown

    def _accepted_for(self, name: Name) -> float:
        return max(name.accepted, self._accepted)

    def _is_unknown(self, name: Name) -> bool:
        return name.bypassed or self._accepted_for(name) < self.kept.loss

    def _warn_of_loss(self) -> None:
        if self._accepted < self.kept.loss:
            log.warning("consumer groups report `unknown`: %s", self._loss_reason)

    def _notify_members(self, served: _Served) -> None:
        for member in served.members.values():
            member.owed = True
        self._touch(served)

    # Its turn.

    def _touch(self, served: _Served) -> None:
        self._moved[served] = self._unwritten[served] = None
        self._agenda.touch(self)

    def tick(self, now: float) -> None:
        for served in self._all.values():
            if served.due is not None and served.due <= now:
                self._moved[served] = None

    def settle(self, now: float) -> float | None:
        self._check_pause(now)
        moved, self._moved = self._moved, {}
        for served in moved:
            self._serve(served, now)
        due = earliest(*(served.due for served in self._all.values()))  # a group with members always has one
        return earliest(due, self._pauses.next_check(needed=due is not None))

    def _check_pause(self, now: float) -> None:
        if pause := self._pauses.check(now, self._clock.time()):
            log.warning("the hub was paused for %.0f s: it removes no group member for %.0f s", pause, RECONNECT_TIME)
            self._reconnects_until = now + RECONNECT_TIME
            for served in self._all.values():
                served.name.dealer.defer_expiry(self._reconnects_until)

    def _serve(self, served: _Served, now: float) -> None:
        name, members = served.name, served.members
        dealer, progress = name.dealer, name.progress
        for seat in (gone := dealer.expire(now)):
            log.warning("name %s has lost a member (%.10s): others get its events", name.name, seat.id)
            if seat in members:
                self._detach(members[seat])
        for member in members.values():
            _flush(member)
        for seat, events in dealer.deal(now, self.kept.now()).items():
            members[seat].unsent.extend(work_frames(members[seat].id, seat.heard, events, self._frame_bytes))
            members[seat].idle = False
            _flush(members[seat])
        lost, served.told = progress.lost > served.told, progress.lost
        for member in list(members.values()):
            member.owed |= lost or (member.idle and progress.waiting > 0)
            if member.owed and member.stored and not member.unsent:
                self._answer(member)
        if not served.reading and (wanted := progress.wanted(hungry=dealer.hungry)) is not None:
            served.reading = True
            self.kept.read(wanted.track.topic, wanted.place, partial(self._took, served, wanted))
        self._unwritten[served] = None
        if gone or lost or dealer.dead:
            self.kept.soon()
        waits = any(member.unsent or (member.owed and member.stored) for member in members.values())
        served.due = earliest(dealer.next_due(), now + SEND_AGAIN if waits else None)

    def _answer(self, member: _Member) -> None:
        name = member.of.name
        progress, accepted, unknown = name.progress, self._accepted_for(name), self._is_unknown(name)
        reasons = [f"{events} of {topic} ({why})" for topic, why, events in progress.losses]
        if not_copied := self._missing.lacks(name.patterns, "not_copied"):
            reasons.append("events at another hub are not copied from Redis to the hub that dispatches this group")
        if name.bypassed:
            reasons.append(NOT_DURABLE.format(name.name))
        why = "; ".join([*reasons, self._loss_reason] if accepted < self.kept.loss else reasons)
        said = Standing(
            member.id, member.stored, self._store, self._rules.silence, progress.waiting, progress.lost, why,
            commit=member.commit, unsure=unknown or not_copied or member.lost_commit > _commit_at(accepted),
            accepted=accepted or None, skipped=member.skipped or None, removed=member.seat.was_removed or None,
        )  # fmt: skip
        member.owed, member.idle = not member.peer.send([said.frame()]), not said.waiting
        member.seat.was_removed &= member.owed
        if not member.owed and not _seated(member) and member.stored == member.seat.heard:
            self._detach(member)

    # For people.

    def rows(self) -> dict[str, dict[str, Any]]:
        return {name: self._row(served) for name, served in self._all.items()}

    def _row(self, served: _Served) -> dict[str, Any]:
        name, now = served.name, self.kept.now()
        progress, topics = name.progress, self.kept.topics
        ages = {topic: max(now - at, 0.0) for topic, at in name.dealer.oldest().items() if topic in topics}
        shares = [age / most for topic, age in ages.items() if (most := topics[topic].keep.age)]
        members = [member.peer.label for member in served.members.values() if _seated(member)]
        out = sum(len(seat.out) for seat in name.dealer.seats.values())
        return {
            "name": name.name,
            "patterns": name.patterns,
            "inOrder": name.dealer.in_order,
            "members": members[:SHOWN_MEMBERS],
            "connected": len(members),
            "waiting": max(progress.waiting - out, 0),
            "out": out,
            "failed": progress.failed,
            "dead": name.dead,
            "lost": progress.lost,
            "losses": [loss._asdict() for loss in progress.losses],
            "unknown": self._is_unknown(name),
            "oldest": round(max(ages.values(), default=0.0), 3),
            "aged": round(max(shares, default=0.0), 3),
        }


def _commit_at(loss: float) -> int:
    """Return the commit number that divides the commits before a loss of the store from those after it."""
    return math.ceil(loss * 1e6)


def _follows(name: Name, topic: str) -> bool:
    return topic != DEAD + name.name and any(matches(pattern, topic) for pattern in name.patterns)


def _seated(member: _Member) -> bool:
    """False for one that has left, and waits for the answer to that."""
    return member.of.name.dealer.seats.get(member.seat.id) is member.seat


def _flush(member: _Member) -> None:
    while member.unsent and member.peer.send([member.unsent[0]]):
        member.unsent.popleft()
    member.seat.full = bool(member.unsent)


def _whole(runs: list[Run]) -> list[Stored]:
    return [Stored(run.place, run.at, run.expires, run.frames) for run in runs if run.frames]


def _cut_letters(runs: list[Run]) -> Iterator[int]:
    """The places of dead letters that had no room for their event."""
    for run in runs:
        for place, frame in enumerate(run.frames, run.place):
            if "cut" in (decode(frame).meta or {}).get("dead", ()):
                yield place
