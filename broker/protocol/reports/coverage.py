"""The coverage of broadcast topics: which of a hub's subscribers have each topic's newest event, and which lack it.

`CoverageTable.judge` compares each subscriber with the topic's *target*. On a quiet topic that is the newest event. On
a busy one, whose newest event nobody has reported yet, it is an event that is some seconds old. On a topic of files it
is the newest file. Four terms describe a subscriber:

- A `Listing` is the input: what it subscribes to, and whether it is connected.
- Its *status* is the result, as in its receipt for the target: ``received``, ``behind`` and so on.
- A `Standing` is the saved form of a status, with the history that the next judgement needs.
- A *state* adds what a status does not tell. A subscriber is *gone* if it is not missing but has lost its connection,
  *stalled* if it is behind and neither receives anything nor has postponed a file, and *shut down* if it has closed
  normally and so has no status.

One that keeps losing its connection, as in a crash loop, is *flapping*. It stays gone during its returns, because it
would otherwise look healthy at most scrapes.

Only the subscribers for which something has changed are judged again, so a quiet fleet costs nothing. Times are Unix
seconds, because they outlast the process.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, get_args

from broker.protocol.access.policy import MAX_ADMITTED
from broker.protocol.files import Newest
from broker.protocol.reports.departures import Visit
from broker.protocol.reports.message import HandlerFailure, SequenceKey, SequenceReport
from broker.protocol.reports.positions import Outcome, PositionTable, Reading, ReportedPosition
from broker.protocol.topics.trie import TopicTrie

__all__ = ["CLOSED", "MAX_TOPICS", "MISSING", "STALL_SECONDS", "Broadcast", "CoverageTable", "Listing", "Standing"]

MAX_TOPICS: Final = 50
"""The most broadcast topics whose coverage a hub tracks."""
MAX_CLOSED: Final = MAX_ADMITTED
"""The most subscribers that have closed normally whose standings are kept for their return."""
STALL_SECONDS: Final = 60.0
"""Seconds without progress after which a subscriber that is behind is stalled."""
INSTALL_SECONDS: Final = 1_800.0
"""Replaces `STALL_SECONDS` while a subscriber's installer runs."""
FLAP_LOSSES: Final = 3
"""The number of lost connections after which a subscriber flaps, for as long again as they took."""
FLAP_SECONDS: Final = 600.0
"""The most seconds from the first of those losses to the last."""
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


class _Target(NamedTuple):
    """An event, with its topic index, the time at which the hub noticed it, and the standing of those who have it."""

    events: Newest
    topic_index: int
    at: float
    received: Standing


