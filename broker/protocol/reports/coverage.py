"""The coverage of broadcast topics: which of a hub's subscribers have each topic's newest event, and which lack it.

A subscriber's status is that of its receipt for the topic's *target*. On a quiet topic that is the newest event. On a
busy one, whose newest event nobody has reported yet, it is an event that is some seconds old. On a topic of files it is
the newest file.

Three *states* add what a status does not tell. A subscriber is *gone* if it is not missing but has lost its connection,
*stalled* if it is behind and receives nothing, and *shut down* if it has closed normally and so has no status.
One that keeps losing its connection, as in a crash loop, is *flapping*, and stays gone during its brief returns.

Only the subscribers for which something has changed are judged again, so a quiet fleet costs nothing. Times are Unix
seconds, because they outlast the process.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple

from broker.protocol.files import FileVersion, Newest
from broker.protocol.reports.departures import Visit
from broker.protocol.reports.message import SequenceReport
from broker.protocol.reports.positions import PositionTable
from broker.protocol.topics.trie import TopicTrie

__all__ = ["CLOSED", "MAX_TOPICS", "MISSING", "STALL_SECONDS", "Broadcast", "CoverageTable", "Listing", "Standing"]

MAX_TOPICS: Final = 50
"""The most broadcast topics whose coverage a hub tracks."""
MAX_CLOSED: Final = 10_000
"""The most subscribers that have closed normally whose standings are kept for their return."""
STALL_SECONDS: Final = 60.0
"""Seconds without progress after which a subscriber that is behind is stalled."""
INSTALL_SECONDS: Final = 1_800.0
"""Replaces `STALL_SECONDS` while a subscriber's installer runs."""
FLAP_LOSSES, FLAP_SECONDS = 3, 600.0
"""A subscriber flaps after this many lost connections within this time, and for as long again as they took."""
MISSING: Final = ("behind", "offline", "missed")
"""The statuses of a subscriber that is known to lack an event that it should have."""
CLOSED: Final = "closed"
"""In place of a status, for a subscription that is not counted: it ended normally, or another hub counts it."""


class Listing(NamedTuple):
    """Patterns of one subscriber, with the status that it has for an event which it has not reported."""

    name: str
    patterns: Sequence[str]
    status: str
    visit: Visit

    @property
    def is_connected(self) -> bool:
        return self.status not in ("offline", CLOSED)

    @property
    def is_shut_down(self) -> bool:
        """Whether the subscriber has closed normally, and has a key by which it is recognised when it returns."""
        return self.status == CLOSED and bool(self.visit.began) and not self.visit.is_keyless

    @property
    def heard(self) -> float:
        """When the hub last heard the subscriber. A connection is later than any time, whatever the clocks say."""
        return math.inf if self.is_connected else self.visit.heard


@dataclass(frozen=True, slots=True)
class Standing:
    """A subscriber's status on one topic.

    Attributes:
        event: The event for which the status is final, unless the subscriber still receives it.
        since: The time since which the subscriber has lacked an event without a break.
    """

    status: str
    event: str = ""
    since: float | None = None
    is_new: bool = False
    """Whether the subscriber is so new that it may have come after the event."""


class _Mark(NamedTuple):
    """An event, with its topic index, the time at which the hub noticed it, and the standing of those who have it."""

    events: Newest
    topic_index: int
    at: float
    received: Standing


