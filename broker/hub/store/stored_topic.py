"""One topic as the store knows it, and the topic's share of the next commit. topic_store.py decides when to commit."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Final, Protocol

from broker.hub.store import BLOCK_BYTES, SequenceRow, StoredRun, TopicRow, WriteBatch
from broker.protocol.codec import decode
from broker.protocol.topics.retention import RetentionPolicy, ttl_of

__all__ = [
    "MAX_RUN_BYTES",
    "REPLACED",
    "WAIVED",
    "SequenceChanges",
    "StoredTopic",
    "Tail",
    "any_expires",
    "by_ttl",
    "is_clear",
    "may_have_clears",
]

MAX_RUN_BYTES: Final = BLOCK_BYTES
"""Maximum bytes of consecutive events that are stored as one database row, and so the most that one damaged row loses.
A row for each event would cost a third of the speed and of the space."""
MAX_EXPIRY_ERROR: Final = 1.0
"""Seconds by which a row with ``ttl=0`` may expire after its commit, because a hub estimates a shared log's clock."""
REPLACED: Final = 1.0
"""A topic's ``expires`` if its newest event is no last value, because another hub had one after it. Only the
members of a cluster without Redis have stored this, up to 0.7.0."""
WAIVED: Final = 0.5
"""A topic's ``expires`` if an operator has accepted the loss of its last value. The next event overwrites it."""

SequenceChanges = dict[tuple[str, str, str], SequenceRow | int]
"""By topic, publisher and epoch, a sequence's new row or, if it is forgotten, the index of its newest event."""


class Tail(Protocol):
    """A read-only view of a topic's uncommitted events, which have the indexes from ``stored`` to ``next_index``."""

    @property
    def stored(self) -> int: ...
    @property
    def next_index(self) -> int: ...
    def bytes_from(self, index: int, /) -> int: ...
    def arrivals(self, begin: int, end: int, /) -> Sequence[int]: ...
    def newest_frame(self) -> bytes: ...


