"""A subscriber's view of one publisher's events on one topic: the next sequence number to deliver, and which events are
held back, missing or lost.

`sequence.Sequences` keeps one `Tracker` for each (topic, publisher, epoch), and handles in-order events itself.

Invariants, where ``next`` is the first number that is not settled and ``top`` the highest number accounted for:
1. Each number in ``next..top`` is exactly one of: held, in a gap, or lost. ``gaps[0].first == next`` if
   ``next <= top``. Without a gap, ``next == top + 1`` and nothing is held.
2. The numbers ``top+1..beyond`` are known to exist, but the list of gaps was full. They become a gap as soon as there
   is capacity, so ``beyond > top`` only while there are gaps.
3. Each number in ``start..next-1`` was delivered, or lies in a lost range.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from operator import attrgetter, itemgetter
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
"""The highest sequence number: the largest integer that JavaScript's JSON represents exactly."""
MAX_HELD_EVENTS: Final = 16_384
"""The number of one publisher's events that a subscription holds back while an earlier one is missing. Further ones are
discarded and requested again.

This is one second of a flood, which is enough time to detect and repair a gap.
"""
MAX_HELD_TOTAL: Final = 65_536
"""The number of events, over all topics and publishers, that one subscription holds back while earlier ones are
missing."""
MAX_RANGES: Final = 1_024
"""The maximum number of ranges of missing events, and of lost events, that a subscription tracks for one publisher.

Each list takes about 100 KB at worst.
"""
REPAIR_WAITS: Final = (1.0, 2.0, 4.0, 8.0, 14.0, 2.0)
"""The seconds that a subscriber waits after each of its successive requests for a range of missing events (a gap).
After the last wait the gap is lost, if none of it arrived.

The last request is sent shortly before the end, because the hub may meanwhile have got the events from a publisher that
reconnected.
"""
REPAIR_IDLE: Final = 0.1
"""The seconds without a further event after which a subscriber considers the answer to its request for missing events
finished, and requests the rest."""
ANNOUNCED_REPAIR_DELAY: Final = 1.0
"""The seconds that a subscriber waits before it requests events that the hub has announced but not delivered.

After a reconnect they are usually in transit already.
"""

IN_TRANSIT: Final = math.inf
"""A sentinel due time for requesting missing events, which means never, because the hub is sending them without being
asked.

`Tracker.on_hub_caught_up` replaces it with a real time.
"""

Range = tuple[int, int]

_gap_start: Final = attrgetter("first")
_first: Final = itemgetter(0)
_last: Final = itemgetter(1)


class ReorderBudget:
    """The number of further events and bytes that one subscription may hold back while earlier events are missing.

    ``size_of`` returns the size of an item in bytes.
    """

    __slots__ = ("bytes_left", "events_left", "size_of")

    def __init__(self, events_left: int, bytes_left: float, size_of: Callable[[Any], int]) -> None:
        self.events_left = events_left
        self.bytes_left = bytes_left
        self.size_of = size_of


class Gap:
    """An inclusive range of missing sequence numbers, with the state of its repair.

    Attributes:
        requests: How many repair requests were sent.
        due: The time of the next request, or at which the gap is reported as lost.
        early: The events are probably arriving by another gossip path. Before the first request they do not count as
            repaired.
    """

    __slots__ = ("due", "early", "first", "last", "requests")

    def __init__(self, first: int, last: int, due: float, requests: int = 0, *, early: bool = False) -> None:
        self.first = first
        self.last = last
        self.due = due
        self.requests = requests
        self.early = early


