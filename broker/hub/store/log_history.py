"""The stored records of what the log has lost, which history/losses.py interprets."""

from __future__ import annotations

from typing import Final, NamedTuple

from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.log.token import Token

__all__ = ["ACCEPTED_LOSS", "TOMBSTONE_RECORDS", "LogStart", "Tombstone"]

ACCEPTED_LOSS: Final = "loss", "accepted"
"""The (kind, key) of the stored record with the time up to which an operator has accepted the store's losses."""
TOMBSTONE_RECORDS: Final = "log.tombstone"
MAX_TOMBSTONES: Final = 4_096
"""Maximum number of tombstones. Beyond it the oldest quarter is dropped, and readers that had not passed their events
get `unknown`."""


class LogStart(NamedTuple):
    """Where a reader starts in the log, and what it has missed before.

    Attributes:
        token: The reader's position once it has been told of ``lost`` and ``unknown``.
        lost: The number of matching events that were removed before the reader got them.
        unknown: Empty, or why it may have missed more: a key of `broker.protocol.log.incarnations.REASONS`.
        indexes: For every matching topic, the index of the first event to read.
        provisional: Whether the token counts removals that a crash could undo. If so, it must pass through
            `Losses.confirm` and `Losses.issue` before it leaves the hub.
    """

    token: Token
    lost: int
    unknown: str
    indexes: dict[StoredTopic, int]
    provisional: bool


class Tombstone(NamedTuple):
    """The record of deleted topics of one name: the number of their events, and the offset after the last. ``gap`` is
    the store's version after events of the topic last failed to reach the log, or 0. ``watermark``, which only a shared
    log records, is the last one before the newest of those events."""

    events: int = 0
    end: int = 0
    gap: int = 0
    watermark: int = -1
