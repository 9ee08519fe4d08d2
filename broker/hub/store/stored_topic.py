"""One kept topic: what of its ring the store has, and what the next commit has to say. Not here: when (kept.py)."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from broker.hub.store import SequenceRow, StoredRun, TopicRow, WriteBatch
from broker.protocol.codec import decode
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.retention import RetentionPolicy, ttl_of
from broker.protocol.topics.ring import Ring

__all__ = ["MAX_RUN_BYTES", "StoredTopic", "any_expires"]

MAX_RUN_EVENTS: Final = 512
MAX_RUN_BYTES: Final = 262_144
"""A row for each event would cost a third of the speed and of the room; a damaged run loses this much at most."""


class StoredTopic:
    """The store has the places from ``first`` to before `stored`, and ``size`` bytes; see `broker.hub.store.Topic`."""

    __slots__ = (
        "_changed",
        "_cut",
        "_expiring",
        "_runs",
        "_writing",
        "expires",
        "first",
        "name",
        "policy",
        "removal_reason",
        "ring",
        "size",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(self, name: str, ring: Ring, policy: RetentionPolicy, row: TopicRow) -> None:
        self.name, self.ring, self.policy = name, ring, policy
        self.first, self.size, self.removal_reason, self.expires = row.first, row.size, row.removal_reason, row.expires
        self.waiting_bytes = 0
        """Its part of the hub's count of bytes that are not stored."""
        self._runs: list[StoredRun] = []
        """Taken from the ring, and not confirmed."""
        self._changed: dict[RingSequence, None] = {}
        self._cut = 0
        self._writing: tuple[int, Iterable[RingSequence], int] = 0, (), 0
        """How much of these three the commit under way has."""
        self._expiring = math.inf
        """When the first stored event expires that may be in the ring."""

    @property
    def stored(self) -> int:
        return self.ring.stored

    @property
    def next(self) -> int:
        return self.ring.next_index

    def collect_runs(self, at: float, mark: int) -> None:
        """What the ring has got since the last time came ``at`` this time. ``mark``: the hub's newest."""
        ring = self.ring
        taken = self._runs[-1].end if self._runs else ring.stored
        for place, source, first, all_frames in ring.runs(taken, MAX_RUN_EVENTS, MAX_RUN_BYTES):
            self._changed[source] = None
            for offset, frames, size, ttl in _by_ttl(all_frames):
                source.watermark = ring.watermark_before(place + offset + len(frames) - 1, mark)
                self.expires = 0.0 if ttl is None else at + ttl
                where = self.name, place + offset, source.publisher, source.epoch, first + offset
                self._runs.append(StoredRun(*where, len(frames), size, source.watermark, at, self.expires, frames))

    def mark_changed(self, sources: Iterable[RingSequence]) -> None:
        """Their rows are to be written, or removed if the ring has forgotten them."""
        self._changed.update(dict.fromkeys(sources))

    def write(self, batch: WriteBatch) -> None:
        """Right after `take`; `written` or `failed` follows."""
        authors = self.ring.sequences
        size = self.size + sum(run.size for run in self._runs)
        batch.topics[self.name] = TopicRow(
            self.first, self.next, size, self.removal_reason, authors.newest_evicted_index, self.expires
        )
        batch.runs += self._runs
        if self._cut:
            batch.cuts[self.name] = self._cut
        for source in self._changed:
            one, row = authors.get(source.publisher, source.epoch), None
            if one is not None and one.newest_index >= 0:
                row = SequenceRow(one.first, one.newest, one.removed, one.newest_index, one.watermark)
            batch.sequences[self.name, source.publisher, source.epoch] = row
        self._writing, self._changed, self._cut = (len(self._runs), self._changed, self._cut), {}, 0

    def on_commit_failed(self) -> None:
        _, changed, cut = self._writing
        self.mark_changed(changed)
        self._cut = max(self._cut, cut)

    def on_committed(self) -> list[StoredRun]:
        """Returns the runs that are stored now."""
        count, self._writing = self._writing[0], (0, (), 0)
        runs, self._runs = self._runs[:count], self._runs[count:]
        for run in runs:
            self.size += run.size
            self._expiring = min(self._expiring, run.expires or math.inf)
        if runs:
            self.ring.on_stored(runs[-1].end)
        return runs

    def remove(self, run: StoredRun, end: int, why: str) -> None:
        """Its oldest run goes, or what of it is before a place: then its bytes stay until the rest goes."""
        self.first, self.removal_reason = end, why
        if end == run.end:
            self.size, self._cut = self.size - run.size, end
        if (source := self.ring.sequences.get(run.publisher, run.epoch)) is not None:
            source.removed = max(source.removed, run.last - (run.end - end))
            self._changed[source] = None

    def expire(self, now: float) -> None:
        """Before the ring is read: it knows no time, so it must not have what has expired."""
        if self._expiring <= now:
            self._expiring = math.inf
            self.ring.leave_to_store(self.stored)

    def has_last(self, now: float) -> bool:
        """Whether its newest event can be had."""
        return self.stored < self.next or (self.first < self.next and not 0 < self.expires <= now)


def any_expires(frames: list[bytes]) -> bool:
    return any(ttl is not None for *_, ttl in _by_ttl(frames))


def _by_ttl(frames: list[bytes]) -> Iterator[tuple[int, list[bytes], int, float | None]]:
    """Frames that follow each other and live equally long: offset, frames, bytes, seconds."""
    if b'"ttl"' not in (text := b"".join(frames)):
        yield 0, frames, len(text), None
        return
    offset = 0
    for ttl, same in groupby(frames, key=lambda frame: ttl_of(decode(frame).meta or {})):
        some = list(same)
        yield offset, some, sum(map(len, some)), ttl
        offset += len(some)
