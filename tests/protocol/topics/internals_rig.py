"""Read-only access to the private state of the topic state machines, for tests of memory bounds and invariants."""

from __future__ import annotations

from typing import Any

from broker.protocol.codec import FrameReader
from broker.protocol.topics.cursor import Cursor
from broker.protocol.topics.patterns import Peer, SubscriptionTable
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence import Key, Sequences
from broker.protocol.topics.tracker import ReorderBudget, Tracker
from broker.protocol.topics.trie import TopicTrie


def buffered_bytes(reader: FrameReader) -> bytearray:
    return reader._buffer


def is_empty(table: SubscriptionTable) -> bool:
    return not table._subscribers and table._trie._roots == ({}, {})


def match_cache(table: SubscriptionTable) -> dict[str, Any]:
    return table._cache


def trie_roots(trie: TopicTrie) -> tuple[dict[str, Any], dict[str, Any]]:
    return trie._roots


def entry_slots(ring: Ring) -> Any:
    """Return the ring's entry lists, whose length includes evicted slots that have not been freed yet."""
    return ring._entries


def cursors(ring: Ring) -> dict[Peer, Cursor]:
    return ring._cursors


def has_stale_bounds(ring: Ring) -> bool:
    return ring._bounds_stale


def trackers(sequences: Sequences[Any]) -> dict[Key, Tracker]:
    return sequences._trackers


def reorder_budget(sequences: Sequences[Any]) -> ReorderBudget:
    return sequences._budget
