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
from broker.protocol.groups.messages import Dealt, Id, Report, key_of
from broker.protocol.groups.progress import Progress, Track, Tried

__all__ = ["Dead", "Dealer", "Rules", "Seat"]

MAX_OPEN: Final = 16_384
MAX_OPEN_BYTES: Final = 32 * 1024 * 1024
"""Events of a name that are with members, wait for their next try, or stand behind such; and one run. Later ones wait
in the store."""
BACKOFF: Final = 5
MAX_DELAY: Final = 3_600.0
MEMBER_LOST: Final = "its member was lost"
"""The failure reason that marks a suspect. It is stored with the attempt, so the mark survives a restart."""
ISOLATE_AFTER: Final = 2
"""Failed attempts after which a suspect is isolated. Isolation idles a member, which one crash does not justify."""

_UNTRIED: Final = Tried()


class Rules(NamedTuple):
    """``delay``: seconds after the first failure. A member is lost after ``silence``, or away for ``grace``."""

    tries: int = 5
    delay: float = 1.0
    silence: float = 30.0
    grace: float = 10.0


class Dead(NamedTuple):
    frame: bytes
    tries: int
    why: str


@dataclass(slots=True, eq=False)
class Seat:
    """What the hub knows of a member."""

    id: str
    until: float
    at_once: int = 1
    ahead: int = 0
    heard: int = 0
    """Its last report."""
    ready: bool = False
    """It is connected, has said what it holds, and takes more."""
    full: bool = False
    """Its connection takes nothing now; set by the shell."""
    turn: int = 0
    out: dict[Id, _Item] = field(default_factory=dict)
    lines: int = 0
    longer: dict[_Line, None] = field(default_factory=dict)
    """Its lines in which more wait."""
    named: set[Id] = field(default_factory=set)
    """What it holds, by the parts of a report so far."""
    suspects: dict[Id, bool] = field(default_factory=dict)
    """The suspects in ``out``, and whether each is isolated."""
    was_removed: bool = False
    """The member has returned after it was lost, and has not been told yet; set and cleared by the shell."""

    @property
    def spare(self) -> bool:
        """Whether it takes an event that it cannot begin yet."""
        return len(self.out) - min(self.lines, self.at_once) < self.ahead


@dataclass(slots=True, eq=False)
class _Line:
    key: str | None
    waiting: deque[_Item] = field(default_factory=deque)
    seat: Seat | None = None
    out: int = 0
    alone: bool = False
    """What is out has failed before. Nothing follows it, so that it is not blamed for a crash that the next causes."""


@dataclass(slots=True, eq=False)
class _Item:
    """Without a frame while it is known only by the word of the member that holds it."""

    id: Id
    track: Track
    line: _Line
    again: bool
    frame: bytes = b""
    order: int = 0
    at: float = 0.0
    expires: float = 0.0
    seat: Seat | None = None

    @property
    def tried(self) -> Tried:
        return self.track.tried.get(self.id[2], _UNTRIED)

    @property
    def suspect(self) -> bool:
        return self.tried.why == MEMBER_LOST

    def __lt__(self, other: _Item) -> bool:
        return self.order < other.order


