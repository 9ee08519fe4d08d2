"""Deletes stored events: a topic's oldest when they exceed its retention policy, and those of the largest topics when
the whole store is out of space. topics/backlog.py reports the loss to subscribers."""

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
"""Seconds between retention checks, and so the time for which a topic may exceed its limits."""
MAX_TOPICS_PER_STEP, MAX_RUNS_PER_STEP = 16, 200
"""Maximum number of topics, and of stored rows per topic, that one check for events to delete reads, so that commits do
not wait long behind it."""
MIN_RETAINED_BYTES: Final = 64 << 20
"""Bytes of stored events that the hub keeps however full the disk is. Deleting so little would not help."""
MAX_SLEEP: Final = 10.0
"""Maximum seconds between checks for stored events to delete while there are any, so that even an idle hub notices a
jump of the system clock."""
REPORT_INTERVAL: Final = 60.0
"""Minimum seconds between log warnings about stored events that retention has deleted."""
MAX_REPORTED: Final = 5
"""Maximum number of topics or consumer groups that one log line about deleted events lists."""
MANY_EVENTS, LARGE_SHARE = 1_000, 0.1
"""The thresholds for warning that the hub deleted unusually many old events at startup: a number of events, and a
share of all stored events."""


class _Store(Protocol):
    """The attributes and methods of `broker.hub.store.topic_store.TopicStore` that the deletion of old events needs."""

    topics: dict[str, StoredTopic]
    limits: StoreLimits
    now: Timeline
    size: int

    @property
    def freeing_bytes(self) -> int: ...
    def query(self, read: Callable[[StoreReader], T], then: Callable[[T], object], /) -> None: ...
    def on_trimmed(self, topic: StoredTopic, size: int, /) -> None: ...


