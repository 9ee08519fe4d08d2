"""Owns the one rule that says who a broadcast waits for, for events and for files.

A NodeId becomes a *member* of a pattern when one of its connections follows it. It stays one while it is away, however
the connection ends. It *leaves* only if its program stops following on purpose and then goes on running for
`LEAVE_GRACE`, or if an administrator forgets it. Until that is decided, the pattern is *ending*.

Two kinds of reader are only *looks*, which receipts list if they have the event and never wait for:

- A program that has fetched one file and goes on running, or sends the next. If it just exits, as from cron, it is a
  member.
- An observer and, once it has gone, a program with an administrator's key and no name.

Looks are kept apart from the members that are away. So a look never excuses a device that has the same key, and never
evicts one. They are not saved.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple, Protocol

from broker.hub.access.admission import Admission
from broker.hub.reports.roster import Subscriber
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.resends import has_left
from broker.protocol.liveness import Liveness
from broker.protocol.reports.coverage import CLOSED, Listing
from broker.protocol.reports.departures import (
    FORGOTTEN,
    MAX_DEPARTURES,
    MAX_PATTERNS,
    NO_VISIT,
    Departure,
    Departures,
    Visit,
    is_unnamed,
    widen,
)
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import CRASHED, KEYLESS, OBSERVER, REPORTS
from broker.protocol.topics.patterns import MAX_PATTERNS_PER_PEER, SubscribeOptions, SubscriptionTable
from broker.runtime.clock import Clock

__all__ = ["Leave", "Members", "connection_status"]

LEAVE_GRACE: Final = 10.0
"""Seconds for which a program must go on running to leave a pattern. One that shuts down stops following first."""
SAVED_ENDINGS: Final = 32
"""How many of a connection's latest ending patterns are saved, in case the hub is killed while the spoke shuts down."""
MAX_LOOKS: Final = 50_000
"""The most pairs of NodeId and pattern that are remembered as looks."""
STALL: Final = 5.0
"""Seconds without a call of `Members.note_running` that show that the hub has stood still."""


class Leave(NamedTuple):
    """A program's leaving of a pattern. After a single download, ``receiver`` names its path."""

    node_id: str
    pattern: str
    name: str
    receiver: str = ""


class _Ending(NamedTuple):
    at: float
    visit: Visit
    was_following: bool = True
    """False if the program has stopped following on an earlier connection."""
    has_files: bool = False
    receiver: str = ""


class _Owner(Protocol):
    def file_receipt(self, node_id: str, topic: str) -> FileReceipt | None: ...
    def is_following(self, peer: int, pattern: str) -> bool: ...
    def has_published(self, peer: int, topic: str) -> bool: ...
    def lacks_file(self, session: Session, topic: str) -> bool: ...
    def on_member_changed(self, node_id: str) -> None: ...
    def close_file(self, node_id: str, topic: str) -> None: ...
    def on_evicted(self, count: int) -> None: ...


def connection_status(session: Session) -> str:
    """Return the status of a connected member for an event that it has not reported."""
    if session.liveness is Liveness.ABSENT:
        return "offline"
    return "behind" if REPORTS in session.registration.capabilities else "unreported"


