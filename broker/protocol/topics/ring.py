"""The hub's log of one topic: the newest events once, and a cursor for each subscriber that is behind ("reader").

A subscriber that keeps up is served by the fan-out and is not known here. It becomes a reader when the fan-out refused
it (`lag`) or when it asks for the past (`seek`). When `read` says ``caught_up`` it can go back to the fan-out: `forget`
it and add it there before anything else is appended. Until then it stays a reader and misses nothing.

Rules:
1. An author's numbers rise in one epoch. What is not above the newest is a duplicate; a gap is taken as it is, and the
   subscribers see it.
2. Each entry is read by a reader once, or named in ``lost`` once, or is still ahead of it, in the order of the ring.
   (`seek` starts anew, `back_to` reads some again.) In doubt more is named lost than it missed: what a subscriber has,
   it keeps.
3. The ring holds its capacity. For a ``block`` reader within its patience it grows to twice that, and meanwhile no
   acknowledgement gets bigger: publishers fill their windows and wait. Beyond twice the oldest go, whoever needs them.
   The newest entry always stays, so the bytes are bounded by twice the capacity or one event, whichever is more.
4. Patience is spent only while the reader holds the ring up, and is given back for a quarter of the capacity read, or
   for catching up. Who has spent it is overtaken like ``drop_oldest`` until it has caught up. All readers together may
   hold the ring for four patiences per capacity of events: many that take turns cost no more than one that reads just
   fast enough.
5. Of a topic that is kept (`keep`) nothing is acknowledged or given up before it is stored, whatever rule 3 says. A
   ``block`` reader that is overtaken loses nothing: it is in the `past`, where the store feeds it and it holds nobody
   up, until it is moved into the ring again.

Call `tick` and then `newly_ackable` after each batch of appends and at `next_deadline`, `newly_ackable` after reads
too: what was read leaves the ring only then. Not here: sending, and what a frame means.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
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
from broker.protocol.topics.positions import RingSince
from broker.protocol.topics.sequence_table import SequenceTable, SequenceTableLimits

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
]  # fmt: skip

CAPACITY_EVENTS: Final = 65_536
"""Some seconds of the busiest topic: the time in which a spoke comes back after a break of its network, or sees a hole,
waits whether it closes, and asks."""
CAPACITY_BYTES: Final = 64 * 1024 * 1024
MAX_WATERMARKS: Final = 4_096
"""An hour of a busy topic. Who has been away for longer is taken to have missed all that the ring has."""
MAX_GROWTH_FACTOR: Final = 2
"""How far over capacity a blocking reader may hold the ring: room for two publishers' full windows and more."""
MAX_LAGGING: Final = 20_000
"""One a connection, and a process has 20,000 open files at most."""

_NEVER: Final = 2**63


