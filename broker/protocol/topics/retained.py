"""One byte budget for the acknowledged events that a publisher retains over all its topics.

Above the budget, the topics that retain most give up their oldest events, so a flood on one topic does not displace the
last values of quiet ones. Sequence numbers are never forgotten: a hub still learns how far each sequence goes, and
subscribers report as lost what nobody can send again.
"""

from __future__ import annotations

from typing import Final

from broker.protocol.topics.publication import Publication

__all__ = ["MAX_RETAINED_BYTES", "MAX_RETAINED_DURABLE_BYTES", "RetentionBudget"]

MAX_RETAINED_BYTES: Final = 64 * 1024 * 1024
"""The bytes of acknowledged events that a publisher retains for topics that the hub holds only in memory.

The hub needs them again after a restart.
"""
MAX_RETAINED_DURABLE_BYTES: Final = 16 * 1024 * 1024
"""The bytes of acknowledged events that a publisher retains for topics in the hub's persistent store.

The newest ones are needed after a move to another hub or a Redis failover.
"""
LOW_WATER: Final = 7 / 8
"""The fraction of its byte budget to which a publisher trims its retained (acknowledged) events when they exceed it.

Trimming visits every topic, so it must be rare.
"""


class RetentionBudget:
    """Keeps the total size of the acknowledged events that a publisher retains over several topics within
    ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._sizes: dict[Publication, int] = {}
        self._bytes = 0

    def update(self, publication: Publication) -> None:
        """Recount the bytes of acknowledged events in one topic's send buffer, and trim the buffers if their total
        exceeds the budget."""
        size = publication.retained_bytes
        self._bytes += size - self._sizes.get(publication, 0)
        self._sizes[publication] = size
        if self._bytes > self._max_bytes:
            self._trim()

    def remove(self, publication: Publication) -> None:
        self._bytes -= self._sizes.pop(publication, 0)

    def _trim(self) -> None:
        """Drop the oldest acknowledged events from the topics' send buffers until they fit `LOW_WATER` of the budget.

        Each topic gets an equal share, smallest first. What one does not use goes to the rest.
        """
        publications = sorted(self._sizes, key=self._sizes.__getitem__)
        left = int(self._max_bytes * LOW_WATER)
        self._sizes = {}
        for done, publication in enumerate(publications):
            publication.trim(left // (len(publications) - done))
            if size := publication.retained_bytes:
                self._sizes[publication] = size
                left -= size
        self._bytes = sum(self._sizes.values())
