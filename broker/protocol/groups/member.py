"""The spoke's state machine for one member of a consumer group: which event may start, and what to report to the hub.

Rules:
1. At most ``concurrency`` events run at a time, one for each key, the oldest first. A handler that reports its outcome
   early frees the key, and occupies its slot until it returns.
2. An outcome is reported until the hub confirms that it is stored. Acknowledgements of quick jobs share a report.
3. The member prefetches as many events as it has acknowledged in the last `PREFETCH_WINDOW`, so a slow one hoards none.
4. It releases prefetched events in one way, whatever the reason (an event with a key has failed, it has become slow, it
   has reconnected, its hub is silent): it reports what it still holds, and ignores what was dispatched before the hub
   received that.
5. It starts nothing while the hub may have removed it.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from typing import Final, NamedTuple

from broker.errors import FrameError
from broker.protocol.codec import Message, decode
from broker.protocol.groups.messages import (
    MAX_CONCURRENCY,
    MAX_DELAY,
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
from broker.protocol.wire import CloseCode

__all__ = ["GroupMember", "Job"]

PREFETCH_WINDOW: Final = 0.05
"""Seconds of work that a consumer group member prefetches, at its recent processing rate."""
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


class GroupMember:
    """The state machine of one consumer group member in a spoke.

    After every change, and at `next_due`, send the hub what `take_report` returns.
    """

    def __init__(self, join: GroupJoin) -> None:
        self._join = join
        self.status: GroupStatus | None = None
        """The consumer group's latest status from the hub; None until a hub has accepted this member."""
        self.connected = False
        self.unknown_history = False
        """Whether the hub cannot tell if the consumer group has missed events, for example because its
        store was lost."""
        self.running: dict[int, Job] = {}
        self.max_running = join.at_once
        """The most jobs that may run at a time. A program that wants only a few more events lowers it."""
        self.choose: Callable[[Iterable[Job], Iterable[Job]], Job | None] | None = None
        """Picks the job to start, if any, given the waiting jobs (oldest first) and those that occupy a slot. A member
        whose slots are not all alike sets this. Jobs that are passed over count as prefetched."""
        self.finishing: dict[int, Job] = {}
        """The jobs whose event is already acknowledged or failed, but whose handler has not returned and still occupies
        a concurrency slot."""
        self._paused = False
        """Whether this consumer group member has told the hub to send no events until a concurrency slot is free.

        A handler can keep running after it has acknowledged its event, and the hub would otherwise count its slot as
        free.
        """
        self._batch_due, self._batch_from = math.inf, -math.inf
        """When the member must send its batched acknowledgements to the hub, and from when it may batch them."""
        self._ref = self._released_at_ref = self._order = 0
        self._free: list[Job] = []
        self._key_queues: dict[str, deque[Job]] = {}
        """The jobs that wait behind a running or startable job, by the ordering key that they share with it."""
        self._arrived_at: dict[int, float] = {}
        """The arrival time of each prefetched job that has not started, by `Job.order`."""
        self._parts: list[str] = []
        self._part_size = 0
        self._unreported: list[EventId | Failure] = []
        self._unstored: deque[tuple[int, EventId | Failure]] = deque()
        self._sent: deque[tuple[int, float]] = deque(maxlen=MAX_UNANSWERED)
        self._ack_times: deque[float] = deque(maxlen=MAX_PREFETCH)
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
        self.connected, self._lease_until = True, -math.inf
        self._unreported[:0] = [outcome for _, outcome in self._unstored]
        self._unstored.clear()
        self._sent.clear()
        self._release_prefetched()
        last = self.status or GroupStatus("")
        return replace(self._join, store=last.store, commit=last.commit)

    def on_disconnected(self) -> None:
        self.connected, self._lease_until = False, -math.inf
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
        self._part_size += len(work.part)
        waiting = len(self._arrived_at) + len(work.events)
        if self._part_size > max_event_bytes or waiting > 2 * (MAX_CONCURRENCY + MAX_PREFETCH):
            raise FrameError("topic.work: the hub sent more than the member asked for", close_code=CloseCode.LIMIT)
        if work.part:
            self._parts.append(work.part)
        for id, failed_attempts, redelivered, text in work.events:
            whole, self._parts, self._part_size = "".join([*self._parts, text]), [], 0
            event = unwrap_dead_letter(self._join.name, decode(whole.encode()))
            key = "" if self._join.in_order else key_of(event.meta)
            self._order += 1
            self._arrived_at[self._order] = now
            job = Job(self._order, id, key, failed_attempts, redelivered or event.type != id[0], event)
            if key in self._key_queues:
                self._key_queues[key].append(job)
                continue
            heapq.heappush(self._free, job)
            if key is not None:
                self._key_queues[key] = deque()

    def on_status(self, status: GroupStatus) -> None:
        """Apply a status message from the hub, which confirms that this consumer group member's reports are stored.

        A confirmation also shows that the member's session is alive, which extends the time in which it may start jobs.
        """
        previous = self.status or status
        if (status.accepted or 0) > (previous.accepted or 0):  # an operator has accepted the loss
            self.unknown_history = status.unsure
        else:
            self.unknown_history |= status.unsure or previous.store != status.store
        self.status, self._status_is_stale = status, False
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
        self._batch_due = math.inf
        """The time by which the consumer group member must send its batched acknowledgements to the hub.

        ``_batch_from`` is the earliest time at which it may batch them.
        """
        self._ref += 1
        self._sent.append((self._ref, now))
        self._report_due = now + (self.status or GroupStatus("")).silence / 3
        while self._ack_times and self._ack_times[0] < now - PREFETCH_WINDOW:
            self._ack_times.popleft()
        outcomes, self._unreported = self._unreported, []
        self._unstored.extend((self._ref, outcome) for outcome in outcomes)
        only = self._released_at_ref == self._ref
        return MemberReport(
            self._join.member,
            self._ref,
            done=[outcome for outcome in outcomes if not isinstance(outcome, Failure)],
            failed=[outcome for outcome in outcomes if isinstance(outcome, Failure)],
            holds=[(job.id, job.key) for job in self.running.values()] if only else [],
            only=only,
            # A single acknowledgement says nothing about speed: its job may have taken any time.
            ahead=max(len(self._ack_times) - 1, 0),
            drains=self.draining or self._paused,
            leaves=self._leaving,
        )

    def next_due(self) -> float | None:
        return min(self._report_due, self._batch_due, self._prefetch_deadline()) if self.connected else None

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
            if (chosen := self.choose(self._free, chain(self.running.values(), self.finishing.values()))) is None:
                return None
            self._free.remove(job := chosen)
        del self._arrived_at[job.order]
        self.running[job.order] = job
        return job

    def ack(self, job: Job, now: float) -> None:
        """Record that a job's event was processed successfully, to be reported to the hub. Only the first outcome of a
        job counts."""
        if not self._end_job(job, job.id):
            return
        quick = bool(self._ack_times) and now - self._ack_times[-1] < MAX_ACK_DELAY
        self._ack_times.append(now)
        # Batch only while enough prefetched events are left to work on.
        if quick and now >= self._batch_from and len(self._arrived_at) > len(self._unreported):
            self._batch_due = min(self._batch_due, now + MAX_ACK_DELAY)
        else:
            self.request_report()

    def fail(self, job: Job, reason: str, after: float | None = None) -> None:
        """Record that a job's event has failed, so that the hub retries it ``after`` seconds later or by its own
        backoff."""
        reason = reason[:MAX_REASON_LENGTH].encode(errors="replace").decode()
        if self._end_job(job, Failure(job.id, job.failed_attempts, reason, after and min(after, MAX_DELAY))):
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
        if self.status is None or self.status.waiting or now >= self._lease_until or self.running or self._arrived_at:
            return "pending"
        if self._status_is_stale or self._unreported or self._unstored:
            return "pending"
        return "unknown" if self.unknown_history else "complete"

    def _end_job(self, job: Job, outcome: EventId | Failure) -> bool:
        if self.running.pop(job.order, None) is None:
            return False
        self._unreported.append(outcome)
        if job.key is not None:
            if queue := self._key_queues[job.key]:
                heapq.heappush(self._free, queue.popleft())
            else:
                del self._key_queues[job.key]
        self._resume()
        return True

    def _is_full(self) -> bool:
        return len(self.running) + len(self.finishing) >= self._join.at_once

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
        ahead = len(self._arrived_at) + len(self.running) + finishing > self._join.at_once
        if self.choose is not None:  # a free slot may not suit them
            ahead = bool(self._arrived_at)
        return next(iter(self._arrived_at.values())) + MAX_PREFETCH_AGE if ahead else math.inf

    def _release_prefetched(self) -> None:
        self._free, self._arrived_at, self._parts, self._part_size = [], {}, [], 0
        self._key_queues = {job.key: deque() for job in self.running.values() if job.key is not None}
        self._released_at_ref = self.request_report()