class Ring:
    """See the module. ``first_index`` and ``next_index`` are the places of the oldest and of the next entry, counted
    from the ring's beginning; ``held``: over capacity, acknowledgements are withheld."""

    def __init__(
        self,
        capacity_events: int = CAPACITY_EVENTS,
        capacity_bytes: int = CAPACITY_BYTES,
        sequence_limits: SequenceTableLimits | None = None,
    ) -> None:
        self._capacity_events, self._capacity_bytes = capacity_events, capacity_bytes
        self._entries = Entries()
        self.first_index = self.next_index = 0
        self.bytes = 0
        self.blocked = self.durable = False
        self.stored = _NEVER
        """What is before this place may be given up."""
        self.sequences = SequenceTable(sequence_limits)
        self._dirty: list[RingSequence] = []
        self._cursors: dict[Peer, Cursor] = {}
        self._uncredited: list[Cursor] = []
        self._effects: list[Demoted | Disconnect] = []
        # Lower bounds of the indexes of all readers that can be overtaken, and of those that may hold the ring.
        self._min_index = self._min_blocking_index = _NEVER
        self._bounds_stale = False
        self._backpressure = BackpressureClock(capacity_events)
        self._watermarks: deque[tuple[int, int]] = deque(maxlen=MAX_WATERMARKS)
        """Marks of the hub, and the place of what came next."""

    def __len__(self) -> int:
        return self.next_index - self.first_index

    # -- authors

    def append(self, author: str, epoch: str, seq: int, frame: bytes) -> AppendOutcome:
        """One event of an author."""
        source = self.sequences.current.get((author, epoch)) or self.sequences.admit(author, epoch, seq)
        if seq <= source.newest:
            # Sent again, so the acknowledgement did not arrive: give it once more.
            if not source.dirty:
                source.dirty = True
                self._dirty.append(source)
            return AppendOutcome.DUPLICATE
        source.newest = seq
        source.indexes.append(self.next_index)
        self._entries.append(source, seq, frame)
        self.next_index += 1
        self.bytes += len(frame)
        if not source.dirty:
            source.dirty = True
            self._dirty.append(source)
        if self.next_index - self.first_index > self._capacity_events or self.bytes > self._capacity_bytes:
            self._evict_to_capacity()
        return AppendOutcome.ACCEPTED

    def extend(self, author: str, epoch: str, first_seq: int, frames: list[bytes]) -> int:
        """Consecutive events of an author: `append` for each, at the price of one. Returns how many were new."""
        for at, frame in enumerate(frames, 1):
            if self.append(author, epoch, first_seq + at - 1, frame) is AppendOutcome.ACCEPTED:
                break
        else:
            return 0
        if rest := frames[at:]:
            source = self.sequences.current[author, epoch]
            source.newest += len(rest)
            source.indexes.extend(range(self.next_index, self.next_index + len(rest)))
            self.next_index += len(rest)
            self.bytes += self._entries.extend(source, first_seq + at, rest)
            self._evict_to_capacity()
        return len(rest) + 1

    def newest(self, author: str, epoch: str) -> int:
        """The newest number of an author that the hub has had; 0 when it is not known."""
        source = self.sequences.get(author, epoch)
        return 0 if source is None else source.newest

    def heads(self) -> list[SequenceHead]:
        """The newest number of each author and epoch known, in the order in which they were first heard."""
        return [SequenceHead(one.publisher, one.epoch, one.newest) for one in self.sequences.current.values()]

    def ackable(self, author: str, epoch: str) -> int:
        """Up to where this author may be told that the hub has its events. 0 when it is not known."""
        source = self.sequences.get(author, epoch)
        if source is None:
            return 0
        if not self.blocked:
            source.acked = self._ack_limit(source)
        return source.acked

    def _ack_limit(self, source: RingSequence) -> int:
        return source.stored if self.durable else source.newest

    def newly_ackable(self) -> list[SequenceHead]:
        """The acknowledgements to send: each author's newest number if it has risen, nothing while the ring is held."""
        if self.blocked:
            self._evict_to_capacity()
        if self.blocked or not self._dirty:
            return []
        found: list[SequenceHead] = []
        for source in self._dirty:
            source.acked = self._ack_limit(source)
            source.dirty = source.acked < source.newest
            if source.acked >= source.first:
                found.append(SequenceHead(source.publisher, source.epoch, source.acked))
        self._dirty = [source for source in self._dirty if source.dirty]
        return found

    def final_acks(self) -> list[SequenceHead]:
        """The acknowledgements to send when the topic ends, also what was withheld: nobody will release it. Who was
        forgotten since the last ones waits for one too."""
        sources = dict.fromkeys([*self._dirty, *self.sequences.all()])
        return [SequenceHead(one.publisher, one.epoch, one.newest) for one in sources]

    def read_range(self, author: str, epoch: str, a: int, b: int, max_events: int = CAPACITY_EVENTS) -> RepairResult:
        """The answer to ``topic.repair``: what there is of ``a..b``, and what is gone.

        An unknown epoch, and what is above the newest number, may yet be sent (again) by its author: no answer. After
        ``max_events`` the rest is left for the next question.
        """
        frames: list[bytes] = []
        missing: list[tuple[int, int]] = []
        source = self.sequences.get(author, epoch)
        if source is None:
            return RepairResult(frames, missing)
        b = min(b, source.newest)
        following = a
        for index in islice(source.indexes, self._find_seq(source, a), None):
            _, seq = self._entries.origin_at(index)
            if seq > b:
                break
            if len(frames) >= max_events:
                return RepairResult(frames, missing)
            if seq > following:
                missing.append((following, seq - 1))
            frames.append(self._entries.frame(index))
            following = seq + 1
        if following <= b:
            missing.append((following, b))
        return RepairResult(frames, missing)

    # -- the store

    def restore(self, index: int, forgot: int, sequences: Iterable[tuple[str, str, int, int, int, int, int]]) -> None:
        """A new ring goes on at a place, with what the store says: of each sequence author, epoch, first, newest and
        last removed number, and the newest's place and mark. Of marks no more is known than follows from that."""
        self._entries = Entries(index)
        self.first_index = self.next_index = self.stored = index
        self.durable, self.sequences.newest_evicted_index = True, forgot
        for author, epoch, first, newest, removed, place, mark in sorted(sequences, key=itemgetter(5)):
            source = self.sequences.admit(author, epoch, first)
            source.newest = source.acked = source.stored = newest
            source.removed, source.last_evicted_index, source.watermark = removed, place, mark
            self._watermarks.append((mark + 1, place + 1))
        self.sequences.late_starts.clear()

    def make_durable(self) -> None:
        """What it has and what comes goes into a store."""
        self.durable, self.stored = True, self.first_index
        for source in self.sequences.all():
            source.stored = source.removed = self.oldest_seq(source) - 1

    def runs(self, index: int, max_events: int, max_bytes: int) -> Iterator[tuple[int, RingSequence, int, list[bytes]]]:
        """All from a place on, see `Entries.runs`."""
        return self._entries.runs(index, self.next_index, max_events, max_bytes)

    def bytes_from(self, index: int) -> int:
        """Of the entries from a place on."""
        return self._entries.bytes(max(index, self.first_index), self.next_index)

    def is_half_full_from(self, index: int) -> bool:
        """Whether the entries from an index on take half of the capacity or more."""
        events = self.next_index - index
        return 2 * events >= self._capacity_events or 2 * self.bytes_from(index) >= self._capacity_bytes

    def on_stored(self, index: int) -> None:
        """The store has all before a place."""
        for _, source, first, frames in self._entries.runs(self.stored, index, _NEVER, _NEVER):
            source.stored = first + len(frames) - 1
        self.stored = index
        self._evict_to_capacity()

    def leave_to_store(self, index: int) -> None:
        """Of what is stored before a place the store alone is to say whether it can be had."""
        for one in self._cursors.values():
            if one.in_ring and one.index < index:
                one.reads_store, one.blocking_since, self._bounds_stale = True, None, True
        self.shed(index - self.first_index)

    def store_cursor(self, reader: Peer) -> Cursor | None:
        """A reader's cursor, if the store has to feed it."""
        one = self._cursors.get(reader)
        return one if one is not None and one.reads_store else None

    def move_cursor(self, reader: Peer, index: int, *, back: bool = False) -> None:
        """A reader goes on at a place, in the ring or before it. ``back``: unless it is further back."""
        one = self._cursors[reader]
        one.index = min(index, one.index) if back else index
        one.reads_store, one.overtaken_at, one.caught_up, one.blocking_since = (
            one.index < self.first_index,
            None,
            False,
            None,
        )
        self._put_cursor(reader, one)

    # -- marks

    def add_watermark(self, number: int) -> None:
        """Everybody is told this number of the hub's now: who knows it knew all that is here."""
        if not self._watermarks or self._watermarks[-1][1] != self.next_index:
            self._watermarks.append((number, self.next_index))

    def index_after_watermark(self, number: int) -> int:
        """The place of the first event that came after a mark."""
        at = bisect_right(self._watermarks, number, key=itemgetter(0))
        return self._watermarks[at - 1][1] if at else 0

    def watermark_before(self, index: int, newest: int) -> int:
        """The last mark before the event at a place, of a hub whose ``newest`` is given."""
        if not self._watermarks or self._watermarks[-1][1] <= index:
            return newest
        return self._watermarks[bisect_right(self._watermarks, index, key=itemgetter(1))][0] - 1

    @property
    def last_watermark(self) -> int:
        """The first mark after its newest event."""
        return self._watermarks[-1][0] if self._watermarks else 0

    # -- readers

    def is_lagging(self, reader: Peer) -> bool:
        """Whether it is a reader, so that the fan-out must leave it out."""
        return reader in self._cursors

    def lag_of(self, reader: Peer) -> int:
        """Events that it has still to read, or has missed by now."""
        return self.next_index - one.index if (one := self._cursors.get(reader)) is not None else 0

    @property
    def lagging_count(self) -> int:
        return len(self._cursors)

    def budget_left(self, reader: Peer, patience: float) -> float:
        """What of its ``patience`` a subscriber may still hold the ring up for: all of it, if it is no reader."""
        return one.budget_left if (one := self._cursors.get(reader)) is not None else patience

    def start_lagging(self, reader: Peer, index: int, options: SubscribeOptions, now: float) -> None:
        """The fan-out, or the sending of a batch, was refused from entry ``index`` on.

        If that has left the ring already, everything of this topic that has is named lost.
        """
        one = self._cursors.get(reader)
        if one is None:
            one = Cursor(index, options)
        elif index < one.index and one.in_ring:
            # Given back unsent, so not passed either: who refuses everything must lose its patience.
            one.caught_up = False
            one.passed_events -= one.index - index
            one.passed_bytes -= self._entries.bytes(max(index, self.first_index), one.index)
            one.index = index
        if one.index < self.first_index and one.in_ring:
            one.reads_store, one.overtaken_at = self.durable, None if self.durable else {}
        one.options, one.paused = options, False
        self._put_cursor(reader, one)
        if self.blocked:
            self._refill_budgets(now)
            if self._backpressure.charge_one(one, self._capacity_start(), now):
                self._evict_and_charge(now)

    def seek(self, reader: Peer, since: RingSince, options: SubscribeOptions, now: float) -> list[SequenceHead]:
        """A subscribe. With a ``since`` it is a reader of what it misses; without, it is none. Returns the heads.

        Positions: it gets what comes after them. An author that they do not name began after they were taken, so all of
        it is due, and what of that has left the ring is lost. Of several epochs of one author, those that the hub heard
        of before the named one are behind it: their holes are a matter of ``topic.repair``.
        """
        self._refill_budgets(now)
        before = self._cursors.pop(reader, None)
        self._bounds_stale = True
        if since is not None:
            had = self.received_up_to(since)
            one = Cursor(self.index_after(had), options)
            if not self.durable:
                one.lost = self.evicted_after(had)
            one.skip = {source: seq for source, seq in had.items() if (source.indexes or self.durable) and seq > 0}
            if before is not None:
                # Seeking again is no progress, or who seeks every second could hold the ring for ever.
                one.blocked_for, one.demoted, one.blocking_since = (
                    before.blocked_for,
                    before.demoted,
                    before.blocking_since,
                )
            self._put_cursor(reader, one)
        if self.blocked:
            self._evict_and_charge(now)
        return self.heads()

    def rewind(self, reader: Peer, index: int, options: SubscribeOptions, now: float) -> None:
        """It reads from this place on, or from where it is if that is earlier: another subscription of its program has
        yet to get what comes from there. What has left the ring it has to ask for."""
        self._refill_budgets(now)
        one = self._cursors.get(reader) or Cursor(self.next_index, options)
        one.index = min(one.index, max(index, self.first_index))
        one.skip, one.options, one.paused, one.caught_up = {}, options, False, False
        self._put_cursor(reader, one)
        if self.blocked:
            self._evict_and_charge(now)

    def received_up_to(self, since: RingSince) -> dict[RingSequence, int]:
        """Up to which number a seeker has each source."""
        return self.sequences.received_up_to(since, durable=self.durable)

    def evicted_after(self, had: Mapping[RingSequence, int]) -> list[LostSpan]:
        """What has left the ring of that which comes after these numbers."""
        return [lost for source, seq in had.items() for lost in self._evicted_range(source, seq)]

    def index_after(self, had: Mapping[RingSequence, int]) -> int:
        """Where a reader begins that has each source up to a number."""
        found = self.next_index
        for source, seq in had.items():
            at = self._find_seq(source, seq + 1)
            if at < len(source.indexes):
                found = min(found, source.indexes[at])
        return found

    def first_seq_from(self, source: RingSequence, index: int) -> int:
        """The first number of a source that came from a place on. Where that has left the ring, its first one at all:
        it is taken for missing rather than for known."""
        at = bisect_left(source.indexes, index)
        return self._entries.origin_at(source.indexes[at])[1] if at else source.first

    def pause(self, reader: Peer, options: SubscribeOptions | None = None) -> None:
        """Its user does not keep up: `read` gives nothing until it seeks or lags again. Its place is kept."""
        one = self._cursors.get(reader) or Cursor(self.next_index, options or SubscribeOptions())
        one.paused = True
        self._put_cursor(reader, one)

    def remove_cursor(self, reader: Peer) -> None:
        """It is back in the fan-out, or unsubscribed, or gone. What it held up is released at the next `tick`."""
        if self._cursors.pop(reader, None) is not None:
            self._bounds_stale = True

    def read(self, reader: Peer, max_events: int, max_bytes: int, now: float) -> ReadResult:
        """The next events for a reader: unless it has caught up or is paused at least one, however large."""
        one = self._cursors.get(reader)
        if one is None or one.paused or one.reads_store:
            return ReadResult([], [], one is None, [])
        self._refill_budgets(now)
        if self.blocked and self._backpressure.charge_one(one, self._capacity_start(), now):
            self._charge_blockers(now)
        lost, one.lost, too_slow = one.lost, [], 0
        if one.overtaken_at is not None:
            missed = self._missed(one.overtaken_at)
            too_slow = sum(last - first + 1 for _, _, first, last in missed)
            lost += missed
            one.overtaken_at, one.index = None, self.first_index
            self._put_cursor(reader, one)
        frames, indexes = self._advance(one, max(1, max_events), max_bytes)
        one.caught_up = one.index == self.next_index
        # Nothing is evicted or credited here, so that what the connection refuses can be given back.
        self._uncredited.append(one)
        self._bounds_stale = True
        return ReadResult(frames, lost, one.caught_up, indexes, too_slow)

    def _advance(self, one: Cursor, max_events: int, max_bytes: int) -> tuple[list[bytes], Sequence[int]]:
        """Many readers read the same, so this takes no step for each event; except for who has some of them already."""
        begin = one.index
        frames: list[bytes]
        indexes: Sequence[int]
        if one.skip:
            limits = max_events, max_bytes
            frames, indexes, one.index = self._entries.read_skipping(begin, self.next_index, one.skip, *limits)
        else:
            one.index = self._entries.batch_end(begin, max_events, max_bytes)
            frames, indexes = self._entries.frames(begin, one.index), range(begin, one.index)
        one.passed_events += one.index - begin
        one.passed_bytes += self._entries.bytes(begin, one.index)
        return frames, indexes

    # -- time

    def tick(self, now: float) -> list[Demoted | Disconnect]:
        """After each batch of appends, and at `next_deadline`."""
        self._refill_budgets(now)
        self._evict_and_charge(now)
        effects, self._effects = self._effects, []
        return effects

    def next_deadline(self) -> float | None:
        """When `tick` has something to do; a time that has passed means at once."""
        if self._effects:
            return 0.0
        return self._backpressure.next_due(self._blockers().values()) if self.blocked else None

    def _refill_budgets(self, now: float) -> None:
        """Who was read since the last time, and has not given it back, gets its patience back for it."""
        for one in self._uncredited:
            if one.caught_up:
                one.demoted = False
            if one.caught_up or self._has_read_quarter(one):
                one.refill_budget(now)
        if self._uncredited:
            self._uncredited.clear()
            self._bounds_stale = True

    def _has_read_quarter(self, one: Cursor) -> bool:
        return one.passed_events * 4 >= self._capacity_events or one.passed_bytes * 4 >= self._capacity_bytes

    def _evict_and_charge(self, now: float) -> None:
        """Evict what may go, and count the patience of those that stop the rest, until nobody's runs out."""
        self._evict_to_capacity()
        while self._charge_blockers(now):
            self._evict_to_capacity()

    def _charge_blockers(self, now: float) -> bool:
        """Count patience up to ``now``. True when somebody ran out of it."""
        holders = self._blockers() if self.blocked else {}
        spent = self._backpressure.charge_all(holders, self._cursors, self.next_index, now)
        for peer in spent:
            holders[peer].demoted, holders[peer].blocking_since = True, None
            self._effects.append(Demoted(peer))
            self._bounds_stale = True
        return bool(spent)

    def _blockers(self) -> dict[Peer, Cursor]:
        """Who needs what is over capacity, if the ring is held. A step for each reader: for batches, not for reads."""
        over = self._capacity_start()
        return {peer: one for peer, one in self._cursors.items() if one.index < over and one.blocks}

    def _capacity_start(self) -> int:
        """What comes before this place is over capacity."""
        return max(self.first_index + 1, self.next_index - self._capacity_events)

    # -- the entries

    def _find_seq(self, source: RingSequence, seq: int) -> int:
        """Where in ``source.indexes`` the first number not below ``seq`` is."""
        return bisect_left(source.indexes, seq, key=lambda index: self._entries.origin_at(index)[1])

    def oldest_seq(self, source: RingSequence) -> int:
        """The oldest number of a source that can be read, or the next one to come."""
        return self._entries.origin_at(source.indexes[0])[1] if source.indexes else source.newest + 1

    def _evicted_range(self, source: RingSequence, had: int) -> list[LostSpan]:
        """What of a source has left the ring after the number ``had``."""
        until = self.oldest_seq(source) - 1
        return [LostSpan(source.publisher, source.epoch, had + 1, until)] if until > had else []

    def _missed(self, marks: dict[RingSequence, int]) -> list[LostSpan]:
        sources = {**marks, **dict.fromkeys(self.sequences.all())}
        return [lost for one in sources for lost in self._evicted_range(one, marks.get(one, one.first - 1))]

    def shed(self, count: int) -> int:
        """Give up the oldest ``count`` entries, whoever needs them: the hub is over a bound of its own."""
        for _ in range(count := max(0, min(count, len(self), self.stored - self.first_index))):
            self._evict()
        self._evict_to_capacity()
        return count

    def _put_cursor(self, peer: Peer, one: Cursor) -> None:
        if peer not in self._cursors and len(self._cursors) >= MAX_LAGGING:
            raise RuntimeError(f"{MAX_LAGGING} readers of one topic: more than there can be connections")
        self._cursors[peer] = one
        if one.in_ring:
            self._min_index = min(self._min_index, one.index)
            if one.blocks:
                self._min_blocking_index = min(self._min_blocking_index, one.index)
        self._bounds_stale = True

    def _evict_to_capacity(self) -> None:
        """Evict down to the capacity, or to what a patient reader needs; never above the hard bound."""
        events, size = self._capacity_events, self._capacity_bytes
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
        self._min_index = min((one.index for one in self._cursors.values() if one.in_ring), default=_NEVER)
        self._min_blocking_index = min((one.index for one in self._cursors.values() if one.blocks), default=_NEVER)
        self._bounds_stale = False

    def _evict(self) -> None:
        if self.first_index >= self._min_index:
            self._overtake()
        source, size = self._entries.evict(self.first_index)
        self.bytes -= size
        self.first_index += 1
        source.last_evicted_index = source.indexes.popleft()
        if not source.indexes:
            self.sequences.on_emptied(source)

    def _overtake(self) -> None:
        """The oldest entry goes: who has not read it is told, at its next `read`, what it misses."""
        if self._bounds_stale:
            self._update_bounds()
        if self.first_index < self._min_index:
            return
        marks = {one: self.oldest_seq(one) - 1 for one in self.sequences.all()}
        for peer, one in self._cursors.items():
            if not one.in_ring or one.index > self.first_index:
                continue
            if self.durable and one.options.policy == "block":
                one.reads_store, one.blocking_since = True, None
                continue
            if one.options.policy == "disconnect":
                self._effects.append(Disconnect(peer, self.next_index - one.index))
            had = {source: max(seq, one.skip.get(source, 0)) for source, seq in marks.items()}
            one.overtaken_at, one.blocking_since = (had if one.skip else marks), None
        self._update_bounds()
