"""The operation ``hub.files``, which finds a topic's newest file among its events (protocol/files.py).

It only reads. Without it, a receiver would have to download all that the topic retains to find that file.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NamedTuple

from broker.config import TopicsConfig
from broker.errors import AccessDenied, ExecutionFailed, FrameError, TopicError, ValidationFailed
from broker.events import Event
from broker.hub.access.admission import Admission
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_queries import Row
from broker.hub.store import StoreReader
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.state import TopicState
from broker.protocol.codec import decode
from broker.protocol.files import FileList, Found, Transfer, find_transfers
from broker.protocol.messages import Name, Schema, Seq
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.positions import Origin
from broker.protocol.topics.ring import Ring
from broker.runtime.clock import Clock

__all__ = ["FileSearch"]

MAX_PENDING: Final = 256
"""The most calls of ``hub.files`` that wait for the store. Further callers try again."""


class _FilesQuery(Schema):
    """The input of ``hub.files``. ``after`` is an event that the caller has received, which the answer must cover."""

    TYPE = FileList.TYPE
    topic: str
    positions: bool = False
    after: tuple[Name, Name, Seq] | None = None


class _Span(NamedTuple):
    """The oldest and newest sequence number that the hub has of a sequence, and the topic index of its newest event."""

    oldest: int
    newest: int
    newest_index: int


class FileSearch:
    """Serves ``hub.files`` to callers that may publish or subscribe to the topic."""

    def __init__(
        self,
        config: TopicsConfig,
        topics: Mapping[str, TopicState],
        store: TopicStore,
        admission: Admission,
        operations: HubOperations,
        clock: Clock,
        is_behind: Callable[[str], bool],
    ) -> None:
        self._is_behind = is_behind
        self._config, self._topics, self._store, self._admission = config, topics, store, admission
        self._clock, self._started_at, self._pending = clock, clock.monotonic(), 0
        operations.add(FileList.TYPE, "Find the newest file that was sent to a topic", self._answer)

    def _answer(self, input: Any, caller: str) -> Future[Row]:
        try:
            check_topic((query := _FilesQuery.read(input)).topic)
        except (FrameError, TopicError) as error:
            raise ValidationFailed(str(error)) from None
        permissions = self._admission.permissions_of(caller)
        if not (permissions.may("subscribe", query.topic) or permissions.may("publish", query.topic)):
            raise AccessDenied(f"the files of {query.topic!r} are only for NodeIds that may publish or subscribe to it")
        if self._pending >= MAX_PENDING:
            raise ExecutionFailed(f"too many calls of {FileList.TYPE} wait for the store; try again", retryable=True)
        self._pending += 1
        answer = Future[Row]()
        answer.add_done_callback(self._on_answered)
        state, store = self._topics.get(query.topic), self._store
        # Subscribers receive an event before it is stored, and a commit also reads what other hubs have stored.
        is_unstored = state and state.stored and state.stored.stored < state.stored.next
        is_unread = isinstance(store, SharedStore) and store.may_be_behind and store.policy_for(query.topic)
        if (is_unstored or is_unread) and not store.failure:  # while it fails, only what it has can be found
            store.when_stored(partial(self._search, query, answer, self._is_behind(query.topic)))
        else:
            self._search(query, answer)
        return answer

    def _on_answered(self, _answer: Future[Row]) -> None:
        self._pending -= 1

    def _search(self, query: _FilesQuery, answer: Future[Row], was_behind: bool = False) -> None:
        state = self._topics.get(query.topic)
        spans = {} if state is None else _spans(state)
        if (after := query.after) and spans.get(after[:2], _Span(0, 0, 0)).newest < after[2]:
            answer.set_exception(ExecutionFailed(f"the hub does not have that event of {query.topic}", retryable=True))
            return
        heads = [(span.newest_index, Origin(*key, span.newest)) for key, span in spans.items()]
        positions = {one.publisher: (one.epoch, one.seq) for _, one in heads} if query.positions else None
        if state is not None:  # a newer file that this hub cannot get may have replaced those before it
            heads = [] if state.is_replaced else [head for head in heads if head[0] >= state.replaced]
        # Events that have arrived since the commit are not searched, and may have ended the wait for another hub.
        is_behind = was_behind or self._is_behind(query.topic)
        # Senders need time to return to a hub that has just started.
        now, max_age = self._store.now(), self._clock.monotonic() - self._started_at

        def read_store(store: StoreReader, origin: Origin) -> Found | None:
            for run in store.find(query.topic, *origin, 1):
                if max(run.first, oldest := spans[origin[:2]].oldest) <= origin.seq and not run.loss_reason(now):
                    detail = decode(run.frames[origin.seq - run.first]).detail
                    return Found(run.start + origin.seq - run.first, detail, min(now - run.at, max_age), oldest)
            return None

        def read_ring(ring: Ring, origin: Origin) -> Found | None:
            for frame in ring.read_range(*origin, origin.seq).frames:
                event, sequence = decode(frame, Event), ring.sequences.get(*origin[:2])
                age = now - (event.timestamp or now)  # a ring has no times of arrival
                index = ring.index_after({sequence: origin.seq - 1}) if sequence else 0
                return Found(index, event.detail, min(age, max_age), spans[origin[:2]].oldest)
            return None

        def finish(found: tuple[list[Transfer], bool]) -> None:
            files = FileList(tuple(found[0]), found[1], *self._limits(query.topic), positions, is_behind)
            answer.set_result(files.to_json())

        if state is None:
            finish(([], False))
        elif state.stored is None:
            finish(find_transfers(heads, partial(read_ring, state.ring)))
        else:
            self._store.query(lambda store: find_transfers(heads, partial(read_store, store)), finish)

    def _limits(self, topic: str) -> tuple[int, int, str]:
        """Return the fields of a `FileList` that describe retention."""
        config, retention = self._config, self._store.retention
        if (policy := self._store.policy_for(topic)) is None:
            text = (
                f"{topic} is not stored, so the hub retains topics.ring_bytes = {config.ring_bytes} of it in memory; "
                "give it a rule in topics.retention"
            )
            return min(config.ring_bytes, config.log_bytes_total), config.ring_events, text
        text = f"{retention.policies.describe(topic)}, and the whole store has room for {retention.capacity} bytes"
        return int(min(policy.bytes or math.inf, retention.capacity)), policy.events, text


def _spans(state: TopicState) -> dict[tuple[str, str], _Span]:
    """Return what can be read of each sequence, in the order in which positions treat a publisher's epochs."""
    ring = state.ring
    return {
        (one.publisher, one.epoch): _Span(max(one.first, one.removed + 1), one.stored, one.newest_index)
        if state.stored
        else _Span(ring.oldest_seq(one), one.newest, one.newest_index)
        for one in ring.sequences.all()
        if (one.stored if state.stored else one.newest) >= one.first
    }