@dataclass(slots=True)
class Broadcast:
    """The coverage of one topic. Subscribers are given by NodeId."""

    members: dict[str, Listing] = field(default_factory=dict)
    """The counted subscribers, each with its listing that applies to this topic."""
    counts: Counter[str] = field(default_factory=Counter)
    """The number of members with each status."""
    statuses: dict[str, str] = field(default_factory=dict)
    steps: dict[str, str] = field(default_factory=dict)
    """How far each receiver is, if the target is a file. Otherwise only those whose handler has failed have a step."""
    records: dict[str, str] = field(default_factory=dict)
    """For each key that several programs have, the record in the `PositionTable` of the one that counts."""
    step_counts: Counter[str] = field(default_factory=Counter)
    _failed: set[str] = field(default_factory=set)
    _postponed: set[str] = field(default_factory=set)
    missing: dict[str, float] = field(default_factory=dict)
    """The time since which each missing member has lacked an event."""
    gone: dict[str, float] = field(default_factory=dict)
    """The time at which each member that is gone was last heard or, if it flaps, last lost."""
    shut_down: dict[str, float] = field(default_factory=dict)
    """The time at which each subscriber that has shut down was last heard."""
    advancing: dict[str, float] = field(default_factory=dict)
    """The subscribers that are behind and not stalled, each with the time of its last progress."""
    expires: float = math.inf
    """When the target's ttl ends."""
    target: _Target | None = None
    is_deleted: bool = False
    """Whether the target is a file that the hub no longer has."""
    next_target: _Target | None = None
    """On a busy topic, the event that becomes the target once the subscribers have had time to report it."""
    stale: set[str] = field(default_factory=set)
    """The NodeIds that must be judged again."""

    @property
    def states(self) -> dict[str, int]:
        """The number of subscribers in each state."""
        stalled = self.counts["behind"] - len(self.advancing)
        return {"gone": len(self.gone), "stalled": stalled, "shut_down": len(self.shut_down)}

    @property
    def has_file(self) -> bool:
        """Whether the target is a file. After a restart, only its receivers show that of a deleted one."""
        events = self.target and self.target.events
        return bool(events and (events.sha256 or (events.is_deleted and self.steps)))

    @property
    def failed(self) -> list[str]:
        """The missing members whose download, installer or handler has failed. Forgotten ones are left out."""
        return [one for one in self._failed if one in self.missing and one in self.members]

    @property
    def postponed(self) -> list[str]:
        """The connected members whose installer has postponed the target, even if the hub has deleted that since."""
        return [one for one in self._postponed if self.statuses[one] == "behind"]

    def set_step(self, node_id: str, step: str | None, *, has_postponed: bool = False) -> None:
        """Count a receiver by its step or, with None, stop counting it."""
        if before := self.steps.pop(node_id, None):
            self.step_counts[before] -= 1
        self._failed.discard(node_id)
        self._postponed.discard(node_id)
        if step:
            self.steps[node_id] = step
            self.step_counts[step] += 1
        if step == "failed":
            self._failed.add(node_id)
        if has_postponed:
            self._postponed.add(node_id)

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
        was_missing = self.missing.pop(node_id, None) is not None
        if standing is None:
            return
        self.statuses[node_id] = standing.status
        self.counts[standing.status] += 1
        if standing.since:
            self.missing[node_id] = standing.since
            if not was_missing:  # a further event is no progress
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
            self.target = self.next_target
            self.next_target = None
        if self.target is None or (self.target.events != newest and not self.next_target):
            target = _Target(newest, topic_index, now, _received(newest))
            is_busy = self.target and 0 <= now - self.target.at < 2 * grace
            if is_busy:
                self.next_target = target
            else:
                self.target = target
        if self.target is not before:
            self.stale.update(self.members)


