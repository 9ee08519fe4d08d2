"""The hub component that serves subscriptions to the log.

A reader that has caught up and has credit is sent each commit's rows as they are. Any other reads the store, in its
connection's queue (history/reads.py). So the hub holds at most one page of events for each connection, and no
reader ever delays a publisher.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final

from broker.errors import TopicError
from broker.hub.access.limits import NodeLimits
from broker.hub.cluster_state import Cluster
from broker.hub.component import AccessChange, Component
from broker.hub.history.losses import Losses, LossListener
from broker.hub.history.reads import ReadQueues, Reads
from broker.hub.log.reader import Batch, LogReader
from broker.hub.log.starts import Search, Starts
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import MAX_ERROR_CHARS, Sessions
from broker.hub.store import BLOCK_BYTES, LogPage, StoredRun
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.topics import NO_OPTIONS, Topics
from broker.protocol.log.messages import (
    BATCH_OVERHEAD,
    LogBatch,
    LogClose,
    LogCredit,
    LogOpen,
    batch_frames,
    batch_text,
)
from broker.protocol.topics.handshake import VALUES_DELETED
from broker.protocol.topics.patterns import SubscriptionTable, check_pattern
from broker.protocol.topics.retention import any_durable
from broker.transport import TOPICS, Transport

__all__ = ["LogService"]

PAGE_BYTES: Final = BLOCK_BYTES
"""Bytes of events that a reader gets from the store in one turn."""
MAX_LIVE_BYTES: Final = 4 * BLOCK_BYTES
"""Maximum bytes of a commit's events that a reader is sent without a read."""
MAX_BATCH_BYTES: Final = 16 * 1024
"""Maximum bytes of events in one message, which take 0.5 s at 256 kbit/s. A call cannot overtake a message that is
being sent, and a reader that is disconnected keeps only whole messages."""
MAX_VALUES_PER_READ: Final = 2_000
MAX_IDLE_PATTERNS: Final = 1_024
"""Maximum number of patterns without a reader whose topics a hub without a disk goes on storing, for readers that
return. Beyond it the older half is released, and the tokens issued until then say `unknown`."""
CLUSTER_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks whether events at other hubs fail to reach the readers' topics."""
HELD_CHECK_INTERVAL: Final = 0.05
"""Seconds between checks whether the hub has accepted the events for which requests for the log's end wait."""

_Head = tuple[str, tuple[str, str], int]
"""A topic, a (publisher, epoch), and a sequence number."""


@dataclass(slots=True)
class _Connection:
    """The readers of one connection, and the frames that it has not accepted."""

    reads: Reads[LogReader]
    readers: dict[str, int] = field(default_factory=dict)
    turn: LogReader | None = None
    """The reader whose step is in progress. While that waits for a commit, the connection's other reads go on."""
    unsent: deque[bytes] = field(default_factory=deque)


