"""One member of a name in its spoke: which event may begin, and what the hub is told.

Rules:
1. At most ``at_once`` events are begun, one of a key, the oldest first. A handler that reports its outcome early
   frees the key, and occupies its slot until it returns.
2. An outcome is reported until the hub says that it is stored. Acknowledgements of quick jobs share a report.
3. It takes as many events ahead as it has handled in the last moment, so that a slow member hoards none.
4. It gives back all that it has not begun in one way, whatever the reason (an event with a key has failed, it has
   become slow, the connection is another): it tells the hub what it still holds, and ignores what was dealt before the
   hub heard that.
5. It begins nothing while the hub may have taken it for lost.

Not here: tasks, timers and the connection.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from dataclasses import replace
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
"""Seconds of work that it takes ahead."""
MAX_PREFETCH_AGE: Final = 1.0
"""Seconds after which it gives back what it took ahead."""
MAX_ACK_DELAY: Final = 0.005
"""Seconds for which an acknowledgement may wait for others. Only jobs that end at shorter intervals are batched."""
LATE_BATCH: Final = 0.1
BATCHING_PAUSE: Final = 60.0
"""A batch that is ``LATE_BATCH`` seconds overdue shows that a handler blocks the event loop, and with it the timer.
Acknowledgements are then sent one by one for ``BATCHING_PAUSE`` seconds."""
MAX_UNSTORED: Final = 16_384
"""Outcomes that the hub has not stored; beyond it nothing begins."""
MAX_UNANSWERED: Final = 1_024
"""Reports of which it remembers when they were sent."""


class Job(NamedTuple):
    order: int
    id: EventId
    key: str | None
    failed_attempts: int
    redelivered: bool
    event: Message


class GroupMember:
    """See the module. After whatever happened, and at `next_due`, send what `report` gives."""

    def __init__(self, join: GroupJoin) -> None:
        self._join = join
        self.status: GroupStatus | None = None
        """The hub's last word; None until one has taken it in."""
        self.connected = False
        self.unknown_history = False
        """A hub did not know what an earlier one had stored."""
        self.running: dict[int, Job] = {}
        self.finishing: dict[int, Job] = {}
        """Jobs that have an outcome, but whose handler has not returned."""
        self._paused = False
        """The hub counts the slots in ``finishing`` as free, so it was told to send nothing until one is."""
        self._batch_due, self._batch_from = math.inf, -math.inf
        """When the batched acknowledgements are due, and from when on batching is allowed."""
        self._ref = self._released_at_ref = self._order = 0
        self._free: list[Job] = []
        self._key_queues: dict[str, deque[Job]] = {}
        """By the key of a job that is running or free, those behind it."""
        self._arrived_at: dict[int, float] = {}
        """When each job came that has not begun."""
        self._parts: list[str] = []
        self._part_size = 0
        self._unreported: list[EventId | Failure] = []
        self._unstored: deque[tuple[int, EventId | Failure]] = deque()
        self._sent: deque[tuple[int, float]] = deque(maxlen=MAX_UNANSWERED)
        self._ack_times: deque[float] = deque(maxlen=MAX_PREFETCH)
        self._report_due = self._lease_until = -math.inf
        self.draining = self._leaving = False
        self._status_is_stale = False
        """Since the hub's last word, which is out of date by that."""

    # The hub.

    def join(self) -> GroupJoin:
        """There is a hub, or it has asked for this."""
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

    def on_work(self, work: Work, max_event_bytes: int, now: float) -> None:
        """``most``: bytes of an event. FrameError if the hub keeps to no bound, or sends what is no event."""
        self._status_is_stale = True
        if work.heard < self._released_at_ref:
            return
        self._part_size += len(work.part)
        if self._part_size > max_event_bytes or len(self._arrived_at) + len(work.events) > 2 * (
            MAX_CONCURRENCY + MAX_PREFETCH
        ):
            raise FrameError("topic.work: more than the member has asked for", close_code=CloseCode.LIMIT)
        if work.part:
            self._parts.append(work.part)
        for id, tries, again, text in work.events:
            whole, self._parts, self._part_size = "".join([*self._parts, text]), [], 0
            event = unwrap_dead_letter(self._join.name, decode(whole.encode()))
            key = "" if self._join.in_order else key_of(event.meta)
            self._order += 1
            self._arrived_at[self._order] = now
            job = Job(self._order, id, key, tries, again or event.type != id[0], event)
            if key in self._key_queues:
                self._key_queues[key].append(job)
                continue
            heapq.heappush(self._free, job)
            if key is not None:
                self._key_queues[key] = deque()

    def on_status(self, standing: GroupStatus) -> None:
        previous = self.status or standing
        if (standing.accepted or 0) > (previous.accepted or 0):  # an operator has accepted the loss
            self.unknown_history = standing.unsure
        else:
            self.unknown_history |= standing.unsure or previous.store != standing.store
        self.status, self._status_is_stale = standing, False
        while self._unstored and self._unstored[0][0] <= standing.ref:
            self._unstored.popleft()
        while self._sent and self._sent[0][0] <= standing.ref:
            sent = self._sent.popleft()[1]
            self._lease_until = sent + standing.silence
            if not self._sent:
                self._report_due = min(self._report_due, sent + standing.silence / 3)

    def take_report(self, now: float) -> MemberReport | None:
        if (due := self.next_due()) is None or due > now:
            return None
        if self._prefetch_deadline() <= now:
            self._paused = bool(self.finishing) and self._is_full() and not self._join.in_order
            self._release_prefetched()
        if now > self._batch_due + LATE_BATCH:
            self._batch_from = now + BATCHING_PAUSE
        self._batch_due = math.inf
        self._ref += 1
        self._sent.append((self._ref, now))
        self._report_due = now + (self.status or GroupStatus("")).silence / 3
        while self._ack_times and self._ack_times[0] < now - PREFETCH_WINDOW:
            self._ack_times.popleft()
        fresh, self._unreported = self._unreported, []
        self._unstored.extend((self._ref, outcome) for outcome in fresh)
        only = self._released_at_ref == self._ref
        return MemberReport(
            self._join.member,
            self._ref,
            done=[outcome for outcome in fresh if not isinstance(outcome, Failure)],
            failed=[outcome for outcome in fresh if isinstance(outcome, Failure)],
            holds=[(job.id, job.key) for job in self.running.values()] if only else [],
            only=only,
            # One alone may have taken any time.
            ahead=max(len(self._ack_times) - 1, 0),
            drains=self.draining or self._paused,
            leaves=self._leaving,
        )

    def next_due(self) -> float | None:
        return min(self._report_due, self._batch_due, self._prefetch_deadline()) if self.connected else None

    # The program.

    def start_next(self, now: float) -> Job | None:
        if not self._free or self._is_full():
            return None
        if now >= self._lease_until or len(self._unstored) >= MAX_UNSTORED:
            return None
        job = heapq.heappop(self._free)
        del self._arrived_at[job.order]
        self.running[job.order] = job
        return job

    def ack(self, job: Job, now: float) -> None:
        """The first word about a job counts."""
        if not self._end_job(job, job.id):
            return
        quick = bool(self._ack_times) and now - self._ack_times[-1] < MAX_ACK_DELAY
        self._ack_times.append(now)
        if (
            quick and now >= self._batch_from and len(self._arrived_at) > len(self._unreported)
        ):  # enough is left to work on
            self._batch_due = min(self._batch_due, now + MAX_ACK_DELAY)
        else:
            self.request_report()

    def fail(self, job: Job, reason: str, after: float | None = None) -> None:
        reason = reason[:MAX_REASON_LENGTH].encode(errors="replace").decode()
        if self._end_job(job, Failure(job.id, job.failed_attempts, reason, after and min(after, MAX_DELAY))):
            self.request_report()
            if job.key is not None:
                self._release_prefetched()

    def retain_slot(self, job: Job) -> None:
        """Keep a job's slot occupied after its outcome, until `release_slot`. Call it just before the outcome."""
        if job.order in self.running:
            self.finishing[job.order] = job

    def release_slot(self, job: Job) -> None:
        if self.finishing.pop(job.order, None) is not None:
            self._resume()

    def drain(self) -> None:
        """It finishes what is running, and takes no more."""
        if not self.draining:
            self.draining = True
            self._release_prefetched()

    def leave(self) -> None:
        """What is running comes again, to another member, and has not failed."""
        if not self._leaving:
            self.draining = self._leaving = True
            self._release_prefetched()

    @property
    def has_left(self) -> bool:
        """The hub has stored that."""
        return self._leaving and self.status is not None and self.status.ref >= self._released_at_ref

    @property
    def unconfirmed(self) -> int:
        """The number of jobs that have begun and whose outcome the hub has not confirmed."""
        return len(self.running) + len(self._unreported) + len(self._unstored)

    def request_report(self) -> int:
        """A report is due now. Its ``ref``: when that is answered, all so far is stored."""
        self._report_due = -math.inf
        return self._ref + 1

    def verdict(self, now: float) -> str:
        """Of the whole name, by the hub's last word."""
        if self.status is not None and self.status.lost:
            return f"lost({self.status.lost})"
        if self.status is None or self.status.waiting or now >= self._lease_until or self.running or self._arrived_at:
            return "pending"
        return (
            "pending"
            if self._status_is_stale or self._unreported or self._unstored
            else "unknown"
            if self.unknown_history
            else "complete"
        )

    def _end_job(self, job: Job, outcome: EventId | Failure) -> bool:
        if self.running.pop(job.order, None) is None:
            return False
        self._unreported.append(outcome)
        if job.key is not None:
            if line := self._key_queues[job.key]:
                heapq.heappush(self._free, line.popleft())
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
        """What it could begin at once it keeps: the hub would deal as much again."""
        finishing = 0 if self._join.in_order else len(self.finishing)  # no other member may take over
        ahead = len(self._arrived_at) + len(self.running) + finishing > self._join.at_once
        return next(iter(self._arrived_at.values())) + MAX_PREFETCH_AGE if ahead else math.inf

    def _release_prefetched(self) -> None:
        self._free, self._arrived_at, self._parts, self._part_size = [], {}, [], 0
        self._key_queues = {job.key: deque() for job in self.running.values() if job.key is not None}
        self._released_at_ref = self.request_report()