class Members:
    """The members and the looks of every pattern at this hub.

    Args:
        owner: Knows what each receiver of files has, and is told of changes.
        capacity: The most pairs of NodeId and pattern to remember for members that are away.
    """

    def __init__(
        self,
        sessions: Sessions,
        subscriptions: SubscriptionTable,
        admission: Admission,
        clock: Clock,
        owner: _Owner,
        capacity: int,
    ) -> None:
        self._sessions = sessions
        self._subscriptions = subscriptions
        self._admission = admission
        self._clock = clock
        self._owner = owner
        self.file_receivers = SubscriptionTable()
        """The topics whose files each connection receives. It follows them between its subscriptions too."""
        self._held = SubscriptionTable()
        """The patterns from which each connection has unsubscribed only because it has failed, or is shutting down."""
        self.away = Departures(capacity, on_changed=owner.on_member_changed)
        self._tables = subscriptions, self.file_receivers, self._held
        self._looks = Departures(min(capacity, MAX_LOOKS))
        self._endings: dict[int, dict[str, _Ending]] = {}
        """By connection and pattern, oldest first."""
        self._ending_patterns = SubscriptionTable()
        self._succeeded: set[int] = set()
        """The absent connections whose subscriber has a successor, which coverage counts instead."""
        self._ran_at = clock.monotonic()
        self._stall = (0.0, 0.0)
        """The times between which the hub last stood still."""

    # Who follows.

    @staticmethod
    def is_listed(session: Session) -> bool:
        """Return whether receipts wait for a connection."""
        return not (session.is_hub or OBSERVER in session.registration.capabilities)

    def is_ignored(self, session: Session) -> bool:
        """Return whether a connection is neither a member nor a look: a hub, or a page such as the console."""
        return session.is_hub or not (self.is_listed(session) or REPORTS in session.registration.capabilities)

    def patterns(self, session: Session) -> list[str]:
        return list(dict.fromkeys(pattern for table in self._tables for pattern in table.patterns(session.peer)))

    def follows(self, session: Session, topic: str, *, as_receiver: bool) -> bool:
        """Return whether receipts wait for a connection's events of a topic, or for its files."""
        table = self.file_receivers if as_receiver else self._subscriptions
        return self.is_listed(session) and table.matches(session.peer, topic)

    def _has_pattern(self, peer: int, pattern: str) -> bool:
        return any(table.is_subscribed(peer, pattern) for table in self._tables)

    def _stays(self, session: Session, pattern: str) -> bool:
        """Return whether a connection is still a member when it has ended."""
        if not self.is_listed(session):
            return False
        node_id = session.node_id
        if not (self._admission.policy.is_admin(node_id) and is_unnamed(node_id, session.name)):
            return True
        receipt = self._owner.file_receipt(node_id, pattern)
        return receipt is not None and receipt.is_device

    def _waited_endings(self, session: Session) -> dict[str, _Ending]:
        """Return the ending patterns for which receipts still wait."""
        endings = self._endings.get(session.peer, {}).items()
        return {pattern: one for pattern, one in endings if self._is_waited(session, pattern, one)}

    def _is_waited(self, session: Session, pattern: str, ending: _Ending) -> bool:
        return ending.was_following and not ending.receiver and self._stays(session, pattern)

    def connected(self, topic: str, only: Iterable[str] | None) -> Iterable[Session]:
        """Return the connections that follow a topic, of all NodeIds or of ``only`` these."""
        tables = self._tables
        if only is None:
            return filter(None, map(self._sessions.get, {peer: None for one in tables for peer in one.match(topic)}))
        return [one for one in self._sessions.of_nodes(only) if any(table.matches(one.peer, topic) for table in tables)]

    def absent(self, topic: str, only: Iterable[str] | None) -> tuple[dict[str, Departure], dict[str, Departure]]:
        """Return the members of a topic that are away or ending, and the looks that have ended, each by NodeId."""
        members = self.away.of_topic(topic, only)
        looks = self._looks.of_topic(topic, only)
        looks.pop(FORGOTTEN, None)
        for peer in self._ending_patterns.match(topic):
            session = self._sessions[peer]
            if only is None or session.node_id in only:
                for pattern in self._ending_patterns.patterns_matching(peer, topic):
                    ending = self._endings[peer][pattern]
                    if ending.was_following:
                        found = members if self._is_waited(session, pattern, ending) else looks
                        found[session.node_id] = Departure(session.name, ending.at, ending.visit)
        return members, looks

    def has_followed(self, session: Session, topic: str) -> bool:
        """Return whether a connection's NodeId was a member of a topic before the connection's own subscription."""
        # After a crash the previous connection lingers until it times out.
        peers = self._sessions.by_node[session.node_id]
        return (
            any(peer != session.peer and self._subscriptions.matches(peer, topic) for peer in peers)
            or any(table.matches(peer, topic) for table in (self._ending_patterns, self._held) for peer in peers)
            or self.away.includes(session.node_id, topic)
        )

    # Joining and leaving.

    def on_receiver(self, session: Session, topic: str) -> None:
        """Note that a connection receives a topic's files."""
        self._hold(self.file_receivers, session, topic)

    def _hold(self, table: SubscriptionTable, session: Session, pattern: str) -> None:
        """Keep a connection following a pattern without a subscription."""
        if table.is_subscribed(session.peer, pattern):
            return
        table.add(session.peer, pattern, SubscribeOptions())
        self._drop_ending(session.peer, pattern)
        if table.count(session.peer) > MAX_PATTERNS:
            table.remove(session.peer, table.patterns(session.peer)[0])
            self._owner.on_evicted(1)
        self._owner.on_member_changed(session.node_id)

    def on_unsubscribe(self, session: Session, patterns: Iterable[str], *, stays: bool) -> None:
        if self.is_ignored(session):
            return
        ending = _Ending(self._clock.monotonic(), self._visit(session, has_ended=True))
        for pattern in patterns:
            if self.file_receivers.is_subscribed(session.peer, pattern):
                continue
            if stays:
                self._hold(self._held, session, pattern)
            else:
                self._held.remove(session.peer, pattern)
                self._add_ending(session, pattern, ending)

    def on_stopped(self, session: Session, pattern: str, receiver: str) -> None:
        """Note that a program has stopped receiving files, or has unsubscribed on an earlier connection."""
        has_files = self.file_receivers.remove(session.peer, pattern)
        if has_files or pattern not in self._endings.get(session.peer, ()):
            visit = self._visit(session, has_ended=True)
            self._add_ending(session, pattern, _Ending(self._clock.monotonic(), visit, has_files, has_files, receiver))
        if has_files and self._subscriptions.matches(session.peer, pattern):
            self._check_receivers(session.node_id, pattern)

    def _add_ending(self, session: Session, pattern: str, ending: _Ending) -> None:
        self._drop_ending(session.peer, pattern)
        if self._ending_patterns.count(session.peer) >= MAX_PATTERNS_PER_PEER:  # it leaves the oldest without waiting
            self._finish_ending(session, next(iter(self._endings[session.peer])))
            self._owner.on_evicted(1)
        self._endings.setdefault(session.peer, {})[pattern] = ending
        self._ending_patterns.add(session.peer, pattern, SubscribeOptions())
        self._owner.on_member_changed(session.node_id)

    def _drop_ending(self, peer: int, pattern: str) -> None:
        if self._ending_patterns.remove(peer, pattern):
            del self._endings[peer][pattern]
            if not self._endings[peer]:
                del self._endings[peer]

    @property
    def has_endings(self) -> bool:
        return bool(self._endings)

    def finish_endings(self, now: float) -> list[Leave]:
        """Let the programs leave that have gone on running. Return the leaves that other hubs must know of."""
        leaves = []
        for peer, endings in list(self._endings.items()):
            session = self._sessions[peer]
            if session.liveness is not Liveness.RESPONSIVE:  # a device may lose its network as it shuts down
                continue
            while endings and next(iter(endings.values())).at + LEAVE_GRACE <= now:
                leave = self._finish_ending(session, next(iter(endings)))
                if leave and self._has_lasting_key(session):
                    leaves.append(leave)
        return leaves

    def _finish_ending(self, session: Session, pattern: str) -> Leave | None:
        ending = self._endings[session.peer][pattern]
        self._drop_ending(session.peer, pattern)
        self._owner.on_member_changed(session.node_id)
        if self._has_pattern(session.peer, pattern):
            return None
        is_member = self._stays(session, pattern)
        if ending.was_following and (ending.receiver or not is_member):
            self._add_look(session, [pattern], ending.at)
        leave = Leave(session.node_id, pattern, session.name, ending.receiver)
        if is_member:
            self.leave(leave)
        self._check_receivers(session.node_id, pattern)
        return leave if is_member else None

    def leave(self, leave: Leave) -> None:
        """End a membership from earlier connections. A single download ends none that another program has begun."""
        node_id, pattern, name, receiver = leave
        if (departure := self.away.get(node_id, pattern)) is None:
            return
        receipt = self._owner.file_receipt(node_id, pattern)
        if not receiver or (departure.name == name and receipt is not None and receipt.receiver == receiver):
            self.away.remove(node_id, pattern)
            self._check_receivers(node_id, pattern)

    def _check_receivers(self, node_id: str, topic: str) -> None:
        """Tell the owner if a NodeId has no receiver of a topic's files left, not even one that is away."""
        if (receipt := self._owner.file_receipt(node_id, topic)) is None:
            return
        peers = self._sessions.by_node.get(node_id, ())
        is_receiving = any(self.file_receivers.is_subscribed(peer, topic) for peer in peers)
        if not (is_receiving or (receipt.is_device and self.away.get(node_id, topic))):
            self._owner.close_file(node_id, topic)

    def _add_look(self, session: Session, patterns: Iterable[str], at: float) -> None:
        self._owner.on_evicted(self._looks.add(session.node_id, session.name, patterns, at))

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Remember all that a connection has followed and has not left."""
        now = self._clock.monotonic()
        crashed = reason == CRASHED
        visit = self._visit(session, has_ended=has_left(code, reason) and not crashed)
        if crashed:  # it must be later than the visit of the unsubscribes
            visit = replace(visit, heard=self._clock.time())
        since = session.absent_since if session.liveness is Liveness.ABSENT else now
        endings = self._endings.pop(session.peer, {})
        self._ending_patterns.remove_peer(session.peer)
        ended = {pattern: one for pattern, one in endings.items() if one.was_following}
        # A crash unsubscribes first.
        visits = {pattern: visit if crashed else one.visit for pattern, one in ended.items()}
        following = dict.fromkeys(self.patterns(session), visit)
        visits |= following
        self._held.remove_peer(session.peer)
        file_topics = {*self.file_receivers.remove_peer(session.peer), *(key for key in ended if ended[key].has_files)}
        is_succeeded = session.peer in self._succeeded
        self._succeeded.discard(session.peer)
        if self.is_ignored(session):
            return
        for pattern, last_visit in visits.items():
            is_fetch = pattern in ended and ended[pattern].receiver and pattern not in following
            if not self._stays(session, pattern) or (is_fetch and self._owner.has_published(session.peer, pattern)):
                self._add_look(session, [pattern], since)
                self._check_receivers(session.node_id, pattern)
                continue
            # A receiver that goes without its file has failed.
            has_failed = pattern in file_topics and not is_succeeded and self._owner.lacks_file(session, pattern)
            last_visit = replace(visit, is_expected=True) if has_failed else last_visit
            self._owner.on_evicted(self.away.add(session.node_id, session.name, [pattern], since, last_visit))
        if visits:
            self._owner.on_member_changed(session.node_id)

    def forget(self, node_id: str, pattern: str | None) -> int:
        """End a NodeId's memberships, or one of them, unless it follows them now. Return their number."""
        patterns = dict.fromkeys(self.away.patterns(node_id))
        for peer in self._sessions.by_node.get(node_id, ()):
            patterns |= dict.fromkeys(self._endings.get(peer, ()))
            patterns |= dict.fromkeys(self.file_receivers.patterns(peer) + self._held.patterns(peer))
        if pattern is None:
            self._looks.forget(node_id)
        return sum(self._forget_pattern(node_id, one) for one in patterns if pattern in (None, one))

    def _forget_pattern(self, node_id: str, pattern: str) -> bool:
        peers = self._sessions.by_node.get(node_id, ())
        if any(self._owner.is_following(peer, pattern) for peer in peers):
            return False
        for peer in peers:
            self._drop_ending(peer, pattern)
            self.file_receivers.remove(peer, pattern)  # its receiver has failed
            self._held.remove(peer, pattern)
        self.away.remove(node_id, pattern)
        self._owner.on_member_changed(node_id)
        self._owner.close_file(node_id, pattern)
        return True

    # Coverage.

    def listings(self, node_id: str) -> list[Listing]:
        """Return a NodeId's patterns for coverage, in the order in which the hub has last heard of them."""
        sessions = list(filter(self.is_listed, self._sessions.by_node.get(node_id, {}).values()))
        ending = {pattern for session in sessions for pattern in self._waited_endings(session)}
        found = [
            Listing(one.name, left, "offline" if one.visit.is_expected else CLOSED, one.visit)
            for one, patterns in self.away.of_node(node_id).items()
            if (left := [pattern for pattern in patterns if pattern not in ending])
        ]
        for session in sessions:
            if patterns := self.patterns(session):
                status = connection_status(session)
                visit = self._visit(session)
                is_closed = status == "offline" and not visit.is_expected
                found.append(Listing(session.name, patterns, CLOSED if is_closed else status, visit))
        return sorted(found, key=lambda one: one.heard)

    def stop_counting(self, node_id: str) -> None:
        """Leave an offline member's coverage to its successor. Receipts still list it."""
        self.away.clear_visits(node_id)
        sessions = self._sessions.by_node.get(node_id, {})
        self._succeeded.update(peer for peer, one in sessions.items() if one.liveness is Liveness.ABSENT)
        self._owner.on_member_changed(node_id)

    def on_liveness_changed(self, session: Session) -> None:
        self._succeeded.discard(session.peer)

    def _has_lasting_key(self, session: Session) -> bool:
        """Return whether a NodeId will be the same after a restart. A client without reports does not tell."""
        capabilities = session.registration.capabilities
        if REPORTS in capabilities:
            return KEYLESS not in capabilities
        return session.node_id in self._admission.policy.allow

    def _visit(self, session: Session, *, has_ended: bool = False) -> Visit:
        """Return a connection's visit. That of a client without reports has no beginning, and is never expected."""
        is_keyless = not self._has_lasting_key(session)
        if session.peer in self._succeeded:
            return replace(NO_VISIT, is_keyless=is_keyless)
        now = self._clock.monotonic()
        unix_now = self._clock.time()
        is_expected = not has_ended and REPORTS in session.registration.capabilities
        heard = now - session.silent_for(now)
        stopped, resumed = self.note_running(now)
        if is_expected and session.connected_at <= stopped < heard < resumed + STALL:
            heard = stopped  # what a hub reads after a pause may be old, and the spoke at another hub by now
        began = unix_now - (now - session.connected_at) if REPORTS in session.registration.capabilities else 0.0
        return Visit(unix_now - (now - heard), began, is_expected, is_keyless)

    def note_running(self, now: float) -> tuple[float, float]:
        """Note that the hub runs, and return the times between which it last stood still."""
        if now > self._ran_at + STALL:
            self._stall = self._ran_at, now
        self._ran_at = now
        return self._stall

    # Saving.

    def restore(self, subscribers: Iterable[Subscriber], unix_now: float) -> None:
        """Add saved members, which are away."""
        now = self._clock.monotonic()
        for one in subscribers:
            age = 0.0 if one.offline_since is None else max(unix_now - one.offline_since, 0.0)
            self._owner.on_evicted(self.away.add(one.node_id, one.name, one.patterns, now - age, one.visit))
            self._owner.on_member_changed(one.node_id)

    def export(self, unix_now: float, only: tuple[str, ...] | None) -> tuple[tuple[Subscriber, ...], bool]:
        """Return the members to save, or ``only`` these, and whether all their patterns have had room."""
        skew = unix_now - self._clock.monotonic()
        saved = [
            Subscriber(node_id, one.name, tuple(patterns), one.at + skew, one.visit)
            for node_id in (self.away if only is None else only)
            for one, patterns in self.away.of_node(node_id).items()
        ]
        room = MAX_DEPARTURES
        is_whole = True
        for session in self._sessions.of_nodes(only):
            saved += self._export_endings(session, skew)
            if patterns := [one for one in self.patterns(session) if self._stays(session, one)]:
                kept = tuple(patterns[: min(room, MAX_PATTERNS)])
                room -= len(kept)
                visit = self._visit(session)
                saved.append(Subscriber(session.node_id, session.name, kept, None, visit))
                if others := {widen(pattern) for pattern in patterns[len(kept) :]}:
                    is_whole = False
                    unknown = replace(NO_VISIT, is_keyless=visit.is_keyless)
                    saved.append(Subscriber(FORGOTTEN, FORGOTTEN, tuple(others), None, unknown))
        return tuple(saved), is_whole

    def _export_endings(self, session: Session, skew: float) -> Iterator[Subscriber]:
        for pattern, one in islice(reversed(self._endings.get(session.peer, {}).items()), SAVED_ENDINGS):
            if self._is_waited(session, pattern, one):
                yield Subscriber(session.node_id, session.name, (pattern,), one.at + skew, one.visit)
