"""The hub's kept topics and records: what is written when, and what its parts may ask of the store.

One commit is under way at a time, and takes all that has gathered: so what is published and `put` in one turn of the
loop is one transaction. After a failure it all goes into the next. Nothing here blocks, and no callback comes from
within the call that asked for it. Not here: acknowledgements and subscribers, which are listeners (hub/topics/).
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeVar

import orjson

from broker.config import HubConfig
from broker.hub.store import (
    StoredRun,
    StoreEngine,
    StoreError,
    StoreLost,
    StoreReader,
    StoreState,
    TopicRow,
    WriteBatch,
)
from broker.hub.store.policies import SETTINGS_RECORD, Policies
from broker.hub.store.retention import Retention
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic
from broker.hub.store.timeline import JUMPS_RECORD, CorrectedReader, Timeline
from broker.hub.store.worker import StoreWorker
from broker.monitoring.exposition import Histogram
from broker.protocol.codec import compact
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.retention import RetentionPolicy, any_durable
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.trie import TopicTrie
from broker.runtime.clock import Alarm, Clock

__all__ = ["LOSS_RECORD", "OpenedStore", "StoreListener", "StoredTopic", "TopicStore", "find_first_index"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

COMMIT_DELAY: Final = 0.001
"""Seconds that a commit waits for more, so that it does not take the processor from a lone event's fan-out."""
IMMEDIATE_COMMIT_EVENTS: Final = 32
"""Events of a topic for which it begins at once."""
REPLY_TIME: Final = 0.002
"""An event that arrives within these seconds after a commit probably comes from a publisher that waited for it."""
RETRY_DELAY: Final = 1.0
"""Seconds after a failure."""
MAX_CONCURRENT_READS: Final = 4
"""Reads that a commit may have to wait for."""
COMMIT_BUCKETS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0)
LOSS_RECORD: Final = ("loss", "")
"""The record of `Kept.loss`."""


class OpenedStore(NamedTuple):
    """An engine, who runs it, and what it has."""

    engine: StoreEngine
    worker: StoreWorker
    state: StoreState


class StoreListener:
    """Who wants to hear of the store."""

    def on_commit_starting(self) -> None:
        """A commit begins: what is `Kept.put` now is in it."""

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        """These will outlive the hub."""

    def on_store_failed(self, topic: str) -> None:
        """Its events could not be stored, see `Kept.failure`; they are tried again."""

    def on_events_removed(self, topic: str) -> None:
        """Its ``first`` has risen."""

    def on_topic_deleted(self, topic: str) -> None:
        """It is about to go with all its events. If it comes again, its places begin at 0."""

    def on_rollback(self) -> None:
        """The store lacks commits of this hub, which writes its numbers and records again."""

    def on_loss(self) -> None:
        """`Kept.loss` is a later one."""


