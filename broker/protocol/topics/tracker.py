"""One sequence of one author as one subscriber sees it: what is next, what is held back, what is missing, what is lost.

`sequence.Sequences` keeps one Tracker for each (topic, author, epoch) and answers its fast path itself.

Invariants, with ``next`` the first number not yet decided and ``top`` the newest number known to exist:
1. Each number of ``next..top`` is in exactly one place: held back, in a hole, or lost. ``holes[0].a == next`` if
   ``next <= top``; without a hole ``next == top + 1`` and nothing is held.
2. Numbers ``top+1..beyond`` are known to exist but found no room as a hole. They become one as soon as there is room,
   so ``beyond > top`` only while holes are open.
3. Each number of ``start..next-1`` was delivered, or lies in a lost range.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from typing import Any, Final

__all__ = [
    "ANNOUNCED_REPAIR_DELAY",
    "IN_TRANSIT",
    "MAX_HELD_EVENTS",
    "MAX_HELD_TOTAL",
    "MAX_RANGES",
    "MAX_SEQ",
    "REPAIR_WAITS",
    "Gap",
    "Range",
    "ReorderBudget",
    "Tracker",
]

MAX_SEQ: Final = 2**53 - 1
"""The largest integer that JavaScript's JSON keeps exactly."""
MAX_HELD_EVENTS: Final = 16_384
"""One sequence: a second of a flood, in which a hole is seen and filled. What finds no room must come again."""
MAX_HELD_TOTAL: Final = 65_536
"""All sequences of a subscription together."""
MAX_RANGES: Final = 1_024
"""Holes, and lost ranges, of one sequence: some 100 KB each at the very worst."""
REPAIR_WAITS: Final = (1.0, 2.0, 4.0, 8.0, 14.0, 2.0)
"""Seconds after each question for a hole; after the last it is lost, if none of it came. That is asked shortly before
the end: who was asked may have got it meanwhile, from an author that came back."""
REPAIR_IDLE: Final = 0.1
"""Seconds of silence after which the answer to a question counts as ended."""
ANNOUNCED_REPAIR_DELAY: Final = 1.0
"""Seconds before the first question for what a head announced: after a reconnect it is usually on its way already."""

IN_TRANSIT: Final = math.inf
"""When a hole is due that the hub fills by itself. It says when it has sent everything (`Tracker.sent`)."""

Range = tuple[int, int]


class ReorderBudget:
    """The events and bytes that may still be held back, shared by the trackers of one subscription.
    ``size_of`` returns the bytes of an item."""

    __slots__ = ("bytes_left", "events_left", "size_of")

    def __init__(self, left: int, bytes_left: float, size_of: Callable[[Any], int]) -> None:
        self.events_left, self.bytes_left, self.size_of = left, bytes_left, size_of


class Gap:
    """Missing numbers ``a..b``, asked for ``asks`` times, next to be acted on at ``due``. ``early``: what is in it is
    probably on its way by another path, and not missed before it has been asked for."""

    __slots__ = ("due", "early", "first", "last", "requests")

    def __init__(self, a: int, b: int, due: float, asks: int = 0, *, early: bool = False) -> None:
        self.first, self.last, self.due, self.requests, self.early = a, b, due, asks, early