class CoverageTable:
    """The standing of each subscriber on each broadcast topic. Standings are saved, and follow a subscriber.

    Args:
        worst: Returns the reading that counts for some events, if several programs with one key follow their topic.
    """

    def __init__(
        self,
        positions: PositionTable,
        worst: Callable[[str, SequenceKey, int, int], Reading | None] = lambda *_: None,
    ) -> None:
        self._positions = positions
        self._worst = worst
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
        """By NodeId, and then by topic."""
        self.closed: dict[str, None] = {}
        """The NodeIds that have standings and are not counted, oldest first."""
        self.changed: set[str] = set()
        """The NodeIds whose listings are out of date."""
        self.confirmed: dict[str, set[str]] = {}
        self.unconfirmed: dict[str, set[str]] = {}
        """With ``confirmed``, the NodeIds that have reported new events since the last update, by topic."""
        self.inherited: set[str] = set()
        """The topics on which adopted subscribers lack an event."""
        self.failing: dict[str, set[str]] = {}
        """By topic, the subscribers that have just reported a failure, or a reboot that may become one."""
        self._losses: dict[str, list[float]] = {}
        """The times at which each subscriber has last lost a connection, with the latest loss last."""
        self._just_lost: set[str] = set()
        """The NodeIds that have lost a connection since the last `update_flapping`."""
        self._flapping: set[str] = set()

    def on_lost(self, node_id: str, now: float) -> None:
        """Take note that a subscriber has crashed, or that its connection has failed."""
        self._losses[node_id] = [*self._losses.pop(node_id, ()), now][-FLAP_LOSSES:]
        self._just_lost.add(node_id)

    def update_flapping(self, known: Container[str], now: float) -> None:
        """Find the subscribers that flap, and forget the losses that are old or whose NodeId is not ``known``."""
        # Nobody else can start or stop flapping, and after an outage the whole fleet has a loss.
        candidates = self._just_lost | self._flapping
        self._just_lost = set()
        self._forget_oldest_losses(known, now)
        for node_id in candidates | self.changed:
            if node_id not in known:
                self._losses.pop(node_id, None)
        flapping = {node_id for node_id in candidates if _is_flapping(self._losses.get(node_id, ()), now)}
        started_or_stopped = flapping ^ self._flapping
        self.changed |= started_or_stopped
        self._flapping = flapping

    def _forget_oldest_losses(self, known: Container[str], now: float) -> None:
        """Forget the losses before the first that is recent and belongs to a ``known`` NodeId."""
        outdated = []
        for node_id, times in self._losses.items():
            is_recent = 0 <= now - times[-1] < FLAP_SECONDS
            if is_recent and node_id in known:
                break
            outdated.append(node_id)
        for node_id in outdated:
            del self._losses[node_id]

    def patience(self, topic: str, node_id: str) -> float:
        """Return the seconds without progress after which a subscriber is stalled."""
        record = self.topics[topic].records.get(node_id, node_id)
        file = self._positions.file_state(record, topic)
        return INSTALL_SECONDS if file and file.is_installing and node_id not in self._flapping else STALL_SECONDS

    def waiting_by_choice(self, topic: str) -> set[str]:
        """Return the subscribers that do not stall, because they have postponed a file. A crash loop is no choice."""
        return set(self.topics[topic].postponed) - self._flapping

    def set_listings(self, node_id: str, listings: list[Listing]) -> None:
        """Replace what a subscriber is counted for."""
        self.version += 1
        self._remove_listings(node_id)
        counted = _counted(listings)
        for pattern in counted:
            self.patterns.setdefault(pattern, set()).add(node_id)
        is_shut_down = bool(listings) and listings[-1].is_shut_down
        if counted or is_shut_down:
            latest = listings[-1]
            self.listings[node_id] = listings
            self.heard[node_id] = latest.heard
            if not latest.is_connected:
                lost = (one for one in reversed(listings) if one.status == "offline")
                self.offline[node_id] = next(lost, latest)
        if not counted and node_id in self.standings:
            self._keep_for_return(node_id)
        self._join(node_id, self._names)

    def _remove_listings(self, node_id: str) -> None:
        """Remove a subscriber's listings, and all that is derived from them. Its standings stay."""
        for pattern in _counted(self.listings.pop(node_id, ())):
            self.patterns[pattern].remove(node_id)
            if not self.patterns[pattern]:
                del self.patterns[pattern]
        self.closed.pop(node_id, None)
        self.offline.pop(node_id, None)
        self.heard.pop(node_id, None)
        for broadcast in self.topics.values():
            broadcast.shut_down.pop(node_id, None)
            if broadcast.members.pop(node_id, None):
                broadcast.stale.add(node_id)

    def _keep_for_return(self, node_id: str) -> None:
        """Keep the standings of a subscriber that is no longer counted, in place of the oldest if there is no room."""
        self.closed[node_id] = None
        if len(self.closed) > MAX_CLOSED:
            oldest = next(iter(self.closed))
            del self.closed[oldest]
            self.standings.pop(oldest, None)

    def _join(self, node_id: str, topics: TopicTrie) -> None:
        """Add a subscriber to the coverage of those ``topics`` that its listings match."""
        listings = self.listings.get(node_id, [])
        last_matching: dict[str, Listing] = {}
        for listing in listings:
            for pattern in listing.patterns:
                last_matching |= dict.fromkeys(topics.topics_matching(pattern), listing)
        for topic, listing in last_matching.items():
            if listing.status != CLOSED:
                self.topics[topic].members[node_id] = listing
                self.topics[topic].stale.add(node_id)
            elif listing.is_shut_down and listings[-1].is_shut_down:
                self.topics[topic].shut_down[node_id] = listing.heard

    def set_topics(self, topics: Iterable[str]) -> None:
        """Replace the set of broadcast topics."""
        before = self.topics
        self.topics = {topic: before.get(topic) or Broadcast() for topic in topics}
        self._names = TopicTrie()
        added = TopicTrie()
        for topic in self.topics:
            self._names.add(topic)
            if topic not in before:
                added.add(topic)
        if self.topics.keys() - before.keys():
            for node_id in self.listings:
                self._join(node_id, added)

    def on_report(self, node_id: str, row: SequenceReport, *, is_confirmed: bool) -> None:
        """Take note of a report. Its new events are confirmed if the subscriber's position has advanced."""
        if row.counts.stream_events or row.counts.gossip_events:
            reporters = self.confirmed if is_confirmed else self.unconfirmed
            reporters.setdefault(row.topic, set()).add(node_id)
        broadcast = self.topics.get(row.topic)
        if broadcast and (broadcast.statuses.get(node_id) != "received" or node_id in broadcast.records):
            broadcast.stale.add(node_id)

    def has_received(self, node_id: str, topic: str, events: Newest) -> bool:
        """Return whether a subscriber's standing says that it has a topic's newest file or event."""
        standing = self.standings.get(node_id, {}).get(topic)
        return standing is not None and standing.status == "received" and standing == _received(events)

    def was_late(self, node_id: str, topic: str, events: Newest) -> bool:
        """Return whether a subscriber's standing says that it came after a topic's newest event."""
        standing = self.standings.get(node_id, {}).get(topic)
        return standing is not None and (standing.status, standing.event) == ("late", _received(events).event)

    def withdraw(self, node_id: str, failure: HandlerFailure) -> None:
        """Correct a standing that has an event on which the subscriber has failed since."""
        if self.has_received(node_id, failure.topic, Newest(failure.author, failure.epoch, failure.last, failure.last)):
            self.standings[node_id][failure.topic] = Standing("missed")

    def lacks(self, node_id: str, topic: str, events: Newest) -> bool:
        """Return whether a counted subscriber may lack some events, on a topic that is not tracked."""
        key = topic, events.author, events.epoch
        if (worst := self._worst(node_id, key, events.first, events.last)) is not None:
            return worst.status in MISSING
        if (outcome := self._positions.outcome(node_id, key, events.first, events.last)) is not None:
            return outcome == "missed"
        standing = self.standings.get(node_id, {}).get(topic)
        is_final = standing is not None and standing.event == _received(events).event and not standing.since
        return not is_final and self.listings[node_id][-1].status != "unreported"

    def is_end_of_file(self, topic: str, event: Newest) -> bool:
        """Return whether some receiver's receipt names an event as the last one of a file."""
        return self._positions.is_end_of_file((topic, event.author, event.epoch), event.last)

    def _judge_step(self, node_id: str, topic: str, events: Newest, status: str, now: float) -> None:
        """Bring a subscriber's step up to date. It has one if it receives a file, or its handler has failed."""
        broadcast = self.topics[topic]
        record = broadcast.records.get(node_id, node_id)
        state = self._positions.file_state(record, topic)
        if state is None or not _may_be_file(events):
            key = topic, events.author, events.epoch
            has_failed = status == "missed" and self._positions.has_failed(record, key, events.first, events.last)
            broadcast.set_step(node_id, "failed" if has_failed else None)
            return
        describe = partial(state.describe, events._send, None, now, is_received=status == "received")
        own_step = describe(is_deleted=False).step
        step = describe(is_deleted=True).step if broadcast.is_deleted else own_step
        # A purge is how an operator withdraws a file before the devices' window. That is no outage of the fleet.
        broadcast.set_step(node_id, step, has_postponed=own_step == "postponed")

    def release(self, node_id: str) -> dict[str, Standing]:
        """Stop counting a subscriber, and return its standings."""
        standings = self.standings.pop(node_id, {})
        self.set_listings(node_id, [])
        return standings

    def adopt(self, node_id: str, standings: Mapping[str, Standing]) -> None:
        """Add the standings that a subscriber had at another hub, in an earlier run, or under another NodeId."""
        self.changed.add(node_id)
        for topic, standing in standings.items():
            own = self.standings.setdefault(node_id, {})
            broadcast = self.topics.get(topic)
            has_target = broadcast and broadcast.target and own.get(topic) == broadcast.target.received
            if not has_target:
                own[topic] = standing
            if standing.since is not None:
                self.inherited.add(topic)

    def judge(self, topic: str, is_omitted: Callable[[str, int], bool], now: float) -> list[str]:
        """Bring the coverage of a topic up to date, and return the NodeIds whose standing has changed.

        ``is_omitted`` returns whether a NodeId was not told of the event at a topic index, because it came later.
        """
        broadcast = self.topics[topic]
        target = broadcast.target
        stale = broadcast.stale
        broadcast.stale = set()
        if not stale or target is None:
            return []
        changed = []
        key = topic, target.events.author, target.events.epoch
        first, last = target.events.first, target.events.last
        has_steps = _may_be_file(target.events) or bool(broadcast.steps)
        for node_id in stale:
            listing = broadcast.members.get(node_id)
            broadcast.records.pop(node_id, None)
            if listing is None:
                broadcast.set_standing(node_id, None)
                broadcast.set_step(node_id, None)
                continue
            standings = self.standings.setdefault(node_id, {})
            before = standings.get(topic)
            position = self._positions.get(node_id, key)
            outcome: str | None = position.outcome(first, last) if position else None
            if (worst := self._worst(node_id, key, first, last)) is not None:
                broadcast.records[node_id] = worst.record
                outcome = worst.status if worst.status in get_args(Outcome) else None
                status = listing.status if outcome else worst.status
                listing = broadcast.members[node_id] = listing._replace(name=worst.name, status=status)
                position = self._positions.get(worst.record, key)
            if not position and is_omitted(node_id, target.topic_index):
                outcome = "late"
            may_lack = outcome not in ("received", "late")
            if may_lack and before and before.event and self._is_open(node_id, topic, position):
                before = Standing(before.status, since=before.since)
            if outcome == "received":
                standing = target.received
            elif listing.visit.began > broadcast.expires and _was_shut_down(before, self.listings[node_id], target):
                standing = Standing("late", target.received.event)  # it was shut down until the event had expired
            else:
                standing = _standing(before, outcome, listing, target)
            flapped_at = self._losses[node_id][-1] if node_id in self._flapping else None
            broadcast.set_standing(node_id, standing, flapped_at)
            if has_steps or outcome == "missed":
                self._judge_step(node_id, topic, target.events, standing.status, now)
            if standing is not before:
                standings[topic] = standing
                changed.append(node_id)
                if len(standings) > 2 * MAX_TOPICS:  # most are of topics that are no longer broadcasts
                    self.standings[node_id] = {name: one for name, one in standings.items() if name in self.topics}
        return changed

    def _is_open(self, node_id: str, topic: str, position: ReportedPosition | None) -> bool:
        """Return whether a status is never final: a receipt can be withdrawn, and another program can lack an event."""
        has_failure = position is not None and position.failure is not None
        return has_failure or node_id in self.topics[topic].records or self._positions.file(node_id, topic) is not None