class LogService(Component, StoreListener, LossListener):
    """Handles the ``topic.log.*`` messages, and sends each subscription the committed events in the log's order."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        topics: Topics,
        subscriptions: SubscriptionTable,
        store: TopicStore,
        losses: Losses,
        missing: MissingTopics,
        starts: Starts,
        cluster: Cluster,
        limits: NodeLimits,
        metrics: HubMetrics,
        queues: ReadQueues,
    ) -> None:
        self._transport = transport
        self._sessions = sessions
        self._topics = topics
        self._losses = losses
        self._cluster = cluster
        self._limits = limits
        self._metrics = metrics
        self._queues = queues
        self._store = store
        self._missing = missing
        self._starts = starts
        self._serials = itertools.count(1)
        self._readers: dict[int, LogReader] = {}
        self._index = subscriptions
        """The patterns of the readers, under their keys in ``_readers``."""
        self._connections: dict[int, _Connection] = {}
        self._searches: dict[LogReader, Search] = {}
        self._idle_patterns: dict[str, None] = {}
        self._cut_off: set[LogReader] = set()
        """The readers that have been told that events of another hub may not reach them."""
        self._cluster_due = -math.inf
        self._held: dict[LogReader, tuple[int, list[_Head]]] = {}
        """The requests for the log's end that wait for events which the hub knows of, and has not accepted yet."""
        self.controls = {LogOpen.TYPE: self._on_open, LogCredit.TYPE: self._on_credit, LogClose.TYPE: self._on_close}
        losses.add_listener(self)
        self._store.add_listener(self)

    # Messages.

    def _on_open(self, session: Session, detail: Any) -> None:
        request = LogOpen.read(detail)
        if (connection := self._connections.get(session.peer)) is None:
            reads = self._queues.open(session.peer, partial(self._is_blocked, session.peer), self._take_turn)
            connection = self._connections[session.peer] = _Connection(reads)
        self._remove(session, request.id)
        patterns = list(dict.fromkeys(request.topics))
        try:
            self._check(session, patterns)
        except TopicError as error:
            self._refuse(session, request.id, error)
            return
        count = partial(self._count, session)
        reader = LogReader(session.peer, request.id, patterns, request.credit, request.largest, count)
        serial = connection.readers[reader.id] = next(self._serials)
        self._readers[serial] = reader
        session.log_patterns += len(patterns)
        for pattern in patterns:
            self._store.require(pattern)
            self._index.add(serial, pattern, NO_OPTIONS)
        if search := self._starts.place(reader, request.since):
            self._searches[reader] = search
        self._sync(reader)
        self._wake(reader)

    def _check(self, session: Session, patterns: Sequence[str], *, is_new: bool = True) -> None:
        """Raise TopicError unless a connection may read the log with these patterns."""
        for pattern in patterns:
            check_pattern(pattern)
            if not session.permissions.may("subscribe", pattern):
                self._sessions.record_denial(session, "subscribe", pattern)
                raise TopicError(session.permissions.denial("subscribe", pattern), code="ACCESS_DENIED")
            if not any_durable(self._store.rules, pattern):
                message = f"{pattern} is not stored, so it is not in the log; change topics.retention, or the carrier"
                raise TopicError(message, code="NOT_KEPT")
        if is_new:
            self._limits.check_subscriptions(session, len(patterns))

    def _refuse(self, session: Session, id: str, error: TopicError) -> None:
        self._sessions.send(
            session.peer, LogBatch.TYPE, {"id": id, "code": error.code, "why": str(error)[:MAX_ERROR_CHARS]}
        )

    def _on_credit(self, session: Session, detail: Any) -> None:
        request = LogCredit.read(detail)
        connection = self._connections.get(session.peer)
        if connection and (reader := self._readers.get(connection.readers.get(request.id, 0))):
            reader.credit += request.credit
            if request.sync > reader.sync:
                states = self._topics.matching(reader.patterns)
                heads = [(one.topic, *head) for one in states for head in one.awaited().items()]
                self._sync_after(reader, request.sync, heads)
            self._wake(reader)

    def _sync_after(self, reader: LogReader, sync: int, heads: list[_Head]) -> None:
        """Take up a request for the log's end, or keep it waiting if there are ``heads`` to wait for."""
        if heads:
            self._held[reader] = sync, heads
        else:
            self._held.pop(reader, None)
            reader.sync = sync
            self._sync(reader)
            self._wake(reader)

    def _is_awaited(self, head: _Head) -> bool:
        topic, key, seq = head
        state = self._topics.by_name.get(topic)
        return state is not None and state.ring.newest(*key) < seq <= state.awaited().get(key, 0)

    def _sync(self, reader: LogReader) -> None:
        """Have a reader's latest request for the log's end answered once the events accepted so far are committed."""
        sync = reader.sync

        def committed() -> None:
            reader.awaits_commit = False
            reader.sync_due = sync
            if reader.sync > sync:
                self._sync(reader)
            self._wake(reader)

        if not self._store.is_committing:
            reader.sync_due = sync
        elif not reader.awaits_commit:
            reader.awaits_commit = True
            self._store.when_stored(committed)

    def _on_close(self, session: Session, detail: Any) -> None:
        self._remove(session, LogClose.read(detail).id)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        if (connection := self._connections.get(session.peer)) is not None:
            for id in list(connection.readers):
                self._remove(session, id)
            del self._connections[session.peer]
            connection.unsent.clear()

    def on_access_changed(self, change: AccessChange) -> None:
        for session in change.sessions:
            connection = self._connections.get(session.peer)
            if not connection:
                continue
            for id, serial in list(connection.readers.items()):
                try:
                    self._check(session, self._readers[serial].patterns, is_new=False)
                except TopicError as error:
                    self._remove(session, id)
                    self._refuse(session, id, error)

    def _remove(self, session: Session, id: str) -> None:
        """End one of a connection's log readers, and stop requiring the store to hold its topics."""
        connection = self._connections.get(session.peer)
        if connection is None or (serial := connection.readers.pop(id, None)) is None:
            return
        reader = self._readers.pop(serial)
        connection.reads.waiting.pop(reader, None)
        self._searches.pop(reader, None)
        self._held.pop(reader, None)
        self._cut_off.discard(reader)
        session.log_patterns -= len(reader.patterns)
        # A store in memory takes up a topic only while its pattern is required. So an idle pattern stays
        # required, once, for a reader that returns with its token.
        for pattern in self._index.remove_peer(serial):
            if self._store.persistent or pattern in self._idle_patterns:
                self._store.release(pattern)
            if not self._store.persistent:
                self._idle_patterns.pop(pattern, None)
                self._idle_patterns[pattern] = None
        if len(self._idle_patterns) > MAX_IDLE_PATTERNS:
            for pattern in list(self._idle_patterns)[: -MAX_IDLE_PATTERNS // 2]:
                del self._idle_patterns[pattern]
                self._store.release(pattern)
            self._losses.distrust_tokens()  # events of the released patterns will miss the log
            self.on_renumbered()

    def _is_open(self, reader: LogReader) -> bool:
        connection = self._connections.get(reader.peer)
        return connection is not None and self._readers.get(connection.readers.get(reader.id, 0)) is reader

    def _count(self, session: Session, topic: str, delivered: int, lost: int) -> None:
        session.dropped += lost
        counters = state.counters if (state := self._topics.by_name.get(topic)) else self._metrics.other_topics()
        counters.delivered += delivered
        counters.lost += lost

    def count_waiting(self, peer: int) -> int:
        """Count the committed events that have not been sent to a connection's subscriptions to the log."""
        connection = self._connections.get(peer)
        return sum(self._readers[serial].count_waiting() for serial in connection.readers.values()) if connection else 0

    # News from the store.

    def on_log_advanced(self, runs: list[StoredRun]) -> None:
        """Send a commit's rows to the matching readers that keep up. Wake the others, which read the store."""
        if not self._readers:
            return
        matched: dict[int, list[StoredRun]] = {}
        for run in runs:
            for serial in self._index.match(run.topic):
                matched.setdefault(serial, []).append(run)
        store = self._store
        for serial, rows in matched.items():
            reader = self._readers[serial]
            if not reader.has_started:
                continue
            connection = self._connections[reader.peer]
            is_live = reader.is_caught_up and not (
                reader.has_removals or connection.unsent or connection.turn is reader
            )
            reader.on_committed(rows, store.topics)
            if is_live and sum(row.size for row in rows) <= min(reader.credit, MAX_LIVE_BYTES):
                self._send(reader, reader.take_page(LogPage(rows, store.head), store.topics, store.now()))
            else:
                self._wake(reader)

    def on_skipped(self, topic: str, index: int, offset: int) -> None:
        for reader in self._matching(topic):
            if reader.has_started:
                reader.on_skipped(self._store.topics[topic], index, offset)
                self._wake(reader)

    def on_topic_deleted(self, topic: str) -> None:
        for reader in self._matching(topic):
            if reader.has_started:
                reader.on_topic_deleted(self._store.topics[topic])
                self._wake(reader)

    def _matching(self, topic: str | None) -> Iterable[LogReader]:
        return self._readers.values() if topic is None else [self._readers[one] for one in self._index.match(topic)]

    def on_gap(self, topic: str | None) -> None:
        for reader in self._matching(topic):
            reader.fields["gap"] = "restored" if topic is None else "missed"
            self._wake(reader)

    def on_renumbered(self) -> None:
        """Send every reader a new token, because its last one may say `unknown` from now on."""
        for reader in self._readers.values():
            reader.fields.setdefault("gap", "")
            self._wake(reader)

    def flush(self, now: float) -> float | None:
        if self._held:
            return now + HELD_CHECK_INTERVAL
        return now + CLUSTER_CHECK_INTERVAL if self._readers and self._cluster.has_other_hubs else None

    def tick(self, now: float) -> None:
        is_awaited = cache(self._is_awaited)
        for reader, (sync, heads) in list(self._held.items()):
            while heads and not is_awaited(heads[-1]):
                heads.pop()
            self._sync_after(reader, sync, heads)
        if now >= self._cluster_due or not self._held:
            self._cluster_due = now + CLUSTER_CHECK_INTERVAL
            for reader in self._readers.values():
                self._check_cluster(reader)

    def _check_cluster(self, reader: LogReader) -> None:
        if reader not in self._cut_off and (reason := self._missing.reason(reader.patterns)):
            self._cut_off.add(reader)
            reader.fields["gap"] = reason
            self._wake(reader)

    # Taking turns.

    def _wake(self, reader: LogReader) -> None:
        if self._is_open(reader):
            self._connections[reader.peer].reads.add(reader)

    def on_drained(self, conn: int) -> None:
        if (connection := self._connections.get(conn)) is not None:
            self._write(conn, connection)

    def _is_blocked(self, peer: int) -> bool:
        connection = self._connections[peer]
        return bool(connection.turn or connection.unsent)

    def _take_turn(self, reader: LogReader) -> bool:
        """Begin a reader's next step, and return whether it has the connection's turn at the store until it ends."""
        store = self._store
        connection = self._connections[reader.peer]
        connection.turn = reader
        done = partial(self._end_turn, connection, reader)
        if reader.is_caught_up and reader.token.numbering != self._losses.numbering:
            start = self._starts.at_head(reader.patterns)
            reader.token = start.token._replace(origin=reader.token.origin)
            reader.has_removals |= start.provisional
            reader.fields.setdefault("gap", "")
        if search := self._searches.pop(reader, None):
            search(done)
            return False  # it may wait for a commit
        if reader.values is None:
            self._starts.find_values(reader, done)
        elif reader.fields or reader.has_removals or reader.sync_due is not None:
            if reader.sync_due is not None:
                self._check_cluster(reader)
                reader.fields.update(sync=reader.sync_due, head=store.head, waiting=reader.count_waiting())
                reader.sync_due = None
            done([reader.take_notice(store.head)])
        elif reader.credit <= 0 or reader.is_caught_up:
            connection.turn = None
            return False
        elif reader.token.values:
            wanted = {topic.name: index for _, topic, index in itertools.islice(reader.values, MAX_VALUES_PER_READ)}
            store.query(
                lambda engine: engine.rows_at(wanted, PAGE_BYTES),
                lambda rows: done(self._take_values(reader, rows)),
            )
        else:
            store.read_log(
                reader.unread,
                reader.token.offset,
                min(reader.credit, PAGE_BYTES),
                lambda page: done(reader.take_page(page, store.topics, store.now())),
            )
        return True

    def _take_values(self, reader: LogReader, rows: Mapping[str, StoredRun | None]) -> list[Batch]:
        """Return a reader's next last values, and report those that were deleted for space since it looked them up."""
        batches = reader.take_values(rows, self._store.now())
        if self._losses.lacks_values(list(rows), filter(None, map(self._store.topics.get, rows))):
            batches[0].fields["gap"] = VALUES_DELETED
        if reader.is_caught_up and reader.token.offset < self._store.head:  # the subscriber may wait for that offset
            reader.fields.setdefault("gap", "")
        return batches

    def _end_turn(self, connection: _Connection, reader: LogReader, batches: Sequence[Batch] = ()) -> None:
        """Send what a reader's step has read, and free the connection's turn at the store."""

        def send() -> None:
            connection.turn = None
            connection.reads.wake()
            if self._is_open(reader):
                self._send(reader, batches)
                connection.reads.add(reader)

        connection.reads.finish()
        if batches and reader.has_removals:
            # The reader's token counts removed events. Commit their removal first, or a crash could bring them back.
            reader.has_removals = False
            self._losses.confirm(send)
        else:
            send()

    def _send(self, reader: LogReader, batches: Sequence[Batch]) -> None:
        connection = self._connections[reader.peer]
        for batch in (part for whole in batches for part in whole.split(MAX_BATCH_BYTES)):
            detail = {"id": reader.id, "token": self._losses.issue(batch.token).encode(), **batch.fields}
            if gap := reader.fields.get("gap"):  # found after the batch was made; the token's version covers it
                detail["gap"] = gap
            text = batch_text(batch.offsets, batch.frames) if batch.frames else b""
            if text:
                detail["size"] = size = len(text) + BATCH_OVERHEAD
                reader.credit -= size
            if batch.lost:
                detail["lost"] = batch.lost
            connection.unsent += batch_frames(detail, text, self._sessions.max_frame_bytes)
        self._write(reader.peer, connection)

    def _write(self, peer: int, connection: _Connection) -> None:
        while connection.unsent and self._transport.send(peer, [connection.unsent[0]], TOPICS):
            connection.unsent.popleft()