class TopicStore:
    """``mark`` gives the hub's newest. ``touched`` is called after callbacks, ``wanted`` with a pattern whose topics
    are kept from now on."""

    def __init__(
        self,
        opened: OpenedStore,
        config: HubConfig,
        clock: Clock,
        *,
        mark: Callable[[], int],
        touched: Callable[[], None],
        wanted: Callable[[str], None],
    ) -> None:
        self._engine, self._worker, state = opened
        self._clock, self._watermark = clock, mark
        self._touched, self._on_wanted = touched, wanted
        self.commits = Histogram(COMMIT_BUCKETS)
        self.persistent = self._engine.persistent
        self._policies = Policies(config, state, persistent=self.persistent)
        self.rules, self.limits = self._policies.stored_patterns, self._policies.limits
        self._required_counts, self._required_index = Counter[str](), TopicTrie()
        self.topics: dict[str, StoredTopic] = {}
        self._records = state.records
        self.last_loss = float(state.records.get(LOSS_RECORD, 0))
        """When the store was last found to have lost events that nobody can name; 0 for never."""
        self._listeners: list[StoreListener] = []
        self.now: Timeline = Timeline(
            clock,
            state,
            save=lambda jumps: self.put(*JUMPS_RECORD, jumps),
            on_trusted=lambda: self.retention.review_all(),
        )
        """The time by which runs age and expire."""
        self._reader = CorrectedReader(self._engine, self.now)
        most = self.limits.bytes if self.persistent else min(self.limits.bytes, config.topics.log_bytes_total)
        self.retention: Retention = Retention(self, most, state.topics, self._policies.shortened, clock)
        self._next, self._writing = _Changes(), _Changes()
        self._alarm = Alarm(clock, self._commit)
        self._due: float | None = None
        self.commit_started: float | None = None
        """When the commit under way did."""
        self._idle_since: float | None = 0.0
        """When the last commit ended; None if events were already waiting for the next."""
        self._queries: deque[tuple[Callable[[StoreReader], Any], Callable[[Any], object]]] = deque()
        """Who asks does so once at a time for each reader: they are as bounded as those."""
        self._reads_in_flight, self._last_read_error = 0, ""
        self._stopped = False
        self._max_waiting_bytes = config.store.waiting_bytes
        self.max_frame_bytes = config.limits.max_frame_bytes
        """Stored events can be larger, if the limit was higher when they were published."""
        self.size = self.waiting_bytes = self.errors = self.damaged = 0
        """Bytes that are stored, and that are not yet; failures; damaged runs that were read."""
        self.full = False
        """So much waits that no more is taken."""
        self.failure = ""
        """Why the last commit failed, if it did."""
        if self.persistent:
            self._record_start(state)

    def _record_start(self, state: StoreState) -> None:
        """Record this start's settings, and move the expiry of last values to this process's timeline. Blocks."""
        self.put(*SETTINGS_RECORD, self._policies.record())
        self.now.begin()
        for name, row in state.topics.items() if self.now.has_jumps else ():
            if row.expires and (newest := self._reader.oldest(name, row.next - 1, 1)):
                state.topics[name] = row._replace(expires=newest[0].expires)

    # -- which topics

    def policy_for(self, topic: str, *, required: bool = False) -> RetentionPolicy | None:
        """How a topic is kept, if it is. Without a disk that takes a rule, or somebody who wants it."""
        needed = self.persistent or required or self._policies.has_rule(topic) or self.is_required(topic)
        return self._policies.policy_for(topic) if needed else None

    def require(self, pattern: str) -> bool:
        """Somebody relies on its topics being kept, until `unwant`. False: the config keeps none of them."""
        if not any_durable(self.rules, pattern):
            return False
        self._required_counts[pattern] += 1
        if self._required_counts[pattern] == 1:
            self._required_index.add(pattern)
            self._on_wanted(pattern)
        return True

    def release(self, pattern: str) -> None:
        if (count := self._required_counts.pop(pattern, 0)) > 1:
            self._required_counts[pattern] = count - 1
        elif count:
            self._required_index.remove(pattern)

    def is_required(self, topic: str) -> bool:
        return bool(self._required_counts and self._required_index.patterns_matching(topic))

    def add(self, name: str, ring: Ring, policy: RetentionPolicy, row: TopicRow | None = None) -> StoredTopic:
        """A topic is kept from now on, or, with the ``row`` that its ring was restored from, again."""
        if row is None:
            ring.make_durable()
        topic = self.topics[name] = StoredTopic(name, ring, policy, row or TopicRow(first=ring.first_index))
        self.size += topic.size
        if topic.size:
            self.retention.on_appended(topic)
        if len(ring):
            self.on_appended(topic)
        return topic

    def delete(self, name: str) -> None:
        """A topic goes with all its events."""
        self._next.deleted.add(name)
        self.schedule_commit()
        if (topic := self.topics.get(name)) is None:
            return
        self.size -= topic.size
        self._count_waiting(topic, topic.ring.bytes_from(topic.stored))  # its ring lives until the end is stored
        self.when_stored(lambda: self._count_waiting(topic, 0))
        self.retention.forget(topic)
        self.retention.removed["room"] += topic.next - topic.first
        for listener in self._listeners:
            listener.on_topic_deleted(name)
        del self.topics[name]

    # -- writing

    def add_listener(self, listener: StoreListener) -> None:
        self._listeners.append(listener)

    def on_appended(self, topic: StoredTopic, *, fanned_out: bool = True) -> None:
        """Schedule a commit of a topic's new events. ``fanned_out``: subscribers are being sent them.

        An idle store does not wait for more events, unless that lets a fan-out go first and no publisher seems to
        wait. A store that got events during its last commit is under load, and gathers them."""
        ring, idle_since = topic.ring, self._idle_since
        self._next.topics[topic] = None
        self._count_waiting(topic, ring.bytes_from(ring.stored))
        immediately = ring.next_index - ring.stored >= IMMEDIATE_COMMIT_EVENTS or (
            self.commit_started is None
            and idle_since is not None
            and (not fanned_out or self._clock.monotonic() - idle_since < REPLY_TIME)
        )
        self.schedule_commit(0.0 if immediately else COMMIT_DELAY)

    def _count_waiting(self, topic: StoredTopic, waiting: int) -> None:
        self.waiting_bytes += waiting - topic.waiting_bytes
        topic.waiting_bytes, self.full = waiting, self.waiting_bytes > self._max_waiting_bytes

    def mark_changed(self, topic: StoredTopic, sources: Iterable[RingSequence] = ()) -> None:
        """Something else is new in it: these sequences are forgotten, say."""
        topic.mark_changed(sources)
        self._next.topics[topic] = None
        self.schedule_commit()

    def on_trimmed(self, topic: StoredTopic, size: int) -> None:
        """Retention has taken its oldest."""
        self.size -= size
        self._next.freed += size
        topic.ring.leave_to_store(topic.first)
        self.mark_changed(topic)
        for listener in self._listeners:
            listener.on_events_removed(topic.name)

    @property
    def freeing_bytes(self) -> int:
        """Bytes that were removed and are still on the disk."""
        return self._next.freed + self._writing.freed

    def records(self, kind: str) -> dict[str, Any]:
        """What was `put`, in this life or an earlier one."""
        return {key: orjson.loads(value) for (of, key), value in self._records.items() if of == kind}

    def put(self, kind: str, key: str, value: Any) -> None:
        """Any JSON; None removes."""
        if value is None:
            self._records.pop((kind, key), None)
        else:
            self._records[kind, key] = compact(orjson.dumps(value))
        self._next.records[kind, key] = None
        self.schedule_commit()

    def record_loss(self, loss: float) -> None:
        self.last_loss = loss
        self.put(*LOSS_RECORD, loss)
        for listener in self._listeners:
            listener.on_loss()

    def when_stored(self, then: Callable[[], object]) -> None:
        """After all that was published and put so far."""
        self._next.waiters.append(then)
        self.schedule_commit()

    def schedule_commit(self, after: float = COMMIT_DELAY) -> None:
        """Asks for a commit."""
        due = self._clock.monotonic() + (RETRY_DELAY if self.failure and self.commit_started is None else after)
        if self._due is None or due < self._due:
            self._due = due
            if self.commit_started is None and not self._stopped:
                self._alarm.set(due)

    def _commit(self) -> None:
        self.commit_started = self._clock.monotonic()
        batch = self._build_batch()
        self._worker.submit(lambda: self._engine.write(batch), self._on_commit_done)

    def _build_batch(self) -> WriteBatch:
        for listener in reversed(self._listeners):  # the first is the hub's topics, to which the others may publish
            listener.on_commit_starting()
        now, mark = self.now(), self._watermark()  # a jump of the clock is recorded in this commit
        self._alarm.cancel()
        changes = self._writing = self._next
        self._next, self._due = _Changes(), None
        batch = WriteBatch(deleted=changes.deleted, records={key: self._records.get(key) for key in changes.records})
        for topic in self._existing(changes.topics):
            topic.collect_runs(now, mark)
            topic.write(batch)
        return batch

    def _existing(self, topics: Iterable[StoredTopic]) -> Iterable[StoredTopic]:
        return (topic for topic in topics if self.topics.get(topic.name) is topic)

    def _on_commit_done(self, error: StoreError | None) -> None:
        if self._stopped:
            return
        self.commits.add(self._clock.monotonic() - (self.commit_started or 0.0))
        changes, self._writing, self.commit_started = self._writing, _Changes(), None
        self._idle_since = None if self._next.topics else self._clock.monotonic()
        if error is None:
            self._alarm.set(self._due)
            self._on_commit_succeeded(changes)
        else:
            self._on_commit_failed(changes, error)
        self._touched()

    def _on_commit_succeeded(self, changes: _Changes) -> None:
        if self.failure:
            self.failure = ""
            log.warning("the store takes events again")
        written = {topic: topic.on_committed() for topic in self._existing(changes.topics)}
        for topic, runs in written.items():
            self.size += sum(run.size for run in runs)
            self._count_waiting(topic, topic.ring.bytes_from(topic.stored))
        for topic in self._existing(written):
            if runs := written[topic]:
                self.retention.on_appended(topic)
                for listener in self._listeners:
                    listener.on_stored(topic.name, runs)
        for then in changes.waiters:
            then()

    def _on_commit_failed(self, changes: _Changes, error: StoreError) -> None:
        if str(error) != self.failure:
            log.error("the store fails, so events of kept topics are not acknowledged for now: %s", error)
        self.failure, self._due = str(error), None
        self.errors += 1
        for topic in self._existing(changes.topics):
            topic.on_commit_failed()
            for listener in self._listeners:
                listener.on_store_failed(topic.name)
        self._next.include(changes)
        if isinstance(error, StoreLost):
            self._next.records |= dict.fromkeys(self._records)
            for topic in self.topics.values():
                self.mark_changed(topic, topic.ring.sequences.all())
            for listener in self._listeners:
                listener.on_rollback()
        self.retention.wake()
        self.schedule_commit()

    def write_now(self) -> None:
        """Blocks: for the hub's start, before the worker has any job. Raises StoreError."""
        self._engine.write(self._build_batch())
        changes, self._writing = self._writing, _Changes()
        self._on_commit_succeeded(changes)

    # -- reading

    def read(self, topic: str, index: int, then: Callable[[list[StoredRun]], object]) -> None:
        """Some stored runs from a place on, or from the topic's ``first`` if that is later. Places that they jump over
        are lost, and without any run so is all that was stored when this was asked."""
        one = self.topics.get(topic)
        begin, end = (index, index) if one is None else (max(index, one.first), one.stored)

        def found(runs: list[StoredRun]) -> None:
            if one is None or self.topics.get(topic) is not one:
                then([])
            elif runs and runs[-1].end <= one.first:
                self.read(topic, index, then)
            else:
                first = max(index, one.first)
                self._report_missing(topic, first, end, runs)
                then([run.from_index(first) for run in self.report_damaged(runs) if first < run.end <= one.stored])

        self.query(lambda store: store.read(topic, begin, MAX_RUN_BYTES), found)

    def _report_missing(self, topic: str, begin: int, end: int, runs: list[StoredRun]) -> None:
        """Log the events from index ``begin`` on that a read has passed over; up to ``end`` if it found nothing."""
        found = sum(run.from_index(begin).events for run in runs if run.end > begin)
        if (missing := (runs[-1].end if runs else end) - begin - found) > 0:
            self.damaged += 1
            log.error("%s: %d stored events are missing or unreadable, and are reported as lost", topic, missing)

    def report_damaged(self, runs: list[StoredRun]) -> list[StoredRun]:
        """Tells the operator of those that are damaged."""
        for run in runs:
            if not run.frames:
                self.damaged += 1
                log.error("%s: events %d to %d of %.10s are damaged", run.topic, run.first, run.last, run.publisher)
        return runs

    def index_at(self, topic: str, time: float, then: Callable[[int], object]) -> None:
        """The place of the first stored event that came at a time or later, by the system clock."""
        self.now()
        time -= self.now.jump
        first, end = (one.first, one.stored) if (one := self.topics.get(topic)) else (0, 0)
        self.query(lambda store: find_first_index(store, topic, first, end, lambda run: run.at >= time), then)

    def query(self, question: Callable[[StoreReader], T], then: Callable[[T], object]) -> None:
        """``question`` runs beside the loop, and again until it does not fail."""
        self._queries.append((question, then))
        self._submit_queries()

    def _submit_queries(self) -> None:
        while self._queries and self._reads_in_flight < MAX_CONCURRENT_READS and not self._stopped:
            self._submit(*self._queries.popleft())

    def _submit(self, question: Callable[[StoreReader], T], then: Callable[[T], object]) -> None:
        def answered(answer: T | StoreError) -> None:
            self._reads_in_flight -= 1
            if self._stopped:
                return
            self._submit_queries()
            if not isinstance(answer, StoreError):
                then(answer)
                self._touched()
                return
            self.errors += 1
            if str(answer) != self._last_read_error:
                self._last_read_error = str(answer)
                log.error("the store cannot be read: %s", answer)
            self._clock.call_later(RETRY_DELAY, self.query, question, then)

        self._reads_in_flight += 1
        self._worker.submit(lambda: question(self._reader), answered)

    def stop(self) -> None:
        """What is not written by now never is."""
        self._stopped = True
        self._alarm.cancel()
        self.retention.alarm.cancel()
        self.retention.report()


class _Changes:
    """What one commit is about."""

    __slots__ = ("deleted", "freed", "records", "topics", "waiters")

    def __init__(self) -> None:
        self.deleted: set[str] = set()
        self.topics: dict[StoredTopic, None] = {}
        self.records: dict[tuple[str, str], None] = {}
        self.waiters: list[Callable[[], object]] = []
        self.freed = 0

    def include(self, earlier: _Changes) -> None:
        self.deleted |= earlier.deleted
        self.topics |= earlier.topics
        self.records |= earlier.records
        self.waiters[:0] = earlier.waiters
        self.freed += earlier.freed


def find_first_index(store: StoreReader, topic: str, low: int, high: int, reached: Callable[[StoredRun], bool]) -> int:
    """Between two places, where the runs begin of which something holds that then holds of all later ones."""
    probe = low
    while low < high:
        runs = store.oldest(topic, probe, 1)
        if runs and not reached(runs[0]):
            low = runs[0].end
        else:
            high = min(probe, runs[0].start) if runs else probe
        probe = (low + high) // 2
    return low