class Tracker:
    """Orders the events of one publisher on one topic at a subscriber, and tracks its gaps and lost ranges.

    The caller must check that all sequence numbers are integers from 1 to `MAX_SEQ`. Events up to ``catchup`` are
    history that was announced in advance, so they only count as repaired if they had to be requested.
    """

    __slots__ = (
        "ahead_of_hub",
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
        "never_arrived",
        "next",
        "optional_to",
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
        self.optional_to = self.never_arrived = 0
        """``never_arrived`` counts the missing events that were declared lost, if their number is above
        ``optional_to``."""
        self.budget = budget
        self.repair_delay = 0.0
        """The seconds that the subscriber waits before it first requests missing events. It is 0 where the path
        preserves order, as a stream does."""
        self.touched = now
        self.unsure = False
        self.doubted = False
        """Whether the subscriber may have missed events of this publisher without knowing it.

        It is set when the hub says that it cannot tell what was missed, and cleared when the hub confirms the
        publisher's sequence numbers.
        """
        self.start_assumed = False
        """Whether the publisher's events are only assumed to start at sequence number 1, because the hub has not
        confirmed their start."""
        self.first_arrived = MAX_SEQ
        """The lowest sequence number that has arrived out of order, whether it is held or was discarded for lack of
        capacity."""
        self.may_have_been_read = False
        """Whether an earlier run of the program may have read this publisher's first events, up to an unknown point."""
        self.ahead_of_hub = False
        """Whether ``next`` was beyond the hub's next number when the hub last listed the sequence."""
        self.reported_status = ""

    # Inputs.

    def on_event(self, seq: int, item: Any, now: float) -> list[Any]:
        """Accept one received event, and return the publisher's events that can now be delivered in order."""
        self.touched = now
        if seq < self.next or seq in self.held:
            self._count_repeat(seq)
            return []
        self.first_arrived = min(self.first_arrived, seq)
        if seq > self.top:
            return self._on_newer_event(seq, item, now)
        index = self._find_gap(seq)
        if index is None:
            self.late += 1
            return []
        if seq != self.next and not self._can_hold(index, seq):
            self.overflowed += 1
            return []
        self.repaired += self._is_repair_of(self.gaps[index], seq)
        self.received += 1
        self._cut(index, seq, seq, now)
        self._promote(now)
        if seq != self.next:
            self._hold(seq, item)
            return []
        self.next = seq + 1
        return [item, *self._release()]

    def is_repair(self, seq: int) -> bool:
        """Return whether an event that arrives now fills a gap, and counts as repaired."""
        return (index := self._find_gap(seq)) is not None and self._is_repair_of(self.gaps[index], seq)

    def _is_repair_of(self, gap: Gap, seq: int) -> bool:
        return gap.requests > 0 or (seq > self.catchup and not gap.early)

    def on_replayed(self, count: int, now: float) -> bool:
        """Accept the next ``count`` events in one step if they are part of a replay that the hub has announced, and
        return True. Otherwise change nothing: they need `on_event`."""
        gap = self.gaps[0]
        last = self.next + count - 1
        if gap.due != IN_TRANSIT or gap.requests or gap.first != self.next or last >= gap.last:
            return False
        if last > self.catchup and not gap.early:
            self.repaired += min(count, last - self.catchup)
        if self.next < self.first_arrived:
            self.first_arrived = self.next
        self.received += count
        gap.first = self.next = last + 1
        self.touched = now
        return True

    def _count_repeat(self, seq: int) -> None:
        """Count a received event that will not be delivered: as late if it was reported as lost, otherwise as a
        duplicate."""
        if seq >= self.start and covers(self.lost, seq):
            self.late += 1
        else:
            self.duplicates += 1

    def _on_newer_event(self, seq: int, item: Any, now: float) -> list[Any]:
        """Accept an event that is newer than all the publisher's events that were so far received, lost or listed as
        missing.

        Return it if it is the next in order. Otherwise hold it back if there is capacity, and record the gap before it.
        """
        if seq == self.next:
            self.next = seq + 1
            self.top = seq
            self.received += 1
            return [item]
        opens_gap = seq > self.top + 1
        if not self._has_capacity() or (opens_gap and len(self.gaps) >= MAX_RANGES):
            self.overflowed += 1
            self.announce(seq, now, now)
            return []
        if opens_gap:
            self.announce(seq - 1, now, now + self.repair_delay, early=self.repair_delay > 0)
        self.repaired += seq <= self.beyond
        self.received += 1
        self.top = seq
        self._hold(seq, item)
        return []

    def announce(self, seq: int, now: float, due: float, *, early: bool = False) -> None:
        """Record that the publisher's events up to the sequence number ``seq`` exist.

        Those not yet accounted for become a gap that is requested at the time ``due``. On a stream, those that
        continue a replay wait with it, because a repair would overtake the replay's other events.
        """
        if seq <= self.top:
            return
        last_gap = self.gaps[-1] if self.gaps else None
        if last_gap is not None and last_gap.last == self.top and not last_gap.requests:
            last_gap.last = self.top = seq
            if early or self.repair_delay or last_gap.due != IN_TRANSIT:
                last_gap.due = min(last_gap.due, due)
            last_gap.early = last_gap.early and early
        elif len(self.gaps) < MAX_RANGES:
            self.gaps.append(Gap(self.top + 1, seq, due, early=early))
            self.top = seq
        self.beyond = max(self.beyond, seq)

    def on_overflow(self, seq: int, now: float) -> None:
        """Record as missing an event that arrived but did not fit the subscriber's queue. It is evidently available, so
        its gap must not expire yet."""
        self.first_arrived = min(self.first_arrived, seq)
        self.announce(seq, now, now + ANNOUNCED_REPAIR_DELAY)
        if (index := self._find_gap(seq)) is not None:
            gap = self.gaps[index]
            gap.requests = min(gap.requests, 1)
            gap.due = now + ANNOUNCED_REPAIR_DELAY

    def lose(self, lost_first: int, lost_last: int, now: float) -> list[Any]:
        """Mark the missing events in an inclusive range as lost, and return the later events that can be delivered now.

        Events of the range that were already received stay received.
        """
        lost_first = max(lost_first, self.next)
        if lost_first > lost_last:
            return []
        if self.may_have_been_read and lost_first == self.start < self.first_arrived:
            self.unsure = self.start_assumed = True
            return [*self.confirm_start(lost_last + 1, now), *self.lose(self.next, lost_last, now)]
        self.announce(lost_last, now, now)
        if lost_last > self.top:
            lost_last = self.top
        index = max(0, bisect_right(self.gaps, lost_first, key=_gap_start) - 1)
        while index < len(self.gaps) and self.gaps[index].first <= lost_last:
            gap = self.gaps[index]
            first, last = max(lost_first, gap.first), min(lost_last, gap.last)
            inside = gap.first < first and last < gap.last
            if first > last or (inside and len(self.gaps) >= MAX_RANGES):
                index += 1
                continue
            before = len(self.gaps)
            self._cut(index, first, last, now, progress=False)
            add_range(self.lost, first, last)
            self.never_arrived += max(0, last - max(first - 1, self.optional_to))
            index += 1 + len(self.gaps) - before
        self._promote(now)
        return self._release()

    def drop(self, seq: int) -> None:
        """Count an event as lost because it was discarded from the subscription's queue before the program read it."""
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
        """Apply the hub's confirmation that the publisher's events start at the sequence number ``first`` for this
        subscriber.

        Earlier numbers no longer count as missing. If an earlier event has actually arrived, the start is that event
        instead. Return the held-back events that can now be delivered.
        """
        if not self.start_assumed:
            return []
        self.start_assumed = False
        first = min(first, self.first_arrived)
        if self.next > self.start or first <= self.next:
            return []
        self.start = self.next = first
        self.top = max(self.top, first - 1)
        self.beyond = max(self.beyond, first - 1)
        self.gaps = [gap for gap in self.gaps if gap.last >= first]
        if self.gaps and self.gaps[0].first < first:
            self.gaps[0].first = first
        self._promote(now)
        return self._release()

    # Gaps.

    def _find_gap(self, seq: int) -> int | None:
        """Return the list index of the range of missing events that contains the sequence number ``seq``, or None."""
        index = bisect_right(self.gaps, seq, key=_gap_start) - 1
        return index if index >= 0 and seq <= self.gaps[index].last else None

    def _cut(self, index: int, first: int, last: int, now: float, *, progress: bool = True) -> None:
        """Remove the sequence numbers ``first`` to ``last`` from the range of missing events at ``index``, splitting it
        if necessary.

        ``progress`` means that the events arrived, rather than being lost.
        """
        gap = self.gaps[index]
        if progress and gap.due != IN_TRANSIT:
            # The gap is being filled, so a second request is not needed yet. An answer may cover only part of the
            # request, though, so after a short silence the rest is requested.
            gap.requests, gap.due = (
                (1, now + REPAIR_IDLE) if gap.requests else (0, now + (self.repair_delay or ANNOUNCED_REPAIR_DELAY))
            )
        if gap.first == first and gap.last == last:
            del self.gaps[index]
        elif gap.first == first:
            gap.first = last + 1
        elif gap.last == last:
            gap.last = first - 1
        else:
            self.gaps.insert(index + 1, Gap(last + 1, gap.last, gap.due, gap.requests, early=gap.early))
            gap.last = first - 1

    def _promote(self, now: float) -> None:
        """Add to the list of gaps the missing sequence numbers that were left out while that list was full, if it has
        capacity again."""
        if self.beyond > self.top and len(self.gaps) < MAX_RANGES:
            self.announce(self.beyond, now, now)

    def next_due(self) -> float | None:
        return min((gap.due for gap in self.gaps if gap.due != IN_TRANSIT), default=None)

    def due_repairs(self, now: float, max_requests: int, *, unlimited: bool = False) -> list[Range]:
        """Return the ranges of missing events to request now, and schedule their next request. ``unlimited`` ignores
        the limit on requests."""
        asked: list[Range] = []
        for gap in self.gaps:
            if len(asked) >= max_requests:
                break
            if gap.due <= now and (unlimited or gap.requests < len(REPAIR_WAITS)):
                gap.due = now + (REPAIR_WAITS[gap.requests] if gap.requests < len(REPAIR_WAITS) else max(REPAIR_WAITS))
                gap.requests = min(gap.requests + 1, len(REPAIR_WAITS))
                asked.append((gap.first, gap.last))
        return asked

    def expire(self, now: float) -> list[Any]:
        """Declare lost the missing events whose last resend request has timed out, and return the later events that can
        be delivered now."""
        expired = [(gap.first, gap.last) for gap in self.gaps if gap.due <= now and gap.requests >= len(REPAIR_WAITS)]
        released: list[Any] = []
        if self.start_assumed and expired and expired[0][0] == self.start:
            # These events may never have existed, so the verdict is unknown rather than lost.
            released += self.confirm_start(expired[0][1] + 1, now)
            self.unsure = True
        for first, last in expired:
            released += self.lose(first, last, now)
        return released

    def on_hub_caught_up(self, now: float) -> None:
        """Schedule requests for the missing events that were assumed to be on their way, because the hub has sent
        everything it had."""
        for gap in self.gaps:
            if gap.due == IN_TRANSIT:
                gap.due = now + ANNOUNCED_REPAIR_DELAY

    def postpone(self, seq: int, due: float) -> None:
        """Delay the request to resend the missing event ``seq``, and the rest of its gap, until ``due``, because its
        chunks are still arriving."""
        if (index := self._find_gap(seq)) is not None:
            self.gaps[index].due = max(self.gaps[index].due, due)

    def keep_asking(self) -> None:
        """Keep requesting the publisher's missing events instead of declaring them lost.

        This lowers the count of requests made so far. It is for a peer that is known to answer, however late.
        """
        for gap in self.gaps:
            gap.requests = min(gap.requests, len(REPAIR_WAITS) - 2)

    def expect(self, first: int, last: int) -> None:
        """Restart the timeout after which the missing events ``first`` to ``last`` are declared lost, because they are
        still expected.

        The latest request for them then counts as the first attempt.
        """
        for gap in self.gaps:
            if gap.first <= last and first <= gap.last:
                gap.requests = min(gap.requests, 1)

    def delay_repairs(self, due: float, *, reconnected: bool) -> None:
        """Delay all requests for missing events until ``due``, since they are probably in transit. A reconnect resets
        the count of requests. A replay goes on waiting for the hub, which continues it in order."""
        for gap in self.gaps:
            if gap.due == IN_TRANSIT:
                continue
            gap.requests, gap.due = (0, due) if reconnected else (gap.requests, max(gap.due, due))
            gap.early = False

    def missing(self) -> tuple[Range, ...]:
        """Return the inclusive ranges of the sequence numbers that are known to exist and have neither arrived nor been
        lost."""
        found = [(gap.first, gap.last) for gap in self.gaps]
        if self.beyond > self.top:
            found.append((self.top + 1, self.beyond))
        return tuple(found)

    # Events held behind a gap.

    def _has_capacity(self) -> bool:
        return len(self.held) < MAX_HELD_EVENTS and self.budget.events_left > 0 and self.budget.bytes_left > 0

    def _can_hold(self, index: int, seq: int) -> bool:
        gap = self.gaps[index]
        return self._has_capacity() and (seq in (gap.first, gap.last) or len(self.gaps) < MAX_RANGES)

    def _hold(self, seq: int, item: Any) -> None:
        self.held[seq] = item
        size = self.held_sizes[seq] = self.budget.size_of(item)
        self.budget.events_left -= 1
        self.budget.bytes_left -= size

    def _release(self) -> list[Any]:
        """Return, in order, the held-back events that no longer wait for an earlier, missing one.

        The next expected sequence number advances past them and past lost events.
        """
        ready: list[Any] = []
        held = self.held
        while self.next <= self.top:
            if self.next in held:
                ready.append(held.pop(self.next))
                self.budget.bytes_left += self.held_sizes.pop(self.next)
                self.next += 1
            elif covers(self.lost, self.next):
                self.next = self.lost[bisect_right(self.lost, self.next, key=_first) - 1][1] + 1
            else:
                break
        self.budget.events_left += len(ready)
        self._merge_lost_ranges()
        return ready

    def _merge_lost_ranges(self) -> None:
        """Bound the list of lost sequence number ranges by merging the two closest ones, including the delivered events
        between.

        Ranges ahead of ``next`` stay exact, since they decide what is delivered. Held events separate them, so their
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


def covers(ranges: list[Range], seq: int) -> bool:
    """Return whether one of the sorted, inclusive ``ranges`` contains ``seq``."""
    index = bisect_right(ranges, seq, key=_first) - 1
    return index >= 0 and seq <= ranges[index][1]


def add_range(ranges: list[Range], first: int, last: int) -> None:
    """Add an inclusive range to a sorted list, merging it with the ranges that it overlaps or touches."""
    low = bisect_right(ranges, first - 2, key=_last)
    high = bisect_right(ranges, last + 1, key=_first)
    if low < high:
        first, last = min(first, ranges[low][0]), max(last, ranges[high - 1][1])
    ranges[low:high] = [(first, last)]
