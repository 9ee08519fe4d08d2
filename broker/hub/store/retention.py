"""What goes from the store: a topic's oldest events when they are too old or too many, and those of the largest topic
when all together have no room. Not here: how those are told who had them due (backlog.py)."""

from __future__ import annotations

import heapq
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final, Protocol, TypeVar

from broker.hub.store import StoredRun, StoreReader, TopicRow
from broker.hub.store.policies import StoreLimits
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.timeline import Timeline
from broker.protocol.wire import DEAD_LETTER_PREFIX
from broker.runtime.clock import Alarm, Clock

__all__ = ["Retention"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

CHECK_INTERVAL: Final = 1.0
"""Seconds for which a topic may be over its bounds."""
MAX_TOPICS_PER_STEP, MAX_RUNS_PER_STEP = 16, 200
"""Of one step, so that commits do not wait long."""
MIN_RETAINED_BYTES: Final = 64 << 20
"""What stays however full the disk is: giving this up would not save it."""
MAX_SLEEP: Final = 10.0
"""Seconds between steps while any event is stored, so that an idle hub records a jump of the clock."""
REPORT_INTERVAL: Final = 60.0
"""Seconds between log lines about deleted events."""
MAX_REPORTED: Final = 5
"""Topics or consumer groups that such a line names."""
MANY_EVENTS, LARGE_SHARE = 1_000, 0.1
"""Events found too old at a start are logged from this count, or from this share of all stored events."""


class _Store(Protocol):
    """The members of `broker.hub.store.topic_store.TopicStore` that retention uses."""

    topics: dict[str, StoredTopic]
    limits: StoreLimits
    now: Timeline
    size: int

    @property
    def freeing_bytes(self) -> int: ...
    def query(self, read: Callable[[StoreReader], T], then: Callable[[T], object], /) -> None: ...
    def on_trimmed(self, topic: StoredTopic, size: int, /) -> None: ...


class Retention:
    """``most``: bytes of all topics. ``stored``: the topics at the start. ``shortened``: those whose policy may be
    stricter than at the last start. ``removed``: events, by why."""

    def __init__(
        self, kept: _Store, most: int, stored: Mapping[str, TopicRow], shortened: Iterable[str], clock: Clock
    ) -> None:
        self._store, self._max_bytes, self._clock = kept, most, clock
        self._shortened = set(shortened)
        """Until each is within its policy."""
        self._unreported = Counter[str]()
        """Deleted events that the operator may not expect, by topic and reason."""
        self._unacknowledged = Counter[str]()
        """Deleted events that a consumer group had not acknowledged, by group; not logged yet."""
        self._unchecked = set(stored)
        """Topics whose events from before the start have not all been checked yet."""
        self._overdue = Counter[str]()
        """Events that were too old or had expired at the start, by topic and reason."""
        self._stored_at_start = sum(row.next - row.first for row in stored.values())
        self._report_at = 0.0
        self.alarm = Alarm(clock, self._step)
        self._soon: dict[str, None] = {}
        self._later: list[tuple[float, str]] = []
        """A heap: when each topic's oldest run is too old."""
        self._due: dict[str, float] = {}
        """The entries of it that count."""
        self._reading = False
        self._excess_bytes = 0
        """Bytes that have to go for lack of room."""
        self.removed = Counter[str]()

    def on_appended(self, topic: StoredTopic) -> None:
        keep = topic.policy
        if topic.name not in self._due or 0 < keep.bytes < topic.size or 0 < keep.events < topic.stored - topic.first:
            self._soon[topic.name] = None
        self.wake()

    def forget(self, topic: StoredTopic) -> None:
        self._due.pop(topic.name, None)
        self._soon.pop(topic.name, None)

    def review_all(self) -> None:
        """Check every topic again, because the age of its events has changed."""
        self._soon |= dict.fromkeys(self._store.topics)
        self.wake()

    def count_unacknowledged(self, group: str, events: int) -> None:
        """Note for the log that a consumer group had not acknowledged some deleted events."""
        if events:
            self._unacknowledged[group] += events
            self.wake()

    def wake(self, after: float | None = None) -> None:
        self.alarm.set(self._clock.monotonic() + (CHECK_INTERVAL if after is None else after))

    def _step(self) -> None:
        if self._reading:
            self.wake()
            return
        topics, now = self._store.topics, self._store.now()
        while self._later and self._later[0][0] <= now:
            due, name = heapq.heappop(self._later)
            if self._due.get(name) == due:
                self._soon[name] = None
        some = [topics[name] for name in islice(self._soon, MAX_TOPICS_PER_STEP)]
        if self._excess_bytes:
            some = heapq.nlargest(MAX_TOPICS_PER_STEP, topics.values(), key=lambda topic: topic.size)
        places = [(topic.name, topic.first) for topic in some]

        def look(store: StoreReader) -> tuple[list[list[StoredRun]], int | None]:
            return [store.oldest(*place, MAX_RUNS_PER_STEP) for place in places], store.free_space(
                self._store.limits.free_bytes
            )

        self._reading = True
        self._store.query(look, lambda found: self._on_read(some, *found))

    def _on_read(self, some: list[StoredTopic], oldest: list[list[StoredRun]], room: int | None) -> None:
        kept, self._reading = self._store, False
        over, least = self._excess_bytes, max((topic.size for topic in some), default=0) // 2
        for topic, runs in zip(some, oldest, strict=True):
            if kept.topics.get(topic.name) is topic:
                self.forget(topic)
                self._trim(topic, [run for run in runs if run.end <= topic.stored], least)
                if topic.name not in self._soon:
                    self._shortened.discard(topic.name)
                    self._unchecked.discard(topic.name)
        if self._unchecked.isdisjoint(self._soon):
            self._report_overdue()
        if over:
            # Room is measured again when the disk has heard of all this.
            self._excess_bytes = self._excess_bytes if 0 < self._excess_bytes < over else 0
            self.wake(0 if self._excess_bytes else CHECK_INTERVAL)
            return
        most = self._max_bytes
        if room is not None:
            most = min(most, max(MIN_RETAINED_BYTES, kept.size + kept.freeing_bytes + room))
        self._excess_bytes = max(0, kept.size - most)
        if self._soon or self._excess_bytes:
            self.wake(0)
        elif self._later or self._unreported or self._unacknowledged:
            due = self._later[0][0] if self._later else math.inf
            self.wake(min(max(due - kept.now(), CHECK_INTERVAL), MAX_SLEEP))
        if self._clock.monotonic() >= self._report_at and not (self._excess_bytes or self._unchecked):
            self.report()

    def report(self) -> None:
        """Log the deletions that no unchanged policy asked for, and those of dead letters or unacknowledged events."""
        self._report_overdue()
        deleted, self._unreported = self._unreported, Counter()
        groups, self._unacknowledged = self._unacknowledged, Counter()
        if deleted or groups:
            self._report_at = self._clock.monotonic() + REPORT_INTERVAL
        if deleted:
            log.warning("retention deleted %d events: %s", deleted.total(), _format_largest(deleted))
        if groups:
            log.warning(
                "retention deleted events that consumer groups had not acknowledged: %s", _format_largest(groups)
            )

    def _report_overdue(self) -> None:
        """End the check after the start, and log it if it deleted much: the date may be wrong."""
        overdue, self._overdue, self._unchecked = self._overdue, Counter(), set()
        if overdue and overdue.total() >= min(MANY_EVENTS, LARGE_SHARE * self._stored_at_start):
            log.warning(
                "retention deleted %d of %d stored events, which were too old when the hub started: %s. If you did not "
                "expect that, check the system date",
                *(overdue.total(), self._stored_at_start, _format_largest(overdue)),
            )

    def _trim(self, topic: StoredTopic, runs: list[StoredRun], least: int) -> None:
        """``least``: bytes below which it is the turn of larger topics to make room."""
        keep, now, first, size = topic.policy, self._store.now(), topic.first, topic.size
        for run in runs:
            old = run.at + (keep.age or math.inf)
            end = run.end
            if 0 < run.expires <= now:
                why = "expired"
            elif old <= now:
                why = "age"
            elif 0 < keep.bytes < topic.size and end < topic.stored:
                why = "size"
            elif self._excess_bytes > size - topic.size and topic.size > least:
                why = "room"
            else:
                why, end = "size", min(end, topic.stored - keep.events) if keep.events else 0
            if (count := end - max(topic.first, run.start)) > 0:
                self.removed[why] += count
                label = f"{topic.name} ({why})"
                if (
                    why == "room"
                    or topic.name.startswith(DEAD_LETTER_PREFIX)
                    or (why != "expired" and topic.name in self._shortened)
                ):
                    self._unreported[label] += count
                elif why != "size" and topic.name in self._unchecked:
                    self._overdue[label] += count
                topic.remove(run, end, why)
            if end < run.end:
                self._schedule_check(min(old, run.expires or math.inf), topic.name)
                break
        else:
            if len(runs) == MAX_RUNS_PER_STEP:
                self._soon[topic.name] = None
            else:
                topic.size = 0  # also if the engine has lost some
        self._excess_bytes -= size - topic.size
        if (topic.first, topic.size) != (first, size):
            self._store.on_trimmed(topic, size - topic.size)

    def _schedule_check(self, due: float, name: str) -> None:
        self._due[name] = due
        if len(self._later) > 2 * len(self._due):
            self._later = sorted((at, name) for name, at in self._due.items())
        else:
            heapq.heappush(self._later, (due, name))


def _format_largest(counts: Counter[str]) -> str:
    """List the largest counts for a log line."""
    listed = ", ".join(f"{count} of {label}" for label, count in counts.most_common(MAX_REPORTED))
    return f"{listed}, and others" if len(counts) > MAX_REPORTED else listed
