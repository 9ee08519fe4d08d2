"""The spoke's state machine for one member of a consumer group: which event may start, and what to report to the hub.

Rules:
1. At most ``concurrency`` events run at a time, one for each key, the oldest first. A handler that reports its outcome
   early frees the key, and occupies its slot until it returns. A job that is *parked* does the opposite: its work is
   done and its slot is free, but it keeps its key until the hub has the events that it has published.
2. An outcome is reported until the hub confirms that it is stored. Acknowledgements of quick jobs share a report.
3. The member prefetches as many events as it can process in `PREFETCH_WINDOW`, by the duration of its latest jobs. So
   a slow one hoards none, and a quick one that has to wait for its hub asks for more.
4. It releases prefetched events in one way, whatever the reason (an event with a key has failed, it has become slow, it
   has reconnected, its hub is silent): it reports what it still holds, and ignores what was dispatched before the hub
   received that.
5. It starts nothing while the hub may have removed it.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from typing import Final, NamedTuple

from broker.errors import FrameError
from broker.protocol.codec import Message, decode, new_tuple
from broker.protocol.groups.messages import (
    MAX_CONCURRENCY,
    MAX_PREFETCH,
    MAX_REASON_LENGTH,
    EventId,
    Failure,
    GroupJoin,
    GroupStatus,
    MemberReport,
    Work,
    key_of,
    unwrap_dead_letter,
)
from broker.protocol.groups.policy import MAX_DELAY
from broker.protocol.wire import DEAD_LETTER_PREFIX, CloseCode

__all__ = ["GroupMember", "Job", "Postponement", "Rejection"]

PREFETCH_WINDOW: Final = 0.05
"""Seconds of work that a consumer group member prefetches, at its recent processing rate."""
MAX_SAMPLE_AGE: Final = 0.5
"""Seconds for which the duration of a finished job counts towards a consumer group member's processing rate."""
PREFETCH_PER_SAMPLE: Final = 4
"""The most events that a consumer group member prefetches for each recent job: a few quick ones prove little."""
MAX_PREFETCH_AGE: Final = 1.0
"""Seconds after which a consumer group member gives back to the hub the prefetched events that it has not started."""
MAX_ACK_DELAY: Final = 0.005
"""Seconds for which a consumer group member may delay an acknowledgement to batch it with others. Only jobs that end at
shorter intervals are batched."""
LATE_BATCH: Final = 0.1
"""Seconds of timer delay at which a consumer group member temporarily stops batching its acknowledgements.

Such a delay shows that a handler blocks the event loop and its timers.
"""
BATCHING_PAUSE: Final = 60.0
"""Seconds for which a consumer group member sends acknowledgements one by one after a batch was overdue."""
MAX_UNBATCHED: Final = 500
"""The number of quick jobs in a row that ends that pause early. The delay was then probably not a handler's doing."""
MAX_UNSTORED: Final = 16_384
"""The number of acknowledgements and failures, not yet confirmed as stored by the hub, at which a consumer group member
stops starting events."""
MAX_UNANSWERED: Final = 1_024
"""The most reports to the hub, still unconfirmed, whose send time a consumer group member remembers."""


class Job(NamedTuple):
    """One attempt of a consumer group member to process an event. ``order`` numbers the member's jobs as
    they arrive."""

    order: int
    id: EventId
    key: str | None
    failed_attempts: int
    redelivered: bool
    event: Message


class Rejection(Failure):
    """A failed attempt after which the event becomes a dead letter."""


class Postponement(Failure):
    """An attempt that does not count, and is repeated ``after`` seconds later."""


