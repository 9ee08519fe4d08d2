"""The hub's in-memory log of one topic: a ring buffer of the newest events, and a cursor for each lagging subscriber.

A subscriber that keeps up is served by the fan-out, and the ring does not know it. It starts lagging when its
connection refuses an event (`Ring.start_lagging`) or when it asks for earlier events (`Ring.seek`). Once `Ring.read`
reports ``caught_up``, the caller may call `Ring.remove_cursor` and return the subscriber to the fan-out, provided that
nothing is appended in between. Until then it keeps its cursor and misses nothing.

Rules:
1. A publisher's sequence numbers increase within an epoch. An event that is not above the newest is a duplicate. A gap
   is accepted as it is, and the subscribers see it.
2. For each cursor, in ring order, an entry is read once, or is reported in ``lost`` once, or is still ahead. (`seek`
   starts afresh, and `rewind` reads some entries again.) In doubt more is reported as lost than was missed, since a
   subscriber ignores such a report for events that it has.
3. The ring holds events up to its capacity. For a ``block`` subscriber with backpressure budget left, it grows to twice
   that. Meanwhile acknowledgements do not advance, so publishers fill their send buffers and wait. Beyond twice the
   capacity the oldest events are evicted, whoever needs them. The newest entry always stays, so the size is bounded by
   twice the capacity or one event, whichever is more.
4. A subscriber uses its budget only while it blocks the ring. The budget is refilled when it has read a quarter of the
   capacity, or has caught up. One that has used it up is overtaken, as with ``drop_oldest``, until it has caught up.
   All subscribers together may block for four budgets per capacity of events, so many that take turns cost no more
   than one that reads just fast enough.
5. In a durable topic nothing is acknowledged or evicted before it is stored, regardless of rule 3. A ``block``
   subscriber that is overtaken loses nothing: the store serves it, and it delays nobody until it is back in the ring.

Call `Ring.tick` and then `Ring.newly_ackable` after each batch of appends and at `Ring.next_deadline`. Call
`Ring.newly_ackable` after reads too, because entries that were read are only evicted then.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice, pairwise
from operator import itemgetter
from typing import Final

from broker.protocol.topics.backpressure import BackpressureClock
from broker.protocol.topics.cursor import (
    AppendOutcome,
    Cursor,
    Demoted,
    Disconnect,
    LostSpan,
    ReadResult,
    RepairResult,
    RingSequence,
    SequenceHead,
)
from broker.protocol.topics.entries import Entries
from broker.protocol.topics.patterns import Peer, SubscribeOptions
from broker.protocol.topics.positions import Origin, RingSince
from broker.protocol.topics.sequence_table import SequenceTable, SequenceTableLimits
from broker.protocol.topics.watermark_table import BLOCK_WATERMARKS, WatermarkTable

__all__ = [
    "CAPACITY_BYTES",
    "CAPACITY_EVENTS",
    "MAX_LAGGING",
    "AppendOutcome",
    "Demoted",
    "Disconnect",
    "LostSpan",
    "ReadResult",
    "RepairResult",
    "Ring",
    "RingSince",
    "SequenceHead",
]

CAPACITY_EVENTS: Final = 65_536
"""The default number of events in a topic's ring buffer at the hub: a few seconds of the busiest topic.

That is the time a spoke needs to reconnect after a network outage, or to notice a gap, wait and request a repair.
"""
CAPACITY_BYTES: Final = 64 * 1024 * 1024
MAX_GROWTH_FACTOR: Final = 2
"""The multiple of its capacity to which a topic's ring buffer may grow to keep events for a slow subscriber with policy
``block``.