class Dealer:
    """See the module. Call `deal` after whatever happened; ``dead`` is to be published and cleared in the transaction
    that stores the progress."""

    def __init__(self, progress: Progress, rules: Rules, *, in_order: bool) -> None:
        self.progress, self.in_order, self._rules = progress, in_order, rules
        self.seats: dict[str, Seat] = {}
        self.dead: list[Dead] = []
        self.hungry = False
        """A member would take more than is at hand."""
        self._expected: set[str] = set()
        self._paused_until: float | None = None
        self._reserved_until = 0.0
        self._no_expiry_until = -math.inf
        self._reserved: dict[Track, int] = {}
        """While members are expected: where each topic ended at the restart."""
        self._claimed: set[str | None] = set()
        """While members are expected: the keys that others hold."""
        self._open: dict[Id, _Item] = {}
        self._bytes = self._counter = 0
        self._lines: dict[str, _Line] = {}
        self._free: list[tuple[int, _Item]] = []
        self._delayed: list[tuple[float, _Item]] = []
        """The first events of lines that no member has, by their order and by their next try. Checked when taken."""
        self._suspects: list[tuple[int, _Item]] = []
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
            self.seats[id] = Seat(id, self._reserved_until)
            self._expected.add(id)
            self._paused_until = now + self._rules.grace
        for track in self.progress.tracks.values() if self._expected else ():
            track.dealt = self._reserved[track] = track.end

    def _stop_expecting(self, seat: Seat) -> None:
        if self._expected == {seat.id}:
            self._paused_until, self._reserved, self._claimed = None, {}, set()
            while self._delayed:
                item = self._delayed.pop()[1]
                heapq.heappush(self._free, (item.order, item))
        self._expected.discard(seat.id)

    def _due(self, item: _Item) -> float:
        """Return when the first event of a key queue may be dispatched."""
        key = item.line.key
        reserved = key is not None and key not in self._claimed and item.id[2] < self._reserved.get(item.track, 0)
        return max(item.tried.due, self._reserved_until) if reserved else item.tried.due

    def join(self, id: str, at_once: int, now: float) -> Seat:
        """For the first time, or again."""
        seat = self.seats.setdefault(id, Seat(id, now))
        seat.until, seat.at_once, seat.ready, seat.full = now + self._rules.silence, at_once, False, False
        seat.named.clear()
        return seat

    def report(self, seat: Seat, report: Report, now: float) -> None:
        seat.until = now + self._rules.silence
        for id in report.done:
            if (track := self._track(id)) is not None:
                self.progress.settle(track, id[2])
            self._reported(seat, id)
        for id, tries, why, after in report.failed:
            if (track := self._track(id)) is not None and track.tried.get(id[2], _UNTRIED).tries == tries:
                self._fail(track, id, why, after, now)
            self._reported(seat, id)
        for id, key in report.holds:
            self._claim(seat, id, key)
        if report.more:
            return
        seat.heard, seat.ahead = report.ref, report.ahead
        if report.only:
            self._take_back([item for id, item in seat.out.items() if id not in seat.named])
            seat.ready = not report.drains
            self._stop_expecting(seat)
        seat.named.clear()
        if report.leaves:
            self._unseat(seat)

    def away(self, seat: Seat, now: float) -> None:
        """Its connection has ended. It may be back."""
        seat.ready = False
        seat.until = min(seat.until, now + self._rules.grace)

    def defer_expiry(self, until: float) -> None:
        """Declare no member lost before ``until``. Members keep what they hold, and other events are dispatched."""
        self._no_expiry_until = until
        if self._expected:
            self._reserved_until = max(self._reserved_until, until)

    def _expiry(self, seat: Seat) -> float:
        return max(seat.until, self._no_expiry_until)

    def expire(self, now: float) -> list[Seat]:
        """Members that are lost by now."""
        lost = [seat for seat in self.seats.values() if self._expiry(seat) <= now]
        for seat in lost:
            firsts: dict[_Line, _Item] = {}
            for item in seat.out.values():
                firsts.setdefault(item.line, item)
            for item in islice(firsts.values(), seat.at_once):
                counts = len(seat.out) == 1 or item.tried.tries + 1 < self._rules.tries
                self._fail(item.track, item.id, MEMBER_LOST, None, now, counts=counts)
            self._unseat(seat)
        return lost

    def next_due(self) -> float | None:
        """When `expire` or `deal` has something to do."""
        dues = [*map(self._expiry, self.seats.values()), *(due for due, _ in self._delayed[:1])]
        return min(dues if self._paused_until is None else [*dues, self._paused_until], default=None)

    def _unseat(self, seat: Seat) -> None:
        for item in seat.out.values():
            item.again = True
        self._take_back(list(seat.out.values()))
        del self.seats[seat.id]
        self._stop_expecting(seat)
        if not self.seats:  # a name that nobody attends holds no events in memory
            self._open, self._lines, self._bytes = {}, {}, 0
            self._free, self._delayed, self._suspects = [], [], []
            self.progress.unload()

    def _track(self, id: Id) -> Track | None:
        """Of an event that a member may speak of. What a member can make the hub remember is bounded."""
        topic, generation, place = id
        track = self.progress.tracks.get(topic)
        if track is None or track.generation != generation or place >= track.dealt:
            return None
        return track if id in self._open or len(track.settled.edges) + self.progress.failed < 4 * MAX_OPEN else None

    def _reported(self, seat: Seat, id: Id) -> None:
        """If another member has it by now, its line stays there until that one is through with it."""
        if (item := self._open.get(id)) is None:
            return
        item.again = True
        if item.seat is seat:
            self._take_back([item])
        elif item.seat is None and self._over(item):
            item.line.waiting.remove(item)
            self._close(item)
            self._offer(item.line)

    def _fail(self, track: Track, id: Id, why: str, after: float | None, now: float, *, counts: bool = True) -> None:
        if id[2] not in track.settled:
            tries = track.tried.get(id[2], _UNTRIED).tries
            delay = min(self._rules.delay * BACKOFF ** min(tries, 20), MAX_DELAY) if after is None else after
            self.progress.fail(track, id[2], Tried(tries + counts, now + delay, delay, why))

    def _claim(self, seat: Seat, id: Id, key: str | None) -> None:
        """It has begun this one, perhaps before a restart or before it was taken for lost."""
        if id not in seat.out:
            if (track := self._track(id)) is None or len(seat.named) >= seat.at_once or len(self._open) > 2 * MAX_OPEN:
                return
            item = self._open.get(id) or _Item(id, track, self._line(key), again=True)
            if item.line.seat not in (None, seat):
                return
            if item.frame:
                item.line.waiting.remove(item)
            self._open[id] = item
            self._hand(item, seat)
            if self._expected and len(self._claimed) < MAX_OPEN:
                self._claimed.add(item.line.key)
        seat.named.add(id)

    # Events.

    def deal(self, now: float, wall: float) -> dict[Seat, list[Dealt]]:
        """The member with the least to do is served first."""
        while self._delayed and self._delayed[0][0] <= now:
            item = heapq.heappop(self._delayed)[1]
            heapq.heappush(self._free, (item.order, item))
        self.hungry = self._emptying = False
        dealt: dict[Seat, list[Dealt]] = {}
        if self._paused_until is not None and self._paused_until <= now:
            self._paused_until = None
        seats = [] if self._paused_until is not None else [seat for seat in self.seats.values() if seat.ready]
        queue = sorted(_rank(seat) for seat in (seats[:1] if self.in_order else seats) if not seat.full)
        while queue:
            seat = self.seats[heapq.heappop(queue)[-1]]
            if (line := self._next_line(seat, now, wall)) is None:
                continue
            item = line.waiting.popleft()
            if 0 < item.expires <= wall:
                self.progress.lose(item.track, item.id[2], item.id[2] + 1, "expired")
                self._close(item)
                self._offer(line)
            else:
                self._hand(item, seat)
                dealt.setdefault(seat, []).append(Dealt(item.id, item.tried.tries, item.again, item.frame.decode()))
            heapq.heappush(queue, _rank(seat))
        return dealt

    def sweep(self) -> None:
        """After the store has removed something: what is lost holds up nothing."""
        for line in dict.fromkeys(item.line for item in self._open.values() if item.id[2] < item.track.first):
            waiting, line.waiting = line.waiting, deque()
            for item in waiting:
                (self._close if self._over(item) else line.waiting.append)(item)
            if len(line.waiting) < len(waiting):
                self._offer(line)

    def oldest(self) -> dict[str, float]:
        """By topic, when its oldest event that is not settled was stored."""
        return self.progress.behind | {id[0]: item.at for id, item in reversed(self._open.items()) if item.frame}

    def _next_line(self, seat: Seat, now: float, wall: float) -> _Line | None:
        """The one with the oldest event that this member may have."""
        if any(seat.suspects.values()):
            return None
        spare = seat.spare
        while spare or seat.lines < seat.at_once:
            own = next(iter(seat.longer), None) if spare else None
            free = self._first_due(self._free, now)
            if not seat.suspects and (suspect := self._first_due(self._suspects, now)) is not None:
                if not seat.out or not self._isolated(suspect.waiting[0]):
                    return suspect
                if not self._emptying:
                    self._emptying = True
                    return None
            if free is not None and (own is None or free.waiting[0] < own.waiting[0]):
                return free
            if own is not None:
                return own
            if (self.in_order and len(self._open) > len(seat.out)) or not self._look_further(wall):
                break
        return None

    def _first_due(self, heap: list[tuple[int, _Item]], now: float) -> _Line | None:
        """Return the first line of ``_free`` or ``_suspects``, after moving entries that belong in another heap."""
        while heap:
            item = heap[0][1]
            if item.line.seat is None and item.line.waiting and item.line.waiting[0] is item:
                if (due := self._due(item)) > now:
                    heapq.heappush(self._delayed, (due, item))
                elif (proper := self._suspects if item.suspect else self._free) is heap:
                    return item.line
                else:
                    heapq.heappush(proper, heap[0])
            heapq.heappop(heap)
        return None

    def _isolated(self, suspect: _Item) -> bool:
        return suspect.tried.tries >= min(ISOLATE_AFTER, self._rules.tries - 1)

    def _look_further(self, wall: float) -> bool:
        if len(self._open) >= MAX_OPEN or self._bytes >= MAX_OPEN_BYTES:
            return False
        if (found := self.progress.next()) is None:
            self.hungry = True
            return False
        track, run = found
        if 0 < run.expires <= wall:
            self.progress.lose(track, run.place, run.place + len(run.frames), "expired")
        for place, frame in enumerate(run.frames, run.place):
            if place in track.settled:
                continue
            id = track.topic, track.generation, place
            if (item := self._open.get(id)) is None:
                key = None if self.in_order else key_of(decode(frame).meta)
                item = self._open[id] = _Item(id, track, self._line(key), again=place < track.dealt)
            self._counter += 1
            self._bytes += len(frame)
            item.frame, item.order, item.at, item.expires = frame, self._counter, run.at, run.expires
            if item.seat is None:
                (self._close if self._over(item) else item.line.waiting.append)(item)
                if len(item.line.waiting) <= 1:
                    self._offer(item.line)
        return True

    def _line(self, key: str | None) -> _Line:
        if self.in_order:
            key = ""
        if key is None:
            return _Line(None)
        return self._lines.get(key) or self._lines.setdefault(key, _Line(key))

    def _hand(self, item: _Item, seat: Seat) -> None:
        line, track, place = item.line, item.track, item.id[2]
        seat.lines += not line.out
        item.seat = line.seat = seat
        line.out += 1
        line.alone = place in track.tried
        seat.out[item.id] = item
        if line.alone and item.suspect:
            seat.suspects[item.id] = self._isolated(item)
        self._counter = seat.turn = self._counter + 1
        track.out.add(place)
        if place >= track.dealt:
            track.dealt = place + 1
            self.progress.changed[track.topic] = None
        self._follow(line, seat)

    def _take_back(self, items: list[_Item]) -> None:
        for item in items:
            seat, line = item.seat, item.line
            assert seat is not None
            del seat.out[item.id]
            seat.suspects.pop(item.id, None)
            item.seat = None
            item.track.out.discard(item.id[2])
            line.out -= 1
            if not line.out:
                seat.lines -= 1
                seat.longer.pop(line, None)
                line.seat = None
            if self._over(item) or not item.frame:
                self._close(item)
            else:
                insort(line.waiting, item)
        for line in dict.fromkeys(item.line for item in items):
            self._offer(line)

    def _over(self, item: _Item) -> bool:
        """Whether an event that no member has is settled, by now or as lost or dead."""
        track, place = item.track, item.id[2]
        if place in track.settled:
            return True
        if item.frame and (tried := item.tried).tries >= self._rules.tries:
            self.dead.append(Dead(item.frame, tried.tries, tried.why))
            self.progress.settle(track, place)
        elif place < track.first:
            self.progress.lose(track, place, place + 1, track.why)
        elif not item.frame and place < track.read:
            self.progress.lose(track, place, place + 1, "damaged")
        return place in track.settled

    def _close(self, item: _Item) -> None:
        del self._open[item.id]
        self._bytes -= len(item.frame)
        item.frame = b""  # a heap may name it for a while

    def _offer(self, line: _Line) -> None:
        """Its first event is another, or it has left its member."""
        if line.seat is not None:
            self._follow(line, line.seat)
        elif line.waiting:
            heapq.heappush(self._free, (line.waiting[0].order, line.waiting[0]))
            if len(self._free) + len(self._delayed) + len(self._suspects) > 4 * MAX_OPEN:
                self._free = sorted((item.order, item) for item in self._open.values())
                self._delayed, self._suspects = [], []
        elif line.key is not None:
            del self._lines[line.key]

    def _follow(self, line: _Line, seat: Seat) -> None:
        seat.longer.pop(line, None)
        if line.waiting and not line.alone and line.waiting[0].tried is _UNTRIED:
            seat.longer[line] = None


def _rank(seat: Seat) -> tuple[float, int, str]:
    return len(seat.out) / seat.at_once, seat.turn, seat.id