@dataclass(slots=True)
class Broadcast:
    """The coverage of one topic. Subscribers are given by NodeId."""

    members: dict[str, Listing] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    statuses: dict[str, str] = field(default_factory=dict)
    steps: dict[str, str] = field(default_factory=dict)
    step_counts: Counter[str] = field(default_factory=Counter)
    missing: dict[str, float] = field(default_factory=dict)
    gone: dict[str, float] = field(default_factory=dict)
    shut_down: dict[str, float] = field(default_factory=dict)
    """Like ``missing`` and ``gone``, the time since which that holds for each subscriber."""
    advancing: dict[str, float] = field(default_factory=dict)
    """The subscribers that are behind and not stalled, each with the time of its last progress."""
    expires: float = math.inf
    """When the target's ttl ends."""
    target: _Mark | None = None
    is_deleted: bool = False
    """Whether the target is a file that the hub no longer has."""
    next_target: _Mark | None = None
    stale: set[str] = field(default_factory=set)
    """The NodeIds that must be judged again."""

    @property
    def states(self) -> dict[str, int]:
        """The number of subscribers in each state."""
        stalled = self.counts["behind"] - len(self.advancing)
        return {"gone": len(self.gone), "stalled": stalled, "shut_down": len(self.shut_down)}

    @property
    def file(self) -> FileVersion | None:
        """The version of the target, if that is a file."""
        return self.target.events.version if self.target else None

    def set_step(self, node_id: str, step: str | None) -> None:
        """Count a receiver by its step or, with None, stop counting it."""
        if before := self.steps.pop(node_id, None):
            self.step_counts[before] -= 1
        if step:
            self.steps[node_id] = step
            self.step_counts[step] += 1

    def set_deleted(self, *, is_deleted: bool) -> None:
        if is_deleted != self.is_deleted:
            self.is_deleted = is_deleted
            self.stale.update(self.steps)

    def review_reboots(self) -> None:
        """Have the receivers judged again whose step can change by time alone."""
        if self.step_counts["rebooting"]:
            self.stale.update(node_id for node_id, step in self.steps.items() if step == "rebooting")

    def note_progress(self, nodes: Iterable[str], now: float, patience: Callable[[str], float]) -> None:
        """Take note that these subscribers are catching up, and let those stall that have stopped."""
        self.advancing = {
            node_id: at
            for node_id, at in (self.advancing | dict.fromkeys(nodes, now)).items()
            if self.statuses.get(node_id) == "behind" and abs(now - at) < patience(node_id)
        }

    def set_standing(self, node_id: str, standing: Standing | None, flapped_at: float | None = None) -> None:
        """Count a member by its standing or, with None, stop counting a subscriber."""
        if before := self.statuses.pop(node_id, None):
            self.counts[before] -= 1
        self.gone.pop(node_id, None)
        since = self.missing.pop(node_id, None)
        if standing is None:
            return
        self.statuses[node_id] = standing.status
        self.counts[standing.status] += 1
        if standing.since:
            self.missing[node_id] = standing.since
            if since is None:
                self.advancing[node_id] = standing.since
        elif not self.members[node_id].is_connected:
            self.gone[node_id] = self.members[node_id].heard
        elif flapped_at is not None:
            self.gone[node_id] = flapped_at

    def observe(self, newest: Newest | None, topic_index: int, now: float, grace: float) -> None:
        """Take note of the topic's newest event, and advance the target if that is due.

        A topic is busy while its target is less than twice ``grace`` old. A new event then waits ``grace`` seconds.
        """
        if newest is None:
            self.target = self.next_target = None
            return
        before = self.target
        if self.next_target and not 0 <= now - self.next_target.at < grace:
            self.target, self.next_target = self.next_target, None
        if self.target is None or (self.target.events != newest and not self.next_target):
            mark = _Mark(newest, topic_index, now, _received(newest))
            if self.target and 0 <= now - self.target.at < 2 * grace:
                self.next_target = mark
            else:
                self.target = mark
        if self.target is not before:
            self.stale.update(self.members)