class Tracker:
    """See the module. Numbers given in are integers from 1 to MAX_SEQ: the caller checks."""

    __slots__ = (
        "beyond",
        "budget",
        "catchup",
        "doubted",
        "duplicates",
        "first_arrived",
        "gaps",
        "held",
        "held_sizes",
        "late",
        "lost",
        "may_have_been_read",
        "merged",
        "next",
        "overflowed",
        "received",
        "repair_delay",
        "repaired",
        "reported_status",
        "start",
        "start_assumed",
        "top",
        "touched",
        "unsure",
    )

    def __init__(self, start: int, budget: ReorderBudget, now: float) -> None:
        self.start = self.next = start
        self.top = self.beyond = self.catchup = start - 1
        self.held: dict[int, Any] = {}
        self.held_sizes: dict[int, int] = {}
        self.gaps: list[Gap] = []
        self.lost: list[Range] = []
        self.received = self.duplicates = self.repaired = self.late = self.overflowed = self.merged = 0
        self.budget = budget
        self.repair_delay = 0.0
        """Seconds before the first question for a gap: none where order is kept on the way, as in a stream."""
        self.touched = now
        self.unsure = False
        self.doubted = False
        """The hub has lost track of some sequences, and has not named this one since."""
        self.start_assumed = False
        """Nobody has said yet where it begins: it was taken to be at 1."""
        self.first_arrived = MAX_SEQ
        """The first number that has come and waits, or has to come again for lack of room."""
        self.may_have_been_read = False
        """The program's former life may have read its beginning, and nobody knows how far."""
        self.reported_status = ""

    # -- what comes in

    def on_event(self, seq: int, item: Any, now: float) -> list[Any]:
        """An event. Returns the items that can be delivered now, in order."""
        self.touched = now
        if seq < self.next or seq in self.held:
            self._count_repeat(seq)
            return []
        self.first_arrived = min(self.first_arrived, seq)
        if seq > self.top:
            return self._on_newer_event(seq, item, now)
        place = self._find_gap(seq)
        if place is None:
            self.late += 1
            return []
        if seq != self.next and not self._can_hold(place, seq):
            self.overflowed += 1
            return []
        hole = self.gaps[place]
        if hole.requests or (seq > self.catchup and not hole.early):
            self.repaired += 1
        self.received += 1
        self._cut(place, seq, seq, now)
        self._promote(now)
        if seq != self.next:
            self._hold(seq, item)
            return []
        self.next = seq + 1
        return [item, *self._release()]

    def _count_repeat(self, seq: int) -> None:
        if seq >= self.start and covers(self.lost, seq):
            self.late += 1
        else:
            self.duplicates += 1

    def _on_newer_event(self, seq: int, item: Any, now: float) -> list[Any]:
        if seq == self.next:
            self.next, self.top = seq + 1, seq
            self.received += 1
            return [item]
        gap = seq > self.top + 1
        if not self._has_capacity() or (gap and len(self.gaps) >= MAX_RANGES):
            self.overflowed += 1
            self.announce(seq, now, now)
            return []
        if gap:
            self.announce(seq - 1, now, now + self.repair_delay, early=self.repair_delay > 0)
        self.repaired += seq <= self.beyond
        self.received += 1
        self.top = seq
        self._hold(seq, item)
        return []

    def announce(self, seq: int, now: float, due: float, *, early: bool = False) -> None:
        """Numbers up to ``seq`` are known to exist."""
        if seq <= self.top:
            return
        last = self.gaps[-1] if self.gaps else None
        if last is not None and last.last == self.top and not last.requests:
            last.last = self.top = seq
            last.due = min(last.due, due)
            last.early = last.early and early
        elif len(self.gaps) < MAX_RANGES:
            self.gaps.append(Gap(self.top + 1, seq, due, early=early))
            self.top = seq
        self.beyond = max(self.beyond, seq)

    def on_overflow(self, seq: int, now: float) -> None:
        """It came and found no room. So it can be had, and questions for it were not in vain."""
        self.first_arrived = min(self.first_arrived, seq)
        self.announce(seq, now, now + ANNOUNCED_REPAIR_DELAY)
        if (place := self._find_gap(seq)) is not None:
            hole = self.gaps[place]
            hole.requests, hole.due = min(hole.requests, 1), now + ANNOUNCED_REPAIR_DELAY

    def lose(self, a: int, b: int, now: float) -> list[Any]:
        """Nobody has ``a..b`` any more. What of it was received, stays received. Returns items that can go now."""
        a = max(a, self.next)
        if a > b:
            return []
        if self.may_have_been_read and a == self.start < self.first_arrived:
            self.unsure = self.start_assumed = True
            return [*self.confirm_start(b + 1, now), *self.lose(self.next, b, now)]
        self.announce(b, now, now)
        if b > self.top:
            b = self.top
        place = max(0, bisect_right(self.gaps, a, key=_gap_start) - 1)
        while place < len(self.gaps) and self.gaps[place].first <= b:
            hole = self.gaps[place]
            first, last = max(a, hole.first), min(b, hole.last)
            inside = hole.first < first and last < hole.last
            if first > last or (inside and len(self.gaps) >= MAX_RANGES):
                place += 1
                continue
            before = len(self.gaps)
            self._cut(place, first, last, now, progress=False)
            add_range(self.lost, first, last)
            place += 1 + len(self.gaps) - before
        self._promote(now)
        return self._release()

    def drop(self, seq: int) -> None:
        """An item that was given out did not reach the user after all: it counts as lost."""
        if not self.start <= seq < self.next:
            return
        if covers(self.lost, seq):
            if not self.merged:
                return
            self.merged -= 1
        else:
            add_range(self.lost, seq, seq)
            self._merge_lost_ranges()
        self.received -= 1

    def confirm_start(self, first: int, now: float) -> list[Any]:
        """Where it begins, if that was only assumed: what is before it was no hole, unless some of it has come. Returns
        the items that waited for it."""
        if not self.start_assumed:
            return []
        self.start_assumed = False
        first = min(first, self.first_arrived)
        if self.next > self.start or first <= self.next:
            return []
        self.start = self.next = first
        self.top, self.beyond = max(self.top, first - 1), max(self.beyond, first - 1)
        self.gaps = [hole for hole in self.gaps if hole.last >= first]
        if self.gaps and self.gaps[0].first < first:
            self.gaps[0].first = first
        self._promote(now)
        return self._release()

    # -- holes

    def _find_gap(self, seq: int) -> int | None:
        place = bisect_right(self.gaps, seq, key=_gap_start) - 1
        return place if place >= 0 and seq <= self.gaps[place].last else None

    def _cut(self, place: int, first: int, last: int, now: float, *, progress: bool = True) -> None:
        """Take ``first..last`` out of a hole that covers it; splitting it if it lies inside."""
        hole = self.gaps[place]
        if progress and hole.due != IN_TRANSIT:
            # It is being filled: whoever sends it needs no second question yet. An answer may be a part of what was
            # asked for, though: then a short silence is its end.
            hole.requests, hole.due = (
                (1, now + REPAIR_IDLE) if hole.requests else (0, now + (self.repair_delay or ANNOUNCED_REPAIR_DELAY))
            )
        if hole.first == first and hole.last == last:
            del self.gaps[place]
        elif hole.first == first:
            hole.first = last + 1
        elif hole.last == last:
            hole.last = first - 1
        else:
            self.gaps.insert(place + 1, Gap(last + 1, hole.last, hole.due, hole.requests, early=hole.early))
            hole.last = first - 1

    def _promote(self, now: float) -> None:
        if self.beyond > self.top and len(self.gaps) < MAX_RANGES:
            self.announce(self.beyond, now, now)

    def next_due(self) -> float | None:
        return min((hole.due for hole in self.gaps if hole.due != IN_TRANSIT), default=None)

    def due_repairs(self, now: float, max_requests: int, *, unlimited: bool = False) -> list[Range]:
        """The holes to ask for now; each is due again later. ``on``: also those that were asked for often enough."""
        asked: list[Range] = []
        for hole in self.gaps:
            if len(asked) >= max_requests:
                break
            if hole.due <= now and (unlimited or hole.requests < len(REPAIR_WAITS)):
                hole.due = now + (
                    REPAIR_WAITS[hole.requests] if hole.requests < len(REPAIR_WAITS) else max(REPAIR_WAITS)
                )
                hole.requests = min(hole.requests + 1, len(REPAIR_WAITS))
                asked.append((hole.first, hole.last))
        return asked

    def expire(self, now: float) -> list[Any]:
        """Holes that were asked for often enough are lost. Returns items that can go now."""
        spent = [
            (hole.first, hole.last) for hole in self.gaps if hole.due <= now and hole.requests >= len(REPAIR_WAITS)
        ]
        released: list[Any] = []
        if (
            self.start_assumed and spent and spent[0][0] == self.start
        ):  # nobody knows whether there ever was such a beginning
            released += self.confirm_start(spent[0][1] + 1, now)
            self.unsure = True
        for a, b in spent:
            released += self.lose(a, b, now)
        return released

    def on_hub_caught_up(self, now: float) -> None:
        """The hub has sent all that it had: what has not come is missing."""
        for hole in self.gaps:
            if hole.due == IN_TRANSIT:
                hole.due = now + ANNOUNCED_REPAIR_DELAY

    def postpone(self, seq: int, due: float) -> None:
        """An event is arriving in chunks: its hole is not asked for before ``due``."""
        if (place := self._find_gap(seq)) is not None:
            self.gaps[place].due = max(self.gaps[place].due, due)

    def keep_asking(self) -> None:
        """Whoever is asked is known to answer, however late: no hole is given up for having been asked for."""
        for hole in self.gaps:
            hole.requests = min(hole.requests, len(REPAIR_WAITS) - 2)

    def expect(self, a: int, b: int) -> None:
        """Count the last repair request for the gaps that overlap ``a..b`` as their first."""
        for hole in self.gaps:
            if hole.first <= b and a <= hole.last:
                hole.requests = min(hole.requests, 1)

    def delay_repairs(self, due: float, *, reconnected: bool) -> None:
        """What is missing is probably on its way. ``anew``: over a new connection, so that questions count anew."""
        for hole in self.gaps:
            hole.requests, hole.due, hole.early = (
                (0, due, False) if reconnected else (hole.requests, max(hole.due, due), False)
            )

    def missing(self) -> tuple[Range, ...]:
        found = [(hole.first, hole.last) for hole in self.gaps]
        if self.beyond > self.top:
            found.append((self.top + 1, self.beyond))
        return tuple(found)

    # -- held back

    def _has_capacity(self) -> bool:
        return len(self.held) < MAX_HELD_EVENTS and self.budget.events_left > 0 and self.budget.bytes_left > 0

    def _can_hold(self, place: int, seq: int) -> bool:
        hole = self.gaps[place]
        return self._has_capacity() and (seq in (hole.first, hole.last) or len(self.gaps) < MAX_RANGES)

    def _hold(self, seq: int, item: Any) -> None:
        self.held[seq] = item
        size = self.held_sizes[seq] = self.budget.size_of(item)
        self.budget.events_left -= 1
        self.budget.bytes_left -= size

    def _release(self) -> list[Any]:
        out: list[Any] = []
        held = self.held
        while self.next <= self.top:
            if self.next in held:
                out.append(held.pop(self.next))
                self.budget.bytes_left += self.held_sizes.pop(self.next)
                self.next += 1
            elif covers(self.lost, self.next):
                self.next = self.lost[bisect_right(self.lost, self.next, key=_first) - 1][1] + 1
            else:
                break
        self.budget.events_left += len(out)
        self._merge_lost_ranges()
        return out

    def _merge_lost_ranges(self) -> None:
        """Keep the settled lost ranges few: the two with the least between them become one, delivered events included.

        Ranges ahead of ``next`` stay exact, since they decide what is delivered; held events keep them apart, so their
        number is bounded too.
        """
        lost = self.lost
        while len(lost) > MAX_RANGES:
            settled = bisect_right(lost, self.next - 1, key=_last)
            if settled <= MAX_RANGES:
                return
            gaps = (lost[at + 1][0] - lost[at][1] for at in range(settled - 1))
            gap, at = min((gap, at) for at, gap in enumerate(gaps))
            lost[at : at + 2] = [(lost[at][0], lost[at + 1][1])]
            self.merged += gap - 1


def _gap_start(hole: Gap) -> int:
    return hole.first


def _first(span: Range) -> int:
    return span[0]


def _last(span: Range) -> int:
    return span[1]


def covers(ranges: list[Range], seq: int) -> bool:
    """Whether a sorted list of ranges has ``seq``."""
    place = bisect_right(ranges, seq, key=_first) - 1
    return place >= 0 and seq <= ranges[place][1]


def add_range(ranges: list[Range], a: int, b: int) -> None:
    """Add ``a..b`` to a sorted list of ranges that neither overlap nor touch, keeping it so."""
    low = bisect_right(ranges, a - 2, key=_last)
    high = bisect_right(ranges, b + 1, key=_first)
    if low < high:
        a, b = min(a, ranges[low][0]), max(b, ranges[high - 1][1])
    ranges[low:high] = [(a, b)]
