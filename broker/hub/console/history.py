"""The operation ``hub.events``, which returns the events that the hub still has of one topic, newest first, in pages.

A stored topic is read from the store, and any other from its ring buffer. Pages are addressed by topic index, so they
stay in place while further events arrive.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

import orjson

from broker.errors import AccessDenied, ExecutionFailed, FrameError, TopicError, ValidationFailed
from broker.hub.access.admission import Admission
from broker.hub.calls.listings import ENVELOPE_BYTES, MAX_PAGE_BYTES
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_queries import Row
from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.state import TopicState
from broker.protocol.codec import decode
from broker.protocol.topics.patterns import check_pattern
from broker.protocol.topics.ring import Ring

__all__ = ["TopicHistory"]

PAGE_EVENTS: Final = 50
ROW_BYTES: Final = 384
"""Upper bound of the JSON size of a row of ``hub.events`` without its event."""
MAX_PENDING_READS: Final = 16
"""Maximum number of ``hub.events`` calls that wait for the store."""
INPUT: Final = {
    "type": "object",
    "properties": {
        "topic": {"type": "string"},
        "before": {"type": "integer", "description": "the value of next in the previous page"},
    },
    "required": ["topic"],
}


class _Event(NamedTuple):
    """An event with its topic index, and with its arrival time in Unix seconds if it is stored."""

    topic_index: int
    publisher: str
    epoch: str
    seq: int
    at: float | None
    frame: bytes


class TopicHistory:
    """Serves the operation ``hub.events`` to callers that may subscribe to the topic."""

    def __init__(
        self, topics: Mapping[str, TopicState], store: TopicStore, admission: Admission, operations: HubOperations
    ) -> None:
        self._topics = topics
        self._store = store
        self._admission = admission
        self._pending_reads = 0
        operations.add("hub.events", "List a topic's recent events, newest first", self._answer, input_schema=INPUT)

    def _answer(self, input: Any, caller: str) -> Row | Future[Row]:
        topic, before = _parse(input)
        if denial := self._admission.permissions_of(caller).check("subscribe", topic):
            raise AccessDenied(denial)
        if (state := self._topics.get(topic)) is None:
            return self._page([], 0, 0, stored=False)
        end = state.ring.next_index if before is None else min(before, state.ring.next_index)
        if state.stored is not None:
            return self._read_store(state.stored, end)
        begin = max(state.ring.first_index, end - PAGE_EVENTS)
        return self._page(_buffered_events(state.ring, begin, end), begin, state.ring.first_index, stored=False)

    def _read_store(self, topic: StoredTopic, before: int) -> Future[Row]:
        if self._pending_reads >= MAX_PENDING_READS:
            message = f"{MAX_PENDING_READS} calls of hub.events are already waiting for the store; try again"
            raise ExecutionFailed(message, retryable=True)
        self._pending_reads += 1
        store = self._store
        answer = Future[Row]()

        def read() -> None:
            end = min(before, topic.stored)
            begin = max(topic.first, end - PAGE_EVENTS)
            store.query(
                lambda reader: _newest_runs(reader, topic.name, begin, end), lambda runs: finish(runs, begin, end)
            )

        def finish(runs: list[StoredRun], begin: int, end: int) -> None:
            self._pending_reads -= 1
            if store.topics.get(topic.name) is not topic:
                answer.set_result(self._page([], 0, 0, stored=True))
                return
            begin = max(begin, topic.first, runs[0].start if runs else 0)
            now = store.now()
            events = [
                _Event(index, run.publisher, run.epoch, run.first + index - run.start, run.at + store.now.jump, frame)
                for run in runs
                if not run.loss_reason(now)
                for index, frame in enumerate(run.frames, run.start)
                if begin <= index < end
            ]
            answer.set_result(self._page(events, begin, topic.first, stored=True))

        # Subscribers receive an event before it is stored. Without the wait, a new one would find it in neither place.
        if before > topic.stored and not store.failure:
            store.when_stored(read)
        else:
            read()
        return answer

    def _page(self, events: Sequence[_Event], begin: int, first: int, *, stored: bool) -> Row:
        """Return the page with the newest of ``events`` that fit. They are those from the topic index ``begin`` on, and
        the topic's oldest event is at ``first``."""
        max_event_bytes = self._store.max_frame_bytes - ENVELOPE_BYTES - ROW_BYTES
        rows = list[Row]()
        capacity = min(MAX_PAGE_BYTES, max_event_bytes)
        for index, publisher, epoch, seq, at, frame in reversed(events):
            fits = len(frame) <= max_event_bytes and _can_be_nested(frame)
            capacity -= ROW_BYTES + (len(frame) if fits else 0)
            if capacity < 0 and rows:
                begin = index + 1
                break
            event = orjson.Fragment(frame) if fits else None
            rows.append({"author": publisher, "epoch": epoch, "seq": seq, "at": at, "event": event})
        return {"rows": rows, "next": begin if begin > first else None, "stored": stored}


def _buffered_events(ring: Ring, begin: int, end: int) -> list[_Event]:
    if begin >= end:
        return []
    events = list[_Event]()
    for start, sequence, first, frames in ring.runs(begin, PAGE_EVENTS, MAX_PAGE_BYTES):
        if start >= end:
            break
        for n, frame in enumerate(frames[: end - start]):
            events.append(_Event(start + n, sequence.publisher, sequence.epoch, first + n, None, frame))
    return events


def _newest_runs(reader: StoreReader, topic: str, begin: int, end: int) -> list[StoredRun]:
    """Read the last of the rows that hold the topic indexes from ``begin`` to before ``end``: about a page of bytes."""
    if begin >= end:
        return []
    start = end
    size = 0
    for header in reversed(reader.oldest(topic, begin, PAGE_EVENTS)):
        if header.start < end and size < MAX_PAGE_BYTES:
            start = header.start
            size = size + header.size
    runs = list[StoredRun]()
    while start < end and (read := reader.read(topic, start, size)):
        runs += read
        start = read[-1].end
    return runs


def _can_be_nested(frame: bytes) -> bool:
    """Return whether an event stays within the protocol's nesting limit at its depth in the reply."""
    try:
        decode(b'{"type":"","detail":{"output":{"rows":[{"event":%b}]}}}' % frame)
    except FrameError:
        return False
    return True


def _parse(input: Any) -> tuple[str, int | None]:
    if not isinstance(input, dict) or not isinstance(topic := input.get("topic"), str):
        raise ValidationFailed('the input must be an object with a topic, such as {"topic": "orders.created"}')
    try:
        check_pattern(topic)  # unlike check_topic, this accepts the hub's own topics
    except TopicError as error:
        raise ValidationFailed(str(error)) from None
    if "*" in topic or ">" in topic:
        raise ValidationFailed(f"topic must be one topic, not the pattern {topic!r}")
    before = input.get("before")
    if before is not None and (type(before) is not int or before < 0):
        raise ValidationFailed("before must be a whole number: the value of next in the previous page")
    return topic, before
