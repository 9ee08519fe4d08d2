"""Deletes stored events: a topic's oldest when they exceed its retention policy, and those of the largest topics when
the whole store is out of space.

shortage.py says which events go first for space. A topic whose policy has ``until_acked`` (a *protected*
topic) gives up a needed event only when its own ttl has passed; topics/holding.py makes its publishers wait instead.

An age that no rule has set *spares* a topic's last value, its newest file and the earlier files that patches need
(hub/spared_files.py). Consumer groups lose these events as if they were deleted. A topic whose events are all spared
is not checked again until it changes.

A topic's newest file is not deleted for the size of the unfinished transfers behind it
(docs/decisions/0053-the-newest-file.md). A cut for space stops at that file, or else at the row with the topic's last
value, and so moves the topic to a later rank.

An event that clears a last value has expired from the start. While it is the topic's newest, it is still kept for
the policy's age, for the subscribers that are away.

Retention sees the times of stored events without the downtime that may be a wrong date (downtime.py).
"""

from __future__ import annotations

import heapq
import logging
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final, NamedTuple, Protocol, TypeVar

from broker.hub.store import StoredRun, StoreReader, TopicRow
from broker.hub.store.consumers import Consumption, FirstUnfinished, SizeIndex
from broker.hub.store.downtime import SAVE_INTERVAL, Downtime, Gaps
from broker.hub.store.policies import Policies
from broker.hub.store.redis_memory import RedisMemory
from broker.hub.store.shortage import Shortage, find_shortage
from broker.hub.store.step_budget import StepBudget
from broker.hub.store.stored_topic import StoredTopic, is_clear, may_have_clears
from broker.hub.store.timeline import CorrectedReader, Timeline
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.wire import DEAD_LETTER_PREFIX
from broker.runtime.clock import Alarm, Clock

