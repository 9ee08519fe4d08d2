"""Events that wait behind a hole which only another hub can fill (hub/gossip/swarm.py). They have no place yet, and
their author is not to wait for that hub: so they are stored as records until the ring takes them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from broker.hub.store import SequenceRow, StoredRun, TopicRow, WriteBatch
from broker.hub.store.topic_store import OpenedStore, TopicStore
from broker.protocol.codec import decode
from broker.protocol.topics.retention import ttl_of

__all__ = ["EARLY_RECORDS", "EarlyEvents", "append_early_events"]

EARLY_RECORDS: Final = "early"

Key = tuple[str, str]


class EarlyEvents:
    """One topic's; no more than its swarm holds back."""

    def __init__(self, kept: TopicStore, topic: str) -> None:
        self._store, self._topic = kept, topic
        self._seqs: dict[Key, deque[int]] = {}

    def put(self, events: Iterable[tuple[Key, int, bytes]]) -> None:
        """In the order of their numbers."""
        for key, seq, frame in events:
            self._seqs.setdefault(key, deque()).append(seq)
            self._store.put(
                EARLY_RECORDS, self._record_key(key, seq), [self._topic, *key, seq, frame.decode(), self._store.now()]
            )

    def discard_through(self, key: Key, newest: int) -> None:
        """The ring has taken a sequence up to here in this turn of the loop."""
        numbers = self._seqs.get(key)
        while numbers and numbers[0] <= newest:
            self._store.put(EARLY_RECORDS, self._record_key(key, numbers.popleft()), None)
        if not numbers:
            self._seqs.pop(key, None)

    def _record_key(self, key: Key, seq: int) -> str:
        return " ".join((self._topic, *key, str(seq)))


def append_early_events(opened: OpenedStore, kept: TopicStore, mark: int) -> None:
    """At the start: what still waited goes to the end of its topic, after ``mark``, and the hole before it is lost."""
    store, _, state = opened
    batch, now = WriteBatch(), kept.now()
    for name, (topic, author, epoch, seq, text, at) in sorted(
        kept.records(EARLY_RECORDS).items(), key=lambda one: one[1]
    ):
        kept.put(EARLY_RECORDS, name, None)
        key, frame = (topic, author, epoch), text.encode()
        row, known = (
            state.topics.get(topic, TopicRow()),
            state.sequences.get(key, SequenceRow(seq, seq - 1, seq - 1, 0, 0)),
        )
        if seq <= known.newest:
            continue
        expires = 0.0 if (ttl := ttl_of(decode(frame).meta or {})) is None else at + kept.now.previous_correction + ttl
        batch.runs.append(StoredRun(topic, row.next, author, epoch, seq, 1, len(frame), mark, now, expires, [frame]))
        batch.sequences[key] = state.sequences[key] = known._replace(newest=seq, newest_index=row.next, watermark=mark)
        row = row._replace(next=row.next + 1, size=row.size + len(frame), expires=expires)
        batch.topics[topic] = state.topics[topic] = row
    if batch.runs:
        store.write(batch)
