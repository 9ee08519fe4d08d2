"""The hub's dispatcher for one consumer group: it assigns events to members, and retries or dead-letters failed ones.

Rules:
1. Events with the same key form a *key queue*, which is at one member at a time, in order. A failed event blocks its
   own queue and no other. An event without a key is a queue by itself. With ``in_order`` all events form one queue,
   which the oldest member gets.
2. A member gets ``concurrency`` queues, plus as many events as it asks to prefetch. It keeps them while it reports.
3. When a member is lost, the first event of each of its ``concurrency`` oldest queues fails; the others had not
   started. These events are *suspects*: one of them may have crashed the member. A member holds one suspect at a time.
   From its third attempt on, and for its last, a suspect is *isolated*: its member holds nothing else.
4. After its last attempt, or if a member rejects it, an event becomes a dead letter, and is settled. A lost member uses
   up an event's last attempt only if it held no other event. A postponed event waits like a failed one, and uses none.
5. A restarted hub dispatches nothing until its previous members have reported what they hold, or their grace is over.
   While one may still be reconnecting, the keys that it may hold stay reserved: see `Dispatcher.expect`.
6. After a pause of the hub, no member is lost until all have had time to reconnect: see `Dispatcher.defer_expiry`.
7. A silent member keeps what it holds, and gets nothing more.
8. While a member has a free slot and nothing to do, one with more queues than slots gets nothing, until it frees a key.
9. When memory runs short, events that must wait give up their payloads, which are read again when their turn comes.

``now`` is monotonic time, for deadlines; ``wall`` is seconds since 1970.
"""

from __future__ import annotations

import heapq
import math
from bisect import insort
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from broker.protocol.codec import decode, new_tuple
from broker.protocol.groups.messages import Delivery, EventId, Failure, GroupJoin, MemberReport, key_of
from broker.protocol.groups.policy import NO_POLICY, GroupPolicy, exponential_backoff
from broker.protocol.groups.progress import GroupProgress
from broker.protocol.groups.tracks import Attempts, TopicProgress
from broker.protocol.topics.resent import is_resent

__all__ = ["DeadLetter", "Dispatcher", "GroupRules", "MemberState", "Reread", "WorkCounts"]

MAX_OPEN_EVENTS: Final = 16_384
"""The most key queues of a consumer group that the hub holds in memory. Each event without a key is one."""
MAX_QUEUED_EVENTS: Final = 131_072
"""The most events in all key queues of a consumer group. Each takes about 300 bytes besides its payload."""
MAX_OPEN_BYTES: Final = 32 * 1024 * 1024
"""The most bytes of a consumer group's events that the hub holds in memory, plus one batch read from the store. Later
events wait in the store. Half of it may be taken by events that cannot be dispatched yet."""
OPEN_AT_ONCE: Final = 256
"""The number of events that are put into key queues in one step, when a member needs another."""
REREAD_EVENTS: Final = 1_024
"""The most events of a key queue whose topics are included when dropped payloads are read again."""
REJECTED: Final = -1.0
"""The `Attempts.delay` of an event that a member has rejected, until the hub has read it and made it a dead letter."""
ISOLATE_AFTER: Final = 2
"""The number of failed attempts after which an event suspected of crashing consumer group members is given to a member
with no other work.

That idles a member, which one crash does not justify.
"""
STUCK_AFTER: Final = 5
"""The number of failed attempts after which the pauses between an event's retries count as time that it is overdue."""
_BACKSLASH: Final = ord("\\")

MEMBER_LOST: Final = "its member was lost"
"""The failure reason recorded for an event whose consumer group member timed out, which marks the event as a possible
cause of a crash.

It is stored, so its text must not change.
"""
NO_ATTEMPTS: Final = Attempts()


