"""One topic of a shared log, as a hub knows it, and the topic's share of the hub's next commit."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from operator import itemgetter

from broker.hub.store import BLOCK_OFFSETS, SequenceRow, StoredRun, TopicRow
from broker.hub.store.shared_log import LogChange, Trim
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic, by_ttl
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.topics.shared_ring import SharedRing

__all__ = ["SharedTopic"]


class SharedTopic(StoredTopic):
    """A `StoredTopic` whose rows the log decides. A trim and a change of ``expires`` take effect at this hub first."""

    __slots__ = ("_logged_expires", "_logged_first", "_seen", "freed", "publishers")

    ring: SharedRing

    def __init__(self, name: str, ring: SharedRing, policy: RetentionPolicy, row: TopicRow) -> None:
        super().__init__(name, ring, policy, row)
        self._logged_first, self._logged_expires = row.first, row.expires
        self.freed: dict[int, int] = {}
        """The bytes of each of this hub's trims that the log lacks yet, by the first index that it left."""
        self.publishers: Collection[tuple[str, str]] = ()
        """The sequences that have been published at this hub."""
        self._seen: list[tuple[int, float]] = []
        """Arrival numbers, each with a time by which the tentative events up to it had arrived."""

    @property
    def is_logged(self) -> bool:
        """Whether the topic exists in the log. Until then its ``created_offset`` is provisional."""
        return self.last_offset >= 0

    @property
    def settled_end(self) -> int:
        return self.stored

    @property
    def waiting_since(self) -> float | None:
        """When the oldest tentative event was first seen by `note_arrivals`, or None if there is no such event."""
        if self.stored == self.next or not self._seen:
            return None
        return self._time_of(self.ring.arrivals(self.stored, self.stored + 1)[0])

    def note_arrivals(self, now: float) -> None:
        """Record that all tentative events so far have arrived by now, which is when their ttl begins."""
        if self.stored == self.next:
            self._seen.clear()
            return
        (oldest,), (newest,) = (self.ring.arrivals(index, index + 1) for index in (self.stored, self.next - 1))
        del self._seen[: bisect_left(self._seen, oldest, key=itemgetter(0))]
        if not self._seen or self._seen[-1][0] < newest:
            self._seen.append((newest, now))

    def _time_of(self, arrival: int) -> float:
        return self._seen[min(bisect_left(self._seen, arrival, key=itemgetter(0)), len(self._seen) - 1)][1]

    def runs_to_append(self, change: LogChange, *, owns_all: bool, adopt_before: float) -> Iterator[StoredRun]:
        """Yield the tentative events that this hub appends, with arrival numbers as their ``offsets``.

        Those are all that publishers have sent to it, and any that another hub has failed to append since
        ``adopt_before``. Only the former are in their publisher's order across topics. Call `note_arrivals` first.
        """
        ring, begin = self.ring, self.stored
        arrivals = ring.arrivals(begin, ring.next_index)
        for start, sequence, first, all_frames in ring.runs(begin, BLOCK_OFFSETS, MAX_RUN_BYTES):
            at, publisher, epoch = start - begin, sequence.publisher, sequence.epoch
            is_own = owns_all or (publisher, epoch) in self.publishers
            count = max(0, sequence.newest_direct + 1 - first) if is_own else 0
            if count < len(all_frames) and self._time_of(arrivals[at + count]) <= adopt_before:
                change.adopted.add(self.name)
                count = len(all_frames)
            for frames, size, ttl in by_ttl(all_frames[:count]) if count else ():
                end = at + (events := len(frames))
                expires = 0.0 if ttl is None else self._time_of(arrivals[end - 1]) + ttl
                row = self.name, 0, publisher, epoch, first, events, size, 0, 0.0, expires, frames, arrivals[at:end]
                yield tuple.__new__(StoredRun, row)
                at, first = end, first + events

    def add_removals(self, change: LogChange) -> None:
        """Add the topic's trim, expiry and forgotten sequences to a commit."""
        if self.first > self._logged_first:
            change.trims[self.name] = Trim(self.created_offset, self.first, self.removal_reason, self.removed_offset)
        if self.expires != self._logged_expires:
            change.expiries[self.name] = self.stored, self.expires
        for sequence in self._changed:
            key = self.name, sequence.publisher, sequence.epoch
            if self.ring.sequences.get(*key[1:]) is None:
                change.forgotten[key] = sequence.last_evicted_index
            else:
                change.removed[key] = sequence.removed
        self._writing, self._changed = (0, self._changed, 0), {}

    def on_row(self, row: TopicRow, runs: list[StoredRun], *, has_grown: bool) -> bool:
        """Adopt the log's row, after the ring has followed it. Return whether another hub has removed events."""
        is_trimmed = row.first > self.first
        if row.first >= self.first:
            self.first, self.removal_reason = row.first, row.removal_reason
        if self.freed:
            self.freed = {first: size for first, size in self.freed.items() if first > row.first}
        if has_grown or self.expires == self._logged_expires:
            self.expires = row.expires
        self.size = max(0, row.size - sum(self.freed.values()))
        self._logged_first, self._logged_expires = row.first, row.expires
        self.last_offset, self.created_offset = row.last_offset, row.created_offset
        self.removed_offset = max(self.removed_offset, row.removed_offset)
        for run in runs:
            if run.expires:
                self._expiring = min(self._expiring, run.expires)
        return is_trimmed

    def rows(self, version: int) -> tuple[TopicRow, dict[tuple[str, str, str], SequenceRow]]:
        """Return the log's rows for the topic and its sequences, as far as this hub knows them at a version."""
        table, end = self.ring.sequences, self.stored
        row = TopicRow(
            self.first, end, self.size, self.removal_reason, table.newest_evicted_index, self.expires,
            self.last_offset, self.removed_offset, self.created_offset,
        )  # fmt: skip
        return row, {
            (self.name, one.publisher, one.epoch): SequenceRow(
                one.first,
                one.stored,
                one.removed,
                *((one.newest_index, one.watermark) if one.newest_index < end else (end - 1, version - 1)),
            )
            for one in table.all()
            if one.watermark
        }
