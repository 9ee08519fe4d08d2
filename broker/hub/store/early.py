"""Migrates *early events* into their topics.

Up to 0.7.0, a member of a cluster without Redis stored as records the events that arrived ahead of missing ones which
only another hub could supply.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from broker.hub.store import SequenceRow, StoredRun, StoreState, TopicRow, WriteBatch
from broker.hub.store.shared_log import SharedLog
from broker.hub.store.topic_store import OpenedStore, TopicStore
from broker.protocol.codec import decode
from broker.protocol.topics.retention import ttl_of

__all__ = ["EARLY_RECORDS", "append_early_events", "index_early_events"]

EARLY_RECORDS: Final = "early"
"""Kind of the stored records that hold events which arrived out of order and wait for missing earlier ones."""


def append_early_events(opened: OpenedStore, store: TopicStore, watermark: int) -> None:
    """At startup, append to each topic's log the events that the previous run received out of order and stored
    separately.

    The missing earlier events for which they were waiting now count as lost. The appended events are stamped with
    ``watermark``, a value of the hub-wide counter from which subscribers resume.
    """
    engine, _, state = opened
    records = store.records(EARLY_RECORDS)
    for name in records:
        store.put(EARLY_RECORDS, name, None)
    runs = index_early_events(state, records.values(), watermark, store.now(), store.now.previous_correction)
    batch = WriteBatch()
    batch.runs = store.assign_offsets(runs, batch)
    for run in batch.runs:
        key = run.topic, run.publisher, run.epoch
        batch.sequences[key] = state.sequences[key]
        batch.topics[run.topic] = state.topics[run.topic] = state.topics[run.topic]._replace(
            last_offset=run.offsets[-1]
        )
    if batch.runs:
        assert not isinstance(engine, SharedLog), "a shared log has no such events"
        engine.write(batch)


def index_early_events(
    state: StoreState, records: Iterable[Any], watermark: int, now: float, correction: float
) -> list[StoredRun]:
    """Add the records of early events to the topics and sequences of ``state``, and return them as runs.

    Their offsets are arrival numbers. ``correction`` is the seconds to add to their times, for jumps of the clock.
    """
    runs: list[StoredRun] = []
    for topic, publisher, epoch, seq, text, at in sorted(records):
        key = topic, publisher, epoch
        known = state.sequences.get(key, SequenceRow(seq, seq - 1, seq - 1, 0, 0))
        if seq <= known.newest:
            continue
        frame = text.encode()
        ttl = ttl_of(decode(frame).meta or {})
        expires = 0.0 if ttl is None else at + correction + ttl
        row = state.topics.get(topic, TopicRow())
        where = topic, row.next, publisher, epoch, seq
        runs.append(StoredRun(*where, 1, len(frame), watermark, now, expires, [frame], [len(runs)]))
        state.sequences[key] = known._replace(newest=seq, newest_index=row.next, watermark=watermark)
        state.topics[topic] = row._replace(next=row.next + 1, size=row.size + len(frame), expires=expires)
    return runs