class GroupMember:
    """The state machine of one consumer group member in a spoke.

    After every change, and at `next_due`, send the hub what `take_report` returns.
    """

    def __init__(self, join: GroupJoin) -> None:
        self._join = join
        self._dead_letter_topic = DEAD_LETTER_PREFIX + join.name
        self.status: GroupStatus | None = None
        """The consumer group's latest status from the hub; None until a hub has accepted this member."""
        self.connected = False
        self.unknown_history = False
        """Whether the hub cannot tell if the consumer group has missed events, for example because its
        store was lost."""
        self.running: dict[int, Job] = {}
        self.max_running = join.at_once + MAX_PREFETCH
        """The most jobs that may be running or parked. A program that wants only a few more events lowers it."""
        self.choose: Callable[[Iterable[Job], Iterable[Job]], Job | None] | None = None
        """Picks the job to start, if any, given the waiting jobs (oldest first) and those that occupy a slot. A member
        whose slots are not all alike sets this. Jobs that are passed over count as prefetched."""
        self.finishing: dict[int, Job] = {}
        """The jobs whose event is already acknowledged or failed, but whose handler has not returned and still occupies
        a concurrency slot."""
        self.parked: set[int] = set()
        """The jobs in ``running``, by `Job.order`, that wait only for the hub's answer to their published events."""
        self._paused = False
        """Whether this consumer group member has told the hub to send no events until a concurrency slot is free.

        A handler can keep running after it has acknowledged its event, and the hub would otherwise count its slot as
        free.
        """
        self._batch_due = math.inf
        """When the member must send its batched acknowledgements to the hub."""
        self._batch_from = -math.inf
        """From when the member may batch acknowledgements."""
        self._wants_refill = False
        """Whether the member has reported early to get more events, and none has arrived since."""
        self._ref = self._released_at_ref = self._order = 0
        self._free: list[Job] = []
        self._key_queues: dict[str, deque[Job]] = {}
        """The jobs that wait behind a running or startable job, by the ordering key that they share with it."""
        self._arrived_at: OrderedDict[int, float] = OrderedDict()
        """The arrival time of each prefetched job that has not started, by `Job.order`."""
        self._prefetch_fresh_until = -math.inf
        """No prefetched job reaches `MAX_PREFETCH_AGE` before this time, which spares most jobs the exact check."""
        self._parts: list[str] = []
        self._part_size = 0
        self._unreported: list[EventId | Failure] = []
        self._unstored: deque[tuple[int, EventId | Failure]] = deque()
        self._sent: deque[tuple[int, float]] = deque(maxlen=MAX_UNANSWERED)
        self._started_at: dict[int, float] = {}
        self._busy = 0.0
        """The total duration of the acknowledged jobs."""
        self._quick_streak = 0
        """How many jobs in a row were too short to delay a batch."""
        self._samples: deque[tuple[float, float]] = deque(maxlen=MAX_PREFETCH)
        """For each of the latest acknowledged jobs, when it ended and the value of ``_busy`` without it."""
        self._report_due = self._lease_until = -math.inf
        self.draining = self._leaving = False
        self._status_is_stale = False
        """Whether events have arrived since the hub last sent the consumer group's status, which makes that status out
        of date."""

    # Messages to and from the hub.

    def join(self) -> GroupJoin:
        """Return the message with which this member joins its consumer group, after connecting or when the hub asks for
        one.

        Unconfirmed acknowledgements and failures are reported again.
        """
        self.connected = True
        self._lease_until = -math.inf
        self._unreported[:0] = [outcome for _, outcome in self._unstored]
        self._unstored.clear()
        self._sent.clear()
        self._release_prefetched()
        if self.status is None:
            return self._join
        return replace(self._join, store=self.status.store, commit=self.status.commit, time=None)

    def on_disconnected(self) -> None:
        self.connected = False
        self._lease_until = -math.inf
        self._release_prefetched()

    def on_hub_silent(self) -> None:
        """Refuse the events that are on their way during an outage: the hub may reassign them before they arrive."""
        self._release_prefetched()

    def on_work(self, work: Work, max_event_bytes: int, now: float) -> None:
        """Queue the events that the hub has dispatched to this consumer group member.

        Raises FrameError if the hub exceeds the limits on count or size, or sends something that is not an event.
        """
        self._status_is_stale = True
        if work.heard < self._released_at_ref:
            return
        self._wants_refill = False
        self._part_size += len(work.part)
        waiting = len(self._arrived_at) + len(work.events)
        if self._part_size > max_event_bytes or waiting > 2 * (MAX_CONCURRENCY + MAX_PREFETCH):
            raise FrameError("topic.work: the hub sent more than the member asked for", close_code=CloseCode.LIMIT)
        if work.part:
            self._parts.append(work.part)
        for id, failed_attempts, redelivered, text in work.events:
            if self._parts:
                text = "".join([*self._parts, text])
                self._parts = []
                self._part_size = 0
            event = decode(text.encode())
            if event.type == self._dead_letter_topic:
                event = unwrap_dead_letter(self._join.name, event)
            key = "" if self._join.in_order else key_of(event.meta)
            self._order += 1
            self._arrived_at[self._order] = now
            job = new_tuple(Job, (self._order, id, key, failed_attempts, redelivered or event.type != id[0], event))
            if key in self._key_queues:
                self._key_queues[key].append(job)
                continue
            heapq.heappush(self._free, job)
            if key is not None:
                self._key_queues[key] = deque()
        self._prefetch_fresh_until = next(iter(self._arrived_at.values()), now) + MAX_PREFETCH_AGE

    def on_status(self, status: GroupStatus) -> None:
        """Apply a status message from the hub, which confirms that this consumer group member's reports are stored.

        A confirmation also shows that the member's session is alive, which extends the time in which it may start jobs.
        """
        previous = self.status or status
        if (status.accepted or 0) > (previous.accepted or 0):  # an operator has accepted the loss
            self.unknown_history = status.unsure
        else:
            self.unknown_history |= status.unsure or previous.store != status.store
        self.status = status
        self._status_is_stale = False
        while self._unstored and self._unstored[0][0] <= status.ref:
            self._unstored.popleft()
        while self._sent and self._sent[0][0] <= status.ref:
            sent = self._sent.popleft()[1]
            self._lease_until = sent + status.silence
            if not self._sent:
                self._report_due = min(self._report_due, sent + status.silence / 3)

    def take_report(self, now: float) -> MemberReport | None:
        """Return the consumer group member's report (acknowledgements, failures and heartbeat) to send to the hub now,
        or None if none is due."""
        if (due := self.next_due()) is None or due > now:
            return None
        if self._prefetch_deadline() <= now:
            self._paused = bool(self.finishing) and self._is_full() and not self._join.in_order
            self._release_prefetched()
        if now > self._batch_due + LATE_BATCH:
            self._batch_from = now + BATCHING_PAUSE
            self._quick_streak = 0
        self._batch_due = math.inf
        self._ref += 1
        self._sent.append((self._ref, now))
        self._report_due = now + (self.status or GroupStatus("")).silence / 3
        outcomes = self._unreported
        self._unreported = []
        self._unstored.extend((self._ref, outcome) for outcome in outcomes)
        only = self._released_at_ref == self._ref
        failures = [outcome for outcome in outcomes if isinstance(outcome, Failure)]
        return MemberReport(
            self._join.member,
            self._ref,
            done=[outcome for outcome in outcomes if not isinstance(outcome, Failure)],
            failed=[outcome for outcome in failures if type(outcome) is Failure],
            rejected=[outcome for outcome in failures if type(outcome) is Rejection],
            postponed=[outcome for outcome in failures if type(outcome) is Postponement],
            holds=self._list_holds() if only else [],
            only=only,
            ahead=self._count_to_prefetch(now),
            parked=min(len(self.parked), MAX_PREFETCH),
            drains=self.draining or self._paused,
            leaves=self._leaving,
        )

    def _list_holds(self) -> list[tuple[EventId, str | None]]:
        """Return the running jobs, with the parked ones last: a restarted hub may accept only the first."""
        return [(job.id, job.key) for job in sorted(self.running.values(), key=lambda job: job.order in self.parked)]

    def _count_to_prefetch(self, now: float) -> int:
        samples = self._samples
        window = PREFETCH_WINDOW * self._join.at_once
        while samples and (samples[0][0] < now - MAX_SAMPLE_AGE or samples[0][1] < self._busy - window):
            samples.popleft()
        if not samples:
            return 0
        fitting = len(samples) * window / max(self._busy - samples[0][1], 1e-6)
        return int(min(fitting, PREFETCH_PER_SAMPLE * (len(samples) - 1), MAX_PREFETCH))

    def next_due(self) -> float | None:
        if not self.connected:
            return None
        due = self._batch_due if self._batch_due < self._report_due else self._report_due
        return due if due <= self._prefetch_fresh_until else min(due, self._prefetch_deadline())

    # Processing events.

    def start_next(self, now: float) -> Job | None:
        """Mark the consumer group member's oldest startable job as running and return it, or return None if none may
        start now."""
        if not self._free or self._is_full() or len(self.running) >= self.max_running:
            return None
        if now >= self._lease_until or len(self._unstored) >= MAX_UNSTORED:
            return None
        if self.choose is None:
            job = heapq.heappop(self._free)
        else:
            self._free.sort()  # a sorted list is a heap
            working = (one for one in self.running.values() if one.order not in self.parked)
            if (chosen := self.choose(self._free, chain(working, self.finishing.values()))) is None:
                return None
            self._free.remove(job := chosen)
        del self._arrived_at[job.order]
        self.running[job.order] = job
        self._started_at[job.order] = now
        return job

    def ack(self, job: Job, now: float, *, parks: bool = False) -> None:
        """Record that a job's event was processed successfully, to be reported to the hub. Only the first outcome of a
        job counts. With ``parks``, only its slot is freed, and its outcome follows with `unpark`."""
        started_at = self._started_at.get(job.order, now)
        if parks:
            self.parked.add(job.order)
            self._resume()
        elif not self._end_job(job, job.id):
            return
        quick = bool(self._samples) and now - self._samples[-1][0] < MAX_ACK_DELAY
        self._samples.append((now, self._busy))
        self._busy += now - started_at
        self._quick_streak = self._quick_streak + 1 if now - started_at < LATE_BATCH else 0
        may_batch = now >= self._batch_from or self._quick_streak > MAX_UNBATCHED
        # Report early when half of the prefetched events are done, and again when none is left.
        if not (quick and may_batch and len(self._arrived_at) > (0 if self._wants_refill else len(self._unreported))):
            self._wants_refill = True
            self.request_report()
        elif self._batch_due == math.inf:
            self._batch_due = now + MAX_ACK_DELAY

    def unpark(self, job: Job, failure: str | None) -> None:
        """Acknowledge a parked job, or fail it for the reason ``failure``."""
        self.parked.remove(job.order)
        if failure is not None:
            self.fail(job, failure)
        else:
            self._end_job(job, job.id)

    def fail(self, job: Job, reason: str, after: float | None = None, kind: type[Failure] = Failure) -> None:
        """Record that a job's event has failed, so that the hub retries it ``after`` seconds later or by the group's
        backoff. ``kind`` may be `Rejection` or `Postponement` if the hub's status has a policy."""
        reason = reason[:MAX_REASON_LENGTH].encode(errors="replace").decode()
        if self._end_job(job, kind(job.id, job.failed_attempts, reason, after and min(after, MAX_DELAY))):
            self.request_report()
            if job.key is not None:
                self._release_prefetched()

    def retain_slot(self, job: Job) -> None:
        """Keep a job's concurrency slot occupied after it is acknowledged or failed, until `release_slot`. Call this
        just before `ack` or `fail`."""
        if job.order in self.running:
            self.finishing[job.order] = job

    def release_slot(self, job: Job) -> None:
        if self.finishing.pop(job.order, None) is not None:
            self._resume()

    def drain(self) -> None:
        """Stop accepting the consumer group's events, and give the prefetched ones back to the hub. Running jobs
        continue."""
        if not self.draining:
            self.draining = True
            self._release_prefetched()

    def leave(self) -> None:
        """Leave the consumer group. Running jobs are redelivered to another member without counting a
        failed attempt."""
        if not self._leaving:
            self.draining = self._leaving = True
            self._release_prefetched()

    @property
    def has_left(self) -> bool:
        """Whether the hub has confirmed that this member has left the consumer group."""
        return self._leaving and self.status is not None and self.status.ref >= self._released_at_ref

    @property
    def unconfirmed(self) -> int:
        """The number of jobs that have started and whose acknowledgement or failure the hub has not confirmed as
        stored."""
        return len(self.running) + len(self._unreported) + len(self._unstored)

    @property
    def has_backlog(self) -> bool:
        """Whether the consumer group has unfinished events as far as this member knows, or the hub has not said."""
        if self.status is None or self.status.waiting or self._status_is_stale:
            return True
        return bool(self.running or self._arrived_at or self._unreported or self._unstored)

    def held_topics(self) -> set[str]:
        """Return the topics of the events that wait in this member, or whose handlers have not returned."""
        jobs = chain(self._free, self.running.values(), self.finishing.values(), *self._key_queues.values())
        return {job.event.type for job in jobs}

    def request_report(self) -> int:
        """Make the member's next report to the hub due now, and return that report's serial number (``ref``).

        When the hub confirms that number, all outcomes so far are stored.
        """
        self._report_due = -math.inf
        return self._ref + 1

    def verdict(self, now: float) -> str:
        """Return whether the consumer group has missed events, according to the hub's last status: "complete",
        "pending", "unknown" or "lost(n)"."""
        if self.status is not None and self.status.lost:
            return f"lost({self.status.lost})"
        if self.has_backlog or now >= self._lease_until:
            return "pending"
        return "unknown" if self.unknown_history else "complete"

    def _end_job(self, job: Job, outcome: EventId | Failure) -> bool:
        if self.running.pop(job.order, None) is None:
            return False
        del self._started_at[job.order]
        self._unreported.append(outcome)
        if job.key is not None:
            if queue := self._key_queues[job.key]:
                heapq.heappush(self._free, queue.popleft())
            else:
                del self._key_queues[job.key]
        if self._paused:
            self._resume()
        return True

    def _is_full(self) -> bool:
        return len(self.running) - len(self.parked) + len(self.finishing) >= self._join.at_once

    def _resume(self) -> None:
        if self._paused and not self._is_full():
            self._paused = False
            self._release_prefetched()

    def _prefetch_deadline(self) -> float:
        """Return the time at which the consumer group member must give its unstarted, prefetched events back to the
        hub.

        The time is infinite if the member has free slots for all of them, since the hub would only send as many again.
        """
        finishing = 0 if self._join.in_order else len(self.finishing)  # no other member may take over
        ahead = len(self._arrived_at) + len(self.running) - len(self.parked) + finishing > self._join.at_once
        if self.choose is not None:  # a free slot may not suit them
            ahead = bool(self._arrived_at)
        return next(iter(self._arrived_at.values())) + MAX_PREFETCH_AGE if ahead else math.inf

    def _release_prefetched(self) -> None:
        self._free = []
        self._arrived_at = OrderedDict()
        self._parts = []
        self._part_size = 0
        self._key_queues = {job.key: deque() for job in self.running.values() if job.key is not None}
        self._released_at_ref = self.request_report()