def _is_flapping(losses: Sequence[float], now: float) -> bool:
    """Return whether a subscriber flaps, given the times of its latest lost connections."""
    if len(losses) < FLAP_LOSSES:
        return False
    duration = losses[-1] - losses[0]
    since_last = now - losses[-1]
    return duration <= FLAP_SECONDS and 0 <= since_last < duration


def _may_be_file(events: Newest) -> bool:
    """Return whether events have a file's hash, or are deleted, so that a restarted hub cannot know it."""
    return bool(events.sha256) or events.is_deleted


def _received(events: Newest) -> Standing:
    """Return the standing of a subscriber that has these events."""
    return Standing("received", f"{events.author[:8]} {events.epoch} {events.last}")


def _counted(listings: Iterable[Listing]) -> set[str]:
    """Return the patterns for which a subscriber is counted."""
    return {pattern for one in listings if one.status != CLOSED for pattern in one.patterns}


def _was_shut_down(before: Standing | None, listings: list[Listing], target: _Target) -> bool:
    """Return whether a subscriber that has returned after the target was never expected to get it."""
    was_judged = before is not None and (before.since or before.event == target.received.event)
    return not was_judged and all(one.status in (CLOSED, "behind") for one in listings[-2:])


def _standing(before: Standing | None, outcome: str | None, listing: Listing, target: _Target) -> Standing:
    """Return the standing of a subscriber that has not reported the target as received to this run of the hub."""
    if before and before.event == target.received.event:
        return before  # it is final
    status = outcome or listing.status
    may_be_late = before is None or before.is_new
    if outcome == "late" and not may_be_late:
        status = "missed"  # it was a subscriber before, and has returned without the event
    since = None
    if status in MISSING:
        # A further event does not reset the time for which the subscriber has been missing.
        since = before.since if before and before.since else max(target.at, listing.visit.began)
    final_for = target.received.event if outcome else ""
    is_new = may_be_late and status not in ("offline", "missed")
    standing = Standing(status, final_for, since, is_new)
    if before and before == standing:
        return before  # `judge` detects a change by identity
    return standing
