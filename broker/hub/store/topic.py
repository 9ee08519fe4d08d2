"""One kept topic: what of its ring the store has, and what the next commit has to say. Not here: when (kept.py)."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from broker.hub.store import Batch, Run, Sequence, Topic
from broker.protocol.codec import decode
from broker.protocol.topics.cursor import Source
from broker.protocol.topics.keeping import Keep, ttl_of
from broker.protocol.topics.ring import Ring

__all__ = ["RUN_BYTES", "KeptTopic", "any_expires"]

RUN_EVENTS: Final = 512
RUN_BYTES: Final = 262_144
"""A row for each event would cost a third of the speed and of the room; a damaged run loses this much at most."""


class KeptTopic:
    """The store has the places from ``first`` to before `stored`, and ``size`` bytes; see `broker.hub.store.Topic`."""

    __slots__ = (
        "_changed", "_cut", "_expiring", "_runs", "_writing",
        "expires", "first", "keep", "name", "ring", "size", "waiting", "why",
    )  # fmt: skip

    def __init__(self, name: str, ring: Ring, keep: Keep, row: Topic) -> None:
        self.name, self.ring, self.keep = name, ring, keep
        self.first, self.size, self.why, self.expires = row.first, row.size, row.why, row.expires
        self.waiting = 0
        """Its part of the hub's count of bytes that are not stored."""
        self._runs: list[Run] = []
        """Taken from the ring, and not confirmed."""
        self._changed: dict[Source, None] = {}
        self._cut = 0
        self._writing: tuple[int, Iterable[Source], int] = 0, (), 0
        """How much of these three the commit under way has."""
        self._expiring = math.inf
        """When the first stored event expires that may be in the ring."""

    @property
    def stored(self) -> int:
        return self.ring.stored

    @property
    def next(self) -> int:
        return self.ring.next_index

    def take(self, at: float, mark: int) -> None:
        """What the ring has got since the last time came ``at`` this time. ``mark``: the hub's newest."""
        ring = self.ring
        taken = self._runs[-1].end if self._runs else ring.stored
        for place, source, first, all_frames in ring.runs(taken, RUN_EVENTS, RUN_BYTES):
            self._changed[source] = None
            for offset, frames, size, ttl in _by_ttl(all_frames):
                source.mark = ring.mark_before(place + offset + len(frames) - 1, mark)
                self.expires = 0.0 if ttl is None else at + ttl
                where = self.name, place + offset, source.author, source.epoch, first + offset
                self._runs.append(Run(*where, len(frames), size, source.mark, at, self.expires, frames))

    def changed(self, sources: Iterable[Source]) -> None:
        """Their rows are to be written, or removed if the ring has forgotten them."""
        self._changed.update(dict.fromkeys(sources))

    def write(self, batch: Batch) -> None:
        """Right after `take`; `written` or `failed` follows."""
        authors = self.ring.authors
        size = self.size + sum(run.size for run in self._runs)
        batch.topics[self.name] = Topic(self.first, self.next, size, self.why, authors.forgot, self.expires)
        batch.runs += self._runs
        if self._cut:
            batch.cuts[self.name] = self._cut
        for source in self._changed:
            one, row = authors.get(source.author, source.epoch), None
            if one is not None and one.newest_index >= 0:
                row = Sequence(one.first, one.newest, one.removed, one.newest_index, one.mark)
            batch.sequences[self.name, source.author, source.epoch] = row
        self._writing, self._changed, self._cut = (len(self._runs), self._changed, self._cut), {}, 0

    def failed(self) -> None:
        _, changed, cut = self._writing
        self.changed(changed)
        self._cut = max(self._cut, cut)

    def written(self) -> list[Run]:
        """Returns the runs that are stored now."""
        count, self._writing = self._writing[0], (0, (), 0)
        runs, self._runs = self._runs[:count], self._runs[count:]
        for run in runs:
            self.size += run.size
            self._expiring = min(self._expiring, run.expires or math.inf)
        if runs:
            self.ring.written(runs[-1].end)
        return runs

    def remove(self, run: Run, end: int, why: str) -> None:
        """Its oldest run goes, or what of it is before a place: then its bytes stay until the rest goes."""
        self.first, self.why = end, why
        if end == run.end:
            self.size, self._cut = self.size - run.size, end
        if (source := self.ring.authors.get(run.author, run.epoch)) is not None:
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
