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
    MAX_AFTER,
    MAX_AHEAD,
    MAX_AT_ONCE,
    MAX_WHY,
    Failure,
    Id,
    Join,
    Report,
    Standing,
    Work,
    key_of,
    revived,
)
from broker.protocol.wire import CloseCode

__all__ = ["Job", "Member"]

MOMENT: Final = 0.05
"""Seconds of work that it takes ahead."""
STALE: Final = 1.0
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
    id: Id
    key: str | None
    tries: int
    again: bool
    event: Message


class Member:
    """See the module. After whatever happened, and at `next_due`, send what `report` gives."""

    def __init__(self, join: Join) -> None:
        self._join = join
        self.standing: Standing | None = None
        """The hub's last word; None until one has taken it in."""
        self.connected = False
        self.unsure = False
        """A hub did not know what an earlier one had stored."""
        self.running: dict[int, Job] = {}
        self.finishing: dict[int, Job] = {}
        """Jobs that have an outcome, but whose handler has not returned."""
        self._paused = False
        """The hub counts the slots in ``finishing`` as free, so it was told to send nothing until one is."""
        self._batch_due, self._batch_from = math.inf, -math.inf
        """When the batched acknowledgements are due, and from when on batching is allowed."""
        self._ref = self._since = self._order = 0
        self._free: list[Job] = []
        self._lines: dict[str, deque[Job]] = {}
        """By the key of a job that is running or free, those behind it."""
        self._came: dict[int, float] = {}
        """When each job came that has not begun."""
        self._parts: list[str] = []
        self._part_size = 0
        self._fresh: list[Id | Failure] = []
        self._unstored: deque[tuple[int, Id | Failure]] = deque()
        self._sent: deque[tuple[int, float]] = deque(maxlen=MAX_UNANSWERED)
        self._handled: deque[float] = deque(maxlen=MAX_AHEAD)
        self._due = self._lease = -math.inf
        self.drains = self._leaves = False
        self._dealt = False
        """Since the hub's last word, which is out of date by that."""

    # The hub.

    def join(self) -> Join:
        """There is a hub, or it has asked for this."""
        self.connected, self._lease = True, -math.inf
        self._fresh[:0] = [outcome for _, outcome in self._unstored]
        self._unstored.clear()
        self._sent.clear()
        self._give_back()
        last = self.standing or Standing("")
        return replace(self._join, store=last.store, commit=last.commit)

    def disconnected(self) -> None:
        self.connected, self._lease = False, -math.inf
        self._give_back()

    def work(self, work: Work, most: int, now: float) -> None:
        """``most``: bytes of an event. FrameError if the hub keeps to no bound, or sends what is no event."""
        self._dealt = True
        if work.heard < self._since:
            return
        self._part_size += len(work.part)
        if self._part_size > most or len(self._came) + len(work.events) > 2 * (MAX_AT_ONCE + MAX_AHEAD):
            raise FrameError("topic.work: more than the member has asked for", close_code=CloseCode.LIMIT)
        if work.part:
            self._parts.append(work.part)
        for id, tries, again, text in work.events:
            whole, self._parts, self._part_size = "".join([*self._parts, text]), [], 0
            event = revived(self._join.name, decode(whole.encode()))
            key = "" if self._join.in_order else key_of(event.meta)
            self._order += 1
            self._came[self._order] = now
            job = Job(self._order, id, key, tries, again or event.type != id[0], event)
            if key in self._lines:
                self._lines[key].append(job)
                continue
            heapq.heappush(self._free, job)
            if key is not None:
                self._lines[key] = deque()

    def answered(self, standing: Standing) -> None:
        previous = self.standing or standing
        if (standing.accepted or 0) > (previous.accepted or 0):  # an operator has accepted the loss
            self.unsure = standing.unsure
        else:
            self.unsure |= standing.unsure or previous.store != standing.store
        self.standing, self._dealt = standing, False
        while self._unstored and self._unstored[0][0] <= standing.ref:
            self._unstored.popleft()
        while self._sent and self._sent[0][0] <= standing.ref:
            sent = self._sent.popleft()[1]
            self._lease = sent + standing.silence
            if not self._sent:
                self._due = min(self._due, sent + standing.silence / 3)

    def report(self, now: float) -> Report | None:
        if (due := self.next_due()) is None or due > now:
            return None
        if self._stale() <= now:
            self._paused = bool(self.finishing) and self._full() and not self._join.in_order
            self._give_back()
        if now > self._batch_due + LATE_BATCH:
            self._batch_from = now + BATCHING_PAUSE
        self._batch_due = math.inf
        self._ref += 1
        self._sent.append((self._ref, now))
        self._due = now + (self.standing or Standing("")).silence / 3
        while self._handled and self._handled[0] < now - MOMENT:
            self._handled.popleft()
        fresh, self._fresh = self._fresh, []
        self._unstored.extend((self._ref, outcome) for outcome in fresh)
        only = self._since == self._ref
        return Report(
            self._join.member,
            self._ref,
            done=[outcome for outcome in fresh if not isinstance(outcome, Failure)],
            failed=[outcome for outcome in fresh if isinstance(outcome, Failure)],
            holds=[(job.id, job.key) for job in self.running.values()] if only else [],
            only=only,
            # One alone may have taken any time.
            ahead=max(len(self._handled) - 1, 0),
            drains=self.drains or self._paused,
            leaves=self._leaves,
        )

    def next_due(self) -> float | None:
        return min(self._due, self._batch_due, self._stale()) if self.connected else None

    # The program.

    def begin(self, now: float) -> Job | None:
        if not self._free or self._full():
            return None
        if now >= self._lease or len(self._unstored) >= MAX_UNSTORED:
            return None
        job = heapq.heappop(self._free)
        del self._came[job.order]
        self.running[job.order] = job
        return job

    def done(self, job: Job, now: float) -> None:
        """The first word about a job counts."""
        if not self._end(job, job.id):
            return
        quick = bool(self._handled) and now - self._handled[-1] < MAX_ACK_DELAY
        self._handled.append(now)
        if quick and now >= self._batch_from and len(self._came) > len(self._fresh):  # enough is left to work on
            self._batch_due = min(self._batch_due, now + MAX_ACK_DELAY)
        else:
            self.ask()

    def failed(self, job: Job, why: str, after: float | None = None) -> None:
        why = why[:MAX_WHY].encode(errors="replace").decode()
        if self._end(job, Failure(job.id, job.tries, why, after and min(after, MAX_AFTER))):
            self.ask()
            if job.key is not None:
                self._give_back()

    def retain_slot(self, job: Job) -> None:
        """Keep a job's slot occupied after its outcome, until `release_slot`. Call it just before the outcome."""
        if job.order in self.running:
            self.finishing[job.order] = job

    def release_slot(self, job: Job) -> None:
        if self.finishing.pop(job.order, None) is not None:
            self._resume()

    def drain(self) -> None:
        """It finishes what is running, and takes no more."""
        if not self.drains:
            self.drains = True
            self._give_back()

    def leave(self) -> None:
        """What is running comes again, to another member, and has not failed."""
        if not self._leaves:
            self.drains = self._leaves = True
            self._give_back()

    @property
    def left(self) -> bool:
        """The hub has stored that."""
        return self._leaves and self.standing is not None and self.standing.ref >= self._since

    @property
    def unconfirmed(self) -> int:
        """The number of jobs that have begun and whose outcome the hub has not confirmed."""
        return len(self.running) + len(self._fresh) + len(self._unstored)

    def ask(self) -> int:
        """A report is due now. Its ``ref``: when that is answered, all so far is stored."""
        self._due = -math.inf
        return self._ref + 1

    def verdict(self, now: float) -> str:
        """Of the whole name, by the hub's last word."""
        if self.standing is not None and self.standing.lost:
            return f"lost({self.standing.lost})"
        if self.standing is None or self.standing.waiting or now >= self._lease or self.running or self._came:
            return "pending"
        return "pending" if self._dealt or self._fresh or self._unstored else "unknown" if self.unsure else "complete"

    def _end(self, job: Job, outcome: Id | Failure) -> bool:
        if self.running.pop(job.order, None) is None:
            return False
        self._fresh.append(outcome)
        if job.key is not None:
            if line := self._lines[job.key]:
                heapq.heappush(self._free, line.popleft())
            else:
                del self._lines[job.key]
        self._resume()
        return True

    def _full(self) -> bool:
        return len(self.running) + len(self.finishing) >= self._join.at_once

    def _resume(self) -> None:
        if self._paused and not self._full():
            self._paused = False
            self._give_back()

    def _stale(self) -> float:
        """What it could begin at once it keeps: the hub would deal as much again."""
        finishing = 0 if self._join.in_order else len(self.finishing)  # no other member may take over
        ahead = len(self._came) + len(self.running) + finishing > self._join.at_once
        return next(iter(self._came.values())) + STALE if ahead else math.inf

    def _give_back(self) -> None:
        self._free, self._came, self._parts, self._part_size = [], {}, [], 0
        self._lines = {job.key: deque() for job in self.running.values() if job.key is not None}
        self._since = self.ask()