class CoverageTable:
    """The standing of each subscriber on each broadcast topic. Standings are saved, and follow a subscriber."""

    def __init__(self, positions: PositionTable) -> None:
        self._positions = positions
        self.topics: dict[str, Broadcast] = {}
        self._names = TopicTrie()
        self.listings: dict[str, list[Listing]] = {}
        """The subscribers that are counted or shut down, by NodeId. Of those that match a topic, the last applies."""
        self.heard: dict[str, float] = {}
        """When the hub last heard each of them, which a scrape needs for the whole fleet after an outage."""
        self.version = 0
        """A number that grows with each change of the listings."""
        self.offline: dict[str, Listing] = {}
        """The listing of each subscriber that has no connection, by NodeId."""
        self.patterns: dict[str, set[str]] = {}
        """The NodeIds of the counted subscribers, by pattern."""
        self.standings: dict[str, dict[str, Standing]] = {}
        self.closed: dict[str, None] = {}
        """The NodeIds that have standings and are not counted, oldest first."""
        self.changed: set[str] = set()
        """The NodeIds whose listings are out of date."""
        self.confirmed: dict[str, set[str]] = {}
        self.unconfirmed: dict[str, set[str]] = {}
        """With ``confirmed``, the NodeIds that have reported new events since the last update, by topic."""
        self.inherited: set[str] = set()
        """The topics on which adopted subscribers lack an event."""
        self._losses: dict[str, list[float]] = {}
        """The times at which each subscriber has last lost a connection, with the latest loss last."""
        self._just_lost: set[str] = set()
        self._flapping: set[str] = set()

    def on_lost(self, node_id: str, now: float) -> None:
        """Take note that a subscriber has crashed, or that its connection has failed."""
        self._losses[node_id] = [*self._losses.pop(node_id, ()), now][-FLAP_LOSSES:]
        self._just_lost.add(node_id)

    def update_flapping(self, known: Container[str], now: float) -> None:
        """Find the subscribers that flap, and forget the losses that are old or whose NodeId is not ``known``."""
        losses, recent, self._just_lost = self._losses, self._just_lost | self._flapping, set()
        old = takewhile(lambda one: not (0 <= now - losses[one][-1] < FLAP_SECONDS and one in known), losses)
        for one in [*old, *(one for one in recent | self.changed if one not in known)]:
            losses.pop(one, None)
        repeated = ((one, at[0], at[-1]) for one in recent if len(at := losses.get(one, [])) == FLAP_LOSSES)
        flapping = {one for one, first, last in repeated if 0 <= now - last < last - first <= FLAP_SECONDS}
        self.changed |= flapping ^ self._flapping
        self._flapping = flapping

    def patience(self, topic: str, node_id: str) -> float:
        """Return the seconds without progress after which a subscriber is stalled."""
        file = self._positions.file(node_id, topic)
        return INSTALL_SECONDS if file and file.is_installing and node_id not in self._flapping else STALL_SECONDS

    def set_listings(self, node_id: str, listings: list[Listing]) -> None:
        """Replace what a subscriber is counted for."""
        self.version += 1
        for pattern in _counted(self.listings.pop(node_id, ())):
            self.patterns[pattern].remove(node_id)
            if not self.patterns[pattern]:
                del self.patterns[pattern]
        for pattern in (counted := _counted(listings)):
            self.patterns.setdefault(pattern, set()).add(node_id)
        self.closed.pop(node_id, None)
        self.offline.pop(node_id, None)
        self.heard.pop(node_id, None)
        if counted or (listings and listings[-1].is_shut_down):
            self.listings[node_id], self.heard[node_id] = listings, listings[-1].heard
            if not listings[-1].is_connected:
                self.offline[node_id] = max(reversed(listings), key=lambda one: one.status == "offline")
        if not counted and node_id in self.standings:
            self.closed[node_id] = None
            if len(self.closed) > MAX_CLOSED:
                del self.closed[oldest := next(iter(self.closed))]
                self.standings.pop(oldest, None)
        for broadcast in self.topics.values():
            broadcast.shut_down.pop(node_id, None)
            if broadcast.members.pop(node_id, None):
                broadcast.stale.add(node_id)
        self._join(node_id, self._names)

    def _join(self, node_id: str, topics: TopicTrie) -> None:
        listings = self.listings.get(node_id, [])
        last = {topic: one for one in listings for pattern in one.patterns for topic in topics.topics_matching(pattern)}
        for topic, listing in last.items():
            if listing.status != CLOSED:
                self.topics[topic].members[node_id] = listing
                self.topics[topic].stale.add(node_id)
            elif listing.is_shut_down and listings[-1].is_shut_down:
                self.topics[topic].shut_down[node_id] = listing.heard

    def set_topics(self, topics: Iterable[str]) -> None:
        """Replace the set of broadcast topics."""
        before, added = self.topics, TopicTrie()
        self.topics, self._names = {topic: before.get(topic) or Broadcast() for topic in topics}, TopicTrie()
        for topic in self.topics:
            self._names.add(topic)
            if topic not in before:
                added.add(topic)
        for node_id in self.listings if self.topics.keys() - before.keys() else ():
            self._join(node_id, added)

    def on_report(self, node_id: str, row: SequenceReport, *, is_confirmed: bool) -> None:
        """Take note of a report. Its new events are confirmed if the subscriber's position has advanced."""
        if row.counts.stream_events or row.counts.gossip_events:
            (self.confirmed if is_confirmed else self.unconfirmed).setdefault(row.topic, set()).add(node_id)
        if (broadcast := self.topics.get(row.topic)) and broadcast.statuses.get(node_id) != "received":
            broadcast.stale.add(node_id)

    def has_received(self, node_id: str, topic: str, events: Newest) -> bool:
        """Return whether a subscriber's standing says that it has a topic's newest file or event."""
        return self.standings.get(node_id, {}).get(topic) == _received(events)

    def _step(self, node_id: str, topic: str, events: Newest, status: str, now: float) -> str | None:
        """Return a subscriber's step, if it receives files and the events are one."""
        if events.sha256 and (state := self._positions.file_state(node_id, topic)):
            is_deleted = self.topics[topic].is_deleted
            return state.describe(events._send, None, now, is_received=status == "received", is_deleted=is_deleted).step
        return None

    def release(self, node_id: str) -> dict[str, Standing]:
        """Stop counting a subscriber, and return its standings."""
        standings = self.standings.pop(node_id, {})
        self.set_listings(node_id, [])
        return standings

    def adopt(self, node_id: str, standings: Mapping[str, Standing]) -> None:
        """Add the standings that a subscriber had at another hub, in an earlier run, or under another NodeId."""
        self.changed.add(node_id)
        for topic, standing in standings.items():
            own, broadcast = self.standings.setdefault(node_id, {}), self.topics.get(topic)
            if not (broadcast and broadcast.target and own.get(topic) == broadcast.target.received):
                own[topic] = standing
            if standing.since is not None:
                self.inherited.add(topic)

    def judge(self, topic: str, is_omitted: Callable[[str, int], bool], now: float) -> list[str]:
        """Bring the coverage of a topic up to date, and return the NodeIds whose standing has changed.

        ``is_omitted`` returns whether a NodeId was not told of the event at a topic index, because it came later.
        """
        broadcast, changed = self.topics[topic], list[str]()
        stale, broadcast.stale = broadcast.stale, set()
        if not stale or (target := broadcast.target) is None:
            return changed
        key = topic, target.events.author, target.events.epoch
        has_steps = bool(target.events.sha256 or broadcast.steps)
        for node_id in stale:
            if (listing := broadcast.members.get(node_id)) is None:
                broadcast.set_standing(node_id, None)
                broadcast.set_step(node_id, None)
                continue
            standings = self.standings.setdefault(node_id, {})
            position, before = self._positions.get(node_id, key), standings.get(topic)
            outcome = position.outcome(target.events.first, target.events.last) if position else None
            if not position and is_omitted(node_id, target.topic_index):
                outcome = "late"
            if outcome is None and before and before.event and self._positions.file(node_id, topic):
                before = Standing(before.status, since=before.since)  # a file receipt is never final
            if outcome == "received":
                standing = target.received
            elif listing.visit.began > broadcast.expires and _was_shut_down(before, self.listings[node_id], target):
                standing = Standing("late", target.received.event)
            else:
                standing = _standing(before, outcome, listing, target)
            broadcast.set_standing(node_id, standing, self._losses[node_id][-1] if node_id in self._flapping else None)
            if has_steps:
                broadcast.set_step(node_id, self._step(node_id, topic, target.events, standing.status, now))
            if standing is not before:
                standings[topic] = standing
                changed.append(node_id)
                if len(standings) > 2 * MAX_TOPICS:
                    self.standings[node_id] = {name: one for name, one in standings.items() if name in self.topics}
        return changed


def _received(events: Newest) -> Standing:
    return Standing("received", f"{events.author[:8]} {events.epoch} {events.last}")


def _counted(listings: Iterable[Listing]) -> set[str]:
    return {pattern for one in listings if one.status != CLOSED for pattern in one.patterns}


def _was_shut_down(before: Standing | None, listings: list[Listing], target: _Mark) -> bool:
    """Return whether a subscriber that has returned after the target was never expected to get it."""
    was_judged = before is not None and (before.since or before.event == target.received.event)
    return not was_judged and all(one.status in (CLOSED, "behind") for one in listings[-2:])


def _standing(before: Standing | None, outcome: str | None, listing: Listing, target: _Mark) -> Standing:
    """Return the standing of a subscriber that has not reported the target as received to this run of the hub."""
    if before and before.event == target.received.event:
        return before
    may_be_late = before is None or before.is_new
    status = "missed" if outcome == "late" and not may_be_late else outcome or listing.status
    since = (before and before.since) or max(target.at, listing.visit.began)
    is_new = may_be_late and status not in ("offline", "missed")
    standing = Standing(status, target.received.event if outcome else "", since if status in MISSING else None, is_new)
    return before if before and before == standing else standing
