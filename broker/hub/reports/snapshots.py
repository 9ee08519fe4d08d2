"""Keeps long lists while their pages are fetched, so that a list is built once and not again for each page."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Iterator, Mapping
from typing import Final

from broker.hub.cluster_queries import Row

__all__ = ["Snapshot", "Snapshots"]

MIN_ROWS: Final = 200
"""The length from which a list is kept. A shorter one is cheap to build again."""
MAX_SNAPSHOT_ROWS: Final = 300_000
"""The most rows of all kept lists, at about 400 bytes each. The least recently read list goes first."""
IDLE_SECONDS: Final = 10.0


class Snapshot:
    """A list's rows by key, and the ``fields`` that each of its pages has beside them."""

    def __init__(self, rows: Mapping[str, Row], fields: Row) -> None:
        self._rows = rows
        self._keys = sorted(rows)
        self.fields = fields
        self.size = len(rows)

    def after(self, key: str) -> Iterator[tuple[str, Row]]:
        """Yield the keys and rows that follow a key."""
        for index in range(bisect_right(self._keys, key), self.size):
            yield self._keys[index], self._rows[self._keys[index]]


class Snapshots:
    """The newest list of each query. A first page makes a new one, so no later page is older than the first."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, tuple[Snapshot, float]] = {}
        self._rows = 0

    def get(self, query: Hashable, now: float) -> Snapshot | None:
        self.expire(now)
        if query not in self._kept:
            return None
        snapshot, _ = self._kept[query]
        self.put(query, snapshot, now)
        return snapshot

    def put(self, query: Hashable, snapshot: Snapshot, now: float) -> None:
        self.discard(query)
        if snapshot.size >= MIN_ROWS:
            self._kept[query] = snapshot, now
            self._rows += snapshot.size
            self.expire(now)

    def discard(self, query: Hashable) -> None:
        if query in self._kept:
            snapshot, _ = self._kept.pop(query)
            self._rows -= snapshot.size

    def expire(self, now: float) -> None:
        """Drop the lists that nobody reads, and those beyond the limit."""
        while self._kept:
            query, (_, read_at) = next(iter(self._kept.items()))
            if self._rows <= MAX_SNAPSHOT_ROWS and now < read_at + IDLE_SECONDS:
                return
            self.discard(query)
