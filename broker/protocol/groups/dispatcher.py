"""The hub's dispatcher for one consumer group: it assigns events to members, and retries or dead-letters failed ones.

Rules:
1. Events with the same key form a *key queue*, which is at one member at a time, in order. A failed event blocks its
   own queue and no other. An event without a key is a queue by itself. With ``in_order`` all events form one queue,
   which the oldest member gets.
2. A member gets ``concurrency`` queues, plus as many events as it asks to prefetch. It keeps them while it reports.
3. When a member is lost, the first event of each of its ``concurrency`` oldest queues fails; the others had not
   started. These events are *suspects*: one of them may have crashed the member. A member holds one suspect at a time.
   From its third attempt on, and for its last, a suspect is *isolated*: its member holds nothing else.
4. After its last attempt an event becomes a dead letter, and is settled. A lost member uses up an event's last attempt
   only if it held no other event.
5. A restarted hub dispatches nothing until its previous members have reported what they hold, or their grace is over.
   While one may still be reconnecting, the keys that it may hold stay reserved: see `Dispatcher.expect`.
6. After a pause of the hub, no member is lost until all have had time to reconnect: see `Dispatcher.defer_expiry`.
7. A silent member keeps what it holds, and gets nothing more.

``now`` is monotonic time, for deadlines; ``wall`` is seconds since 1970.
"""

from __future__ import annotations

import heapq
import math
from bisect import insort
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from broker.protocol.codec import decode
from broker.protocol.groups.messages import Delivery, EventId, MemberReport, key_of
from broker.protocol.groups.progress import Attempts, GroupProgress, TopicProgress

__all__ = ["DeadLetter", "Dispatcher", "GroupRules", "MemberState", "WorkCounts"]

MAX_OPEN_EVENTS: Final = 16_384
"""The most events of a consumer group that the hub holds in memory: in flight, waiting for a retry, or queued behind
those."""
MAX_OPEN_BYTES: Final = 32 * 1024 * 1024
"""The most bytes of a consumer group's events that the hub holds in memory, plus one batch read from the store. Later
events wait in the store."""
BACKOFF_FACTOR: Final = 5
MAX_RETRY_DELAY: Final = 3_600.0
MEMBER_LOST: Final = "its member was lost"
"""The failure reason recorded for an event whose consumer group member timed out, which marks the event as a possible
cause of a crash.

It is stored, so its text must not change.
"""
ISOLATE_AFTER: Final = 2
"""The number of failed attempts after which an event suspected of crashing consumer group members is given to a member
with no other work.

That idles a member, which one crash does not justify.
"""

_NO_ATTEMPTS: Final = Attempts()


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


@dataclass(slots=True)
class WorkCounts:
    """Running totals of a consumer group's work, for the metrics. They are not stored.

    ``delivered`` counts every delivery to a member, ``retried`` those that follow a failed attempt, and
    ``acknowledged`` each event at its first acknowledgement.
    """

    delivered: int = 0
    retried: int = 0
    acknowledged: int = 0


@dataclass(slots=True, eq=False)
class MemberState:
    """The hub's record of one member of a consumer group, including the events assigned to it."""

    id: str
    expires_at: float
    concurrency: int = 1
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
    in_flight: dict[EventId, _OpenEvent] = field(default_factory=dict)
    queue_count: int = 0
    extendable: dict[_KeyQueue, None] = field(default_factory=dict)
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
        return len(self.in_flight) - min(self.queue_count, self.concurrency) < self.prefetch


@dataclass(slots=True, eq=False)
class _KeyQueue:
    """A consumer group's unfinished events with one ordering key, which are assigned to only one member at a time."""

    key: str | None
    waiting: deque[_OpenEvent] = field(default_factory=deque)
    member: MemberState | None = None
    in_flight: int = 0
    is_retrying: bool = False
    """Whether the event of this ordering key that a member is processing now is a retry.

    Later events of the key are then held back, so that the retry is not blamed for a crash that one of them causes.
    """


@dataclass(slots=True, eq=False)
class _OpenEvent:
    """An event that a consumer group has not finished yet, as the hub's dispatcher holds it in memory.

    ``frame`` is empty while the event is known only from the report of a member that holds it.
    """

    id: EventId
    track: TopicProgress
    queue: _KeyQueue
    redelivered: bool
    frame: bytes = b""
    order: int = 0
    stored_at: float = 0.0
    expires: float = 0.0
    member: MemberState | None = None

    @property
    def attempts(self) -> Attempts:
        return self.track.attempts.get(self.id[2], _NO_ATTEMPTS)

    @property
    def is_suspect(self) -> bool:
        return self.attempts.reason == MEMBER_LOST

    def __lt__(self, other: _OpenEvent) -> bool:
        return self.order < other.order


