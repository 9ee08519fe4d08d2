"""Queues the events that another thread publishes while the spoke's event loop is blocked.

That loop may be waiting for the very thread, as in ``Thread.join()``, so the thread must not wait for the loop. Its
events are checked, copied and queued, and the loop publishes them in order at its next turn. Only the loop can number
an event, so the caller gets no sequence number.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from broker.errors import BrokerError, CallTimeout, EventTooLarge
from broker.protocol.text import format_count
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.values import dumps
from broker.runtime.owner_loop import NotStarted, OwnerLoop
from broker.spoke.component import Component
from broker.spoke.handlers.results import Results, current_jobs, current_results
from broker.spoke.link.link import LEAVE_TIMEOUT, Link
from broker.spoke.topics.publisher import Published, Publisher
from broker.spoke.topics.refusals import remember_publishing_task

__all__ = ["DeferredEvents"]

log = logging.getLogger("broker.spoke")

DEFER_AFTER: Final = 1.0
"""Seconds for which a publishing thread waits for the spoke's blocked event loop before its event is queued instead."""
MAX_DEFERRED_BYTES: Final = 64 * 1024 * 1024
"""The byte limit of the queue of events that other threads publish while the spoke's event loop is blocked. Beyond it a
thread waits for the loop, as for any other call."""
ENTRY_BYTES: Final = 512
"""The estimated memory, in bytes, that an event queued by another thread takes in addition to its payload."""

PublishFunction = Callable[[Any, float | None], Awaitable[Published]]
"""A function that publishes a payload, with a timeout, on the spoke's event loop."""


class _DeferredEvent(NamedTuple):
    topic: str
    payload: bytes
    send: PublishFunction
    jobs: list[Results]


class DeferredEvents(Component):
    """Queues the events that other threads publish while the spoke's event loop is blocked.

    `hand_over` runs in the publishing thread. Everything else runs on the spoke's loop.
    """

    def __init__(self, owner: OwnerLoop, link: Link, publisher: Publisher) -> None:
        self._owner = owner
        self._link = link
        self._publisher = publisher
        self.queue: deque[_DeferredEvent] = deque()
        """The events that other threads published while the spoke's event loop was blocked. Each stays queued until it
        is published, and an operation that must not overtake it calls `wait`."""
        self._lock = threading.Lock()
        self._bytes = 0
        self._blocked = False
        """Whether the spoke's event loop counts as blocked: it has not run since another thread queued an event."""
        self._warned = False
        self._task: asyncio.Task[None] | None = None

    async def hand_over(self, topic: str, detail: Any, send: PublishFunction, timeout: float | None) -> Published:
        """Publish an event from another thread: run ``send`` on the spoke's event loop if that responds, and otherwise
        queue the event for later."""

        in_order = partial(self.publish_in_order, send, detail, timeout)
        remember_publishing_task()
        if self._bytes >= MAX_DEFERRED_BYTES:
            return await self._owner.run_anywhere(in_order, may_wait=False)
        if not self._blocked or self._owner.ended:
            with suppress(NotStarted):
                return await self._owner.run_anywhere(in_order, may_wait=False, start_timeout=DEFER_AFTER)
        self._add(topic, detail, send)
        return Published("", 0)

    async def publish_in_order(self, send: PublishFunction, detail: Any, timeout: float | None) -> Published:
        """Publish an event with ``send``, after those that other threads have queued."""
        await self.wait(timeout)
        return await send(detail, timeout)

    def _add(self, topic: str, detail: Any, send: PublishFunction) -> None:
        check_topic(topic)
        if (size := len(payload := dumps(detail))) > (limit := self._link.max_frame_bytes):
            raise EventTooLarge(
                f"topic {topic!r}: an event of {size} bytes, the limit is {limit}", size=size, limit=limit
            )
        jobs = current_results()
        for results in jobs:
            results.wait_queued = partial(self._owner.run, partial(self.wait, None))
        with self._lock:
            if not self._blocked:
                self._owner.schedule(self._start)
            self.queue.append(_DeferredEvent(topic, payload, send, jobs))
            self._bytes += size + ENTRY_BYTES
            self._blocked = True
        if not self._warned:
            self._warned = True
            log.warning(
                "the spoke's event loop is blocked, so events from other threads are queued until its next turn. "
                "If that loop waits for a thread, use `await asyncio.to_thread(...)` there"
            )

    async def wait(self, timeout: float | None) -> None:
        """Wait until the events that other threads queued while the event loop was blocked are published. Raises
        CallTimeout."""
        if (task := self._start()) is not None and not (await asyncio.wait([task], timeout=timeout))[0]:
            raise CallTimeout(
                f"{format_count(len(self.queue), 'event')} from other threads still queued after {timeout} s"
            )

    async def wait_published(self, patterns: Sequence[str]) -> None:
        """Wait until the hub has acknowledged or refused the events so far on matching topics, queued ones included."""
        wanted = TopicTrie()
        for pattern in patterns:
            wanted.add(pattern)
        with self._lock:
            queued = {one.topic for one in self.queue}
        if any(map(wanted.patterns_matching, queued)):
            await self.wait(None)
        await self._publisher.wait_for_topics(wanted.patterns_matching)

    def _start(self) -> asyncio.Task[None] | None:
        with self._lock:
            self._blocked = False
        if self.queue and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._publish_all(), name="broker-deferred-events")
        return self._task if self.queue else None

    async def _publish_all(self) -> None:
        while self.queue:
            topic, payload, send, jobs = self.queue[0]
            current_jobs.set(dict.fromkeys(jobs))
            try:
                await send(orjson.Fragment(payload), None)
            except BrokerError as error:
                self._publisher.report_failure(topic, error)
                for results in jobs:
                    results.failure = error
            with self._lock:
                self.queue.popleft()
                self._bytes -= len(payload) + ENTRY_BYTES

    async def leave(self) -> None:
        with suppress(CallTimeout):
            await self.wait(LEAVE_TIMEOUT)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if self.queue:
            log.warning(
                "closing without sending %s that other threads published", format_count(len(self.queue), "event")
            )