@dataclass(slots=True, eq=False)
class MemberState:
    """The hub's record of one member of a consumer group, including the events assigned to it."""

    id: str
    expires_at: float
    at_once: int = 1
    concurrency: int = 1
    """``at_once``, plus the finished jobs that wait for their results and so leave their slots to others."""
    prefetch: int = 0
    last_report: int = 0
    """The serial number (``ref``) of the latest complete report that this consumer group member has sent to the hub."""
    ready: bool = False
    """Whether the consumer group member is connected, has reported which events it holds, and accepts more."""
    is_congested: bool = False
    """Whether the consumer group member's connection is too full to take more events; set by the code that uses the
    `Dispatcher`."""
    is_silent: bool = False
    """Whether the member's spoke has missed its keep-alives; set by the code that uses the `Dispatcher`."""
    last_served: int = 0
    in_flight: dict[EventId, OpenEvent] = field(default_factory=dict)
    queue_count: int = 0
    extendable: dict[KeyQueue, None] = field(default_factory=dict)
    """The ordering keys that this consumer group member is working on and of which it may be sent further events, each
    as its queue."""
    claimed: set[EventId] = field(default_factory=set)
    """The events that the consumer group member says it is processing, collected from the chunks of its
    current report."""
    suspects: dict[EventId, bool] = field(default_factory=dict)
    """The events at this consumer group member that are suspected of having crashed a member before, and whether each
    must run alone."""
    was_removed: bool = False
    """Whether the hub had removed this consumer group member before it rejoined, and has not told it so yet.

    The code that uses the `Dispatcher` maintains it.
    """

    @property
    def can_prefetch(self) -> bool:
        """Whether the consumer group member accepts another event that it cannot start yet."""
        started = self.queue_count if self.queue_count < self.concurrency else self.concurrency
        return len(self.in_flight) - started < self.prefetch


@dataclass(slots=True, eq=False)
class KeyQueue:
    """A consumer group's unfinished events with one ordering key, which are assigned to only one member at a time."""

    key: str | None
    waiting: deque[OpenEvent] = field(default_factory=deque)
    member: MemberState | None = None
    in_flight: int = 0
    is_retrying: bool = False
    """Whether the event of this ordering key that a member is processing now is a retry.

    Later events of the key are then held back, so that the retry is not blamed for a crash that one of them causes.
    """


@dataclass(slots=True, eq=False)
class OpenEvent:
    """An event that a consumer group has not finished yet, as the hub's dispatcher holds it in memory.

    ``order`` is 0 while the event is known only from the report of a member that holds it. ``frame`` is empty then, and
    while the payload is dropped.
    """

    id: EventId
    track: TopicProgress
    queue: KeyQueue
    redelivered: bool
    frame: bytes = b""
    order: int = 0
    stored_at: float = 0.0
    expires: float = 0.0
    offset: int = 0
    member: MemberState | None = None

    @property
    def attempts(self) -> Attempts:
        return self.track.attempts.get(self.id[2], NO_ATTEMPTS)

    @property
    def is_suspect(self) -> bool:
        return self.attempts.reason == MEMBER_LOST

    def __lt__(self, other: OpenEvent) -> bool:
        return self.order < other.order


class GroupRules(NamedTuple):
    """Retry and timeout settings of consumer groups.

    An event is attempted ``max_attempts`` times, and first retried ``delay`` seconds after it failed. A member is
    removed after ``session_timeout`` seconds without a report, or ``grace`` seconds after it disconnected.
    """

    max_attempts: int = 5
    delay: float = 1.0
    session_timeout: float = 30.0
    grace: float = 10.0


class DeadLetter(NamedTuple):
    """An event whose last attempt has failed, with the number of attempts and the reason for the last failure."""

    frame: bytes
    attempts: int
    reason: str


class Reread(NamedTuple):
    """A request to read dropped payloads again: a page of the ``topics`` from ``offset`` on, where ``event`` lies."""

    event: EventId
    offset: int
    topics: set[str]


@dataclass(slots=True)
class WorkCounts:
    """Running totals of a consumer group's work, for the metrics. They are not stored.

    ``delivered`` counts every delivery to a member, ``retried`` those that follow a failed attempt, and
    ``acknowledged`` each event at its first acknowledgement.
    """

    delivered: int = 0
    retried: int = 0
    acknowledged: int = 0


