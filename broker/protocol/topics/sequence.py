"""The subscriber's side of topics: puts events in order, sees what is missing, and says the truth about it.

Rules:
1. Per (topic, author, epoch) items leave in rising order, each once. Nothing is kept between authors.
2. A number leaves the state "missing" in exactly one way: delivered, or named lost. Lost is for ever: an event that
   comes after its number was given up is counted `late` and not delivered, since its successors may be out already.
3. In doubt the verdict is worse than the truth, never better. When a bound makes us forget, we forget in that
   direction: an event that cannot be held back was not received, lost ranges too many to keep are merged outward.
4. The hub says where a sequence begins (`listed`); one that it has not named begins at 1. Until it has said so that is
   an assumption: what is missing before the beginning is asked for, and is no hole if the answer begins later.
   With a hub that does not say it (`told` was never called) a sequence begins at the baseline
   (`head(baseline=True)`), where ``since`` said, or else at the first event seen. Once `resumed` was called an unknown
   author begins at 1: what it sent while we were away was ours to get.
5. An event is *repaired* iff it fills a hole that was known before it came. What the first heads announce to a
   subscriber that begins in the past (``since``) is no hole but still to come, unless it has to be asked for.
6. Where events come by more than one path (gossip: a topic with an entry in ``patience``) a gap is mostly one that
   closes by itself. It is a hole at once, as everywhere, is asked for when the topic's patience is over, and what fills
   it before then is not repaired. There the first event seen may not be the first one sent: a sequence that is `new`
   begins at 1, and those that were heard before the subscription began have their baseline (rule 4) from the start.

Not here: the wire, and when to ask (`wanted` and `expire` do it, `next_due` names the time).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Generic, NamedTuple, TypeVar

from broker.protocol.topics.positions import (
    Origin,
    Positions,
    Since,
    check_seq,
    extra_epoch_key,
    iter_positions,
    parse_origin,
    parse_since,
)
from broker.protocol.topics.tracker import (
    ANNOUNCED_REPAIR_DELAY,
    IN_TRANSIT,
    MAX_HELD_TOTAL,
    MAX_SEQ,
    REPAIR_WAITS,
    Range,
    ReorderBudget,
    Tracker,
)
from broker.protocol.topics.verdict import Repair, Summary, Verdict

__all__ = [
    "MAX_REPAIR_REQUESTS",
    "MAX_SEQ",
    "MAX_TRACKERS",
    "Key",
    "Origin",
    "Positions",
    "Repair",
    "SequenceLimits",
    "Sequences",
    "Since",
    "Summary",
    "Verdict",
    "parse_origin",
    "parse_since",
]

MAX_TRACKERS: Final = 16_384
"""A thousand authors on sixteen topics; about 1 KB each while nothing is missing."""
MAX_REPAIR_REQUESTS: Final = 256
"""Questions of one `wanted`: one batch of small frames. The rest is due at once again."""
MAX_PARKED: Final = 65_536
"""Sequences put away for lack of trackers, as a position alone. Beyond it they are forgotten; the verdict says so."""
MAX_POSITIONS_BYTES: Final = 512 * 1024
"""Half a frame. What is left out of a positions object is sent again by the hub and dropped here as a duplicate."""
T = TypeVar("T")
Key = tuple[str, str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class SequenceLimits:
    trackers: int = MAX_TRACKERS
    parked: int = MAX_PARKED
    held_total: int = MAX_HELD_TOTAL


class _Parked(NamedTuple):
    """Where a sequence was that has no tracker now: ``sure`` if nothing before it is lost or forgotten, ``known`` the
    newest number heard of. Its gaps were asked for ``asks`` times, and are due again at ``due``: resetting that
    count whenever the sequence is tracked again would request them for ever."""

    next: int
    sure: bool
    known: int
    requests: int
    due: float


class Sequences(Generic[T]):
    """All sequences of one subscription. ``T`` is whatever the shell wants back in order.

    It is driven by events (`event`, `run`), what the hub says about them (`head`, `lost`), and time (`wanted`, `expire`
    at `next_due`). Topic, author, epoch and seq must come from `origin` or be checked alike. ``patience`` is the
    shell's table, which it may change: seconds by topic, none for topics that come by stream alone.
    At most ``max_held_bytes``, and one more item, wait behind gaps; ``size_of`` returns the bytes of an item.
    """

    def __init__(
        self,
        since: Since = None,
        limits: SequenceLimits | None = None,
        now: float = 0.0,
        *,
        repair_delays: Mapping[str, float] = MappingProxyType({}),
        max_held_bytes: float = math.inf,
        size_of: Callable[[T], int] = lambda _item: 0,
    ) -> None:
        self._limits, self._repair_delays = limits or SequenceLimits(), repair_delays
        self._trackers: dict[Key, Tracker] = {}
        self._budget = ReorderBudget(self._limits.held_total, max_held_bytes, size_of)
        self._with_gaps: dict[Key, Tracker] = {}
        self._changed: dict[Key, Tracker] = {}
        self._base: int | None = None
        self._resumed = self._from_positions = isinstance(since, Mapping)
        self._parked: dict[Key, _Parked] = {}
        self._parked_totals = Summary(0, 0, 0, 0, 0, 0, 0, 0)
        self._parked_with_gaps: dict[Key, None] = {}
        """Sequences that were put away with a gap, oldest first. `wanted` tracks them again when there is room."""
        self._hub_reports_starts = False
        if since == "start":
            self._base = 0
        elif isinstance(since, int):
            self._base = max(0, since - 1)
        elif isinstance(since, Mapping):
            self._base = 0
            for topic, (author, epoch, seq) in iter_positions(since):
                self._track((topic, author, epoch), seq + 1, now)

    def __len__(self) -> int:
        return len(self._trackers)

    # -- events

    def on_event(
        self, topic: str, author: str, epoch: str, seq: int, item: T, now: float, *, new: bool = False
    ) -> list[T]:
        """One event. Returns what can be delivered now: ``[item]``, or nothing for a duplicate and behind a hole.
        ``new``: if this sequence is not known here, all of it is the subscription's."""
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        if tracker is not None and seq == tracker.next and seq > tracker.top:
            tracker.next += 1
            tracker.top += 1
            tracker.received += 1
            tracker.touched = now
            return [item]
        check_seq(seq, 1)
        if tracker is None:
            tracker = self._track_first_seen(key, seq, now, new=new)
        tracker.repair_delay = self._repair_delays.get(topic, 0.0)
        out: list[T] = tracker.on_event(seq, item, now)
        self._mark_changed(key, tracker)
        return out

    def on_run(
        self, topic: str, author: str, epoch: str, first_seq: int, items: Sequence[T], now: float, *, new: bool = False
    ) -> Sequence[T]:
        """Events ``first_seq``, ``first_seq + 1``, ... of one author: `event` for each, at the price of one."""
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        if not (count := len(items)):
            return []
        if tracker is None:
            check_seq(first_seq, 1)
            tracker = self._track_first_seen(key, first_seq, now, new=new)
        end = first_seq + count
        if tracker.next == tracker.top + 1 and first_seq <= tracker.next < end <= MAX_SEQ:
            again = tracker.next - first_seq
            for seq in range(first_seq, tracker.next):
                tracker.on_event(seq, None, now)
            tracker.next, tracker.top = end, end - 1
            tracker.received += count - again
            tracker.touched = now
            return items[again:] if again else items
        out: list[T] = []
        for seq, item in enumerate(items, first_seq):
            out += self.on_event(topic, author, epoch, seq, item, now)
        return out

    def begin(self, topic: str, author: str, epoch: str, first_seq: int, now: float) -> None:
        """What came before ``first_seq`` is settled elsewhere. Nothing for a sequence that is known already."""
        check_seq(first_seq, 1)
        key = (topic, author, epoch)
        if key not in self._trackers:
            self._track(key, first_seq, now)

    # -- what the hub says about them

    def expect_starts(self) -> None:
        """From now on the hub names each sequence that does not begin at 1."""
        self._base, self._hub_reports_starts = 0, True

    def on_start(
        self,
        topic: str,
        author: str,
        epoch: str,
        first: int,
        newest: int,
        now: float,
        *,
        in_transit: bool = False,
        new: bool = False,
        missed: bool = False,
        asked: bool = False,
    ) -> list[T]:
        """The hub says where a sequence begins and how far it is. ``coming``: it sends that by itself, and says when it
        has (`sent`); ``new``: to a subscription that begins, so that what comes is not repaired.
        ``missed``: a sequence that is new here may have begun earlier, before the hub lost its memory; so it is taken
        to begin at 1 until that was ``asked`` for, and is unsure if it does not. Returns what can be delivered now."""
        check_seq(first, 1)
        check_seq(newest, 0)
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        out: list[T] = []
        if tracker is None:
            tracker = self._track(key, 1 if missed else first, now, heard=newest + 1)
            tracker.may_have_been_read = missed and tracker.start_assumed and self._from_positions
            tracker.start_assumed = missed and tracker.start_assumed and first > 1
            if new:
                tracker.catchup = max(newest, tracker.catchup)
        elif tracker.start_assumed and (asked or not missed):
            out = tracker.confirm_start(first, now)
            tracker.unsure |= missed and tracker.start > 1
        tracker.doubted = False
        patience = self._repair_delays.get(topic, 0.0)
        due = IN_TRANSIT if in_transit and not patience else now + (patience or ANNOUNCED_REPAIR_DELAY)
        tracker.announce(newest, now, due, early=patience > 0)
        self._mark_changed(key, tracker)
        return out

    @property
    def is_gapless(self) -> bool:
        """Nothing is missing that may yet come."""
        return not self._with_gaps and not self._parked_with_gaps

    def on_hub_caught_up(self, now: float) -> None:
        """The hub has sent all that it had."""
        for tracker in self._with_gaps.values():
            tracker.on_hub_caught_up(now)
        for key in self._parked_with_gaps:
            if self._parked[key].due == IN_TRANSIT:
                self._parked[key] = self._parked[key]._replace(due=now + ANNOUNCED_REPAIR_DELAY)

    def doubt_all(self, confirmed: Container[Key]) -> None:
        """The hub cannot say of all sequences how far they are: of those that it has not named now nobody knows."""
        for key, tracker in self._trackers.items():
            if key not in confirmed:
                tracker.doubted = True
                self._changed[key] = tracker

    def on_swarm_head(self, topic: str, author: str, epoch: str, seq: int, now: float) -> None:
        """The swarm says that the author's newest number is ``seq``. What comes before it has been sent already, so it
        is asked for as a gap is."""
        check_seq(seq, 0)
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        if tracker is None:
            tracker = self._track(key, (self._base or 0) + 1, now, heard=seq + 1)
        patience = self._repair_delays.get(topic, 0.0)
        tracker.announce(seq, now, now + patience, early=patience > 0)
        self._mark_changed(key, tracker)

    def on_head(self, topic: str, author: str, epoch: str, seq: int, now: float, *, baseline: bool = False) -> None:
        """The author's newest number is ``seq``. ``baseline``: said in answer to the first subscribe."""
        check_seq(seq, 0)
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        if tracker is not None:
            tracker.announce(seq, now, now + ANNOUNCED_REPAIR_DELAY)
        elif baseline and self._base is None:
            tracker = self._track(key, seq + 1, now, heard=seq + 1)
        else:
            tracker = self._track(key, (self._base or 0) + 1, now, heard=seq + 1)
            if self._base is not None and not self._resumed:
                tracker.catchup = max(seq, tracker.catchup)
            tracker.announce(seq, now, now + ANNOUNCED_REPAIR_DELAY)
        self._mark_changed(key, tracker)

    def on_lost(self, topic: str, author: str, epoch: str, a: int, b: int, now: float) -> list[T]:
        """Nobody has ``a..b`` any more. Returns the items that waited for it."""
        check_seq(a, 1)
        check_seq(b, a)
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        if tracker is None:
            tracker = self._track_first_seen(key, a, now)
        out: list[T] = tracker.lose(a, b, now)
        self._mark_changed(key, tracker)
        return out

    def on_dropped(self, topic: str, author: str, epoch: str, seq: int) -> None:
        """An item that was given out here was thrown away before its user saw it: named lost."""
        key = (topic, author, epoch)
        if (tracker := self._trackers.get(key)) is not None:
            tracker.drop(seq)
            self._mark_changed(key, tracker)

    def on_overflow(self, topic: str, author: str, epoch: str, seq: int, now: float, *, new: bool = False) -> None:
        """An event came for which there is no room here: a hole, to be had again. Not to be passed over in silence: of
        an author not heard of before, the next event would begin the sequence."""
        check_seq(seq, 1)
        key = (topic, author, epoch)
        tracker = self._trackers.get(key) or self._track_first_seen(key, seq, now, new=new)
        tracker.on_overflow(seq, now)
        self._mark_changed(key, tracker)

    # -- connection and time

    def on_resubscribe(self, now: float, *, reconnected: bool = True) -> None:
        """Call at every reconnect, before the hub's answers to the new subscribe (with `positions`) are handled; not
        ``anew`` at a new subscribe over the same connection, where questions were heard: if that happens again and
        again, what nobody has is lost all the same."""
        self._resumed = True
        if self._base is None:
            self._base = 0
        for tracker in self._with_gaps.values():
            tracker.delay_repairs(now + ANNOUNCED_REPAIR_DELAY, reconnected=reconnected)
        for key in self._parked_with_gaps if reconnected else ():
            self._parked[key] = self._parked[key]._replace(requests=0, due=now + ANNOUNCED_REPAIR_DELAY)

    def positions(
        self, max_bytes: float = MAX_POSITIONS_BYTES, topics: Container[str] | None = None
    ) -> dict[str, dict[str, tuple[str, int]]]:
        """The ``since`` object: how far each author is settled. The oldest epoch with a hole speaks for its author."""
        chosen: dict[tuple[str, str], tuple[str, Tracker]] = {}
        for (topic, author, epoch), tracker in self._trackers.items():
            if topics is not None and topic not in topics:
                continue
            known = chosen.get((topic, author))
            if known is None or not known[1].gaps:
                chosen[topic, author] = (epoch, tracker)
        found: dict[str, dict[str, tuple[str, int]]] = {}
        for (topic, author), (epoch, tracker) in chosen.items():
            max_bytes -= len(author) + len(epoch) + 32 + (0 if topic in found else len(topic) + 8)
            if max_bytes < 0:
                break
            found.setdefault(topic, {})[author] = (epoch, tracker.next - 1)
        return found

    def consumed_positions(self, unread: Mapping[Key, int], marked: float) -> dict[str, dict[str, tuple[str, int]]]:
        """Positions for a program to keep, which has yet to read some sequences from the ``unread`` numbers on. The
        oldest epoch that it has not finished speaks for its author. Others stand beside it, unless they are finished
        and have been silent since the time ``marked``: for those a mark speaks."""
        unfinished = {key: self._parked[key].next for key in self._parked_with_gaps}
        unfinished |= {key: tracker.next for key, tracker in self._with_gaps.items()}
        unfinished |= unread
        following = {key: tracker.next for key, tracker in self._trackers.items()} | unfinished
        speakers: dict[tuple[str, str], Key] = {}
        for key in following:
            if speakers.get(key[:2]) not in unfinished:
                speakers[key[:2]] = key
        found: dict[str, dict[str, tuple[str, int]]] = {}
        for key, seq in following.items():
            topic, author, epoch = key
            speaks = speakers[topic, author] == key
            if speaks or key in unfinished or self._trackers[key].touched > marked:
                found.setdefault(topic, {})[author if speaks else extra_epoch_key(author, epoch)] = epoch, seq - 1
        return found

    def due_repairs(self, now: float, *, unlimited: bool = False) -> list[Repair]:
        """The holes to ask for now: a gap when its topic's patience is over (in a stream: at once), an announced one
        after a second, then at growing intervals. ``on``: without an end, where nobody is asked who could know that a
        thing is lost, and `expire` is not called."""
        while (key := self._next_to_restore()) is not None and self._parked[key].due <= now:
            self._restore(key, now)
        repairs: list[Repair] = []
        for key, tracker in self._with_gaps.items():
            room = MAX_REPAIR_REQUESTS - len(repairs)
            if not room:
                break
            repairs += (Repair(*key, a, b) for a, b in tracker.due_repairs(now, room, unlimited=unlimited))
        return repairs

    def postpone(self, topic: str, author: str, epoch: str, seq: int, due: float) -> None:
        """An event is arriving in chunks: it is not asked for before ``due``."""
        if (tracker := self._with_gaps.get((topic, author, epoch))) is not None:
            tracker.postpone(seq, due)

    def keep_asking(self, topic: str, author: str, epoch: str) -> None:
        """The holes of a sequence are asked of somebody who is known to answer, so they do not expire now."""
        if (tracker := self._with_gaps.get((topic, author, epoch))) is not None:
            tracker.keep_asking()

    def expect(self, topic: str, author: str, epoch: str, a: int, b: int) -> None:
        """Restart the time after which the gaps in ``a..b`` are given up."""
        if (tracker := self._with_gaps.get((topic, author, epoch))) is not None:
            tracker.expect(a, b)

    def expire(self, now: float) -> list[T]:
        """Give up holes that were asked for in vain: they are lost. Returns the items that waited for them."""
        out: list[T] = []
        for key, tracker in list(self._with_gaps.items()):
            out += tracker.expire(now)
            self._mark_changed(key, tracker)
        return out

    def next_due(self) -> float | None:
        """When `wanted` and `expire` have something to do."""
        if not (self._with_gaps or self._parked_with_gaps):  # it is asked after each batch
            return None
        dues = [one.next_due() for one in self._with_gaps.values()]
        if (key := self._next_to_restore()) is not None:
            dues.append(self._parked[key].due)
        return min((due for due in dues if due is not None and due != IN_TRANSIT), default=None)

    # -- the truth

    def heads_with_gaps(self) -> Iterator[tuple[str, str, int]]:
        """Author, epoch and the newest number known of sequences that have holes."""
        for (_, author, epoch), tracker in self._with_gaps.items():
            yield author, epoch, max(tracker.top, tracker.beyond)

    def held_run(self, topic: str, author: str, epoch: str, first: int, last: int) -> list[T]:
        """What is held back of a range, as far as it is all there from ``first`` on."""
        tracker, found = self._trackers.get((topic, author, epoch)), list[T]()
        while tracker is not None and first <= last and first in tracker.held:
            found.append(tracker.held[first])
            first += 1
        return found

    def held_and_lost(
        self, topic: str, author: str, epoch: str, first: int, last: int, max_items: int
    ) -> tuple[list[T], list[Range], int]:
        """Of a range, ``most`` of the items that are held back, what is lost, and the number from which on neither was
        looked for."""
        if (tracker := self._trackers.get((topic, author, epoch))) is None:
            return [], [], last + 1
        held = sorted(seq for seq in tracker.held if first <= seq <= last)[:max_items]
        if len(held) == max_items:
            last = held[-1]
        lost = [(max(a, first), min(b, last)) for a, b in tracker.lost if a <= last and b >= first]
        return [tracker.held[seq] for seq in held], lost, last + 1

    def verdict(self, topic: str, author: str, epoch: str) -> Verdict | None:
        key = (topic, author, epoch)
        tracker = self._trackers.get(key)
        return None if tracker is None else _verdict(key, tracker)

    def verdicts(self) -> list[Verdict]:
        return [_verdict(key, tracker) for key, tracker in self._trackers.items()]

    def take_changed(self) -> list[Verdict]:
        """The verdicts whose word is another than when this was last called."""
        found: list[Verdict] = []
        for key, tracker in self._changed.items():
            verdict = _verdict(key, tracker)
            if verdict.status != tracker.reported_status:
                tracker.reported_status = verdict.status
                found.append(verdict)
        self._changed.clear()
        return found

    @property
    def parked_summary(self) -> Summary:
        """Of the sequences that were put away: `verdicts` does not speak of them. One with a hole counts as forgotten
        until it is tracked again."""
        return self._parked_totals._replace(forgotten=self._parked_totals.forgotten + len(self._parked_with_gaps))

    def summary(self) -> Summary:
        sums = self.parked_summary
        for tracker in self._trackers.values():
            sums = _add_to_summary(sums, tracker)
        return sums

    # -- trackers

    def _track_first_seen(self, key: Key, seq: int, now: float, *, new: bool = False) -> Tracker:
        """A sequence of which the number ``seq`` is the first that is heard."""
        start = (1 if new else seq) if self._base is None else self._base + 1
        return self._track(key, start, now, heard=seq)

    def _track(self, key: Key, start: int, now: float, *, heard: int = 1) -> Tracker:
        if len(self._trackers) >= self._limits.trackers:
            self._park_oldest()
        sure = True
        if (known := self._parked.pop(key, None)) is not None:
            start, sure = known.next, known.sure
            self._parked_with_gaps.pop(key, None)
        elif self._parked_totals.forgotten and heard > 1:
            # It may be one of the forgotten: what came before may be out already, so it is not asked for again.
            start, sure = max(start, heard), False
        tracker = self._trackers[key] = Tracker(start, self._budget, now)
        tracker.unsure, tracker.start_assumed = not sure, self._hub_reports_starts and known is None
        if known is not None:
            tracker.catchup = known.known
            tracker.announce(known.known, now, known.due if known.requests else now + ANNOUNCED_REPAIR_DELAY)
            for hole in tracker.gaps:
                hole.requests = known.requests
        self._changed[key] = tracker
        return tracker

    def _next_to_restore(self) -> Key | None:
        """Return the oldest sequence that was put away with a gap, if tracking it would evict no other with a gap."""
        trackers = self._limits.trackers
        return (
            next(iter(self._parked_with_gaps), None)
            if len(self._with_gaps) <= trackers - max(1, trackers // 16)
            else None
        )

    def _restore(self, key: Key, now: float) -> None:
        """Track a sequence again that was put away with a gap, and make its repair due."""
        tracker = self._track(key, 1, now)
        for hole in tracker.gaps:
            hole.due = now
        self._mark_changed(key, tracker)

    def _park_oldest(self) -> None:
        """A sixteenth goes at once, so that sorting is rare. Whole ones first, the longest idle first."""
        order = sorted(self._trackers, key=lambda key: (key in self._with_gaps, self._trackers[key].touched))
        for key in order[: max(1, len(order) // 16)]:
            tracker = self._trackers.pop(key)
            self._with_gaps.pop(key, None)
            self._changed.pop(key, None)
            self._budget.events_left += len(tracker.held)
            self._budget.bytes_left += sum(tracker.held_sizes.values())
            self._parked_totals = _add_to_summary(self._parked_totals, tracker, parked=True)
            asks, due = min(((hole.requests, hole.due) for hole in tracker.gaps), default=(0, 0.0))
            if tracker.held:
                asks = min(asks, len(REPAIR_WAITS) - 1)  # that has to come again
            sure = not (tracker.lost or tracker.unsure)
            self._parked[key] = _Parked(tracker.next, sure, max(tracker.top, tracker.beyond), asks, due)
            if tracker.gaps:
                self._parked_with_gaps[key] = None
        while len(self._parked) > self._limits.parked:
            del self._parked[oldest := next(iter(self._parked))]
            self._parked_with_gaps.pop(oldest, None)
            self._parked_totals = self._parked_totals._replace(forgotten=self._parked_totals.forgotten + 1)

    def _mark_changed(self, key: Key, tracker: Tracker) -> None:
        self._changed[key] = tracker
        if tracker.gaps:
            self._with_gaps[key] = tracker
        else:
            self._with_gaps.pop(key, None)


def _verdict(key: Key, tracker: Tracker) -> Verdict:
    topic, author, epoch = key
    return Verdict(
        topic=topic,
        author=author,
        epoch=epoch,
        start=tracker.start,
        known=max(tracker.top, tracker.beyond),
        received=tracker.received,
        duplicates=tracker.duplicates,
        repaired=tracker.repaired,
        late=tracker.late,
        lost=tuple(tracker.lost),
        missing=tracker.missing(),
        merged=tracker.merged,
        unsure=tracker.unsure or tracker.doubted,
    )


def _add_to_summary(sums: Summary, tracker: Tracker, *, parked: bool = False) -> Summary:
    """``sums`` and one tracker. Of one put away only what is settled counts: the rest comes, or is lost, anew."""
    return Summary(
        sequences=sums.sequences + (not parked),
        received=sums.received + tracker.received - (len(tracker.held) if parked else 0),
        duplicates=sums.duplicates + tracker.duplicates,
        repaired=sums.repaired + tracker.repaired,
        late=sums.late + tracker.late,
        lost=sums.lost + _size(tracker.lost) - tracker.merged,
        missing=sums.missing + (0 if parked else _size(tracker.missing())),
        forgotten=sums.forgotten,
    )


def _size(ranges: list[Range] | tuple[Range, ...]) -> int:
    return sum(b - a + 1 for a, b in ranges)
