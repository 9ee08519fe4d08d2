"""Divides a limit of the HTTP routes among tokens."""

from __future__ import annotations

from collections import Counter

__all__ = ["Shares"]


class Shares:
    """Counts what each token holds of one resource. A token can have half of what the others leave of ``limit``."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._total = 0
        self._held = Counter[str]()

    def has_room(self, node_id: str) -> bool:
        free = self._limit - self._total
        return self._held[node_id] < free

    def take(self, node_id: str) -> None:
        self._total += 1
        self._held[node_id] += 1

    def release(self, node_id: str, count: int = 1) -> None:
        self._total -= count
        self._held[node_id] -= count
        if not self._held[node_id]:
            del self._held[node_id]
