"""Records the events that a consumer group's job publishes, so that its acknowledgement can wait for them.

An event belongs to the jobs in whose `contextvars` context it is published, through any spoke. That covers a handler or
the body of a loop, and the tasks and threads that it starts, but no other task of the program.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, Protocol

from broker.errors import BrokerError
from broker.protocol.topics.patterns import matches
from broker.runtime.owner_loop import Caller

__all__ = ["JobSource", "Results", "TopicResults", "current_jobs", "current_results"]

MIN_PRUNED_TOPICS: Final = 64
"""The number of a job's topics from which it forgets those that the hub has acknowledged."""


class JobSource(Protocol):
    """A member of a consumer group. It creates a job's `Results` on demand, since most jobs publish nothing."""

    def results_of(self, mark: object, /) -> Results | None:
        """Return the results of the job that ``mark`` stands for, or None if its work has ended."""


current_jobs: Final[ContextVar[Mapping[JobSource, object]]] = ContextVar("current_jobs", default=MappingProxyType({}))
"""For each member, the mark of the job that this context works on, or has worked on last."""


def current_results() -> list[Results]:
    """Return the results of the jobs on which this context works."""
    found = (source.results_of(mark) for source, mark in current_jobs.get().items())
    return [results for results in found if results is not None]


class TopicResults(Protocol):
    """A job's events on one topic, as their publisher follows them (topics/results.py)."""

    @property
    def topic(self) -> str: ...

    @property
    def is_acknowledged(self) -> bool: ...

    def add(self, seq: int, caller: Caller) -> None:
        """Record an event, and the task or thread that has published it."""

    def failure(self) -> BrokerError | None:
        """Return why the hub does not get the events, if that is known."""

    def wait(self, results: Results) -> Awaitable[None]:
        """Do what `Results.wait` does for these events."""


@dataclass(eq=False, slots=True)
class Results:
    """The events that one job has published without ``confirm``.

    Attributes:
        patterns: The topic patterns of the job's group.
        topics: The events, by send buffer.
        wait_queued: Waits until the events are published that a thread has queued for a blocked event loop.
        failure: Why one of those was not.
    """

    patterns: Sequence[str]
    topics: dict[object, TopicResults] = field(default_factory=dict)
    wait_queued: Callable[[], Awaitable[None]] | None = None
    failure: BrokerError | None = None
    _prune_at: int = MIN_PRUNED_TOPICS

    def results_of(self, _mark: object, /) -> Results:
        """Serve as the `JobSource` of queued events, which may be published after their job's work has ended."""
        return self

    def is_own(self, topic: str) -> bool:
        """Return whether the job's group reads a topic, so that room in it may depend on this job's end."""
        return any(matches(pattern, topic) for pattern in self.patterns)

    def begin_topic(self, buffer: object, events: TopicResults) -> TopicResults:
        """Record and return the job's first events in a publisher's send buffer."""
        if len(self.topics) >= self._prune_at:
            self.topics = {key: one for key, one in self.topics.items() if not one.is_acknowledged}
            self._prune_at = max(2 * len(self.topics), MIN_PRUNED_TOPICS)
        self.topics[buffer] = events
        return events

    def on_told(self, topics: Container[str]) -> None:
        """Forget the refused events of some topics. The job's own code has got the error, and decides what it means."""
        self.topics = {key: one for key, one in self.topics.items() if not (one.topic in topics and one.failure())}

    async def wait(self) -> None:
        """Wait until the hub has acknowledged the events.

        Raises:
            BrokerError: An event was refused or given up, or its spoke was closed.
        """
        if self.wait_queued is not None:
            await self.wait_queued()
        if self.failure is not None:
            raise self.failure
        for events in list(self.topics.values()):
            await events.wait(self)