class Retention:
    """Enforces the retention policies and the store's size limit in small periodic steps.

    Args:
        max_bytes: Maximum size of all stored events.
        stored: The stored topics at startup.
        shortened: Topics whose policy may be stricter than at the last start.
    """

    def __init__(
        self, store: _Store, max_bytes: int, stored: Mapping[str, TopicRow], shortened: Iterable[str], clock: Clock
    ) -> None:
        self._store, self._max_bytes, self._clock = store, max_bytes, clock
        self._shortened = set(shortened)
        """The topics whose retention policy may have become stricter at this start, until each has been trimmed to it.
        Their deletions are logged."""
        self._unreported = Counter[str]()
        """Counts of deleted events that the operator may not expect and that are still to be logged, by topic and
        reason."""
        self._unacknowledged = Counter[str]()
        """Deleted events that a consumer group had not acknowledged, by group; not logged yet."""
        self._unchecked = set(stored)
        """The topics whose events from before the hub's start have not all been checked against their retention policy
        yet."""
        self._overdue = Counter[str]()
        """Counts of stored events that were deleted because they were already too old or expired when the hub started,
        by topic and reason."""
        self._stored_at_start = sum(row.next - row.first for row in stored.values())
        self._report_at = 0.0
        self.alarm = Alarm(clock, self._step)
        self._soon: dict[str, None] = {}
        self._later: list[tuple[float, str]] = []
        """A heap of (time, topic): when each topic's oldest stored events become too old or expire."""
        self._due: dict[str, float] = {}
        """The time of each topic's next retention check. Entries of the heap ``_later`` that differ from it
        are stale."""
        self._reading = False
        self._excess_bytes = 0
        """Bytes that must still be deleted because the store is out of space."""
        self.removed = Counter[str]()
        """Number of stored events that have been deleted, by reason."""

    def on_appended(self, topic: StoredTopic) -> None:
        policy = topic.policy
        if (
            topic.name not in self._due
            or 0 < policy.bytes < topic.size
            or 0 < policy.events < topic.stored - topic.first
        ):
            self._soon[topic.name] = None
        self.wake()

    def forget(self, topic: StoredTopic) -> None:
        self._due.pop(topic.name, None)
        self._soon.pop(topic.name, None)

    def review_all(self) -> None:
        """Schedule a retention check of every stored topic, because the age of its events has changed."""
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
        selected = [topics[name] for name in islice(self._soon, MAX_TOPICS_PER_STEP)]
        if self._excess_bytes:
            selected = heapq.nlargest(MAX_TOPICS_PER_STEP, topics.values(), key=lambda topic: topic.size)
        positions = [(topic.name, topic.first) for topic in selected]

        def read_oldest(store: StoreReader) -> tuple[list[list[StoredRun]], int | None]:
            return [store.oldest(*position, MAX_RUNS_PER_STEP) for position in positions], store.free_space(
                self._store.limits.free_bytes
            )

        self._reading = True
        self._store.query(read_oldest, lambda found: self._on_read(selected, *found))

    def _on_read(self, selected: list[StoredTopic], oldest: list[list[StoredRun]], free: int | None) -> None:
        store, self._reading = self._store, False
        excess, min_size = self._excess_bytes, max((topic.size for topic in selected), default=0) // 2
        for topic, runs in zip(selected, oldest, strict=True):
            if store.topics.get(topic.name) is topic:
                self.forget(topic)
                self._trim(topic, [run for run in runs if run.end <= topic.stored], min_size)
                if topic.name not in self._soon:
                    self._shortened.discard(topic.name)
                    self._unchecked.discard(topic.name)
        if self._unchecked.isdisjoint(self._soon):
            self._report_overdue()
        if excess:
            # Free space is measured again once these deletions have been committed.
            self._excess_bytes = self._excess_bytes if 0 < self._excess_bytes < excess else 0
            self.wake(0 if self._excess_bytes else CHECK_INTERVAL)
            return
        max_bytes = self._max_bytes
        if free is not None:
            max_bytes = min(max_bytes, max(MIN_RETAINED_BYTES, store.size + store.freeing_bytes + free))
        self._excess_bytes = max(0, store.size - max_bytes)
        if self._soon or self._excess_bytes:
            self.wake(0)
        elif self._later or self._unreported or self._unacknowledged:
            due = self._later[0][0] if self._later else math.inf
            self.wake(min(max(due - store.now(), CHECK_INTERVAL), MAX_SLEEP))
        if self._clock.monotonic() >= self._report_at and not (self._excess_bytes or self._unchecked):
            self.report()

    def report(self) -> None:
        """Log warnings about deleted events that the operator may not expect: those deleted for lack of space or by a
        shortened retention policy, dead letters, and events that a consumer group had not acknowledged."""
        self._report_overdue()
        deleted, self._unreported = self._unreported, Counter()
        groups, self._unacknowledged = self._unacknowledged, Counter()
        if deleted or groups:
            self._report_at = self._clock.monotonic() + REPORT_INTERVAL
        if deleted:
            log.warning("retention deleted %d event(s): %s", deleted.total(), _format_largest(deleted))
        if groups:
            log.warning(
                "retention deleted events that consumer groups had not acknowledged: %s", _format_largest(groups)
            )

    def _report_overdue(self) -> None:
        """End the retention check that follows the hub's start, and warn if it deleted many events, since the system
        date may be wrong."""
        overdue, self._overdue, self._unchecked = self._overdue, Counter(), set()
        if overdue and overdue.total() >= min(MANY_EVENTS, LARGE_SHARE * self._stored_at_start):
            log.warning(
                "retention deleted %d of %d stored events, which were too old when the hub started: %s. If you did not "
                "expect that, check the system date",
                *(overdue.total(), self._stored_at_start, _format_largest(overdue)),
            )

    def _trim(self, topic: StoredTopic, runs: list[StoredRun], min_size: int) -> None:
        """Delete those of a topic's oldest stored events, given as ``runs``, that exceed its retention policy or must
        go to free space.

        The topic is not trimmed for space below ``min_size`` bytes, because larger topics go first.
        """
        policy, now, first, size = topic.policy, self._store.now(), topic.first, topic.size
        for run in runs:
            too_old_at = run.at + (policy.age or math.inf)
            end = run.end
            if 0 < run.expires <= now:
                reason = "expired"
            elif too_old_at <= now:
                reason = "age"
            elif 0 < policy.bytes < topic.size and end < topic.stored:
                reason = "size"
            elif self._excess_bytes > size - topic.size and topic.size > min_size:
                reason = "room"
            else:
                reason, end = "size", min(end, topic.stored - policy.events) if policy.events else 0
            if (count := end - max(topic.first, run.start)) > 0:
                self.removed[reason] += count
                label = f"{topic.name} ({reason})"
                if (
                    reason == "room"
                    or topic.name.startswith(DEAD_LETTER_PREFIX)
                    or (reason != "expired" and topic.name in self._shortened)
                ):
                    self._unreported[label] += count
                elif reason != "size" and topic.name in self._unchecked:
                    self._overdue[label] += count
                topic.remove(run, end, reason)
            if end < run.end:
                self._schedule_check(min(too_old_at, run.expires or math.inf), topic.name)
                break
        else:
            if len(runs) == MAX_RUNS_PER_STEP:
                self._soon[topic.name] = None
            else:
                topic.size = 0  # also correct if the engine has lost runs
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
    """Format the largest counts as text for a log line, such as "12 of orders (age), and others"."""
    listed = ", ".join(f"{count} of {label}" for label, count in counts.most_common(MAX_REPORTED))
    return f"{listed}, and others" if len(counts) > MAX_REPORTED else listed