It exceeds two full send buffers.
"""
MAX_LAGGING: Final = 20_000
"""The maximum number of lagging subscribers of one topic. Each has a connection, and a process has at most 20,000 open
files."""

_NEVER: Final = 2**63


class Ring:
    """The ring buffer of one topic at the hub. It stores recent events, serves lagging subscribers and applies
    backpressure.

    Args:
        arrivals: The source of the rising numbers that order events across topics. A hub's rings share one.

    Attributes:
        first_index: The topic index (position in the topic's log) of the oldest entry.
        next_index: The topic index that the next entry will get.
        gap_index: The topic index of the newest event that may follow a gap in its sequence, or -1.
        bytes: The total size of the entries.
        blocked: Whether the ring is over capacity for a slow subscriber, so that acknowledgements are withheld.
        durable: Whether the topic's events are written to the store.
    """

    def __init__(
        self,
        capacity_events: int = CAPACITY_EVENTS,
        capacity_bytes: int = CAPACITY_BYTES,
        sequence_limits: SequenceTableLimits | None = None,
        arrivals: Iterator[int] | None = None,
    ) -> None:
        self._arrivals = arrivals or itertools.count()
        self._capacity_events = capacity_events
        self._capacity_bytes = capacity_bytes
        self._entries = Entries()
        self.first_index = self.next_index = 0
        self.gap_index = -1
        self.bytes = 0
        self.blocked = self.durable = False
        self.stored = _NEVER
        """The index in a durable topic's log of the first event that is not written to the store yet.

        Only earlier events may be evicted from the ring buffer. In other topics the value sets no limit.
        """
        self.sequences = SequenceTable(sequence_limits)
        self._dirty: list[RingSequence] = []
        self._last_evicted: RingSequence | None = None
        """The sequence that `origin_before` last found before the ring."""
        self._cursors: dict[Peer, Cursor] = {}
        self.spent_budgets: set[Peer] = set()
        """The subscribers that have delayed publishers in the topic's swarm, and so begin to lag without a budget."""
        self._uncredited: list[Cursor] = []
        self._effects: list[Demoted | Disconnect] = []
        # Lower bounds on the indexes of the cursors that can be overtaken, and of those that may block the ring.
        self._min_index = self._min_blocking_index = _NEVER
        self._bounds_stale = False
        self._backpressure = BackpressureClock(capacity_events)
        self.watermarks = WatermarkTable()

    def __len__(self) -> int:
        return self.next_index - self.first_index

    # Publishers.

    def append(self, publisher: str, epoch: str, seq: int, frame: bytes) -> AppendOutcome:
        """Add one event of a publisher to the topic's ring buffer, unless it is a duplicate."""
        sequence = self.sequences.active.get((publisher, epoch)) or self.sequences.admit(publisher, epoch, seq)
        if not sequence.dirty:  # also for a duplicate, whose publisher has missed the acknowledgement
            sequence.dirty = True
            self._dirty.append(sequence)
        if seq != sequence.newest + 1:
            if seq <= sequence.newest:
                return AppendOutcome.DUPLICATE
            self.gap_index = self.next_index
        sequence.newest = seq
        sequence.indexes.append(self.next_index)
        self._entries.append(sequence, seq, frame, next(self._arrivals))
        self.next_index += 1
        self.bytes += len(frame)
        if self.next_index - self.first_index > self._capacity_events or self.bytes > self._capacity_bytes:
            self._evict_to_capacity()
        return AppendOutcome.ACCEPTED

    def extend(self, publisher: str, epoch: str, first_seq: int, frames: list[bytes]) -> int:
        """Add consecutive events of one publisher to the ring buffer at about the cost of one `append`, and return how
        many were new."""
        # Duplicates can only come first. Once `append` has accepted an event, the rest are new and need no checks.
        for at, frame in enumerate(frames, 1):
            if self.append(publisher, epoch, first_seq + at - 1, frame) is AppendOutcome.ACCEPTED:
                break
        else:
            return 0
        if rest := frames[at:]:
            sequence = self.sequences.current[publisher, epoch]
            sequence.newest += len(rest)
            sequence.indexes.extend(range(self.next_index, self.next_index + len(rest)))
            self.next_index += len(rest)
            self.bytes += self._entries.extend(sequence, first_seq + at, rest, self._arrivals)
            self._evict_to_capacity()
        return len(rest) + 1

    def newest(self, publisher: str, epoch: str) -> int:
        """Return the highest sequence number received from a publisher in an epoch, or 0 if the sequence is unknown."""
        sequence = self.sequences.get(publisher, epoch)
        return 0 if sequence is None else sequence.newest

    def heads(self) -> list[SequenceHead]:
        """Return the newest sequence number of each of the topic's current publishers, in the order in which they were
        first seen."""
        return [
            SequenceHead(sequence.publisher, sequence.epoch, sequence.newest)
            for sequence in self.sequences.current.values()
        ]

    def ackable(self, publisher: str, epoch: str) -> int:
        """Return the highest sequence number that may be acknowledged to a publisher, or 0 if the sequence
        is unknown."""
        sequence = self.sequences.get(publisher, epoch)
        if sequence is None:
            return 0
        if not self.blocked:
            sequence.acked = self.ack_limit(sequence)
        return sequence.acked

    def ack_limit(self, sequence: RingSequence) -> int:
        """Return the highest number of a sequence that may be acknowledged, apart from backpressure."""
        return sequence.stored if self.durable else sequence.newest

    def newly_ackable(self) -> list[SequenceHead]:
        """Return the acknowledgements that are due to publishers. There are none while a slow subscriber applies
        backpressure."""
        if self.blocked:
            self._evict_to_capacity()
        if self.blocked or not self._dirty:
            return []
        found: list[SequenceHead] = []
        waiting: list[RingSequence] = []
        for sequence in self._dirty:
            before = sequence.acked
            sequence.acked = self.ack_limit(sequence)
            if sequence.acked < sequence.newest:
                waiting.append(sequence)
                if sequence.acked == before:
                    continue  # the commit of its newer events will bring news
            else:
                sequence.dirty = False
            if sequence.acked >= sequence.first:
                found.append(tuple.__new__(SequenceHead, (sequence.publisher, sequence.epoch, sequence.acked)))
        self._dirty = waiting
        return found

    def final_acks(self) -> list[SequenceHead]:
        """Return the last acknowledgements to send to all the topic's publishers, before the hub removes the topic from
        memory.

        They cover every event received, even if its acknowledgement was being delayed to slow the publisher down,
        because nothing would send it later. Publishers whose records were evicted since the last acknowledgements are
        included.
        """
        sequences = dict.fromkeys([*self._dirty, *self.sequences.all()])
        return [SequenceHead(sequence.publisher, sequence.epoch, sequence.newest) for sequence in sequences]

    def read_range(
        self, publisher: str, epoch: str, first: int, last: int, max_events: int = CAPACITY_EVENTS
    ) -> RepairResult:
        """Answer a request to resend a publisher's events ``first`` to ``last``: return those in the ring buffer, and
        the ranges that are gone.

        Nothing is returned for an unknown epoch or for numbers above the newest, since the publisher may still send
        those. Whatever exceeds ``max_events`` is left for the next request.
        """
        frames: list[bytes] = []
        missing: list[tuple[int, int]] = []
        sequence = self.sequences.get(publisher, epoch)
        if sequence is None:
            return RepairResult(frames, missing)
        last = min(last, sequence.newest)
        expected = first
        for index in islice(sequence.indexes, self._find_seq(sequence, first), None):
            _, seq = self._entries.origin_at(index)
            if seq > last:
                break
            if len(frames) >= max_events:
                return RepairResult(frames, missing)
            if seq > expected:
                missing.append((expected, seq - 1))
            frames.append(self._entries.frame(index))
            expected = seq + 1
        if expected <= last:
            missing.append((expected, last))
        return RepairResult(frames, missing)

    # The store.

    def restore(
        self, index: int, newest_evicted_index: int, sequences: Iterable[tuple[str, str, int, int, int, int, int]]
    ) -> None:
        """Initialize an empty ring buffer from the store, so that its next event gets the log index ``index``.

        Each item of ``sequences`` holds a publisher, an epoch, the first, newest and last removed sequence number, and
        the log index and watermark of the newest event. A watermark is the hub-wide counter from which subscribers
        resume, and the ring rebuilds its table of them from these items alone.
        """
        self._entries = Entries(index)
        self.first_index = self.next_index = self.stored = index
        self.durable = True
        self.sequences.newest_evicted_index = newest_evicted_index
        for publisher, epoch, first, newest, removed, newest_index, watermark in sorted(sequences, key=itemgetter(5)):
            sequence = self.sequences.admit(publisher, epoch, first)
            sequence.newest = sequence.acked = sequence.stored = newest
            sequence.removed = removed
            sequence.last_evicted_index = newest_index
            sequence.watermark = watermark
            self.sequences.deactivate((publisher, epoch))
            if self.watermarks.floor[1] <= newest_evicted_index < newest_index:
                self.watermarks.floor = watermark + 1, newest_evicted_index + 1
            self.add_watermark(watermark + 1, newest_index + 1)
        self.sequences.late_starts.clear()

    def make_durable(self) -> None:
        """Mark the topic as durable. The buffered events, and all later ones, must be stored before they
        are evicted."""
        self.durable = True
        self.stored = self.first_index
        for sequence in self.sequences.all():
            sequence.stored = sequence.removed = self.oldest_seq(sequence) - 1

    def runs(self, index: int, max_events: int, max_bytes: int) -> Iterator[tuple[int, RingSequence, int, list[bytes]]]:
        """Return the buffered events from the log position ``index`` on, in runs of one publisher's consecutive events.

        Each run is its log position, the publisher's record, the first sequence number and the encoded events.
        """
        if self.watermarks.end <= index:
            return self._entries.runs(index, self.next_index, max_events, max_bytes)
        # A run never spans a watermark, so the store can tell which events came after one.
        indexes = self.watermarks.indexes
        spans = pairwise([index, *indexes[bisect_right(indexes, index) :], self.next_index])
        return (run for begin, end in spans for run in self._entries.runs(begin, end, max_events, max_bytes))

    def batch(self, begin: int, end: int, max_events: int, max_bytes: int) -> list[bytes]:
        """Return the first batch of the buffered events from the log position ``begin`` to before ``end``."""
        return self._entries.frames(begin, self._entries.batch_end(begin, min(max_events, end - begin), max_bytes))

    def arrivals(self, begin: int, end: int) -> Sequence[int]:
        """Return the arrival numbers of the buffered events from the log position ``begin`` to before ``end``."""
        return self._entries.arrivals(begin, end)

    def index_of_arrival(self, arrival: int) -> int:
        """Return the log position of the first buffered event whose arrival number is at least ``arrival``, or else
        ``next_index``."""
        return self._entries.index_of_arrival(arrival, self.first_index)

    def newest_frame(self) -> bytes:
        """Return the newest event, which must still be buffered."""
        return self._entries.frame(self.next_index - 1)

    def bytes_from(self, index: int) -> int:
        """Return the total size of the buffered events from the position ``index`` of the topic's log on."""
        return self._entries.bytes(max(index, self.first_index), self.next_index)

    @property
    def capacity_bytes(self) -> int:
        return self._capacity_bytes

    def is_half_full_from(self, index: int) -> bool:
        """Return whether the events from the log position ``index`` on take up at least half of the ring buffer's
        capacity."""
        events = self.next_index - index
        return 2 * events >= self._capacity_events or 2 * self.bytes_from(index) >= self._capacity_bytes

    def on_stored(self, index: int) -> None:
        """Record that the store has committed all events before the log position ``index``, so they may be acknowledged
        and evicted."""
        for sequence, seq in self._entries.newest_seqs(self.stored, index).items():
            sequence.stored = seq
        self.stored = index
        self._evict_to_capacity()

    def has_tentative_gap(self, sequence: RingSequence) -> bool:
        """Return whether events are missing before some uncommitted ones of a sequence. A shared log may have them."""
        count = len(sequence.indexes) - bisect_left(sequence.indexes, self.stored)
        return count > 0 and sequence.newest - count > (sequence.stored if sequence.watermark else 0)

    def leave_to_store(self, index: int) -> None:
        """Evict from memory the events before the log index ``index``, which are already in the store.

        Subscribers that still need them read from the store, which alone decides whether they are still available.
        """
        for cursor in self._cursors.values():
            if cursor.in_ring and cursor.index < index:
                cursor.reads_store = True
                cursor.blocking_since = None
                self._bounds_stale = True
        self.shed(index - self.first_index)

    def cursor(self, peer: Peer) -> Cursor:
        """Return the read position of a lagging subscriber."""
        return self._cursors[peer]

    def store_cursor(self, peer: Peer) -> Cursor | None:
        """Return a lagging subscriber's read position if it is so far behind that it must be served from the store,
        otherwise None."""
        cursor = self._cursors.get(peer)
        return cursor if cursor is not None and cursor.reads_store else None

    def move_cursor(self, peer: Peer, index: int, *, back: bool = False, from_store: bool = False) -> None:
        """Move a lagging subscriber's read position to ``index`` in the topic's log, which may lie before the ring
        buffer's oldest event.

        With ``back``, never move it forward. With ``from_store``, the store serves it even if the ring has the event.
        """
        cursor = self._cursors[peer]
        cursor.index = min(index, cursor.index) if back else index
        cursor.reads_store = from_store or cursor.index < self.first_index
        cursor.overtaken_at = None
        cursor.caught_up = False
        cursor.blocking_since = None
        self._put_cursor(peer, cursor)

    def advance_store_cursor(self, peer: Peer, index: int) -> None:
        """Move the read position of a subscriber that the store serves forward to ``index``."""
        self._cursors[peer].index = index

    # Watermarks.

    def add_watermark(self, number: int, index: int | None = None) -> None:
        """Record that a subscriber that resumes from a watermark needs the events from ``index``, or from now, on."""
        table = self.watermarks
        index = self.next_index if index is None else index
        if table.end != index:
            table.end = index
            table.numbers.append(number)
            table.indexes.append(index)
            if len(table.numbers) > BLOCK_WATERMARKS:  # a commit reads the entries of its events
                table.compress(self.stored if self.durable else self.first_index)

    def index_after_watermark(self, number: int) -> int:
        """Return the index in the topic's log at which a reconnecting subscriber continues.

        ``number`` is its watermark (a hub-wide counter that the hub gave it). The index is that of the first event that
        arrived after the hub issued that watermark.
        """
        return self.watermarks.index_after(number)

    def watermark_before(self, index: int, newest: int) -> int:
        """Return the newest watermark (the hub-wide counter from which subscribers resume) that precedes an event.

        ``index`` is that event's index in the topic's log, and ``newest`` is the hub's current watermark.
        """
        if self.watermarks.end <= index:
            return newest
        return self.watermarks.numbers[bisect_right(self.watermarks.indexes, index)] - 1

    @property
    def last_watermark(self) -> int:
        """The newest watermark (the hub-wide counter from which subscribers resume) that this ring buffer has recorded,
        or 0.

        A watermark is recorded only if the topic has had new events since the one before.
        """
        return self.watermarks.numbers[-1] if self.watermarks.numbers else 0

    # Lagging subscribers.

    def is_lagging(self, peer: Peer) -> bool:
        """Return whether a subscriber is catching up from this ring buffer, in which case live delivery
        must skip it."""
        return peer in self._cursors

    def lag_of(self, peer: Peer) -> int:
        """Return how many events a subscriber is behind, including those that it has already missed."""
        return self.next_index - cursor.index if (cursor := self._cursors.get(peer)) is not None else 0

    @property
    def lagging_count(self) -> int:
        return len(self._cursors)

    def budget_left(self, peer: Peer, max_block: float) -> float:
        """Return the seconds for which a subscriber may still delay publishers: all of ``max_block`` unless it is
        lagging."""
        return cursor.budget_left if (cursor := self._cursors.get(peer)) is not None else max_block

    def start_lagging(self, peer: Peer, index: int, options: SubscribeOptions, now: float) -> None:
        """Make a subscriber catch up from the ring buffer, because its connection could not take any more live events.

        ``index`` is the log index of the first event that it did not take. If that event has already been evicted from
        a topic that is not durable, all evicted events are reported as lost.
        """
        cursor = self._cursors.get(peer)
        if cursor is None:
            cursor = Cursor(index, options)
        elif index < cursor.index and cursor.in_ring:
            # Unsent events do not count as read, so a subscriber that refuses everything runs out of budget.
            cursor.caught_up = False
            cursor.passed_events -= cursor.index - index
            cursor.passed_bytes -= self._entries.bytes(max(index, self.first_index), cursor.index)
            cursor.index = index
        if cursor.index < self.first_index and cursor.in_ring:
            cursor.reads_store = self.durable
            cursor.overtaken_at = None if self.durable else {}
        cursor.options = options
        cursor.paused = False
        self._put_cursor(peer, cursor)
        if self.blocked:
            self._refill_budgets(now)
            if self._backpressure.charge_one(cursor, self._capacity_start(), now):
                self._evict_and_charge(now)

    def seek(self, peer: Peer, since: RingSince, options: SubscribeOptions, now: float) -> list[SequenceHead]:
        """Set a subscriber's read position from the ``since`` of its subscribe request, and return each publisher's
        newest sequence number.

        With a ``since`` the subscriber gets a cursor at the first event that it lacks. Without one, its cursor is
        removed.

        A publisher that the positions do not name started after they were saved, so all its events are due, and those
        that have left the ring are lost. Of several epochs of one publisher, those seen before the named one count as
        received; the subscriber fills any gaps in them with ``topic.repair``.
        """
        self._refill_budgets(now)
        before = self._cursors.pop(peer, None)
        self._bounds_stale = True
        if since is not None:
            received = self.received_up_to(since)
            cursor = Cursor(self.index_after(received), options)
            if not self.durable:
                cursor.lost = self.evicted_after(received)
            cursor.skip = {
                sequence: seq for sequence, seq in received.items() if (sequence.indexes or self.durable) and seq > 0
            }
            if before is not None:
                # Seeking is not progress. Otherwise a subscriber could block the ring forever by seeking every second.
                cursor.blocked_for = before.blocked_for
                cursor.blocking_since = before.blocking_since
                cursor.demoted = before.demoted
            self._put_cursor(peer, cursor)
        if self.blocked:
            self._evict_and_charge(now)
        return self.heads()

    def rewind(self, peer: Peer, index: int, options: SubscribeOptions, now: float) -> None:
        """Move a subscriber's read position back to ``index`` in the topic's log, because another subscription of the
        same spoke needs those events.

        A cursor that is already further back stays. The spoke has to request a repair for events that have left the
        ring.
        """
        self._refill_budgets(now)
        cursor = self._cursors.get(peer) or Cursor(self.next_index, options)
        cursor.index = min(cursor.index, max(index, self.first_index))
        cursor.skip = {}
        cursor.options = options
        cursor.paused = False
        cursor.caught_up = False
        self._put_cursor(peer, cursor)
        if self.blocked:
            self._evict_and_charge(now)

    def received_up_to(self, since: RingSince) -> dict[RingSequence, int]:
        """Return, for each publisher and epoch, the sequence number up to which a subscriber that resumes from
        ``since`` has its events."""
        return self.sequences.received_up_to(since, durable=self.durable)

    def evicted_after(self, received: Mapping[RingSequence, int]) -> list[LostSpan]:
        """Return the ranges of events that a subscriber lacks and the ring buffer has evicted, given its last sequence
        number from each publisher."""
        return [lost for sequence, seq in received.items() for lost in self._evicted_range(sequence, seq)]

    def index_after(self, received: Mapping[RingSequence, int]) -> int:
        """Return the log position of the first buffered event that a subscriber lacks, given its last sequence number
        from each publisher."""
        found = self.next_index
        for sequence, seq in received.items():
            at = self._find_seq(sequence, seq + 1)
            if at < len(sequence.indexes):
                found = min(found, sequence.indexes[at])
        return found

    def first_seq_from(self, sequence: RingSequence, index: int) -> int:
        """Return the sequence number of a publisher's first event at or after the position ``index`` of the topic's
        log.

        If that event may have left the ring, return the sequence's very first number. That errs on the side of
        reporting events as missing.
        """
        at = bisect_left(sequence.indexes, index)
        return self._entries.origin_at(sequence.indexes[at])[1] if at else sequence.first

    def first_buffered_seq(self, sequence: RingSequence, index: int) -> int:
        """Return the sequence number of a publisher's first buffered event at or after the log position ``index``. It
        must have one."""
        return self._entries.origin_at(sequence.indexes[bisect_left(sequence.indexes, index)])[1]

    def origin_before(self, index: int) -> Origin | None:
        """Return the event just before the log position ``index``, which is not before the ring; None if unknown."""
        if index > self.first_index:
            sequence, seq = self._entries.origin_at(index - 1)
            return Origin(sequence.publisher, sequence.epoch, seq)
        # The event has just left the ring, so only its sequence still knows it. The last result saves a search.
        found = self._last_evicted and self.sequences.get(self._last_evicted.publisher, self._last_evicted.epoch)
        if found is None or found.last_evicted_index != index - 1:
            matching = (one for one in reversed(self.sequences.all()) if one.last_evicted_index == index - 1 >= 0)
            found = self._last_evicted = next(matching, None)
        return None if found is None else Origin(found.publisher, found.epoch, self.oldest_seq(found) - 1)

    def runs_of(self, sequence: RingSequence, first: int, count: int) -> Iterator[tuple[int, int, Origin | None]]:
        """Split ``count`` buffered events of a sequence, from the number ``first`` on, wherever another event or a gap
        is between. Yield each part's first and last number, and the event before it."""
        begin = self._find_seq(sequence, first)
        events = (
            (index, self._entries.origin_at(index)[1]) for index in islice(sequence.indexes, begin, begin + count)
        )
        for _, run in groupby(enumerate(events), lambda one: (one[1][0] - one[0], one[1][1] - one[0])):
            (_, (index, seq)), *rest = run
            yield seq, seq + len(rest), self.origin_before(index) or self.sequences.forgotten_at(index - 1)

    def sequences_from(self, index: int) -> Iterable[RingSequence]:
        """Return the sequences that have an event at the log position ``index`` or later, in the table's order."""
        if self._has_few_events_from(index):
            return self._in_table_order(self._entries.newest_seqs(index, self.next_index))
        return (one for one in self.sequences.all() if one.newest_index >= index)

    def recent_sequences(self, index: int) -> list[RingSequence]:
        """Return the sequences that are active, or have an event at the log position ``index`` or later."""
        is_at_end = index >= self.next_index - 1  # the table needs no search for that
        if is_at_end or not self._has_few_events_from(index):
            return self.sequences.recent(index)
        changed = self._entries.newest_seqs(index, self.next_index)
        return self._in_table_order({*changed, *self.sequences.active.values()})

    def _has_few_events_from(self, index: int) -> bool:
        """Return whether the events from ``index`` on are all buffered, and are fewer than the sequences."""
        return index >= self.first_index and self.next_index - index < len(self.sequences)

    def _in_table_order(self, wanted: Collection[RingSequence]) -> list[RingSequence]:
        """Sort recent sequences as the table does, which tells subscribers the order of a publisher's epochs."""
        newest_first = filter(wanted.__contains__, reversed(self.sequences.current.values()))
        found = list(islice(newest_first, len(wanted)))
        if len(found) == len(wanted):
            return found[::-1]
        return list(filter(wanted.__contains__, self.sequences.all()))

    def pause(self, peer: Peer, options: SubscribeOptions | None = None) -> None:
        """Stop serving a subscriber whose queue is full. It keeps its position, and resumes with `seek` or
        `start_lagging`."""
        cursor = self._cursors.get(peer) or Cursor(self.next_index, options or SubscribeOptions())
        cursor.paused = True
        self._put_cursor(peer, cursor)

    def remove_cursor(self, peer: Peer) -> None:
        """Forget the read position of a subscriber that has caught up or left. The events that were kept for it are
        released at the next `tick`."""
        if self._cursors.pop(peer, None) is not None:
            self._bounds_stale = True

    def read(self, peer: Peer, max_events: int, max_bytes: int, now: float, end: int = _NEVER) -> ReadResult:
        """Return the next batch of buffered events for a lagging subscriber, from before the log position ``end``.

        The batch has at least one event, however large, unless the subscriber has caught up, is paused or reads the
        store.
        """
        cursor = self._cursors.get(peer)
        if cursor is None or cursor.paused or cursor.reads_store:
            return ReadResult([], [], cursor is None, [])
        self._refill_budgets(now)
        if self.blocked and self._backpressure.charge_one(cursor, self._capacity_start(), now):
            self._charge_blockers(now)
        lost = cursor.lost
        cursor.lost = []
        too_slow = 0
        if cursor.overtaken_at is not None:
            missed = self._missed(cursor.overtaken_at)
            too_slow = sum(last - first + 1 for _, _, first, last in missed)
            lost += missed
            cursor.overtaken_at = None
            cursor.index = self.first_index
            self._put_cursor(peer, cursor)
        frames, indexes = self._advance(cursor, min(end, self.next_index), max(1, max_events), max_bytes)
        cursor.caught_up = cursor.index == self.next_index
        # Nothing is evicted and no budget is refilled yet, because the connection may still refuse the batch.
        self._uncredited.append(cursor)
        self._bounds_stale = True
        return ReadResult(frames, lost, cursor.caught_up, indexes, too_slow)

    def _advance(self, cursor: Cursor, end: int, max_events: int, max_bytes: int) -> tuple[list[bytes], Sequence[int]]:
        """Move a lagging subscriber's read position past one batch of events, and return them with their log positions.

        Many subscribers read the same events, so this takes no step per event unless the cursor has events to skip.
        """
        begin = cursor.index
        frames: list[bytes]
        indexes: Sequence[int]
        if begin >= end:
            return [], ()
        if cursor.skip:
            limits = max_events, max_bytes
            frames, indexes, cursor.index = self._entries.read_skipping(begin, end, cursor.skip, *limits)
        else:
            cursor.index = self._entries.batch_end(begin, min(max_events, end - begin), max_bytes)
            frames = self._entries.frames(begin, cursor.index)
            indexes = range(begin, cursor.index)
        cursor.passed_events += cursor.index - begin
        cursor.passed_bytes += self._entries.bytes(begin, cursor.index)
        return frames, indexes

    # Time and backpressure.

    def tick(self, now: float) -> list[Demoted | Disconnect]:
        """Evict events beyond the capacity, charge slow subscribers for delaying publishers, and return notices about
        those demoted or to be disconnected.

        Call after appends and at `next_deadline`.
        """
        self._refill_budgets(now)
        self._evict_and_charge(now)
        effects = self._effects
        self._effects = []
        return effects

    def next_deadline(self) -> float | None:
        """Return the time at which `tick` must next be called to enforce the limits on slow subscribers, or None. A
        time in the past means immediately."""
        if self._effects:
            return 0.0
        return self._backpressure.next_due(self._blockers().values()) if self.blocked else None

    def _refill_budgets(self, now: float) -> None:
        """Let the slow subscribers that have made enough progress delay publishers for their full ``max_block`` seconds
        again.

        Enough means that they have caught up, or have read a quarter of the ring buffer's capacity.
        """
        for cursor in self._uncredited:
            if cursor.caught_up:
                cursor.demoted = False
            if cursor.caught_up or self._has_read_quarter(cursor):
                cursor.refill_budget(now)
        if self._uncredited:
            self._uncredited.clear()
            self._bounds_stale = True

    def _has_read_quarter(self, cursor: Cursor) -> bool:
        return cursor.passed_events * 4 >= self._capacity_events or cursor.passed_bytes * 4 >= self._capacity_bytes

    def _evict_and_charge(self, now: float) -> None:
        """Shrink the ring buffer to its capacity, as far as slow subscribers allow.

        A subscriber whose unread events prevent that uses up its time for delaying publishers. Once none is left, those
        events are evicted too.
        """
        self._evict_to_capacity()
        while self._charge_blockers(now):
            self._evict_to_capacity()

    def _charge_blockers(self, now: float) -> bool:
        """Charge slow subscribers for the time that they have delayed publishers, and return whether any ran out of
        budget.

        Those are demoted: they no longer delay publishers.
        """
        blockers = self._blockers() if self.blocked else {}
        spent = self._backpressure.charge_all(blockers, self._cursors, self.next_index, now)
        for peer in spent:
            blockers[peer].demoted = True
            blockers[peer].blocking_since = None
            self._effects.append(Demoted(peer))
            self._bounds_stale = True
        return bool(spent)

    def _blockers(self) -> dict[Peer, Cursor]:
        """Return the slow subscribers whose unread events keep the ring buffer over its capacity. This visits every
        cursor, so do not call it per read."""
        capacity_start = self._capacity_start()
        return {
            peer: cursor for peer, cursor in self._cursors.items() if cursor.index < capacity_start and cursor.blocks
        }

    def _capacity_start(self) -> int:
        """Return the log index of the oldest event that fits within the ring buffer's capacity.

        Older events are kept only for slow subscribers.
        """
        return max(self.first_index + 1, self.next_index - self._capacity_events)

    # Entries and eviction.

    def _find_seq(self, sequence: RingSequence, seq: int) -> int:
        """Binary-search one publisher's buffered events for the first whose sequence number is at least ``seq``.

        Return its list index in ``sequence.indexes``.
        """
        return bisect_left(sequence.indexes, seq, key=lambda index: self._entries.origin_at(index)[1])

    def oldest_seq(self, sequence: RingSequence) -> int:
        """Return a publisher's oldest sequence number that is still in the ring buffer, or its next number
        if none is."""
        return self._entries.origin_at(sequence.indexes[0])[1] if sequence.indexes else sequence.newest + 1

    def _evicted_range(self, sequence: RingSequence, received: int) -> list[LostSpan]:
        """Return the range of a publisher's sequence numbers after ``received`` that has left the ring buffer, as a
        list of one or none."""
        until = self.oldest_seq(sequence) - 1
        return [LostSpan(sequence.publisher, sequence.epoch, received + 1, until)] if until > received else []

    def _missed(self, received_up_to: dict[RingSequence, int]) -> list[LostSpan]:
        """Return the ranges of events that were evicted before a slow subscriber read them, given its last sequence
        number from each publisher."""
        sequences = {**received_up_to, **dict.fromkeys(self.sequences.all())}
        return [
            lost
            for sequence in sequences
            for lost in self._evicted_range(sequence, received_up_to.get(sequence, sequence.first - 1))
        ]

    def shed(self, count: int) -> int:
        """Evict up to ``count`` of the ring buffer's oldest events, whoever needs them, because the hub is over its
        memory limit.

        Returns the number evicted. Entries of a durable topic that are not stored yet stay.
        """
        for _ in range(count := max(0, min(count, len(self), self.stored - self.first_index))):
            self._evict()
        self._evict_to_capacity()
        return count

    def _put_cursor(self, peer: Peer, cursor: Cursor) -> None:
        if peer not in self._cursors and len(self._cursors) >= MAX_LAGGING:
            raise RuntimeError(
                f"a topic has {MAX_LAGGING} lagging subscribers, which is more than there can be connections"
            )
        if peer in self.spent_budgets:
            self.spent_budgets.remove(peer)
            cursor.demoted = True
        self._cursors[peer] = cursor
        if cursor.in_ring:
            self._min_index = min(self._min_index, cursor.index)
            if cursor.blocks:
                self._min_blocking_index = min(self._min_blocking_index, cursor.index)
        self._bounds_stale = True

    def _evict_to_capacity(self) -> None:
        """Evict the oldest events until the ring buffer is within its capacity.

        Events that a slow subscriber with policy ``block`` needs stay, up to `MAX_GROWTH_FACTOR` times the capacity.
        """
        events = self._capacity_events
        size = self._capacity_bytes
        while (count := self.next_index - self.first_index) > 1 and (count > events or self.bytes > size):
            if (
                self.first_index >= self._min_blocking_index
                and count <= MAX_GROWTH_FACTOR * events
                and self.bytes <= MAX_GROWTH_FACTOR * size
            ):
                if self._bounds_stale:
                    self._update_bounds()
                if self.first_index >= self._min_blocking_index:
                    self.blocked = True
                    return
            if self.first_index >= self.stored:
                break
            self._evict()
        self.blocked = False

    def _update_bounds(self) -> None:
        self._min_index = min((cursor.index for cursor in self._cursors.values() if cursor.in_ring), default=_NEVER)
        self._min_blocking_index = min(
            (cursor.index for cursor in self._cursors.values() if cursor.blocks), default=_NEVER
        )
        self._bounds_stale = False

    def _evict(self) -> None:
        if self.first_index >= self._min_index:
            self._overtake()
        sequence, size = self._entries.evict(self.first_index)
        self.bytes -= size
        self.first_index += 1
        sequence.last_evicted_index = sequence.indexes.popleft()
        if not sequence.indexes:
            self.sequences.on_emptied(sequence)

    def _overtake(self) -> None:
        """Record which subscribers have not read the ring buffer's oldest event, just before that event is evicted.

        Each learns at its next `read` what it has missed.
        """
        if self._bounds_stale:
            self._update_bounds()
        if self.first_index < self._min_index:
            return
        evicted_up_to: dict[RingSequence, int] = {}
        for peer, cursor in self._cursors.items():
            if not cursor.in_ring or cursor.index > self.first_index:
                continue
            if self.durable and cursor.options.policy == "block":
                cursor.reads_store = True
                cursor.blocking_since = None
                continue
            if cursor.options.policy == "disconnect":
                self._effects.append(Disconnect(peer, self.next_index - cursor.index))
            evicted_up_to = evicted_up_to or {one: self.oldest_seq(one) - 1 for one in self.sequences.all()}
            cursor.overtaken_at = evicted_up_to
            cursor.blocking_since = None
            if cursor.skip:
                cursor.overtaken_at = {one: max(seq, cursor.skip.get(one, 0)) for one, seq in evicted_up_to.items()}
        self._update_bounds()
