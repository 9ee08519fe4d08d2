"""Reads the events of a topic that another hub lacks, in this hub's order. catch_up.py is that hub's side of it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Literal

from broker.hub.history.cursor import sift
from broker.hub.ordering.repairs import Key
from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import MAX_READ_BYTES, MAX_READ_EVENTS, Span
from broker.hub.topics.state import TopicState
from broker.protocol.chunks import MORE, split_message
from broker.protocol.messages import Flag, Name, Number, Schema, Seq
from broker.protocol.wire import HUB_REPLAY

__all__ = ["LinkReplay", "ReplayStep"]

MAX_WITHHELD_BYTES: Final = 1024 * 1024
"""The most bytes of a topic's new events that wait for the end of a replay. Beyond that, another replay follows."""


class ReplayStep(Schema):
    """The ``hub.replay`` message. ``spans`` are the events that its sender lacks.

    A ``page`` lists its events that have a ttl as ``expiring``, with the milliseconds that they have left.

    An ``end`` describes the sender's topic at the offer: the newest event that it ``had`` of each sequence, which of
    them came ``last``, and whether that was still its last ``value``.
    """

    TYPE = HUB_REPLAY
    topic: str
    id: Number
    step: Literal["offer", "want", "decline", "page", "end"]
    spans: tuple[tuple[Name, Name, Seq, Seq], ...] = ()
    expired: tuple[tuple[Name, Name, Seq, Seq], ...] = ()
    expiring: tuple[tuple[Name, Name, Seq, Seq, Number], ...] = ()
    had: tuple[tuple[Name, Name, Seq], ...] = ()
    last: tuple[Name, Name, Seq] | None = None
    value: Literal["kept", "gone", "replaced"] = "gone"
    more: Flag = False

    def chunks(self, max_bytes: int) -> list[bytes]:
        lists = {name: list(getattr(self, name)) for name in ("spans", "expired", "expiring", "had")}
        return split_message(self.TYPE, self.to_json() | lists, max_bytes, cut=tuple(lists), first=MORE)