class Dispatcher:
    """Assigns the events of one consumer group to its members, and handles their acknowledgements and failures.

    Call `dispatch` after every change. Publish and clear ``dead_letters`` in the transaction that stores the progress.
    """

    def __init__(self, progress: GroupProgress, rules: GroupRules, *, in_order: bool) -> None:
        self.progress, self.in_order, self._rules = progress, in_order, rules
        self.members: dict[str, MemberState] = {}
        self.dead_letters: list[DeadLetter] = []
        self.counts = WorkCounts()
        self.wants_more = False
        """Whether a consumer group member would accept more events than have been read from the store."""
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
        self._open: dict[EventId, _OpenEvent] = {}
        self._bytes = self._counter = 0
        self._key_queues: dict[str, _KeyQueue] = {}
        self._free: list[tuple[int, _OpenEvent]] = []
        """A heap of the next event of each ordering key that no member is working on, oldest first. Entries may be
        stale and are checked when taken."""
        self._delayed: list[tuple[float, _OpenEvent]] = []
        """A heap, by due time, of the next event of each ordering key that must wait before it is dispatched, for
        example for a retry. Entries may be stale."""
        self._suspects: list[tuple[int, _OpenEvent]] = []
        """A heap of due events that are suspected of crashing a consumer group member. They wait for a suitable member
        without blocking others."""
        self._emptying = False
        """Whether the current `dispatch` call already keeps one member idle, so that an event suspected of causing
        crashes can run on it alone."""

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
        for track in self.progress.tracks.values() if self._expected else ():
            track.dispatched = self._reserved[track] = track.end

    def _stop_expecting(self, member: MemberState) -> None:
        if self._expected == {member.id}:
            self._paused_until, self._reserved, self._claimed_keys = None, {}, set()
            while self._delayed:
                item = self._delayed.pop()[1]
                heapq.heappush(self._free, (item.order, item))
        self._expected.discard(member.id)

    def _dispatch_time(self, item: _OpenEvent) -> float:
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
        member.expires_at, member.concurrency = now + self._rules.session_timeout, concurrency
        member.ready = member.is_congested = False
        member.claimed.clear()
        return member

    def on_report(self, member: MemberState, report: MemberReport, now: float) -> None:
        """Apply a consumer group member's report: its acknowledgements, failures, and the events that it is still
        processing."""
        member.expires_at = now + self._rules.session_timeout
        for id in report.done:
            if (track := self._reportable_track(id)) is not None and id[2] not in track.settled:
                self.progress.settle(track, id[2])
                self.counts.acknowledged += 1
            self._on_outcome(member, id)
        for id, failures, reason, after in report.failed:
            track = self._reportable_track(id)
            if track is not None and track.attempts.get(id[2], _NO_ATTEMPTS).failures == failures:
                self._fail(track, id, reason, after, now)
            self._on_outcome(member, id)
        for id, key in report.holds:
            self._claim(member, id, key)
        if report.more:
            return
        member.last_report, member.prefetch = report.ref, report.ahead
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
            firsts: dict[_KeyQueue, _OpenEvent] = {}
            for item in member.in_flight.values():
                firsts.setdefault(item.queue, item)
            for item in islice(firsts.values(), member.concurrency):
                counts = len(member.in_flight) == 1 or item.attempts.failures + 1 < self._rules.max_attempts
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
            self._open, self._key_queues, self._bytes = {}, {}, 0
            self._free, self._delayed, self._suspects = [], [], []
            self.progress.unload()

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
        if id in self._open or len(track.settled.edges) + self.progress.failed < 4 * MAX_OPEN_EVENTS:
            return track
        return None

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
        elif item.member is None and self._settle_if_finished(item):
            item.queue.waiting.remove(item)
            self._close(item)
            self._schedule(item.queue)

    def _fail(
        self, track: TopicProgress, id: EventId, reason: str, after: float | None, now: float, *, counts: bool = True
    ) -> None:
        """Record a failed attempt to process an event, and schedule the retry, ``after`` seconds from now or by
        exponential backoff."""
        if id[2] not in track.settled:
            failures = track.attempts.get(id[2], _NO_ATTEMPTS).failures
            backoff = min(self._rules.delay * BACKOFF_FACTOR ** min(failures, 20), MAX_RETRY_DELAY)
            delay = backoff if after is None else after
            self.progress.fail(track, id[2], Attempts(failures + counts, now + delay, delay, reason))

    def _claim(self, member: MemberState, id: EventId, key: str | None) -> None:
        """Assign to a consumer group member an event that it reports having started already, perhaps before a hub
        restart or before its removal."""
        if id not in member.in_flight:
            if (
                (track := self._reportable_track(id)) is None
                or len(member.claimed) >= member.concurrency
                or len(self._open) > 2 * MAX_OPEN_EVENTS
            ):
                return
            item = self._open.get(id) or _OpenEvent(id, track, self._queue_for(key), redelivered=True)
            if item.queue.member not in (None, member):
                return
            if item.frame:
                item.queue.waiting.remove(item)
            self._open[id] = item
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
        self.wants_more = self._emptying = False
        deliveries: dict[MemberState, list[Delivery]] = {}
        if self._paused_until is not None and self._paused_until <= now:
            self._paused_until = None
        known = self.members.values() if self._paused_until is None else ()
        members = [member for member in known if member.ready and not member.is_silent]
        ranking = sorted(
            _rank(member) for member in (members[:1] if self.in_order else members) if not member.is_congested
        )
        while ranking:
            member = self.members[heapq.heappop(ranking)[-1]]
            if (queue := self._next_queue(member, now, wall)) is None:
                continue
            item = queue.waiting.popleft()
            if 0 < item.expires <= wall:
                self.progress.lose(item.track, item.id[2], item.id[2] + 1, "expired")
                self._close(item)
                self._schedule(queue)
            else:
                self._assign(item, member)
                self.counts.delivered += 1
                self.counts.retried += queue.is_retrying
                deliveries.setdefault(member, []).append(
                    Delivery(item.id, item.attempts.failures, item.redelivered, item.frame.decode())
                )
            heapq.heappush(ranking, _rank(member))
        return deliveries

    def drop_lost(self) -> None:
        """Discard the consumer group's queued events that the store has removed, so that they do not block later events
        with the same key."""
        for queue in dict.fromkeys(item.queue for item in self._open.values() if item.id[2] < item.track.first):
            waiting, queue.waiting = queue.waiting, deque()
            for item in waiting:
                (self._close if self._settle_if_finished(item) else queue.waiting.append)(item)
            if len(queue.waiting) < len(waiting):
                self._schedule(queue)

    def oldest_unsettled(self) -> dict[str, float]:
        """Return, for each topic, the time at which the oldest event that the consumer group has not finished was
        stored."""
        return self.progress.behind | {id[0]: item.stored_at for id, item in reversed(self._open.items()) if item.frame}

    def _next_queue(self, member: MemberState, now: float, wall: float) -> _KeyQueue | None:
        """Return the per-key queue with the oldest event that this consumer group member may receive, or None."""
        if any(member.suspects.values()):
            return None
        can_prefetch = member.can_prefetch
        while can_prefetch or member.queue_count < member.concurrency:
            own = next(iter(member.extendable), None) if can_prefetch else None
            free = self._first_due(self._free, now)
            if not member.suspects and (suspect := self._first_due(self._suspects, now)) is not None:
                if not member.in_flight or not self._must_isolate(suspect.waiting[0]):
                    return suspect
                if not self._emptying:
                    self._emptying = True
                    return None
            if free is not None and (own is None or free.waiting[0] < own.waiting[0]):
                return free
            if own is not None:
                return own
            if (self.in_order and len(self._open) > len(member.in_flight)) or not self._open_next_run(wall):
                break
        return None

    def _first_due(self, heap: list[tuple[int, _OpenEvent]], now: float) -> _KeyQueue | None:
        """Return the queue (one per ordering key) that holds the oldest event in ``heap`` that may be dispatched now,
        or None.

        There are separate heaps for ordinary events, delayed ones and those suspected of causing crashes. Entries found
        in the wrong heap are moved.
        """
        while heap:
            item = heap[0][1]
            if item.queue.member is None and item.queue.waiting and item.queue.waiting[0] is item:
                if (due := self._dispatch_time(item)) > now:
                    heapq.heappush(self._delayed, (due, item))
                elif (proper := self._suspects if item.is_suspect else self._free) is heap:
                    return item.queue
                else:
                    heapq.heappush(proper, heap[0])
            heapq.heappop(heap)
        return None

    def _must_isolate(self, suspect: _OpenEvent) -> bool:
        return suspect.attempts.failures >= min(ISOLATE_AFTER, self._rules.max_attempts - 1)

    def _open_next_run(self, wall: float) -> bool:
        """Add the next batch of events read from the store to the consumer group's per-key queues. Return False if none
        is at hand or memory is full."""
        if len(self._open) >= MAX_OPEN_EVENTS or self._bytes >= MAX_OPEN_BYTES:
            return False
        if (found := self.progress.next_run()) is None:
            self.wants_more = True
            return False
        track, run = found
        if 0 < run.expires <= wall:
            self.progress.lose(track, run.start, run.start + len(run.frames), "expired")
        for index, frame in enumerate(run.frames, run.start):
            if index in track.settled:
                continue
            id = track.topic, track.generation, index
            if (item := self._open.get(id)) is None:
                key = None if self.in_order else key_of(decode(frame).meta)
                item = self._open[id] = _OpenEvent(
                    id, track, self._queue_for(key), redelivered=index < track.dispatched
                )
            self._counter += 1
            self._bytes += len(frame)
            item.frame, item.order, item.stored_at, item.expires = frame, self._counter, run.at, run.expires
            if item.member is None:
                (self._close if self._settle_if_finished(item) else item.queue.waiting.append)(item)
                if len(item.queue.waiting) <= 1:
                    self._schedule(item.queue)
        return True

    def _queue_for(self, key: str | None) -> _KeyQueue:
        if self.in_order:
            key = ""
        if key is None:
            return _KeyQueue(None)
        return self._key_queues.get(key) or self._key_queues.setdefault(key, _KeyQueue(key))

    def _assign(self, item: _OpenEvent, member: MemberState) -> None:
        queue, track, index = item.queue, item.track, item.id[2]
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
            self.progress.changed_topics[track.topic] = None
        self._update_extendable(queue, member)

    def _take_back(self, items: list[_OpenEvent]) -> None:
        for item in items:
            member, queue = item.member, item.queue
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
            if self._settle_if_finished(item) or not item.frame:
                self._close(item)
            else:
                insort(queue.waiting, item)
        for queue in dict.fromkeys(item.queue for item in items):
            self._schedule(queue)

    def _settle_if_finished(self, item: _OpenEvent) -> bool:
        """Give up on an unassigned event if it cannot be processed, and return whether the consumer group is finished
        with it.

        An event that is out of attempts becomes a dead letter, and one that the store lacks is counted as lost.
        """
        track, index = item.track, item.id[2]
        if index in track.settled:
            return True
        if item.frame and (attempts := item.attempts).failures >= self._rules.max_attempts:
            self.dead_letters.append(DeadLetter(item.frame, attempts.failures, attempts.reason))
            self.progress.settle(track, index)
        elif index < track.first:
            self.progress.lose(track, index, index + 1, track.removal_reason)
        elif not item.frame and index < track.read:
            self.progress.lose(track, index, index + 1, "damaged")
        return index in track.settled

    def _close(self, item: _OpenEvent) -> None:
        del self._open[item.id]
        self._bytes -= len(item.frame)
        item.frame = b""  # a heap may still refer to the event for a while

    def _schedule(self, queue: _KeyQueue) -> None:
        """Make one ordering key's event queue available for dispatch after its first event has changed or its member
        has released it."""
        if queue.member is not None:
            self._update_extendable(queue, queue.member)
        elif queue.waiting:
            heapq.heappush(self._free, (queue.waiting[0].order, queue.waiting[0]))
            if len(self._free) + len(self._delayed) + len(self._suspects) > 4 * MAX_OPEN_EVENTS:
                self._free = sorted((item.order, item) for item in self._open.values())
                self._delayed, self._suspects = [], []
        elif queue.key is not None:
            del self._key_queues[queue.key]

    def _update_extendable(self, queue: _KeyQueue, member: MemberState) -> None:
        member.extendable.pop(queue, None)
        if queue.waiting and not queue.is_retrying and queue.waiting[0].attempts is _NO_ATTEMPTS:
            member.extendable[queue] = None


def _rank(member: MemberState) -> tuple[float, int, str]:
    return len(member.in_flight) / member.concurrency, member.last_served, member.id
