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

from broker.runtime.clock import Alarm, Clock
from broker.config import HubConfig
from broker.monitoring.exposition import Histogram
from broker.hub.store import Batch, Reader, Run, State, Store, StoreError, StoreLost, Topic
from broker.hub.store.policies import SETTINGS, Policies
from broker.hub.store.retention import Retention
from broker.hub.store.timeline import JUMPS, CorrectedReader, Timeline
from broker.hub.store.topic import RUN_BYTES, KeptTopic
from broker.hub.store.worker import Worker
from broker.protocol.codec import compact
from broker.protocol.topics.cursor import Source
from broker.protocol.topics.index import NameIndex
from broker.protocol.topics.keeping import Keep, keeps_some
from broker.protocol.topics.ring import Ring

__all__ = ["LOSS", "Kept", "KeptTopic", "Listener", "Opened", "first_place"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

GATHER: Final = 0.001
"""Seconds that a commit waits for more, so that it does not take the processor from a lone event's fan-out."""
GATHERED: Final = 32
"""Events of a topic for which it begins at once."""
REPLY_TIME: Final = 0.002
"""An event that arrives within these seconds after a commit probably comes from a publisher that waited for it."""
RETRY: Final = 1.0
"""Seconds after a failure."""
ASKED_AT_ONCE: Final = 4
"""Reads that a commit may have to wait for."""
COMMIT_BUCKETS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0)
LOSS: Final = ("loss", "")
"""The record of `Kept.loss`."""


class Opened(NamedTuple):
    """An engine, who runs it, and what it has."""

    store: Store
    worker: Worker
    state: State


class Listener:
    """Who wants to hear of the store."""

    def writing(self) -> None:
        """A commit begins: what is `Kept.put` now is in it."""

    def stored(self, topic: str, runs: list[Run]) -> None:
        """These will outlive the hub."""

    def failed(self, topic: str) -> None:
        """Its events could not be stored, see `Kept.failure`; they are tried again."""

    def removed(self, topic: str) -> None:
        """Its ``first`` has risen."""

    def ended(self, topic: str) -> None:
        """It is about to go with all its events. If it comes again, its places begin at 0."""

    def went_back(self) -> None:
        """The store lacks commits of this hub, which writes its numbers and records again."""

    def doubted(self) -> None:
        """`Kept.loss` is a later one."""