class Dispatcher:
    """Assigns the events of one consumer group to its members, and handles their acknowledgements and failures.

    Call `dispatch` after every change. Publish and clear ``dead_letters`` in the transaction that stores the progress.
    """

    def __init__(self, progress: GroupProgress, rules: GroupRules, *, in_order: bool) -> None:
        self.progress = progress
        self.in_order = in_order
        self._rules = rules
        self.members: dict[str, MemberState] = {}
        self.dead_letters: list[DeadLetter] = []
        self.counts = WorkCounts()
        self._expected: set[str] = set()
        self._paused_until: float | None = None
        self._reserved_until = 0.0
        self._no_expiry_until = -math.inf
        self._reserved: dict[TopicProgress, int] = {}
        """The length of each topic's log when the hub restarted; empty once the hub has stopped waiting for the group's
        earlier members.

        Those members may still be processing any event that was in the log by then.
        """
        self._claimed_keys: set[str | None] = set()
        """The ordering keys that consumer group members have reported working on since the hub restarted.

        Events of these keys need not wait for the members that have not reconnected yet.
        """
        self._open: dict[EventId, OpenEvent] = {}
        self._bytes = self._counter = self._keyed_count = 0
        self._without_payload: dict[KeyQueue, None] = {}
        """The queues whose next event is due, and waits for its payload to be read again. Entries may be stale."""
        self._has_idle_member = False
        """Whether the latest `dispatch` call found no event for a member with a free slot."""
        self._key_queues: dict[str, KeyQueue] = {}
        self._free: list[tuple[int, OpenEvent]] = []
        """A heap of the next event of each ordering key that no member is working on, oldest first. Entries may be
        stale and are checked when taken."""
        self._delayed: list[tuple[float, OpenEvent]] = []
        """A heap, by due time, of the next event of each ordering key that must wait before it is dispatched, for
        example for a retry. Entries may be stale."""
        self._suspects: list[tuple[int, OpenEvent]] = []
        """A heap of due events that are suspected of crashing a consumer group member. They wait for a suitable member
        without blocking others."""
        self._emptying = False
        """Whether the current `dispatch` call already keeps one member idle, so that an event suspected of causing
        crashes can run on it alone."""
        self.set_policy(NO_POLICY)

    # The policy.

    def set_policy(self, policy: GroupPolicy) -> None:
        """Replace the consumer group's settings. Waiting events that are now out of attempts become dead letters, and
        retries that are already scheduled keep their time."""
        self.policy = policy
        effective = policy.over(GroupPolicy(self._rules.max_attempts, exponential_backoff(self._rules.delay)))
        self._max_attempts = effective.max_attempts or math.inf
        self._backoff = effective.backoff or (0.0,)
        for item in [item for item in self._open.values() if item.id[2] in item.track.attempts]:
            self._close_if_finished(item)

    def adopt_policy(self, join: GroupJoin) -> str | None:
        """Apply the settings with which a member joins, and return what the hub should log about that, if anything.

        A member that only reconnects fills in missing settings and changes none, or it would undo a later deploy.
        """
        if join.policy is None:
            return None
        policy = self.policy.over(join.policy) if join.store else join.policy.over(self.policy)
        if policy == self.policy:
            return None
        before = self.policy
        self.set_policy(policy)
        return f"a member has changed the policy from {before} to {policy}" if before.given() else None

    # Members.

    def expect(self, members: Iterable[str], now: float, until: float = 0.0) -> None:
        """Hold back dispatching after a hub restart until the consumer group's earlier ``members`` have reconnected.

        They may have begun any stored event. Nothing is dispatched during the reconnect grace period
        (`GroupRules.grace`). From then to the time ``until``, only the ordering keys with an unacknowledged event from
        before the restart wait, unless a reconnected member is working on them.
        """
        self._reserved_until = max(until, now + self._rules.grace)
        for id in members:
            self.members[id] = MemberState(id, self._reserved_until)
            self._expected.add(id)
            self._paused_until = now + self._rules.grace
        if self._expected:
            for track in self.progress.tracks.values():
                self._reserved[track] = track.dispatched

    def _stop_expecting(self, member: MemberState) -> None:
        if self._expected == {member.id}:
            self._paused_until = None
            self._reserved = {}
            self._claimed_keys = set()
            while self._delayed:
                item = self._delayed.pop()[1]
                heapq.heappush(self._free, (item.order, item))
        self._expected.discard(member.id)

    def _dispatch_time(self, item: OpenEvent) -> float:
        """Return the earliest time at which the next event of an ordering key may be sent to a consumer
        group member."""
        key = item.queue.key
        reserved = key is not None and key not in self._claimed_keys and item.id[2] < self._reserved.get(item.track, 0)
        return max(item.attempts.due, self._reserved_until) if reserved else item.attempts.due

    def join(self, id: str, concurrency: int, now: float) -> MemberState:
        """Add a member to the consumer group, or register it again after a reconnect.

        It gets no events until it has reported which events it is already processing.
        """
        member = self.members.setdefault(id, MemberState(id, now))
        member.expires_at = now + self._rules.session_timeout
        member.at_once = member.concurrency = concurrency
        member.ready = member.is_congested = False
        member.claimed.clear()
        return member

    def on_report(self, member: MemberState, report: MemberReport, now: float) -> None:
        """Apply a consumer group member's report: its acknowledgements, failures, and the events that it is still
        processing."""
        member.expires_at = now + self._rules.session_timeout
        finished: dict[EventId, OpenEvent] = {}
        for id in report.done:
            if (item := member.in_flight.get(id)) is not None:
                finished[id] = item
                continue
            if (track := self._reportable_track(id)) is not None:
                self.counts.acknowledged += self.progress.settle(track, id[2])
            self._on_outcome(member, id)
        self.counts.acknowledged += self.progress.settle_all([(item.track, id[2]) for id, item in finished.items()])
        self._take_back(list(finished.values()), are_settled=True)
        for failure in report.failed:
            self._on_failure(member, failure, now)
        for failure in report.rejected:
            self._on_failure(member, failure._replace(after=REJECTED), now)
        for failure in report.postponed:
            self._on_failure(member, failure, now, counts=False)
        member.concurrency = member.at_once + report.parked
        for id, key in report.holds:
            self._claim(member, id, key)
        if report.more:
            return
        member.last_report = report.ref
        member.prefetch = report.ahead
        if report.only:
            self._take_back([item for id, item in member.in_flight.items() if id not in member.claimed])
            member.ready = not report.drains
            self._stop_expecting(member)
        member.claimed.clear()
        if report.leaves:
            self._remove_member(member)

    def on_disconnected(self, member: MemberState, now: float) -> None:
        """Start the grace period of a consumer group member whose connection has ended. It keeps its events
        until then."""
        member.ready = False
        member.expires_at = min(member.expires_at, now + self._rules.grace)

    def defer_expiry(self, until: float) -> None:
        """Prevent any consumer group member from timing out before ``until``. Members keep what they hold, and other
        events are dispatched."""
        self._no_expiry_until = until
        if self._expected:
            self._reserved_until = max(self._reserved_until, until)

    def _expiry(self, member: MemberState) -> float:
        return max(member.expires_at, self._no_expiry_until)

    def expire(self, now: float) -> list[MemberState]:
        """Remove and return the consumer group members that have timed out, and fail the events that they are presumed
        to have started."""
        lost = [member for member in self.members.values() if self._expiry(member) <= now]
        for member in lost:
            firsts: dict[KeyQueue, OpenEvent] = {}
            for item in member.in_flight.values():
                firsts.setdefault(item.queue, item)
            for item in islice(firsts.values(), member.concurrency):
                counts = len(member.in_flight) == 1 or item.attempts.failures + 1 < self._max_attempts
                self._fail(item.track, item.id, MEMBER_LOST, None, now, counts=counts)
            self._remove_member(member)
        return lost

    def next_due(self) -> float | None:
        """Return when a consumer group member next times out (`expire`) or a delayed event becomes due (`dispatch`), or
        None."""
        dues = [*map(self._expiry, self.members.values()), *(due for due, _ in self._delayed[:1])]
        return min(dues if self._paused_until is None else [*dues, self._paused_until], default=None)

    def _remove_member(self, member: MemberState) -> None:
        for item in member.in_flight.values():
            item.redelivered = True
        self._take_back(list(member.in_flight.values()))
        del self.members[member.id]
        self._stop_expecting(member)
        if not self.members:  # a group without members holds no events in memory
            self.progress.unload(list(self.unstarted()))
            self._open = {}
            self._key_queues = {}
            self._without_payload = {}
            self._bytes = self._keyed_count = 0
            self._free = []
            self._delayed = []
            self._suspects = []

    def _reportable_track(self, id: EventId) -> TopicProgress | None:
        """Check that a member's report about an event may be accepted, and return the consumer group's progress in that
        event's topic.

        Return None if the event was never dispatched, or if recording it would exceed the bound on what members can
        make the hub remember.
        """
        topic, generation, index = id
        track = self.progress.tracks.get(topic)
        if track is None or track.generation != generation or index >= track.dispatched:
            return None
        if id in self._open or len(track.settled.edges) + self.progress.failed < 4 * MAX_QUEUED_EVENTS:
            return track
        return None

    def _on_failure(self, member: MemberState, failure: Failure, now: float, *, counts: bool = True) -> None:
        id, failures, reason, after = failure
        track = self._reportable_track(id)
        if track is not None and track.attempts.get(id[2], NO_ATTEMPTS).failures == failures:
            self._fail(track, id, reason, after, now, counts=counts)
        self._on_outcome(member, id)

    def _on_outcome(self, member: MemberState, id: EventId) -> None:
        """Unassign an event that a consumer group member has reported as acknowledged or failed.

        If the event has meanwhile been assigned to another member, its ordering key stays with that member until it has
        finished the event too.
        """
        if (item := self._open.get(id)) is None:
            return
        item.redelivered = True
        if item.member is member:
            self._take_back([item])
        else:
            self._close_if_finished(item)

    def _close_if_finished(self, item: OpenEvent) -> None:
        if item.member is None and self._settle_if_finished(item):
            item.queue.waiting.remove(item)
            self._close(item)
            self._schedule(item.queue)

    def _fail(
        self, track: TopicProgress, id: EventId, reason: str, after: float | None, now: float, *, counts: bool = True
    ) -> None:
        """Record a failed attempt to process an event, and schedule the retry, ``after`` seconds from now or by
        the group's backoff."""
        if id[2] not in track.settled:
            failures = track.attempts.get(id[2], NO_ATTEMPTS).failures
            delay = self._backoff[min(failures, len(self._backoff) - 1)] if after is None else after
            self.progress.fail(track, id[2], Attempts(failures + counts, now + delay, delay, reason))

    def _claim(self, member: MemberState, id: EventId, key: str | None) -> None:
        """Assign to a consumer group member an event that it reports having started already, perhaps before a hub
        restart or before its removal."""
        if id not in member.in_flight:
            if (
                (track := self._reportable_track(id)) is None
                or len(member.claimed) >= member.concurrency
                or self._count_queues() > 2 * MAX_OPEN_EVENTS
                or len(self._open) > 2 * MAX_QUEUED_EVENTS
            ):
                return
            item = self._open.get(id) or OpenEvent(id, track, self._queue_for(key), redelivered=True)
            if item.queue.member not in (None, member):
                return
            if item.order:
                item.queue.waiting.remove(item)
            else:
                self._open[id] = item
                self._keyed_count += item.queue.key is not None
            self._assign(item, member)
            if self._expected and len(self._claimed_keys) < MAX_OPEN_EVENTS:
                self._claimed_keys.add(item.queue.key)
        member.claimed.add(id)

    # Events.

    def dispatch(self, now: float, wall: float) -> dict[MemberState, list[Delivery]]:
        """Assign all of the consumer group's events that are due, to the least loaded member first, and return the
        deliveries for each member."""
        while self._delayed and self._delayed[0][0] <= now:
            item = heapq.heappop(self._delayed)[1]
            heapq.heappush(self._free, (item.order, item))
        self._emptying = self._has_idle_member = False
        deliveries = defaultdict[MemberState, list[Delivery]](list)
        if self._paused_until is not None and self._paused_until <= now:
            self._paused_until = None
        known = self.members.values() if self._paused_until is None else ()
        members = [member for member in known if member.ready and not member.is_silent]
        ranking = sorted(
            _rank(member) for member in (members[:1] if self.in_order else members) if not member.is_congested
        )
        while ranking:
            member = self.members[heapq.heappop(ranking)[-1]]
            for _ in range(1 + len(member.in_flight) // (8 * member.concurrency)):  # ranking each event is costly
                if (queue := self._next_queue(member, now, wall)) is None:
                    break
                if (delivery := self._deliver(queue, member, wall)) is not None:
                    deliveries[member].append(delivery)
            else:
                heapq.heappush(ranking, _rank(member))
        return deliveries

    def _deliver(self, queue: KeyQueue, member: MemberState, wall: float) -> Delivery | None:
        """Assign a queue's next event to a member, or count it as lost and return None if it has expired."""
        item = queue.waiting.popleft()
        if self._free and self._free[0][1] is item:
            heapq.heappop(self._free)
        if 0 < item.expires <= wall:
            self.progress.lose(item.track, item.id[2], item.id[2] + 1, "expired")
            self._close(item)
            self._schedule(queue)
            return None
        self._assign(item, member)
        self.counts.delivered += 1
        if failures := item.attempts.failures if queue.is_retrying else 0:
            self.counts.retried += 1
        return new_tuple(Delivery, (item.id, failures, item.redelivered, item.frame.decode()))

    @property
    def has_ordered_events(self) -> bool:
        """Whether any event in memory has a key, or the group takes all events in order."""
        return bool(self._key_queues)

    def drop_lost(self) -> None:
        """Discard the consumer group's queued events that the store has removed, so that they do not block later events
        with the same key."""
        for queue in dict.fromkeys(item.queue for item in self._open.values() if item.id[2] < item.track.first):
            waiting = queue.waiting
            queue.waiting = deque()
            for item in waiting:
                (self._close if self._settle_if_finished(item) else queue.waiting.append)(item)
            if len(queue.waiting) < len(waiting):
                self._schedule(queue)

    def oldest_unsettled(self) -> dict[str, float]:
        """Return, for each topic, the time at which the oldest event that the consumer group has not finished was
        stored."""
        return self.progress.behind | {id[0]: item.stored_at for id, item in reversed(self._open.items()) if item.order}

    def longest_due(self, now: float, wall: float) -> float:
        """Return the most seconds for which an unfinished event has been due, or 0.

        An event that was postponed or awaits a retry is due from the end of its delay, and so is the rest of its queue.
        """
        due_at: dict[KeyQueue, float] = {}
        if self.progress.failed:
            for item in self._open.values():
                if item.id[2] in item.track.attempts and item.attempts.failures < STUCK_AFTER:
                    due_at[item.queue] = wall + item.attempts.due - now
        times = [max(item.stored_at, due_at.get(item.queue, 0.0)) for item in self._open.values() if item.order]
        blocked_until = max(due_at.values(), default=0.0) if self.in_order else 0.0
        times += [max(stored_at, blocked_until) for stored_at in self.progress.behind.values()]
        return wall - min([wall, *times])

    def unstarted(self) -> Iterator[tuple[TopicProgress, int]]:
        """Yield the topic and index of each event in memory that no member can have started."""
        return ((item.track, id[2]) for id, item in self._open.items() if item.member is None and not item.redelivered)

    def next_reread(self) -> Reread | None:
        """Return which dropped payloads are needed next, or None. Pass what the store has to `on_reread`."""
        while self._without_payload and (self._bytes < MAX_OPEN_BYTES or self._has_idle_member):
            queue = next(iter(self._without_payload))
            if queue.waiting and not (item := queue.waiting[0]).frame:
                return Reread(item.id, item.offset, {one.id[0] for one in islice(queue.waiting, REREAD_EVENTS)})
            del self._without_payload[queue]
        return None

    def on_reread(self, request: Reread, runs: Iterable[tuple[str, int, Sequence[bytes]]], end: int) -> None:
        """Restore payloads from the answer to `next_reread`, which covers the log before the offset ``end`` and has
        each run of events as (topic, first index, frames). If it lacks the requested event, that is lost."""
        if (wanted := self._open.get(request.event)) is None:
            return
        restored: dict[KeyQueue, OpenEvent] = {}
        for topic, start, frames in runs:
            if (track := self.progress.tracks.get(topic)) is None:
                continue
            for index, frame in enumerate(frames, start):
                item = self._open.get((topic, track.generation, index))
                if item is None or item.frame or item.member is not None or item.queue not in self._without_payload:
                    continue
                if item is item.queue.waiting[0] or self._bytes + len(frame) <= MAX_OPEN_BYTES:
                    item.frame = frame
                    self._bytes += len(frame)
                    restored[item.queue] = item.queue.waiting[0]
        queue = wanted.queue
        if not wanted.frame and queue in self._without_payload and queue.waiting and queue.waiting[0] is wanted:
            if wanted.offset < end and not self._settle_if_finished(wanted):
                self.progress.lose(wanted.track, wanted.id[2], wanted.id[2] + 1, "damaged")
            restored[queue] = wanted
        for queue, first in restored.items():
            del self._without_payload[queue]
            self._schedule(queue)
            self._close_if_finished(first)

    def _next_queue(self, member: MemberState, now: float, wall: float) -> KeyQueue | None:
        """Return the per-key queue with the oldest event that this consumer group member may receive, or None."""
        if member.suspects and any(member.suspects.values()):
            return None  # it holds an isolated suspect (rule 3)
        if self._has_idle_member and member.queue_count > member.concurrency:
            return None  # it must first free a key for the idle member (rule 8)
        can_prefetch = member.can_prefetch
        while can_prefetch or member.queue_count < member.concurrency:
            # A further event of a key that the member holds cannot start yet, so it counts as prefetched.
            own = next(iter(member.extendable)) if can_prefetch and member.extendable else None
            free = self._first_due(self._free, now)  # this can move events to the suspects, so it comes first
            if self._suspects and not member.suspects:
                suspect = self._first_due(self._suspects, now)
                if suspect is not None:
                    must_empty_first = member.in_flight and self._must_isolate(suspect.waiting[0])
                    if not must_empty_first:
                        return suspect
                    if not self._emptying:  # one member runs empty for it, and the others go on working
                        self._emptying = True
                        return None
            if free is not None and (own is None or free.waiting[0] < own.waiting[0]):
                return free
            if own is not None:
                return own
            # Further events would only wait behind those that block the one queue.
            is_blocked = self.in_order and len(self._open) > len(member.in_flight)
            if is_blocked or not self._open_more(wall):
                self._has_idle_member |= member.queue_count < member.concurrency
                break
        return None

    def _first_due(self, heap: list[tuple[int, OpenEvent]], now: float) -> KeyQueue | None:
        """Return the queue (one per ordering key) that holds the oldest event in ``heap`` that may be dispatched now,
        or None.

        There are separate heaps for ordinary events, delayed ones and those suspected of causing crashes. Entries found
        in the wrong heap are moved.
        """
        while heap:
            item = heap[0][1]
            if (queue := item.queue).member is None and queue.waiting and queue.waiting[0] is item:
                if item.frame and heap is self._free and not self._reserved and item.id[2] not in item.track.attempts:
                    return queue  # the usual case, which the branches below would also arrive at
                if (due := self._dispatch_time(item)) > now:
                    heapq.heappush(self._delayed, (due, item))
                elif not item.frame:
                    self._without_payload[queue] = None
                elif (proper := self._suspects if item.is_suspect else self._free) is heap:
                    return item.queue
                else:
                    heapq.heappush(proper, heap[0])
            heapq.heappop(heap)
        return None

    def _must_isolate(self, suspect: OpenEvent) -> bool:
        return suspect.attempts.failures >= min(ISOLATE_AFTER, self._max_attempts - 1)

    def _open_more(self, wall: float) -> bool:
        """Add the next events read from the store to the consumer group's per-key queues. Return False if none is at
        hand or memory is full."""
        if self._bytes >= MAX_OPEN_BYTES:
            return False
        room_for_queues = MAX_OPEN_EVENTS - self._count_queues()
        room_for_events = MAX_QUEUED_EVENTS - len(self._open)
        runs = self.progress.take_runs(min(OPEN_AT_ONCE, room_for_queues, room_for_events))
        for track, (start, at, expires, frames, offsets) in runs:
            if 0 < expires <= wall:
                self.progress.lose(track, start, start + len(frames), "expired")
            settled_edges = track.settled.edges
            # This runs for each event, so its steps are inline, and a cheap test precedes each costly one.
            for index, frame in enumerate(frames, start):
                if settled_edges and index < settled_edges[-1] and index in track.settled:
                    continue
                id = track.topic, track.generation, index
                item = self._open.get(id)
                if item is None:
                    key = "" if self.in_order else _key_in(frame)
                    if key is None:
                        queue = KeyQueue(None, deque())
                    else:
                        queue = self._queue_for(key)
                        self._keyed_count += 1
                    may_have_started = index < track.dispatched and index not in track.unstarted
                    redelivered = may_have_started or is_resent(frame)
                    item = self._open[id] = OpenEvent(id, track, queue, redelivered)
                elif item.order:  # read a second time, because an earlier dead letter was retried
                    continue

                self._counter += 1
                self._bytes += len(frame)
                item.frame = frame
                item.order = self._counter
                item.stored_at = at
                item.expires = expires
                item.offset = offsets[index - start]
                if item.member is not None:  # a member has reported that it holds the event already
                    continue

                queue = item.queue
                has_failed = index in track.attempts
                is_removed = index < track.first
                if (has_failed or is_removed) and self._settle_if_finished(item):
                    self._close(item)
                else:
                    queue.waiting.append(item)
                is_first = len(queue.waiting) <= 1
                if is_first:
                    self._schedule(queue)
                if has_failed or not is_first:  # it may have to wait (rule 9)
                    self._save_memory(item)
        return bool(runs)

    def _count_queues(self) -> int:
        return len(self._open) - self._keyed_count + len(self._key_queues)

    def _save_memory(self, item: OpenEvent) -> None:
        """Drop the payload of an event that has to wait, if memory is short."""
        if self._bytes > MAX_OPEN_BYTES // 2:
            self._bytes -= len(item.frame)
            item.frame = b""

    def _queue_for(self, key: str | None) -> KeyQueue:
        if self.in_order:
            key = ""
        if key is None:
            return KeyQueue(None)
        return self._key_queues.get(key) or self._key_queues.setdefault(key, KeyQueue(key))

    def _assign(self, item: OpenEvent, member: MemberState) -> None:
        queue = item.queue
        track = item.track
        index = item.id[2]
        member.queue_count += not queue.in_flight
        item.member = queue.member = member
        queue.in_flight += 1
        queue.is_retrying = index in track.attempts
        member.in_flight[item.id] = item
        if queue.is_retrying and item.is_suspect:
            member.suspects[item.id] = self._must_isolate(item)
        self._counter = member.last_served = self._counter + 1
        track.in_flight.add(index)
        if index >= track.dispatched:
            track.dispatched = index + 1
        if queue.key is not None:
            self._update_extendable(queue, member)

    def _take_back(self, items: list[OpenEvent], *, are_settled: bool = False) -> None:
        queues: dict[KeyQueue, None] = {}
        for item in items:
            member = item.member
            queue = item.queue
            assert member is not None
            del member.in_flight[item.id]
            member.suspects.pop(item.id, None)
            item.member = None
            item.track.in_flight.discard(item.id[2])
            queue.in_flight -= 1
            if not queue.in_flight:
                member.queue_count -= 1
                member.extendable.pop(queue, None)
                queue.member = None
            if are_settled or self._settle_if_finished(item) or not item.order:
                self._close(item)
            else:
                insort(queue.waiting, item)
                self._save_memory(item)
            if queue.waiting or queue.key is not None:
                queues[queue] = None
        for queue in queues:
            self._schedule(queue)

    def _settle_if_finished(self, item: OpenEvent) -> bool:
        """Give up on an unassigned event if it cannot be processed, and return whether the consumer group is finished
        with it.

        An event that is rejected or out of attempts becomes a dead letter, and one that the store lacks is lost.
        """
        track = item.track
        index = item.id[2]
        if index in track.settled:
            return True
        attempts = item.attempts
        if item.frame and (attempts.failures >= self._max_attempts or attempts.delay == REJECTED):
            self.dead_letters.append(DeadLetter(item.frame, attempts.failures, attempts.reason))
            self.progress.settle(track, index)
        elif index < track.first:
            self.progress.lose(track, index, index + 1, track.removal_reason)
        elif not item.order and index < track.read:
            self.progress.lose(track, index, index + 1, "damaged")
        return index in track.settled

    def _close(self, item: OpenEvent) -> None:
        del self._open[item.id]
        self._keyed_count -= item.queue.key is not None
        self._bytes -= len(item.frame)
        item.frame = b""  # a heap may still refer to the event for a while

    def _schedule(self, queue: KeyQueue) -> None:
        """Make one ordering key's event queue available for dispatch after its first event has changed or its member
        has released it."""
        if queue.member is not None:
            self._update_extendable(queue, queue.member)
        elif queue.waiting:
            heapq.heappush(self._free, (queue.waiting[0].order, queue.waiting[0]))
            if len(self._free) + len(self._delayed) + len(self._suspects) > 4 * MAX_OPEN_EVENTS:
                self._free = sorted(
                    (item.order, item)
                    for item in self._open.values()
                    if item.queue.waiting and item.queue.waiting[0] is item
                )
                self._delayed = []
                self._suspects = []
        elif queue.key is not None:
            del self._key_queues[queue.key]

    def _update_extendable(self, queue: KeyQueue, member: MemberState) -> None:
        member.extendable.pop(queue, None)
        if queue.waiting and not queue.is_retrying and queue.waiting[0].attempts is NO_ATTEMPTS:
            (member.extendable if queue.waiting[0].frame else self._without_payload)[queue] = None


def _key_in(frame: bytes) -> str | None:
    """Return the ordering key of an encoded event. A frame is decoded only if it could name one, even by escapes."""
    # `in` is slow for bytes, except with an integer; so is a search for something that ends in a quote.
    at = frame.find(b'"key')
    may_have_key = (at >= 0 and frame.find(b'"key"', at) >= 0) or (_BACKSLASH in frame and frame.find(b"\\u00") >= 0)
    return key_of(decode(frame).meta) if may_have_key else None


def _rank(member: MemberState) -> tuple[float, int, str]:
    return len(member.in_flight) / member.concurrency, member.last_served, member.id
