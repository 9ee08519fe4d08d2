"""The stored records of what the log has lost, which history/losses.py interprets."""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = ["ACCEPTED_LOSS", "RESTORE_RECORD", "TOMBSTONE_RECORDS", "WAIVER_RECORDS", "Restore", "Tombstone"]

ACCEPTED_LOSS: Final = "loss", "accepted"
"""The (kind, key) of the stored record with the time up to which an operator has accepted the store's losses."""
RESTORE_RECORD: Final = "loss", "restore"
"""The (kind, key) of the stored record with the last `Restore`."""
TOMBSTONE_RECORDS: Final = "log.tombstone"
WAIVER_RECORDS: Final = "log.waiver"
"""Kind of the records which say that a deleted topic had no last value, or that its loss is accepted. Each holds
`Tombstone.id`, so it does not cover a later deletion, and is dropped with the tombstone."""
MAX_TOMBSTONES: Final = 4_096
"""Maximum number of tombstones. Beyond it the oldest quarter is dropped, and readers that had not passed their events
get `unknown`."""


class Restore(NamedTuple):
    """A loss that came from putting back an older copy of the store. ``at`` is the time of that loss, and ``end`` the
    offset before which the log's events are from the copy."""

    at: float = 0.0
    end: int = 0


class Tombstone(NamedTuple):
    """The record of deleted topics of one name: the number of their events, and the offset after the last. ``gap`` is
    the store's version after events of the topic last failed to reach the log, or 0. ``watermark``, which only a shared
    log records, is the last one before the newest of those events."""

    events: int = 0
    end: int = 0
    gap: int = 0
    watermark: int = -1

    @property
    def id(self) -> list[int]:
        """A JSON value that changes whenever the topic is deleted again."""
        return [self.events, self.end]
