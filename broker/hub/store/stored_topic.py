"""Tracks which events in one topic's ring buffer have been written to the store, and builds the topic's share of the
next commit. topic_store.py decides when to commit."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import groupby
from typing import Final

from broker.hub.store import BLOCK_BYTES, BLOCK_OFFSETS, SequenceRow, StoredRun, TopicRow, WriteBatch
from broker.protocol.codec import decode
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.retention import RetentionPolicy, ttl_of
from broker.protocol.topics.ring import Ring

__all__ = ["MAX_RUN_BYTES", "StoredTopic", "any_expires", "by_ttl"]

MAX_RUN_BYTES: Final = BLOCK_BYTES
"""Maximum bytes of consecutive events that are stored as one database row, and so the most that one damaged row loses.
A row for each event would cost a third of the speed and of the space."""


class StoredTopic:
    """Tracks which of one topic's events are in the store, and prepares the rest for the next commit. The store holds
    the log positions from ``first`` up to, but excluding, `stored`, in ``size`` bytes. The other fields are those of
    `broker.hub.store.TopicRow`."""

    __slots__ = (
        "_changed",
        "_cut",
        "_expiring",
        "_new",
        "_runs",
        "_writing",
        "aged",
        "aged_at",
        "created_offset",
        "expires",
        "first",
        "last_offset",
        "name",
        "policy",
        "removal_reason",
        "removed_offset",
        "ring",
        "size",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(self, name: str, ring: Ring, policy: RetentionPolicy, row: TopicRow) -> None:
        self.name, self.ring, self.policy = name, ring, policy
        self.first, self.size, self.removal_reason, self.expires = row.first, row.size, row.removal_reason, row.expires
        self.last_offset, self.removed_offset = row.last_offset, row.removed_offset
        self.created_offset = row.created_offset
        self.aged, self.aged_at = 0, 0.0
        """The index after the latest event that retention has spared as the last value, and when that became too old.
        Consumer groups regard it as deleted. Neither is stored, because retention finds them again."""
        self.waiting_bytes = 0
        """Bytes of this topic's events that are not committed yet, as last added to the store's total."""
        self._new: list[StoredRun] = []
        """The topic's events that have no offsets yet, grouped into runs whose ``offsets`` hold arrival numbers."""
        self._runs: list[StoredRun] = []
        """The topic's new events, grouped into database rows, whose commit has not been confirmed yet."""
        self._changed: dict[RingSequence, None] = {}
        self._cut = 0
        self._writing: tuple[int, Iterable[RingSequence], int] = 0, (), 0
        """This topic's part of the running store commit: the number of event rows, the publishers whose
        sequence numbers changed, and the log position before which events are deleted."""
        self._expiring = math.inf
        """The earliest ttl expiry time among the topic's stored events that may still be in its ring buffer."""

    @property
    def stored(self) -> int:
        """The position in the topic's log just after its last committed event."""
        return self.ring.stored

    @property
    def next(self) -> int:
        """The position in the topic's log that its next event will get."""
        return self.ring.next_index

    @property
    def settled_end(self) -> int:
        """The position in the topic's log just after the last event whose position is final."""
        return self.ring.next_index

    def collect_runs(self, at: float, watermark: int) -> None:
        """Group the topic's new events into database rows for the next commit, stamped with the arrival time ``at``.

        ``watermark`` is the current value of the hub-wide counter from which subscribers resume.
        """
        ring = self.ring
        taken = collected[-1].end if (collected := self._new or self._runs) else ring.stored
        arrivals = ring.arrivals(taken, ring.next_index)
        for start, sequence, first, all_frames in ring.runs(taken, BLOCK_OFFSETS, MAX_RUN_BYTES):
            self._changed[sequence] = None
            for frames, size, ttl in by_ttl(all_frames):
                end = start + (events := len(frames))
                mark = sequence.watermark = ring.watermark_before(end - 1, watermark)
                expires = self.expires = 0.0 if ttl is None else at + ttl
                row = (
                    self.name, start, sequence.publisher, sequence.epoch, first, events, size, mark, at, expires,
                    frames, arrivals[start - taken : end - taken],
                )  # fmt: skip
                self._new.append(tuple.__new__(StoredRun, row))  # three times as fast as the constructor
                start, first = end, first + events

    def take_collected(self) -> list[StoredRun]:
        """Return the runs from `collect_runs`. The caller gives them offsets, and passes them to `add_row`."""
        new, self._new = self._new, []
        return new

    def add_row(self, run: StoredRun) -> None:
        """Add the topic's next events, which now have their offsets, to the next commit."""
        self._runs.append(run)

    def mark_changed(self, sequences: Iterable[RingSequence]) -> None:
        """Have the next commit store the sequence number ranges of these publishers, or delete those that the topic no
        longer tracks."""
        self._changed.update(dict.fromkeys(sequences))

    def write(self, batch: WriteBatch) -> None:
        """Add the topic's new events, deletions and metadata to a store transaction. Call it when all its events
        have offsets, and then `on_committed` or `on_commit_failed`."""
        table = self.ring.sequences
        size, last_offset = self.size, self._runs[-1].offsets[-1] if self._runs else self.last_offset
        for run in self._runs:
            size += run.size
        fields = (
            self.first, self.ring.next_index, size, self.removal_reason, table.newest_evicted_index, self.expires,
            last_offset, self.removed_offset, self.created_offset,
        )  # fmt: skip
        batch.topics[self.name] = tuple.__new__(TopicRow, fields)
        batch.runs += self._runs
        if self._cut:
            batch.cuts[self.name] = self._cut
        for sequence in self._changed:
            one, row = table.get(sequence.publisher, sequence.epoch), None
            if one is not None and (index := one.newest_index) >= 0:
                row = tuple.__new__(SequenceRow, (one.first, one.newest, one.removed, index, one.watermark))
            batch.sequences[self.name, sequence.publisher, sequence.epoch] = row
        self._writing, self._changed, self._cut = (len(self._runs), self._changed, self._cut), {}, 0

    def on_commit_failed(self) -> None:
        _, changed, cut = self._writing
        self.mark_changed(changed)
        self._cut = max(self._cut, cut)

    def on_committed(self) -> list[StoredRun]:
        """Record that the running store commit has succeeded, and return the rows of this topic's events that it
        stored."""
        count, self._writing = self._writing[0], (0, (), 0)
        runs, self._runs = self._runs[:count], self._runs[count:]
        for run in runs:
            self.size += run.size
            if run.expires:
                self._expiring = min(self._expiring, run.expires)
        if runs:
            self.last_offset = runs[-1].offsets[-1]
            self.ring.on_stored(runs[-1].end)
        return runs

    def remove(self, run: StoredRun, end: int, reason: str) -> None:
        """Delete the events in ``run``, the topic's oldest stored row, that lie before log position ``end``. A partly
        deleted row keeps its bytes until the rest is deleted."""
        self.first, self.removal_reason = end, reason
        self.removed_offset = max(self.removed_offset, *run.offsets[end - 1 - run.start : end - run.start], -1)
        if end == run.end:
            self.size, self._cut = self.size - run.size, end
        if (sequence := self.ring.sequences.get(run.publisher, run.epoch)) is not None:
            sequence.on_removed(run.first, run.last - (run.end - end), run.watermark)
            self._changed[sequence] = None

    def expire(self, now: float) -> None:
        """Drop a topic's stored events from its ring buffer if the ttl of any may have passed, so that they are read
        from the store instead. Call this before reading the ring buffer, which does not check expiry."""
        if self._expiring <= now:
            self._expiring = math.inf
            self.ring.leave_to_store(self.stored)

    def has_last(self, now: float) -> bool:
        """Return whether the topic's newest event is still available: neither deleted nor expired."""
        if self.stored < self.next:  # a ttl starts at the commit, so only one of 0 has passed
            *_, frames = next(self.ring.runs(self.next - 1, 1, MAX_RUN_BYTES))
            return all(ttl != 0 for *_, ttl in by_ttl(frames))
        return self.first < self.next and not 0 < self.expires <= now


def any_expires(frames: list[bytes]) -> bool:
    """Return whether any of the encoded events has a ttl."""
    return any(ttl is not None for *_, ttl in by_ttl(frames))


def by_ttl(frames: list[bytes]) -> list[tuple[list[bytes], int, float | None]]:
    """Split frames into consecutive groups with the same ttl, and return (frames, bytes, ttl in seconds) for each."""
    if b'"ttl"' not in (text := b"".join(frames)):
        return [(frames, len(text), None)]
    groups = groupby(frames, key=lambda frame: ttl_of(decode(frame).meta or {}))
    return [(some := list(same), sum(map(len, some)), ttl) for ttl, same in groups]