class LinkReplay:
    """One offer to replay a topic up to its present end, and the frames that must not overtake that replay."""

    def __init__(self, state: TopicState, store: TopicStore, id: int, max_frame_bytes: int) -> None:
        self.state = state
        self._store = store
        self.id = id
        self._max_frame_bytes = max_frame_bytes
        self._index: int | None = None
        self._end = state.ring.next_index
        had = tuple(
            (one.publisher, one.epoch, one.newest) for one in state.ring.sequences.all() if one.newest_index >= 0
        )
        last = state.ring.origin_before(self._end)
        is_due = state.has_last(store.now()) or (state.stored and state.stored.has_lost_last(store.now()))
        self.ending = ReplayStep(
            state.topic,
            id,
            "end",
            had=had,
            last=last and last[:3],
            value="kept" if is_due else "replaced" if state.is_replaced else "gone",
        )
        self.wanted: dict[Key, range] = {}
        self.withheld: list[bytes] | None = []
        """None if they are incomplete, so that another replay must follow."""
        self.withheld_events = 0
        self._withheld_bytes = 0

    def withhold(self, frames: list[bytes], events: int) -> None:
        """Keep frames for the end of the replay, while they fit. ``events`` of them are events."""
        self.withheld_events += events
        self._withheld_bytes += (size := sum(map(len, frames)))
        if self.withheld is None or self._withheld_bytes > MAX_WITHHELD_BYTES or size > self._max_frame_bytes:
            self.withheld = None
        else:
            self.withheld += frames

    def want(self, spans: Iterable[Span]) -> None:
        """Add events to those that are to be replayed, as far as this hub has had them."""
        for publisher, epoch, first, last in spans:
            if seqs := range(first, min(last, self.state.ring.newest(publisher, epoch)) + 1):
                self.wanted[publisher, epoch] = seqs

    def read(self, then: Callable[[list[bytes], bool], None]) -> None:
        """Call ``then`` with the next page's frames, and with whether that page names events that this hub lacks."""
        state = self.state
        ring = self.state.ring
        index = self._index
        state.expire(self._store.now())
        firsts = {one: seqs[0] for key, seqs in self.wanted.items() if (one := ring.sequences.get(*key))}
        has_ttls = state.stored and state.stored.expiring < math.inf  # only the store knows when they end
        ring_start = ring.stored if has_ttls else ring.first_index
        stored = [
            (one.publisher, one.epoch, seq)
            for one, seq in firsts.items()
            if seq < (one.stored + 1 if has_ttls else ring.oldest_seq(one))
        ]

        def read_store(store: StoreReader) -> list[StoredRun]:
            starts = (run.start for origin in stored for run in store.find(state.topic, *origin, 1))
            return store.read(state.topic, min([ring_start, *starts]) if index is None else index, MAX_READ_BYTES)

        if state.stored and stored and (index or 0) < ring_start:
            self._store.query(read_store, partial(self._make_page, then, ring_start))
            return
        runs = list[StoredRun]()
        total = 0
        begin = max(index or 0, ring.index_after({one: seq - 1 for one, seq in firsts.items()}))
        for at, one, first, frames in ring.runs(begin, MAX_READ_EVENTS, MAX_READ_BYTES):
            total += (size := sum(map(len, frames)))
            runs.append(StoredRun(state.topic, at, one.publisher, one.epoch, first, len(frames), size, 0, 0, 0, frames))
            if total >= MAX_READ_BYTES:
                break
        self._make_page(then, self._end, runs)

    def _make_page(self, then: Callable[[list[bytes], bool], None], end: int, runs: list[StoredRun]) -> None:
        """Build a page from the runs that were read. If there are none, the replay goes on at the index ``end``."""
        ring = self.state.ring
        now = self._store.now()
        frames: list[bytes] = []
        lacking: list[Span] = []
        expired: list[Span] = []
        expiring: list[tuple[str, str, int, int, int]] = []
        for key in self.wanted:
            if sequence := ring.sequences.get(*key):
                last_removed = sequence.removed if self.state.stored else ring.oldest_seq(sequence) - 1
                lacking += self._skip_through(key, last_removed)
        for run in runs:
            if run.start >= self._end:
                continue  # it came after the offer
            for part, unsendable in sift(run, now, self._max_frame_bytes):
                key = part.publisher, part.epoch
                lacking += self._skip_through(key, part.first - 1)  # a sequence is read in order
                if unsendable == "expired":
                    expired += self._skip_through(key, part.last)
                elif unsendable:
                    lacking += self._skip_through(key, part.last)
                elif seqs := self._take_through(key, part.last):
                    frames += part.frames[seqs.start - part.first : seqs.stop - part.first]
                    if part.expires:
                        left_ms = math.ceil(1000 * (part.expires - now))  # unlike a time, this needs no common clock
                        expiring.append((*key, seqs[0], seqs[-1], left_ms))
        self._index = runs[-1].end if runs else end
        if self._index < self._end:
            self.wanted = {key: seqs for key, seqs in self.wanted.items() if seqs}
        else:
            self.wanted = {}
        page = ReplayStep(self.state.topic, self.id, "page", tuple(lacking), tuple(expired), tuple(expiring))
        then([*page.chunks(self._max_frame_bytes), *frames], bool(lacking))

    def _take_through(self, key: Key, last: int) -> range:
        """Remove a sequence's numbers up to ``last`` from those that are wanted, and return them."""
        wanted = self.wanted.get(key, range(0))
        taken = range(wanted.start, min(last + 1, wanted.stop))
        if taken:
            self.wanted[key] = range(taken.stop, wanted.stop)
        return taken

    def _skip_through(self, key: Key, last: int) -> list[Span]:
        """Give up a sequence's wanted events up to ``last``, and return their span if there are any."""
        skipped = self._take_through(key, last)
        return [(*key, skipped[0], skipped[-1])] if skipped else []