__all__ = ["KeptFiles", "KeptSearch", "Retention"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")
_Space = int | RedisMemory | None


class KeptFiles(NamedTuple):
    """The index from which a topic's files are kept, and the stored bytes of its newest whole file."""

    start: int
    whole_bytes: int


KeptSearch = Callable[[StoreReader, bytes | None], KeptFiles | None]
"""Finds a topic's files, if it has any. It gets the newest stored event, if that has been read."""

SparedSearch = Callable[[StoreReader, str, range, float], int]
"""Finds the index from which a topic's stored events are spared, if those up to the given time are too old."""

CHECK_INTERVAL: Final = 1.0
"""Seconds between retention checks, and so the time for which a topic may exceed its limits."""
URGENT_INTERVAL: Final = 0.02
"""Seconds until the next retention check when publishers may have to wait for the space that it frees."""
URGENT_BYTES: Final = 256 << 10
"""The excess over the free space of the disk or of Redis from which a retention check is urgent."""
URGENT_SHARE: Final = 0.01
"""The share of a small store from which an excess over the free space is urgent."""
PROTECTED_SHARE: Final = 0.9
"""The share of the store that protected topics may fill. The rest lets the other topics go on."""
HEADROOM_SHARE: Final = 0.9
"""The share of a byte limit from which protected topics lose acknowledged events, so that their publishers do not
wait for that at the limit itself."""
MAX_FIRST_ROWS_PER_STEP: Final = 128
"""Maximum number of topics of which one retention check reads only the oldest row, to learn when it is due."""
NEWEST_ROWS_BYTES: Final = 4 << 20
"""The most bytes that a step reads of the topics' newest rows, which spare most of them a search for files."""
MAX_SPARED_ROWS: Final = 256
"""The most headers of a topic's spared rows that one check reads, to learn which are too old for consumer groups."""
MAX_UNREAD_ROWS: Final = 64
"""The most rows that other hubs are assumed to add to a topic between two polls. Further events share these rows."""
MIN_RETAINED_BYTES: Final = 64 << 20
"""Bytes of stored events that the hub keeps however full the disk is. Deleting so little would not help."""
MAX_SLEEP: Final = 10.0
"""Maximum seconds between checks for stored events to delete while there are any, so that even an idle hub notices a
jump of the system clock."""
REPORT_INTERVAL: Final = 60.0
"""Minimum seconds between log warnings about stored events that retention has deleted."""
MAX_REPORT_DELAY: Final = 10.0
"""Seconds for which that warning waits for the end of a shortage, so that it can give the total."""
MAX_REPORTED: Final = 5
"""Maximum number of topics or consumer groups that one log line about deleted events lists."""


class _Store(Protocol):
    """The attributes and methods of `broker.hub.store.topic_store.TopicStore` that the deletion of old events needs."""

    topics: dict[str, StoredTopic]
    now: Timeline
    size: int

    @property
    def freeing_bytes(self) -> int: ...
    def query_first(self, read: Callable[[StoreReader], T], then: Callable[[T], object], /) -> None: ...
    def on_trimmed(self, topic: StoredTopic, size: int, /) -> None: ...
    def on_spared(self, topic: StoredTopic, /) -> None: ...
    def on_consumed(self, topic: StoredTopic, /) -> None: ...


@dataclass(slots=True)
class _Check:
    """One topic in a step of retention, with its ``first`` and ``stored`` indexes at the start of the step."""

    topic: StoredTopic
    first: int
    stored: int
    rows: int
    """The number of rows to read."""
    is_for_size: bool
    """Whether events may be deleted for a size or for space. Only that needs a search for the topic's files."""
    search: KeptSearch | None
    old_until: float
    """The time up to which the topic's events are too old, unless they are spared."""
    spared_from: int
    """The index from which the topic's events may be spared. It is searched again when an old row reaches it."""
    aged: int
    """The index before which consumer groups have lost the topic's events."""
    spared_runs: list[StoredRun] | None = None
    """The headers of the rows from ``aged`` on, if a search has found that all the topic's events are spared."""
    runs: list[StoredRun] = field(default_factory=list)
    """The headers of the oldest rows. The topic's newest row has its frames if it may clear the last value."""
    file: int | None = None
    """The index from which ``search`` says that the topic's files are kept."""
    whole_bytes: int = 0
    """The stored bytes of the newest whole file that ``search`` has found."""


@dataclass(slots=True)
class _Step:
    """The work of one step of retention, chosen when the store had ``size`` bytes."""

    size: int
    shortage: Shortage | None
    gaps: Gaps
    checks: dict[str, _Check] = field(default_factory=dict)
    largest: list[str] = field(default_factory=list)
    """The topics that give up space, each down to ``level`` bytes at most."""
    level: float = 0.0
    has_whole_rank: bool = False
    """Whether these are all the topics of the shortage's rank."""
    unread: dict[str, StoredTopic] = field(default_factory=dict)
    leaves_work: bool = False
    """Whether more topics were due than fit into the step."""


class Retention:
    """Enforces the retention policies and the store's size limit in small periodic steps.

    Args:
        max_bytes: Maximum size of all stored events.
        stored: The stored topics at startup.
    """

    def __init__(
        self, store: _Store, max_bytes: int, stored: Mapping[str, TopicRow], policies: Policies, clock: Clock
    ) -> None:
        self._store = store
        self._max_bytes = max_bytes
        self._clock = clock
        self.policies = policies
        self.limits = policies.limits
        self.consumption = Consumption(store.topics)
        self.find_file: Callable[[StoredTopic], KeptSearch | None] = lambda _: None
        """Returns the read that finds the topic index from which a topic's files are kept, if it may have any."""
        self.find_spared: SparedSearch = lambda _store, _topic, stored, _old_until: stored[-1]
        """The search for what the default age spares. Until the hub sets one that knows files, it is the last value."""
        self.cached_bytes: Callable[[], int] = lambda: 0
        """Returns the disk space of caches that give way to the store, and so counts as free."""
        self.capacity = max_bytes
        """The most bytes that the store may hold, given the free disk space at the last check."""
        self._full_at = math.inf
        """The bytes of stored events at which Redis reaches its ``maxmemory``, by the last measurement."""
        self.can_block = policies.has_protection
        """Whether there is a limit at which publishers must wait."""
        self._space_limit = "the disk (store.free_bytes)"
        """The name, for messages, of the limit that the store has reached while `is_disk_short`."""
        self._shortened = set(policies.shortened)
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
        self._downtime: Downtime | None = None
        self._gaps = Gaps()
        self._downtime_alarm = Alarm(clock, self._on_downtime_alarm)
        self._report_at = 0.0
        self.alarm = Alarm(clock, self._step)
        self._soon: OrderedDict[str, None] = OrderedDict()
        """The topics that probably have events to delete."""
        self._unread: OrderedDict[str, None] = OrderedDict()
        """The topics whose oldest row must be read to learn when they have events to delete."""
        self._later: list[tuple[float, str]] = []
        """A heap of (time, topic): when each topic's oldest stored events become too old or expire."""
        self._due: dict[str, float] = {}
        """The time of each topic's next retention check. Entries of the heap ``_later`` that differ from it
        are stale."""
        self._spared = SizeIndex()
        """The topics that have only a spared last value."""
        self._held: set[str] = set()
        """The topics whose oldest row a newer event may release, as it is spared or it clears the last value."""
        self._unsearched: OrderedDict[str, None] = OrderedDict()
        """The topics that may have come to begin with a replaced file. They are searched when the store is full."""
        self._budget = StepBudget()
        self._reading = self._step_again = False
        self._is_behind = False
        """Whether the last step left work that was due at its start."""
        self._behind_since = 0.0
        self._served: list[SizeIndex] | None = None
        """The rank that last lost history, if that step cut each of its topics."""
        self.is_active = True
        """Whether this hub deletes events. Of the hubs on a shared log, only one does."""
        self.removed = Counter[str]()
        """Number of stored events that have been deleted, by reason."""

    # What the store and the consumer groups report.

    def on_appended(self, topic: StoredTopic, runs: Sequence[StoredRun] = (), *, unread_events: int = 0) -> None:
        """Handle a loaded or changed topic, with its new rows ``runs``, or else other hubs' ``unread_events``."""
        self.consumption.on_resized(topic)
        self._unsearched[topic.name] = None
        if self._is_behind:
            self._budget.debt += len(runs) or min(unread_events, MAX_UNREAD_ROWS)
        if topic.name in self._held:
            self._cancel_check(topic.name)
        if topic.name not in self._due:
            if runs and runs[0].start == topic.first:
                self._schedule_check(topic, runs[0])
            else:
                self._unread[topic.name] = None
        self._check_size(topic)
        self.wake(URGENT_INTERVAL if self._is_urgent else None)

    def _check_size(self, topic: StoredTopic) -> None:
        policy = topic.policy
        if not self.consumption.is_pinned(topic.name):
            if _is_too_large(topic):
                self._soon[topic.name] = None
            if policy.until_acked and (topic.size > _byte_limit(topic) or self._protected_excess() > 0):
                self.wake(URGENT_INTERVAL)

    def on_measured(self, memory: RedisMemory) -> None:
        """Adopt a measurement of Redis's memory."""
        topics = self.consumption.count_filled()
        self.capacity = memory.capacity(stored=self._engine_bytes, max_bytes=self._max_bytes, topics=topics)
        self._full_at = self._engine_bytes + memory.limit - memory.used
        self.can_block = self.policies.has_protection or memory.limit < math.inf
        self._space_limit = "Redis's memory (maxmemory)"
        if self.is_active and self.is_disk_short and self._find_shortage(self._store.size):
            self.wake(URGENT_INTERVAL if self._is_urgent or self._protected_excess() > 0 else None)

    def forget(self, topic: StoredTopic) -> None:
        """Drop a topic that is being deleted."""
        self._cancel_check(topic.name)
        self._unsearched.pop(topic.name, None)
        self._budget.forget(topic.name)
        self.consumption.forget(topic.name)

    def _cancel_check(self, name: str) -> None:
        self._due.pop(name, None)
        self._soon.pop(name, None)
        self._unread.pop(name, None)
        self._spared.discard(name)
        self._held.discard(name)

    def review(self, topic: StoredTopic) -> None:
        """Schedule a retention check of a topic whose policy has changed."""
        self._unread[topic.name] = None
        self.wake()

    def review_all(self) -> None:
        """Schedule a retention check of every stored topic, because the age of its events has changed."""
        self._unread.update(dict.fromkeys(self._store.topics))
        self.wake()

    def set_consumers(self, first_unfinished: FirstUnfinished | None) -> None:
        """Set the source of the consumer groups' progress, or None while that is unknown."""
        self.consumption.first_unfinished = first_unfinished
        if first_unfinished:
            for name in self._store.topics:
                self.on_consumed(name)

    def on_consumed(self, name: str) -> None:
        """Handle a topic whose oldest unfinished event may be a later one than before."""
        if (topic := self._store.topics.get(name)) is None:
            return
        was_pinned = self.consumption.is_pinned(name)
        self.consumption.on_advanced(topic)
        self._unsearched[name] = None
        self._store.on_consumed(topic)
        if was_pinned:
            self.review(topic)
            self._check_size(topic)

    def as_jobs(self, runs: list[StoredRun]) -> list[StoredRun]:
        """Return stored rows as consumer groups must see them: expired if they are too old, and only spared.

        A hub that has just started has yet to find the spared events, and a group may read one before that.
        """
        old_until = self._store.now() - RetentionPolicy().age  # no shorter age spares anything
        if any(run.at <= old_until for run in runs):
            self._update_gaps()
        return [run if run.at > old_until else self._as_job(run) for run in runs]

    def _as_job(self, run: StoredRun) -> StoredRun:
        topic = self._store.topics.get(run.topic)
        if topic is None or topic.policy.until_acked or not _spares(topic):
            return run
        return run._replace(expires=min(run.expires or math.inf, self._gaps.correct(run).at + topic.policy.age))

    def is_protected(self, name: str) -> bool:
        """Return whether a topic's retention policy has ``until_acked``."""
        if not self.policies.has_protection:
            return False
        policy = topic.policy if (topic := self._store.topics.get(name)) else self.policies.policy_for(name)
        return policy is not None and policy.until_acked

    def count_unacknowledged(self, group: str, events: int) -> None:
        """Note for the log that a consumer group had not acknowledged some deleted events."""
        if events:
            self._unacknowledged[group] += events
            self.wake()

    # Downtime.

    def watch_downtime(self, downtime: Downtime) -> None:
        """Follow the downtime of a persistent store. It is recorded even while there is nothing to delete."""
        self._downtime = downtime
        self._downtime_alarm.set(self._clock.monotonic())

    @property
    def doubts_date(self) -> bool:
        """Whether the store has not run for so long that the date may be wrong."""
        return self._downtime is not None and self._downtime.is_suspicious

    def _on_downtime_alarm(self) -> None:
        self._update_gaps()
        self._downtime_alarm.set(self._clock.monotonic() + SAVE_INTERVAL)

    def _update_gaps(self) -> None:
        if self._downtime is None:
            return
        if not self.is_active:
            self._downtime.pause()
            return
        self._downtime.update()
        if self._gaps != self._downtime.gaps:
            self._gaps = self._downtime.gaps
            self.review_all()

    # The periodic check.

    @property
    def protected_limit(self) -> int:
        """The bytes of all protected topics at which their publishers must wait."""
        return int(self.capacity * PROTECTED_SHARE)

    @property
    def is_disk_short(self) -> bool:
        """Whether the store's capacity is set by the engine's free space rather than by ``store.bytes``."""
        return self.capacity < self._max_bytes

    @property
    def limit_name(self) -> str:
        """The name, for messages, of the limit that sets the store's capacity."""
        return self._space_limit if self.is_disk_short else "store.bytes"

    @property
    def _is_urgent(self) -> bool:
        """Whether the engine could run out of space before the next regular check."""
        excess = self._store.size - self.capacity
        return excess > 0 and self.is_disk_short and excess > min(URGENT_BYTES, self.capacity * URGENT_SHARE)

    @property
    def free_memory(self) -> float:
        """An estimate of the bytes that Redis has left below its ``maxmemory``; infinite without such a limit."""
        return self._full_at - self._engine_bytes

    @property
    def _engine_bytes(self) -> int:
        return self._store.size + self._store.freeing_bytes

    def _protected_excess(self) -> int:
        return self.consumption.protected_bytes - int(self.protected_limit * HEADROOM_SHARE)

    def wake(self, after: float | None = None) -> None:
        self.alarm.set(self._clock.monotonic() + (CHECK_INTERVAL if after is None else after))

    def stop(self) -> None:
        self.alarm.cancel()
        self._downtime_alarm.cancel()
        self.report()

    def _step(self) -> None:
        """Read the oldest rows of the topics that are due or must give up space, and then trim them."""
        self._update_gaps()
        if not self.is_active:
            self._set_behind(False)
            return
        if self._reading:
            self._step_again = True
            return
        step = self._plan_step()
        firsts = {name: topic.first for name, topic in step.unread.items()}

        def read(store: StoreReader) -> tuple[dict[str, StoredRun | None], _Space]:
            if step.gaps.spans:
                store = CorrectedReader(store, step.gaps)
            _read_checks(store, step.checks)
            for check in step.checks.values():
                _read_spared(store, check, self.find_spared)
            first_rows = store.rows_at(firsts, None) if firsts else {}
            return first_rows, store.free_space(self.limits.free_bytes - self.cached_bytes())

        self._reading = True
        self._step_again = False
        self._store.query_first(read, lambda found: self._apply_step(step, *found))

    def _plan_step(self) -> _Step:
        topics = self._store.topics
        step = _Step(self._store.size, self._find_shortage(self._store.size), self._gaps)
        now = self._store.now()
        self._queue_due()
        due = self._budget.select(self._soon)
        for_space = self._plan_for_space(step, step.shortage) if step.shortage else {}
        for name in due | for_space:
            topic = topics[name]
            rows = max(due.get(name, 0), for_space.get(name, 0))
            is_for_size = name in for_space or self.consumption.begins_with_file(name) or _is_too_large(topic)
            search = self.find_file(topic) if is_for_size else None
            old_until = now - topic.policy.age if _spares(topic) else -math.inf
            ages = old_until, topic.spared_from, max(topic.first, topic.aged)
            step.checks[name] = _Check(topic, topic.first, topic.stored, rows, is_for_size, search, *ages)
        step.unread = {name: topics[name] for name in islice(self._unread, MAX_FIRST_ROWS_PER_STEP)}
        for name in step.unread:
            del self._unread[name]
        step.leaves_work = len(due) < len(self._soon) or bool(self._unread)
        return step

    def _plan_for_space(self, step: _Step, shortage: Shortage) -> dict[str, int]:
        """Choose the topics that a step cuts. Return them and those to search, each with the number of rows to read."""
        searched = dict.fromkeys(self._take_unsearched(), 1)
        is_costly = shortage.takes_newest or shortage.takes_awaited
        if is_costly and self._unsearched:  # a replaced file may yet be found
            return searched
        names, step.level = self._select_largest(shortage)
        selected = self._budget.select(names)
        step.largest = list(selected)
        step.has_whole_rank = len(selected) == shortage.count_topics()
        return searched | selected

    def _apply_step(self, step: _Step, first_rows: Mapping[str, StoredRun | None], free: _Space) -> None:
        store = self._store
        size = store.size
        self._reading = False
        self._update_gaps()
        if step.gaps != self._gaps:  # the rows have other times by now
            self._unsearched.update(dict.fromkeys(step.checks.keys() & store.topics.keys()))
            self.review_all()
            return
        # Each cut of history finds more last values. Going back to it after these would never reach the later ranks.
        if not (step.shortage and step.shortage.takes_newest):
            self._served = None
        for name, run in first_rows.items():
            if store.topics.get(name) is step.unread[name]:
                self._on_first_row(step.unread[name], run)
        for check in step.checks.values():
            self._trim(check)
        if step.shortage:
            self._free_space(step, step.shortage, freed=size - store.size)
        self._adapt_budget(step)
        self._adopt_free_space(free)

        # What has arrived during the step waits for the next regular one, or each event would cause its own.
        arrived = size - step.size
        is_short = self._find_shortage(store.size - arrived) is not None
        has_more = any(name in self._soon for name in [*step.checks, *step.unread])
        self._set_behind(step.leaves_work or is_short or has_more)
        self._finish_step(is_short=is_short)

    def _adapt_budget(self, step: _Step) -> None:
        cut = set(step.largest)
        for name, check in step.checks.items():
            deleted = sum(run.end <= check.topic.first for run in check.runs)
            # A topic that has only waited for its rank's turn has more to lose by then, not less.
            has_waited = step.shortage is not None and name not in cut and not deleted
            if self._store.topics.get(name) is check.topic and not has_waited:
                self._budget.on_checked(name, deleted)

    def _set_behind(self, is_behind: bool) -> None:
        if not self._is_behind:
            self._behind_since = self._clock.monotonic()
        self._is_behind = is_behind
        if not is_behind:
            self._budget.debt = 0

    def _queue_due(self) -> None:
        now = self._store.now()
        while self._later and self._later[0][0] <= now:
            due, name = heapq.heappop(self._later)
            if self._due.get(name) == due:
                self._soon[name] = None

    def _find_shortage(self, size: int) -> Shortage | None:
        return find_shortage(
            self.consumption,
            self._spared,
            size=size,
            capacity=self.capacity,
            protected_excess=self._protected_excess(),
            served=self._served,
        )

    def _take_unsearched(self) -> list[str]:
        """Return the next topics to search for replaced files, passing over those that are known to have none."""
        names: list[str] = []
        count = self._budget.max_topics
        while self._unsearched and len(names) < count:
            name, _ = self._unsearched.popitem(last=False)
            if self.consumption.begins_with_file(name) or self.find_file(self._store.topics[name]):
                names.append(name)
        return names

    def _select_largest(self, shortage: Shortage) -> tuple[list[str], float]:
        """Return the topics that give up space next, largest first, and the size to which they may be cut."""
        names, level = shortage.choose(self._budget.max_topics)
        expected = 0.0
        for count, name in enumerate(names, 1):
            topic = self._store.topics[name]
            one_event = topic.size / max(1, topic.stored - topic.first)
            expected += max(topic.size - level, one_event)
            if expected >= shortage.bytes:
                return names[:count], level
        return names, level

    def _free_space(self, step: _Step, shortage: Shortage, *, freed: int) -> None:
        """Cut a step's largest topics until enough is ``freed``, unless it has found a replaced file to go first."""
        latest = self._find_shortage(self._store.size)
        if latest is None or self._has_found_replaced(shortage, latest):
            return
        # A group's progress moves a topic to an earlier rank, again and again if the group is only slow.
        takes_moved = shortage.takes_awaited and not shortage.takes_newest
        freed = max(0, freed - shortage.further)  # what the topics' own limits have freed spares the later ranks first
        for name in step.largest:
            check = step.checks[name]
            size = check.topic.size
            # The search may have moved the topic to a later rank.
            if freed < shortage.bytes and (shortage.has(name) or takes_moved):
                self._trim(check, shortage, max(step.level, size - (shortage.bytes - freed)))
                freed += size - check.topic.size
        if step.has_whole_rank and not shortage.takes_newest:
            self._served = shortage.rank

    def _has_found_replaced(self, planned: Shortage, latest: Shortage) -> bool:
        """Return whether a replaced file has come to rank before the topics that a step has planned to cut."""
        replaced = [self.consumption.spare.replaced], [self.consumption.awaited.replaced]
        return latest.rank != planned.rank and latest.rank in replaced

    def _on_first_row(self, topic: StoredTopic, run: StoredRun | None) -> None:
        """Schedule a topic's next check from its oldest stored row."""
        if run is None:
            self._due.pop(topic.name, None)
            if topic.size:
                self._soon[topic.name] = None
        else:
            self._schedule_check(topic, run)
            if self._due[topic.name] <= self._store.now():
                self._soon[topic.name] = None
        self._on_checked(topic.name)

    def _on_checked(self, name: str) -> None:
        if name not in self._soon:
            self._shortened.discard(name)
            self._unchecked.discard(name)

    def _adopt_free_space(self, free: _Space) -> None:
        self.capacity = self._max_bytes
        if isinstance(free, RedisMemory):
            self.on_measured(free)
        elif free is not None:
            self.capacity = min(self._max_bytes, max(MIN_RETAINED_BYTES, self._engine_bytes + free))

    def _finish_step(self, *, is_short: bool) -> None:
        store = self._store
        if self._unchecked and self._unchecked.isdisjoint(self._soon) and self._unchecked.isdisjoint(self._unread):
            self._unchecked.clear()
        if self._is_behind or self._step_again:
            self.wake(0)
        elif self._soon or self._unread:
            self.wake()
        elif self.is_disk_short and self._protected_excess() > 0:
            self.wake()  # publishers may be waiting for someone to free disk space
        elif self._later or self._unreported or self._unacknowledged:
            due = self._later[0][0] if self._later else math.inf
            self.wake(min(max(due - store.now(), CHECK_INTERVAL), MAX_SLEEP))
        now = self._clock.monotonic()
        awaits_total = is_short and now < self._behind_since + MAX_REPORT_DELAY
        if now >= self._report_at and not (awaits_total or self._unchecked):
            self.report()

    def report(self) -> None:
        """Log warnings about deleted events that the operator may not expect: those deleted for lack of space or by a
        shortened retention policy, dead letters, and events that a consumer group had not acknowledged."""
        deleted = self._unreported
        self._unreported = Counter()
        groups = self._unacknowledged
        self._unacknowledged = Counter()
        if deleted or groups:
            self._report_at = self._clock.monotonic() + REPORT_INTERVAL
        if deleted:
            log.warning("retention deleted %d event(s): %s", deleted.total(), _format_largest(deleted))
        if groups:
            log.warning(
                "retention deleted events that consumer groups had not acknowledged: %s", _format_largest(groups)
            )

    def _trim(self, check: _Check, shortage: Shortage | None = None, level: float = math.inf) -> None:
        """Delete those of a topic's oldest events that exceed its retention policy or, in a shortage, the level."""
        topic = check.topic
        if self._store.topics.get(topic.name) is not topic or not self.is_active:
            return
        policy = topic.policy
        first = topic.first
        size = topic.size
        now = self._store.now()
        needed = self.consumption.first_needed(topic)
        takes_awaited = shortage is not None and shortage.takes_awaited
        takes_newest = shortage is not None and shortage.takes_newest
        keeps_last = not (takes_newest or policy.until_acked) and check.file is None
        kept_from = check.file if check.is_for_size else first
        topic.spared_from = check.spared_from
        # A job that is still needed stops the deletion by itself, and the group's progress resumes it.
        is_pinned_first = policy.until_acked and needed <= max(first, check.spared_from)
        spared_from = check.spared_from if policy.spares and not is_pinned_first else check.stored
        oldest = first
        self._cancel_check(topic.name)
        for run in check.runs:
            if run.end <= topic.first or run.end > check.stored:
                continue
            if is_cleared := run.end == topic.stored and bool(run.frames) and is_clear(run.frames[-1]):
                run = run._replace(expires=run.at + (policy.age or math.inf))
            is_short = topic.size > level
            stops_at_last = is_short and keeps_last and run.end == topic.stored
            for_space = is_short and not stops_at_last and (run.end <= needed or takes_awaited)
            reason, end = _verdict(topic, run, now, for_space=for_space, spared_from=spared_from)
            if kept_from is not None and reason in ("size", "room") and not (for_space and takes_newest):
                end = min(end, kept_from)
            is_kept = policy.until_acked and end > needed and reason != "expired"
            if is_kept:
                end = needed
            if (count := end - max(topic.first, run.start)) > 0:
                self._count_removed(topic, count, reason)
                topic.remove(run, end, reason)
            if end < run.end:
                if is_kept or (is_short and run.end > needed):
                    self.consumption.on_awaited(topic)
                if stops_at_last:
                    self.consumption.on_only_last(topic)
                if is_cleared:
                    self._held.add(topic.name)
                is_unchanged = (topic.first, topic.stored) == (check.first, check.stored)
                if check.spared_runs is not None and is_unchanged and spared_from < check.stored:
                    self._spare(topic, run, check.spared_runs)
                else:
                    self._schedule_check(topic, run)
                oldest = run.start  # later than the first index if rows are missing
                break
        else:
            if len(check.runs) == check.rows or topic.stored != check.stored:
                self._soon[topic.name] = None
            elif topic.size:  # the engine has lost the topic's last rows
                topic.size = 0
                topic.removed_offset = topic.last_offset
        if check.is_for_size:
            begins_with_file = check.file is not None and topic.first <= check.file <= max(oldest, topic.first)
            self.consumption.on_searched(
                topic,
                has_files=check.file is not None,
                begins_with_file=begins_with_file,
                whole_bytes=check.whole_bytes,
            )
        else:
            self._check_size(topic)  # it may have grown during the step
        if (topic.first, topic.size) != (first, size):
            self.on_trimmed(topic, size - topic.size)
        self._on_checked(topic.name)

    def on_trimmed(self, topic: StoredTopic, size: int) -> None:
        """Have the store commit the deletion of ``size`` bytes of a topic's oldest events."""
        self.consumption.on_resized(topic)
        if topic.first == topic.next:
            self.consumption.on_advanced(topic)
            if topic.name in self._spared:
                self._cancel_check(topic.name)
        self._store.on_trimmed(topic, size)

    def _count_removed(self, topic: StoredTopic, count: int, reason: str) -> None:
        self.removed[reason] += count
        label = f"{topic.name} ({reason})"
        if (
            reason == "room"
            or topic.name.startswith(DEAD_LETTER_PREFIX)
            or (reason != "expired" and topic.name in self._shortened)
        ):
            self._unreported[label] += count

    def _schedule_check(self, topic: StoredTopic, oldest: StoredRun) -> None:
        """Schedule a topic's next check for when its oldest stored row becomes too old or expires."""
        age = 0 if self.consumption.is_pinned(topic.name) else topic.policy.age
        now = self._store.now()
        is_old_last = oldest.end == topic.stored == topic.first + 1 and oldest.at + age <= now
        if age and is_old_last and topic.policy.spares and not (0 < oldest.expires <= now or self._is_job(oldest)):
            self._spared.put(topic.name, topic.size)
            self._spare(topic, oldest, [oldest])
        else:
            self._set_due(topic, min(oldest.at + (age or math.inf), oldest.expires or math.inf))

    def _is_job(self, run: StoredRun) -> bool:
        """Return whether ``until_acked`` keeps a row for the consumer groups, however old it is."""
        topic = self._store.topics[run.topic]
        return topic.policy.until_acked and run.end > self.consumption.first_needed(topic)

    def _spare(self, topic: StoredTopic, oldest: StoredRun, runs: list[StoredRun]) -> None:
        """Leave a topic whose events are all spared, but take the old ones of its rows ``runs`` from the groups."""
        age = topic.policy.age
        now = self._store.now()
        old = list(takewhile(lambda run: run.at + age <= now and not self._is_job(run), runs))
        due = oldest.expires or math.inf
        if len(old) == MAX_SPARED_ROWS:
            self._soon[topic.name] = None
        elif len(old) < len(runs) and (aged_at := runs[len(old)].at + age) > now:
            due = min(due, aged_at)
        self._held.add(topic.name)
        self._set_due(topic, due)
        if old:
            topic.aged = old[-1].end
            topic.aged_at = old[-1].at + age
            self._store.on_spared(topic)

    def _set_due(self, topic: StoredTopic, due: float) -> None:
        self._due[topic.name] = due
        if len(self._later) > 2 * len(self._due):
            self._later = sorted((at, name) for name, at in self._due.items())
        else:
            heapq.heappush(self._later, (due, topic.name))


def _read_checks(store: StoreReader, checks: Mapping[str, _Check]) -> None:
    """Fill in what the store says about the topics of a step."""
    searched = {name: check.stored - 1 for name, check in checks.items() if check.search}
    newest_rows = store.rows_at(searched, NEWEST_ROWS_BYTES) if searched else {}
    by_rows: dict[int, dict[str, int]] = {}
    for name, check in checks.items():
        if check.search:
            row = newest_rows.get(name)
            newest = row.frames[-1] if row and row.frames and row.end == check.stored else None
            check.file, check.whole_bytes = check.search(store, newest) or (None, 0)
        by_rows.setdefault(check.rows, {})[name] = check.first
    for rows, firsts in by_rows.items():
        for name, runs in store.oldest_of_each(firsts, rows).items():
            checks[name].runs = runs
            for at, run in enumerate(runs):
                if run.end == checks[name].stored and may_have_clears(run):
                    runs[at] = store.rows_at({name: run.start}, 1).get(name) or run


def _read_spared(store: StoreReader, check: _Check, find_spared: SparedSearch) -> None:
    """Search a topic for spared events, if some that are too old may be among them."""
    stored = range(check.first, check.stored)
    if len(stored) > 1 and any(run.at <= check.old_until and run.end > check.spared_from for run in check.runs):
        name = check.topic.name
        check.spared_from = find_spared(store, name, stored, check.old_until)
        if check.spared_from <= max(check.first, check.runs[0].start):  # later than the first index if rows are missing
            runs = store.oldest(name, check.aged, MAX_SPARED_ROWS)
            check.spared_runs = [run for run in runs if run.end <= check.stored]


def _spares(topic: StoredTopic) -> bool:
    """Return whether a topic has an age that spares some of its events."""
    return topic.policy.spares and topic.policy.age > 0


def _is_too_large(topic: StoredTopic) -> bool:
    return topic.size > _byte_limit(topic) or 0 < topic.policy.events < topic.stored - topic.first


def _byte_limit(topic: StoredTopic) -> float:
    """Return the size to which a topic's retention policy trims it."""
    return topic.policy.bytes * (HEADROOM_SHARE if topic.policy.until_acked else 1) or math.inf


def _verdict(topic: StoredTopic, run: StoredRun, now: float, *, for_space: bool, spared_from: int) -> tuple[str, int]:
    """Return why, and up to which topic index, a topic's oldest stored row exceeds a limit. With ``for_space``, the
    store needs its bytes. The events from the index ``spared_from`` on are not deleted for their age."""
    policy = topic.policy
    if 0 < run.expires <= now:
        return "expired", run.end
    if policy.age and run.at + policy.age <= now and spared_from > max(topic.first, run.start):
        return "age", min(run.end, spared_from)
    if topic.size > _byte_limit(topic) and run.end < topic.stored:
        return "size", run.end
    if for_space:
        return "room", run.end
    return "size", min(run.end, topic.stored - policy.events) if policy.events else 0


def _format_largest(counts: Counter[str]) -> str:
    """Format the largest counts as text for a log line, such as "12 of orders (age), and others"."""
    listed = ", ".join(f"{count} of {label}" for label, count in counts.most_common(MAX_REPORTED))
    return f"{listed}, and others" if len(counts) > MAX_REPORTED else listed
