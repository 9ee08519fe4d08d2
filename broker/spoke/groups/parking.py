"""Holds back the acknowledgements of finished jobs until the hub has the events that they have published."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from broker.errors import BrokerError
from broker.protocol.groups.member import GroupMember, Job
from broker.spoke.handlers.results import Results

__all__ = ["Parking"]


class Parking:
    """The results of one member's jobs, and the tasks that wait for them.

    Args:
        patterns: The topic patterns of the member's group.
        on_changed: Called after the member's state has changed.
        report_failure: Logs that a job fails for lack of its result, and returns the reason for the hub.
    """

    def __init__(
        self,
        member: GroupMember,
        patterns: Sequence[str],
        on_changed: Callable[[], None],
        report_failure: Callable[[Job, BrokerError], str],
    ) -> None:
        self._member = member
        self._patterns = patterns
        self._on_changed = on_changed
        self._report_failure = report_failure
        self.results: dict[int, Results] = {}
        """The results of the unfinished jobs that have published, by `Job.order`."""
        self.tasks: dict[int, asyncio.Task[BrokerError | int]] = {}
        """By `Job.order`, the wait of each parked job. It returns its report's ref, or why the job has failed."""

    def results_of(self, job: Job) -> Results | None:
        """Return the record to which a job's events are added, or None if its work has ended."""
        if job.order not in self._member.running or job.order in self._member.parked:
            return None
        if job.order not in self.results:
            self.results[job.order] = Results(self._patterns)
        return self.results[job.order]

    def park(self, job: Job, now: float, *, has_failed: bool) -> bool:
        """Let a finished job wait for the hub to acknowledge its results, and return whether it does."""
        if job.order in self._member.parked:  # only the first outcome counts
            return True
        results = self.results.get(job.order)
        if results is None or has_failed or not (results.topics or results.wait_queued):
            self.results.pop(job.order, None)
            return False
        self._member.ack(job, now, parks=True)
        self.tasks[job.order] = asyncio.create_task(self._wait(job, results), name="broker-group-results")
        self._on_changed()
        return True

    async def _wait(self, job: Job, results: Results) -> BrokerError | int:
        failure = None
        try:
            await results.wait()
        except BrokerError as error:
            failure = error
        finally:
            del self.tasks[job.order]
            self._on_changed()
        self.results.pop(job.order, None)
        self._member.unpark(job, None if failure is None else self._report_failure(job, failure))
        ref = self._member.request_report()
        self._on_changed()
        return ref if failure is None else failure

    def close(self) -> None:
        """Stop waiting. The parked jobs are redelivered."""
        for task in self.tasks.values():
            with suppress(RuntimeError):  # its loop is closed
                task.cancel()
        self.results.clear()
