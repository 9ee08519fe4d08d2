"""One topic of a shared log, as a hub knows it, and the topic's share of the hub's next commit."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from operator import itemgetter

from broker.hub.store import StoredRun, TopicRow
from broker.hub.store.shared_log import LogChange, Trim
from broker.hub.store.stored_topic import StoredTopic, Tail
from broker.protocol.topics.retention import RetentionPolicy

__all__ = ["SharedTopic"]


class SharedTopic(StoredTopic):
    """A `StoredTopic` whose rows the log decides. A trim and a change of ``expires`` take effect at this hub first."""

    __slots__ = ("_logged_expires", "_logged_first", "_seen", "freed", "publishers")

    def __init__(self, name: str, tail: Tail, policy: RetentionPolicy, row: TopicRow) -> None:
        super().__init__(name, tail, policy, row)
        self._logged_first = row.first
        self._logged_expires = row.expires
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
        return self.time_of(self.tail.arrivals(self.stored, self.stored + 1)[0])

    def note_arrivals(self, now: float) -> None:
        """Record that all tentative events so far have arrived by now, which is when their ttl begins."""
        if self.stored == self.next:
            self._seen.clear()
            return
        (oldest,), (newest,) = (self.tail.arrivals(index, index + 1) for index in (self.stored, self.next - 1))
        del self._seen[: bisect_left(self._seen, oldest, key=itemgetter(0))]
        if not self._seen or self._seen[-1][0] < newest:
            self._seen.append((newest, now))

    def time_of(self, arrival: int) -> float:
        """Return the time by which the tentative event with an arrival number had arrived."""
        return self._seen[min(bisect_left(self._seen, arrival, key=itemgetter(0)), len(self._seen) - 1)][1]

    def add_removals(self, change: LogChange) -> None:
        """Add the topic's trim, expiry and forgotten sequences to a commit."""
        if self.first > self._logged_first:
            change.trims[self.name] = Trim(self.created_offset, self.first, self.removal_reason, self.removed_offset)
        if self.expires != self._logged_expires:
            change.expiries[self.name] = self.stored, self.expires
        for key, sequence in self.sequences.items():
            if isinstance(sequence, int):
                change.forgotten[key] = sequence
            else:
                change.removed[key] = sequence.removed
        self._writing = (self.sequences, 0)
        self.sequences = {}

    def on_row(self, row: TopicRow, runs: list[StoredRun], *, has_grown: bool) -> bool:
        """Adopt the log's row, after the ring has followed it. Return whether another hub has removed events."""
        is_trimmed = row.first > self.first
        if row.first >= self.first:
            self.first = row.first
            self.removal_reason = row.removal_reason
        if self.freed:
            self.freed = {first: size for first, size in self.freed.items() if first > row.first}
        if has_grown or self.expires == self._logged_expires:
            self.expires = row.expires
        self.size = max(0, row.size - sum(self.freed.values()))
        self._logged_first = row.first
        self._logged_expires = row.expires
        self.last_offset = row.last_offset
        self.created_offset = row.created_offset
        self.removed_offset = max(self.removed_offset, row.removed_offset)
        for run in runs:
            if run.expires:
                self.expiring = min(self.expiring, run.expires)
        return is_trimmed

    def row(self) -> TopicRow:
        """Return the log's row for the topic, as far as this hub knows it."""
        return TopicRow(
            self.first, self.stored, self.size, self.removal_reason, self.forgot, self.expires,
            self.last_offset, self.removed_offset, self.created_offset,
        )  # fmt: skip