class Kept:
    """``mark`` gives the hub's newest. ``touched`` is called after callbacks, ``wanted`` with a pattern whose topics
    are kept from now on."""

    def __init__(
        self,
        opened: Opened,
        config: HubConfig,
        clock: Clock,
        *,
        mark: Callable[[], int],
        touched: Callable[[], None],
        wanted: Callable[[str], None],
    ) -> None:
        self._store, self._worker, state = opened
        self._clock, self._mark = clock, mark
        self._touched, self._on_wanted = touched, wanted
        self.commits = Histogram(COMMIT_BUCKETS)
        self.lasting = self._store.lasting
        self._policies = Policies(config, state, persistent=self.lasting)
        self.rules, self.limits = self._policies.stored_patterns, self._policies.limits
        self._wants, self._wanted = Counter[str](), NameIndex()
        self.topics: dict[str, KeptTopic] = {}
        self._records = state.records
        self.loss = float(state.records.get(LOSS, 0))
        """When the store was last found to have lost events that nobody can name; 0 for never."""
        self._listeners: list[Listener] = []
        self.now: Timeline = Timeline(
            clock, state, save=lambda jumps: self.put(*JUMPS, jumps), on_trusted=lambda: self.retention.review_all()
        )
        """The time by which runs age and expire."""
        self._reader = CorrectedReader(self._store, self.now)
        most = self.limits.bytes if self.lasting else min(self.limits.bytes, config.topics.log_bytes_total)
        self.retention: Retention = Retention(self, most, state.topics, self._policies.shortened, clock)
        self._next, self._writing = _Changes(), _Changes()
        self._alarm = Alarm(clock, self._commit)
        self._due: float | None = None
        self.began: float | None = None
        """When the commit under way did."""
        self._idle_since: float | None = 0.0
        """When the last commit ended; None if events were already waiting for the next."""
        self._questions: deque[tuple[Callable[[Reader], Any], Callable[[Any], object]]] = deque()
        """Who asks does so once at a time for each reader: they are as bounded as those."""
        self._asked, self._unreadable = 0, ""
        self._stopped = False
        self._most_waiting = config.store.waiting_bytes
        self.max_frame_bytes = config.limits.max_frame_bytes
        """Stored events can be larger, if the limit was higher when they were published."""
        self.size = self.waiting = self.errors = self.damaged = 0
        """Bytes that are stored, and that are not yet; failures; damaged runs that were read."""
        self.full = False
        """So much waits that no more is taken."""
        self.failure = ""
        """Why the last commit failed, if it did."""
        if self.lasting:
            self._begin(state)

    def _begin(self, state: State) -> None:
        """Record this start's settings, and move the expiry of last values to this process's timeline. Blocks."""
        self.put(*SETTINGS, self._policies.record())
        self.now.begin()
        for name, row in state.topics.items() if self.now.has_jumps else ():
            if row.expires and (newest := self._reader.oldest(name, row.next - 1, 1)):
                state.topics[name] = row._replace(expires=newest[0].expires)

    # -- which topics

    def keep_of(self, topic: str, *, wanted: bool = False) -> Keep | None:
        """How a topic is kept, if it is. Without a disk that takes a rule, or somebody who wants it."""
        needed = self.lasting or wanted or self._policies.has_rule(topic) or self.is_wanted(topic)
        return self._policies.of(topic) if needed else None

    def want(self, pattern: str) -> bool:
        """Somebody relies on its topics being kept, until `unwant`. False: the config keeps none of them."""
        if not keeps_some(self.rules, pattern):
            return False
        self._wants[pattern] += 1
        if self._wants[pattern] == 1:
            self._wanted.add(pattern)
            self._on_wanted(pattern)
        return True

    def unwant(self, pattern: str) -> None:
        if (count := self._wants.pop(pattern, 0)) > 1:
            self._wants[pattern] = count - 1
        elif count:
            self._wanted.remove(pattern)

    def is_wanted(self, topic: str) -> bool:
        return bool(self._wants and self._wanted.covering(topic))

    def add(self, name: str, ring: Ring, keep: Keep, row: Topic | None = None) -> KeptTopic:
        """A topic is kept from now on, or, with the ``row`` that its ring was restored from, again."""
        if row is None:
            ring.keep()
        topic = self.topics[name] = KeptTopic(name, ring, keep, row or Topic(first=ring.first_index))
        self.size += topic.size
        if topic.size:
            self.retention.grew(topic)
        if len(ring):
            self.grew(topic)
        return topic

    def end(self, name: str) -> None:
        """A topic goes with all its events."""
        self._next.ended.add(name)
        self.soon()
        if (topic := self.topics.get(name)) is None:
            return
        self.size -= topic.size
        self._count_waiting(topic, topic.ring.bytes_from(topic.stored))  # its ring lives until the end is stored
        self.when_stored(lambda: self._count_waiting(topic, 0))
        self.retention.ended(topic)
        self.retention.removed["room"] += topic.next - topic.first
        for listener in self._listeners:
            listener.ended(name)
        del self.topics[name]

    # -- writing

    def listen(self, listener: Listener) -> None:
        self._listeners.append(listener)

    def grew(self, topic: KeptTopic, *, fanned_out: bool = True) -> None:
        """Schedule a commit of a topic's new events. ``fanned_out``: subscribers are being sent them.

        An idle store does not wait for more events, unless that lets a fan-out go first and no publisher seems to
        wait. A store that got events during its last commit is under load, and gathers them."""
        ring, idle_since = topic.ring, self._idle_since
        self._next.topics[topic] = None
        self._count_waiting(topic, ring.bytes_from(ring.stored))
        immediately = ring.next_index - ring.stored >= GATHERED or (
            self.began is None
            and idle_since is not None
            and (not fanned_out or self._clock.monotonic() - idle_since < REPLY_TIME)
        )
        self.soon(0.0 if immediately else GATHER)

    def _count_waiting(self, topic: KeptTopic, waiting: int) -> None:
        self.waiting += waiting - topic.waiting
        topic.waiting, self.full = waiting, self.waiting > self._most_waiting

    def changed(self, topic: KeptTopic, sources: Iterable[Source] = ()) -> None:
        """Something else is new in it: these sequences are forgotten, say."""
        topic.changed(sources)
        self._next.topics[topic] = None
        self.soon()

    def removed(self, topic: KeptTopic, size: int) -> None:
        """Retention has taken its oldest."""
        self.size -= size
        self._next.freed += size
        topic.ring.leave_to_store(topic.first)
        self.changed(topic)
        for listener in self._listeners:
            listener.removed(topic.name)

    @property
    def freeing(self) -> int:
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
        self.soon()

    def doubt(self, loss: float) -> None:
        self.loss = loss
        self.put(*LOSS, loss)
        for listener in self._listeners:
            listener.doubted()

    def when_stored(self, then: Callable[[], object]) -> None:
        """After all that was published and put so far."""
        self._next.waiters.append(then)
        self.soon()

    def soon(self, after: float = GATHER) -> None:
        """Asks for a commit."""
        due = self._clock.monotonic() + (RETRY if self.failure and self.began is None else after)
        if self._due is None or due < self._due:
            self._due = due
            if self.began is None and not self._stopped:
                self._alarm.set(due)

    def _commit(self) -> None:
        self.began = self._clock.monotonic()
        batch = self._gather()
        self._worker.submit(lambda: self._store.write(batch), self._done)

    def _gather(self) -> Batch:
        for listener in reversed(self._listeners):  # the first is the hub's topics, to which the others may publish
            listener.writing()
        now, mark = self.now(), self._mark()  # a jump of the clock is recorded in this commit
        self._alarm.cancel()
        changes = self._writing = self._next
        self._next, self._due = _Changes(), None
        batch = Batch(ended=changes.ended, records={key: self._records.get(key) for key in changes.records})
        for topic in self._living(changes.topics):
            topic.take(now, mark)
            topic.write(batch)
        return batch

    def _living(self, topics: Iterable[KeptTopic]) -> Iterable[KeptTopic]:
        return (topic for topic in topics if self.topics.get(topic.name) is topic)

    def _done(self, error: StoreError | None) -> None:
        if self._stopped:
            return
        self.commits.add(self._clock.monotonic() - (self.began or 0.0))
        changes, self._writing, self.began = self._writing, _Changes(), None
        self._idle_since = None if self._next.topics else self._clock.monotonic()
        if error is None:
            self._alarm.set(self._due)
            self._written(changes)
        else:
            self._failed(changes, error)
        self._touched()

    def _written(self, changes: _Changes) -> None:
        if self.failure:
            self.failure = ""
            log.warning("the store takes events again")
        written = {topic: topic.written() for topic in self._living(changes.topics)}
        for topic, runs in written.items():
            self.size += sum(run.size for run in runs)
            self._count_waiting(topic, topic.ring.bytes_from(topic.stored))
        for topic in self._living(written):
            if runs := written[topic]:
                self.retention.grew(topic)
                for listener in self._listeners:
                    listener.stored(topic.name, runs)
        for then in changes.waiters:
            then()

    def _failed(self, changes: _Changes, error: StoreError) -> None:
        if str(error) != self.failure:
            log.error("the store fails, so events of kept topics are not acknowledged for now: %s", error)
        self.failure, self._due = str(error), None
        self.errors += 1
        for topic in self._living(changes.topics):
            topic.failed()
            for listener in self._listeners:
                listener.failed(topic.name)
        self._next.include(changes)
        if isinstance(error, StoreLost):
            self._next.records |= dict.fromkeys(self._records)
            for topic in self.topics.values():
                self.changed(topic, topic.ring.authors.all())
            for listener in self._listeners:
                listener.went_back()
        self.retention.wake()
        self.soon()

    def write_now(self) -> None:
        """Blocks: for the hub's start, before the worker has any job. Raises StoreError."""
        self._store.write(self._gather())
        changes, self._writing = self._writing, _Changes()
        self._written(changes)

    # -- reading

    def read(self, topic: str, place: int, then: Callable[[list[Run]], object]) -> None:
        """Some stored runs from a place on, or from the topic's ``first`` if that is later. Places that they jump over
        are lost, and without any run so is all that was stored when this was asked."""
        one = self.topics.get(topic)
        begin, end = (place, place) if one is None else (max(place, one.first), one.stored)

        def found(runs: list[Run]) -> None:
            if one is None or self.topics.get(topic) is not one:
                then([])
            elif runs and runs[-1].end <= one.first:
                self.read(topic, place, then)
            else:
                first = max(place, one.first)
                self._report_missing(topic, first, end, runs)
                then([run.since(first) for run in self.checked(runs) if first < run.end <= one.stored])

        self.ask(lambda store: store.read(topic, begin, RUN_BYTES), found)

    def _report_missing(self, topic: str, begin: int, end: int, runs: list[Run]) -> None:
        """Log the events from index ``begin`` on that a read has passed over; up to ``end`` if it found nothing."""
        found = sum(run.since(begin).events for run in runs if run.end > begin)
        if (missing := (runs[-1].end if runs else end) - begin - found) > 0:
            self.damaged += 1
            log.error("%s: %d stored events are missing or unreadable, and are reported as lost", topic, missing)

    def checked(self, runs: list[Run]) -> list[Run]:
        """Tells the operator of those that are damaged."""
        for run in runs:
            if not run.frames:
                self.damaged += 1
                log.error("%s: events %d to %d of %.10s are damaged", run.topic, run.first, run.last, run.author)
        return runs

    def place_at(self, topic: str, time: float, then: Callable[[int], object]) -> None:
        """The place of the first stored event that came at a time or later, by the system clock."""
        self.now()
        time -= self.now.jump
        first, end = (one.first, one.stored) if (one := self.topics.get(topic)) else (0, 0)
        self.ask(lambda store: first_place(store, topic, first, end, lambda run: run.at >= time), then)

    def ask(self, question: Callable[[Reader], T], then: Callable[[T], object]) -> None:
        """``question`` runs beside the loop, and again until it does not fail."""
        self._questions.append((question, then))
        self._ask_on()

    def _ask_on(self) -> None:
        while self._questions and self._asked < ASKED_AT_ONCE and not self._stopped:
            self._submit(*self._questions.popleft())

    def _submit(self, question: Callable[[Reader], T], then: Callable[[T], object]) -> None:
        def answered(answer: T | StoreError) -> None:
            self._asked -= 1
            if self._stopped:
                return
            self._ask_on()
            if not isinstance(answer, StoreError):
                then(answer)
                self._touched()
                return
            self.errors += 1
            if str(answer) != self._unreadable:
                self._unreadable = str(answer)
                log.error("the store cannot be read: %s", answer)
            self._clock.call_later(RETRY, self.ask, question, then)

        self._asked += 1
        self._worker.submit(lambda: question(self._reader), answered)

    def stop(self) -> None:
        """What is not written by now never is."""
        self._stopped = True
        self._alarm.cancel()
        self.retention.alarm.cancel()
        self.retention.report()


class _Changes:
    """What one commit is about."""

    __slots__ = ("ended", "freed", "records", "topics", "waiters")

    def __init__(self) -> None:
        self.ended: set[str] = set()
        self.topics: dict[KeptTopic, None] = {}
        self.records: dict[tuple[str, str], None] = {}
        self.waiters: list[Callable[[], object]] = []
        self.freed = 0

    def include(self, earlier: _Changes) -> None:
        self.ended |= earlier.ended
        self.topics |= earlier.topics
        self.records |= earlier.records
        self.waiters[:0] = earlier.waiters
        self.freed += earlier.freed


def first_place(store: Reader, topic: str, low: int, high: int, reached: Callable[[Run], bool]) -> int:
    """Between two places, where the runs begin of which something holds that then holds of all later ones."""
    probe = low
    while low < high:
        runs = store.oldest(topic, probe, 1)
        if runs and not reached(runs[0]):
            low = runs[0].end
        else:
            high = min(probe, runs[0].place) if runs else probe
        probe = (low + high) // 2
    return low