class StoredTopic:
    """A topic of which the store holds the indexes from ``first`` to before `stored`, in ``size`` bytes.

    The other fields are those of `broker.hub.store.TopicRow`.
    """

    __slots__ = (
        "_cut",
        "_writing",
        "aged",
        "aged_at",
        "created_offset",
        "expires",
        "expiring",
        "first",
        "forgot",
        "last_offset",
        "name",
        "policy",
        "removal_reason",
        "removed",
        "removed_offset",
        "runs",
        "sequences",
        "size",
        "spared_from",
        "tail",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(self, name: str, tail: Tail, policy: RetentionPolicy, row: TopicRow) -> None:
        self.name = name
        self.tail = tail
        self.policy = policy
        self.first = row.first
        self.size = row.size
        self.removal_reason = row.removal_reason
        self.expires = row.expires
        self.last_offset = row.last_offset
        self.removed_offset = row.removed_offset
        self.created_offset = row.created_offset
        self.forgot = row.forgot
        self.aged = 0
        """The index after the latest event that retention has spared although it is too old. Consumer groups regard
        the events before it as deleted. The index is not stored, because retention finds it again."""
        self.aged_at = 0.0
        """When the event before ``aged`` became too old. This is not stored either."""
        self.spared_from = 0
        """The index before which the last search has found nothing to spare. Later events cannot lower it."""
        self.waiting_bytes = 0
        """Bytes of this topic's events that are not committed yet, as last added to the store's total."""
        self.runs: list[StoredRun] = []
        """The topic's new rows, which have their offsets and whose commit has not been confirmed yet."""
        self.removed: list[tuple[StoredRun, int]] = []
        """The rows of the trim in progress, each with the index before which its events are deleted."""
        self.expiring = math.inf
        """The earliest ttl expiry time among the topic's stored events that may still be in its ring buffer."""
        self.sequences: SequenceChanges = {}
        """The changed sequences that the next commit stores."""
        self._cut = 0
        self._writing: tuple[SequenceChanges, int] = {}, 0
        """The sequences in the running commit, and the index before which it deletes events."""

    @property
    def stored(self) -> int:
        """The position in the topic's log just after its last committed event."""
        return self.tail.stored

    @property
    def next(self) -> int:
        """The position in the topic's log that its next event will get."""
        return self.tail.next_index

    @property
    def settled_end(self) -> int:
        """The position in the topic's log just after the last event whose position is final."""
        return self.tail.next_index

    def write(self, batch: WriteBatch) -> None:
        """Add the topic's new rows, deletions and metadata to a commit. Then call `on_committed` or
        `on_commit_failed`."""
        size = self.size
        last_offset = self.runs[-1].offsets[-1] if self.runs else self.last_offset
        for run in self.runs:
            size += run.size
        fields = (
            self.first, self.tail.next_index, size, self.removal_reason, self.forgot, self.expires,
            last_offset, self.removed_offset, self.created_offset,
        )  # fmt: skip
        batch.topics[self.name] = tuple.__new__(TopicRow, fields)
        batch.runs += self.runs
        if self._cut:
            batch.cuts[self.name] = self._cut
        for key, row in self.sequences.items():
            batch.sequences[key] = None if isinstance(row, int) else row
        self._writing = (self.sequences, self._cut)
        self.sequences = {}
        self._cut = 0

    def on_commit_failed(self) -> None:
        sequences, cut = self._writing
        self.sequences = sequences | self.sequences
        self._cut = max(self._cut, cut)

    def on_committed(self) -> list[StoredRun]:
        """Record that the running commit has succeeded, and return the topic's rows that it stored."""
        runs = self.runs
        self.runs = []
        self._writing = ({}, 0)
        for run in runs:
            self.size += run.size
            if run.expires:
                self.expiring = min(self.expiring, run.expires)
        if runs:
            self.last_offset = runs[-1].offsets[-1]
        return runs

    def remove(self, run: StoredRun, end: int, reason: str) -> None:
        """Delete the events in ``run``, the topic's oldest stored row, that lie before log position ``end``. A partly
        deleted row keeps its bytes until the rest is deleted."""
        self.first = end
        self.removal_reason = reason
        self.removed_offset = max(self.removed_offset, *run.offsets[end - 1 - run.start : end - run.start], -1)
        if end == run.end:
            self.size = self.size - run.size
            self._cut = end
        self.removed.append((run, end))

    def has_last(self, now: float) -> bool:
        """Return whether the topic's newest event is still available: neither deleted nor expired."""
        if self.stored < self.next:  # a ttl starts at the commit, so only one of 0 has passed
            return all(ttl != 0 for *_, ttl in by_ttl([self.tail.newest_frame()]))
        return self.first < self.next and not 0 < self.expires <= now

    def has_lost_last(self, now: float) -> bool:
        """Return whether the topic would have a last value if the store had not run out of space."""
        return self.removal_reason == "room" and self.first == self.next and not 0 < self.expires <= now


def may_have_clears(run: StoredRun) -> bool:
    """Return whether a row's header allows that `is_clear` holds for some of its events."""
    return 0 < run.expires < run.at + MAX_EXPIRY_ERROR


def is_clear(frame: bytes) -> bool:
    """Return whether an encoded event clears its topic's last value: its payload is None and its ttl is 0."""
    _, detail, meta = decode(frame)
    return detail is None and ttl_of(meta or {}) == 0


def any_expires(frames: list[bytes]) -> bool:
    """Return whether any of the encoded events has a ttl."""
    return any(ttl is not None for *_, ttl in by_ttl(frames))


def by_ttl(frames: list[bytes]) -> list[tuple[list[bytes], int, float | None]]:
    """Split frames into consecutive groups with the same ttl, and return (frames, bytes, ttl in seconds) for each."""
    if b'"ttl"' not in (text := b"".join(frames)):  # spares the usual events from being decoded
        return [(frames, len(text), None)]
    groups = groupby(frames, key=lambda frame: ttl_of(decode(frame).meta or {}))
    return [(some := list(same), sum(map(len, some)), ttl) for ttl, same in groups]
