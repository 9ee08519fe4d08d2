"""One name in the hub: which member gets which event, and what becomes of those that fail.

Rules:
1. Events of one key are a *line*: at one member at a time, in order. One that has failed holds up its line and no
   other. An event without a key is a line by itself; with ``in_order`` all are one, and the oldest member has it.
2. A member gets ``at_once`` lines, and as many events beyond that as it says it takes. It keeps them while it is heard.
3. Of a member that is lost, the first event of its ``at_once`` oldest lines has failed: the others had not begun.
   These events are *suspects*: one of them may have crashed the member. A member holds one suspect at a time. From its
   third attempt on, and for its last, a suspect is *isolated*: its member holds nothing else.
4. After its last try an event is a dead letter, and settled. A lost member uses up an event's last try only if it held
   no other event.
5. A restarted hub deals nothing until the members that it had have said what they hold, or their grace is over.
   While one may still be reconnecting, the keys that it may hold stay reserved: see `Dealer.expect`.
6. After a pause of the hub itself no member is lost until all have had time to reconnect: see `Dealer.defer_expiry`.

``now`` is for deadlines, ``wall`` is seconds since 1970. Not here: places and reading (progress.py), connections.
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

__all__ = ["DeadLetter", "Dispatcher", "GroupRules", "MemberState"]

MAX_OPEN_EVENTS: Final = 16_384
MAX_OPEN_BYTES: Final = 32 * 1024 * 1024
"""Events of a name that are with members, wait for their next try, or stand behind such; and one run. Later ones wait
in the store."""
BACKOFF_FACTOR: Final = 5
MAX_RETRY_DELAY: Final = 3_600.0
MEMBER_LOST: Final = "its member was lost"
"""The failure reason that marks a suspect. It is stored with the attempt, so the mark survives a restart."""
ISOLATE_AFTER: Final = 2
"""Failed attempts after which a suspect is isolated. Isolation idles a member, which one crash does not justify."""

_NO_ATTEMPTS: Final = Attempts()


class GroupRules(NamedTuple):
    """``delay``: seconds after the first failure. A member is lost after ``silence``, or away for ``grace``."""

    tries: int = 5
    delay: float = 1.0
    silence: float = 30.0
    grace: float = 10.0


class DeadLetter(NamedTuple):
    frame: bytes
    attempts: int
    reason: str


@dataclass(slots=True, eq=False)
class MemberState:
    """What the hub knows of a member."""

    id: str
    expires_at: float
    concurrency: int = 1
    prefetch: int = 0
    last_report: int = 0
    """Its last report."""
    ready: bool = False
    """It is connected, has said what it holds, and takes more."""
    is_congested: bool = False
    """Its connection takes nothing now; set by the shell."""
    last_served: int = 0
    in_flight: dict[EventId, _OpenEvent] = field(default_factory=dict)
    queue_count: int = 0
    extendable: dict[_KeyQueue, None] = field(default_factory=dict)
    """Its lines in which more wait."""
    claimed: set[EventId] = field(default_factory=set)
    """What it holds, by the parts of a report so far."""
    suspects: dict[EventId, bool] = field(default_factory=dict)
    """The suspects in ``out``, and whether each is isolated."""
    was_removed: bool = False
    """The member has returned after it was lost, and has not been told yet; set and cleared by the shell."""

    @property
    def can_prefetch(self) -> bool:
        """Whether it takes an event that it cannot begin yet."""
        return len(self.in_flight) - min(self.queue_count, self.concurrency) < self.prefetch


@dataclass(slots=True, eq=False)
class _KeyQueue:
    key: str | None
    waiting: deque[_OpenEvent] = field(default_factory=deque)
    member: MemberState | None = None
    in_flight: int = 0
    is_retrying: bool = False
    """What is out has failed before. Nothing follows it, so that it is not blamed for a crash that the next causes."""


@dataclass(slots=True, eq=False)
class _OpenEvent:
    """Without a frame while it is known only by the word of the member that holds it."""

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
    """See the module. Call `deal` after whatever happened; ``dead`` is to be published and cleared in the transaction
    that stores the progress."""

    def __init__(self, progress: GroupProgress, rules: GroupRules, *, in_order: bool) -> None:
        self.progress, self.in_order, self._rules = progress, in_order, rules
        self.members: dict[str, MemberState] = {}
        self.dead_letters: list[DeadLetter] = []
        self.wants_more = False
        """A member would take more than is at hand."""
        self._expected: set[str] = set()
        self._paused_until: float | None = None
        self._reserved_until = 0.0
        self._no_expiry_until = -math.inf
        self._reserved: dict[TopicProgress, int] = {}
        """While members are expected: where each topic ended at the restart."""
        self._claimed_keys: set[str | None] = set()
        """While members are expected: the keys that others hold."""
        self._open: dict[EventId, _OpenEvent] = {}
        self._bytes = self._counter = 0
        self._key_queues: dict[str, _KeyQueue] = {}
        self._free: list[tuple[int, _OpenEvent]] = []
        self._delayed: list[tuple[float, _OpenEvent]] = []
        """The first events of lines that no member has, by their order and by their next try. Checked when taken."""
        self._suspects: list[tuple[int, _OpenEvent]] = []
        """Like ``_free``, for suspects that are due: they wait for a suitable member without blocking other events."""
        self._emptying = False
        """In this call of `deal`, one member already gets nothing so that it becomes free for an isolated suspect."""

    # Members.

    def expect(self, members: Iterable[str], now: float, until: float = 0.0) -> None:
        """Wait for the members from before a restart, which may have begun any stored event.

        Nothing is dispatched during the grace. From then to ``until`` only keys with an unacknowledged event from
        before the restart wait, unless a member that is back holds them."""
        self._reserved_until = max(until, now + self._rules.grace)
        for id in members:
            self.members[id] = MemberState(id, self._reserved_until)
            self._expected.add(id)
            self._paused_until = now + self._rules.grace
        for track in self.progress.tracks.values() if self._expected else ():
            track.dispatched = self._reserved[track] = track.end

    def _stop_expecting(self, seat: MemberState) -> None:
        if self._expected == {seat.id}:
            self._paused_until, self._reserved, self._claimed_keys = None, {}, set()
            while self._delayed:
                item = self._delayed.pop()[1]
                heapq.heappush(self._free, (item.order, item))
        self._expected.discard(seat.id)

    def _dispatch_time(self, item: _OpenEvent) -> float:
        """Return when the first event of a key queue may be dispatched."""
        key = item.queue.key
        reserved = key is not None and key not in self._claimed_keys and item.id[2] < self._reserved.get(item.track, 0)
        return max(item.attempts.due, self._reserved_until) if reserved else item.attempts.due

    def join(self, id: str, concurrency: int, now: float) -> MemberState:
        """For the first time, or again."""
        seat = self.members.setdefault(id, MemberState(id, now))
        seat.expires_at, seat.concurrency, seat.ready, seat.is_congested = (
            now + self._rules.silence,
            concurrency,
            False,
            False,
        )
        seat.claimed.clear()
        return seat

    def on_report(self, seat: MemberState, report: MemberReport, now: float) -> None:
        seat.expires_at = now + self._rules.silence
        for id in report.done:
            if (track := self._reportable_track(id)) is not None:
                self.progress.settle(track, id[2])
            self._on_outcome(seat, id)
        for id, tries, why, after in report.failed:
            if (track := self._reportable_track(id)) is not None and track.attempts.get(
                id[2], _NO_ATTEMPTS
            ).failures == tries:
                self._fail(track, id, why, after, now)
            self._on_outcome(seat, id)
        for id, key in report.holds:
            self._claim(seat, id, key)
        if report.more:
            return
        seat.last_report, seat.prefetch = report.ref, report.ahead
        if report.only:
            self._take_back([item for id, item in seat.in_flight.items() if id not in seat.claimed])
            seat.ready = not report.drains
            self._stop_expecting(seat)
        seat.claimed.clear()
        if report.leaves:
            self._remove_member(seat)

    def on_disconnected(self, seat: MemberState, now: float) -> None:
        """Its connection has ended. It may be back."""
        seat.ready = False
        seat.expires_at = min(seat.expires_at, now + self._rules.grace)

    def defer_expiry(self, until: float) -> None:
        """Declare no member lost before ``until``. Members keep what they hold, and other events are dispatched."""
        self._no_expiry_until = until
        if self._expected:
            self._reserved_until = max(self._reserved_until, until)

    def _expiry(self, seat: MemberState) -> float:
        return max(seat.expires_at, self._no_expiry_until)

    def expire(self, now: float) -> list[MemberState]:
        """Members that are lost by now."""
        lost = [seat for seat in self.members.values() if self._expiry(seat) <= now]
        for seat in lost:
            firsts: dict[_KeyQueue, _OpenEvent] = {}
            for item in seat.in_flight.values():
                firsts.setdefault(item.queue, item)
            for item in islice(firsts.values(), seat.concurrency):
                counts = len(seat.in_flight) == 1 or item.attempts.failures + 1 < self._rules.tries
                self._fail(item.track, item.id, MEMBER_LOST, None, now, counts=counts)
            self._remove_member(seat)
        return lost

    def next_due(self) -> float | None:
        """When `expire` or `deal` has something to do."""
        dues = [*map(self._expiry, self.members.values()), *(due for due, _ in self._delayed[:1])]
        return min(dues if self._paused_until is None else [*dues, self._paused_until], default=None)

    def _remove_member(self, seat: MemberState) -> None:
        for item in seat.in_flight.values():
            item.redelivered = True
        self._take_back(list(seat.in_flight.values()))
        del self.members[seat.id]
        self._stop_expecting(seat)
        if not self.members:  # a name that nobody attends holds no events in memory
            self._open, self._key_queues, self._bytes = {}, {}, 0
            self._free, self._delayed, self._suspects = [], [], []
            self.progress.unload()

    def _reportable_track(self, id: EventId) -> TopicProgress | None:
        """Of an event that a member may speak of. What a member can make the hub remember is bounded."""
        topic, generation, place = id
        track = self.progress.tracks.get(topic)
        if track is None or track.generation != generation or place >= track.dispatched:
            return None
        return (
            track if id in self._open or len(track.settled.edges) + self.progress.failed < 4 * MAX_OPEN_EVENTS else None
        )

    def _on_outcome(self, seat: MemberState, id: EventId) -> None:
        """If another member has it by now, its line stays there until that one is through with it."""
        if (item := self._open.get(id)) is None:
            return
        item.redelivered = True
        if item.member is seat:
            self._take_back([item])
        elif item.member is None and self._settle_if_finished(item):
            item.queue.waiting.remove(item)
            self._close(item)
            self._schedule(item.queue)

    def _fail(
        self, track: TopicProgress, id: EventId, why: str, after: float | None, now: float, *, counts: bool = True
    ) -> None:
        if id[2] not in track.settled:
            tries = track.attempts.get(id[2], _NO_ATTEMPTS).failures
            delay = (
                min(self._rules.delay * BACKOFF_FACTOR ** min(tries, 20), MAX_RETRY_DELAY) if after is None else after
            )
            self.progress.fail(track, id[2], Attempts(tries + counts, now + delay, delay, why))

    def _claim(self, seat: MemberState, id: EventId, key: str | None) -> None:
        """It has begun this one, perhaps before a restart or before it was taken for lost."""
        if id not in seat.in_flight:
            if (
                (track := self._reportable_track(id)) is None
                or len(seat.claimed) >= seat.concurrency
                or len(self._open) > 2 * MAX_OPEN_EVENTS
            ):
                return
            item = self._open.get(id) or _OpenEvent(id, track, self._queue_for(key), redelivered=True)
            if item.queue.member not in (None, seat):
                return
            if item.frame:
                item.queue.waiting.remove(item)
            self._open[id] = item
            self._assign(item, seat)
            if self._expected and len(self._claimed_keys) < MAX_OPEN_EVENTS:
                self._claimed_keys.add(item.queue.key)
        seat.claimed.add(id)

    # Events.

    def dispatch(self, now: float, wall: float) -> dict[MemberState, list[Delivery]]:
        """The member with the least to do is served first."""
        while self._delayed and self._delayed[0][0] <= now:
            item = heapq.heappop(self._delayed)[1]
            heapq.heappush(self._free, (item.order, item))
        self.wants_more = self._emptying = False
        dealt: dict[MemberState, list[Delivery]] = {}
        if self._paused_until is not None and self._paused_until <= now:
            self._paused_until = None
        seats = [] if self._paused_until is not None else [seat for seat in self.members.values() if seat.ready]
        queue = sorted(_rank(seat) for seat in (seats[:1] if self.in_order else seats) if not seat.is_congested)
        while queue:
            seat = self.members[heapq.heappop(queue)[-1]]
            if (line := self._next_queue(seat, now, wall)) is None:
                continue
            item = line.waiting.popleft()
            if 0 < item.expires <= wall:
                self.progress.lose(item.track, item.id[2], item.id[2] + 1, "expired")
                self._close(item)
                self._schedule(line)
            else:
                self._assign(item, seat)
                dealt.setdefault(seat, []).append(
                    Delivery(item.id, item.attempts.failures, item.redelivered, item.frame.decode())
                )
            heapq.heappush(queue, _rank(seat))
        return dealt

    def drop_lost(self) -> None:
        """After the store has removed something: what is lost holds up nothing."""
        for line in dict.fromkeys(item.queue for item in self._open.values() if item.id[2] < item.track.first):
            waiting, line.waiting = line.waiting, deque()
            for item in waiting:
                (self._close if self._settle_if_finished(item) else line.waiting.append)(item)
            if len(line.waiting) < len(waiting):
                self._schedule(line)

    def oldest_unsettled(self) -> dict[str, float]:
        """By topic, when its oldest event that is not settled was stored."""
        return self.progress.behind | {id[0]: item.stored_at for id, item in reversed(self._open.items()) if item.frame}

    def _next_queue(self, seat: MemberState, now: float, wall: float) -> _KeyQueue | None:
        """The one with the oldest event that this member may have."""
        if any(seat.suspects.values()):
            return None
        spare = seat.can_prefetch
        while spare or seat.queue_count < seat.concurrency:
            own = next(iter(seat.extendable), None) if spare else None
            free = self._first_due(self._free, now)
            if not seat.suspects and (suspect := self._first_due(self._suspects, now)) is not None:
                if not seat.in_flight or not self._must_isolate(suspect.waiting[0]):
                    return suspect
                if not self._emptying:
                    self._emptying = True
                    return None
            if free is not None and (own is None or free.waiting[0] < own.waiting[0]):
                return free
            if own is not None:
                return own
            if (self.in_order and len(self._open) > len(seat.in_flight)) or not self._open_next_run(wall):
                break
        return None

    def _first_due(self, heap: list[tuple[int, _OpenEvent]], now: float) -> _KeyQueue | None:
        """Return the first line of ``_free`` or ``_suspects``, after moving entries that belong in another heap."""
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
        return suspect.attempts.failures >= min(ISOLATE_AFTER, self._rules.tries - 1)

    def _open_next_run(self, wall: float) -> bool:
        if len(self._open) >= MAX_OPEN_EVENTS or self._bytes >= MAX_OPEN_BYTES:
            return False
        if (found := self.progress.next_run()) is None:
            self.wants_more = True
            return False
        track, run = found
        if 0 < run.expires <= wall:
            self.progress.lose(track, run.start, run.start + len(run.frames), "expired")
        for place, frame in enumerate(run.frames, run.start):
            if place in track.settled:
                continue
            id = track.topic, track.generation, place
            if (item := self._open.get(id)) is None:
                key = None if self.in_order else key_of(decode(frame).meta)
                item = self._open[id] = _OpenEvent(
                    id, track, self._queue_for(key), redelivered=place < track.dispatched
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

    def _assign(self, item: _OpenEvent, seat: MemberState) -> None:
        line, track, place = item.queue, item.track, item.id[2]
        seat.queue_count += not line.in_flight
        item.member = line.member = seat
        line.in_flight += 1
        line.is_retrying = place in track.attempts
        seat.in_flight[item.id] = item
        if line.is_retrying and item.is_suspect:
            seat.suspects[item.id] = self._must_isolate(item)
        self._counter = seat.last_served = self._counter + 1
        track.in_flight.add(place)
        if place >= track.dispatched:
            track.dispatched = place + 1
            self.progress.changed_topics[track.topic] = None
        self._update_extendable(line, seat)

    def _take_back(self, items: list[_OpenEvent]) -> None:
        for item in items:
            seat, line = item.member, item.queue
            assert seat is not None
            del seat.in_flight[item.id]
            seat.suspects.pop(item.id, None)
            item.member = None
            item.track.in_flight.discard(item.id[2])
            line.in_flight -= 1
            if not line.in_flight:
                seat.queue_count -= 1
                seat.extendable.pop(line, None)
                line.member = None
            if self._settle_if_finished(item) or not item.frame:
                self._close(item)
            else:
                insort(line.waiting, item)
        for line in dict.fromkeys(item.queue for item in items):
            self._schedule(line)

    def _settle_if_finished(self, item: _OpenEvent) -> bool:
        """Whether an event that no member has is settled, by now or as lost or dead."""
        track, place = item.track, item.id[2]
        if place in track.settled:
            return True
        if item.frame and (tried := item.attempts).failures >= self._rules.tries:
            self.dead_letters.append(DeadLetter(item.frame, tried.failures, tried.reason))
            self.progress.settle(track, place)
        elif place < track.first:
            self.progress.lose(track, place, place + 1, track.removal_reason)
        elif not item.frame and place < track.read:
            self.progress.lose(track, place, place + 1, "damaged")
        return place in track.settled

    def _close(self, item: _OpenEvent) -> None:
        del self._open[item.id]
        self._bytes -= len(item.frame)
        item.frame = b""  # a heap may name it for a while

    def _schedule(self, line: _KeyQueue) -> None:
        """Its first event is another, or it has left its member."""
        if line.member is not None:
            self._update_extendable(line, line.member)
        elif line.waiting:
            heapq.heappush(self._free, (line.waiting[0].order, line.waiting[0]))
            if len(self._free) + len(self._delayed) + len(self._suspects) > 4 * MAX_OPEN_EVENTS:
                self._free = sorted((item.order, item) for item in self._open.values())
                self._delayed, self._suspects = [], []
        elif line.key is not None:
            del self._key_queues[line.key]

    def _update_extendable(self, line: _KeyQueue, seat: MemberState) -> None:
        seat.extendable.pop(line, None)
        if line.waiting and not line.is_retrying and line.waiting[0].attempts is _NO_ATTEMPTS:
            seat.extendable[line] = None


def _rank(seat: MemberState) -> tuple[float, int, str]:
    return len(seat.in_flight) / seat.concurrency, seat.last_served, seat.id
