"""Extends a wait for the hub's acknowledgements while the published events advance, so that a slow link loses none.

There are two measures of progress, each with its own deadline, and the later one applies: the bytes of events that the
hub has acknowledged, and the bytes of the stream that its QUIC has. Only the second shows progress within a large
event, and only the first exists for gossip and WebSocket.

What the spoke's outboxes have sent before the wait counts too, because the published events queue behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeVar

from broker.protocol.stall import Progress
from broker.protocol.timeouts import ProgressDeadline, ProgressTimeout
from broker.spoke.link.link import Link
from broker.spoke.topics.send_buffer import SendBuffers

if TYPE_CHECKING:  # only a program that opens an outbox loads it
    from broker.protocol.topics.outbox_queue import OutboxQueue

__all__ = ["OutboxQueues", "extended_by_progress", "hard_if_cancelled", "timeout_for"]

POLL_INTERVAL: Final = 0.25
"""Seconds between checks for progress."""
STREAM_FACTOR: Final = 2
"""The stream bytes that count as progress, in multiples of the backlog. The excess allows for calls, and for events
that are sent again after a reconnect."""
ROUND_TRIPS: Final = 3
"""The round trips for which a stream may additionally stand still: enough to resend a lost packet twice."""
MAX_GRACE: Final = 15.0
"""The most seconds that are allowed for those round trips."""
SLOW_LINE_RATE: Final = 6_000
"""The bytes of events that a line of 64 kbit/s carries in a second, at the least."""

OutboxQueues = Callable[[], "list[OutboxQueue]"]
Seconds = TypeVar("Seconds", float, float | None)

_ACKED_BYTES: Final = attrgetter("acked_bytes")


def hard_if_cancelled(timeout: Seconds) -> Seconds:
    """Return ``timeout`` as a limit for the whole wait if the current task is cleaning up after a cancellation."""
    task = asyncio.current_task()
    if isinstance(timeout, ProgressTimeout) and task is not None and task.cancelling():
        return float(timeout)
    return timeout


def timeout_for(timeout: float | None) -> asyncio.Timeout:
    """Return the limit for a wait that `extended_by_progress` follows. A `ProgressTimeout` gets its deadline at the
    first poll, which saves most waits a timer."""
    return asyncio.timeout(None if isinstance(timeout, ProgressTimeout) and timeout > POLL_INTERVAL else timeout)


class _Backlog:
    """Follows the events that are unacknowledged now on their way to the hub."""

    def __init__(
        self,
        link: Link,
        boxes: SendBuffers,
        outboxes: list[OutboxQueue],
        start: float,
        seconds: float,
        *,
        closing: bool,
    ) -> None:
        self._link = link
        self._closing = closing
        self._boxes = list(boxes.unacked)
        self._acked = list(map(_ACKED_BYTES, self._boxes))
        """Each topic's acknowledged bytes at the last poll."""
        self._ends = [box.acked_bytes + box.counted_bytes for box in self._boxes]
        """Each topic's acknowledged bytes at the end of the backlog."""
        self._outboxes = outboxes
        self._outbox_acked = sum(map(_ACKED_BYTES, outboxes))
        """The outboxes' acknowledged bytes at the last poll."""
        bytes_ahead = sum(outbox.bytes_on_line for outbox in outboxes)
        self._outbox_end = self._outbox_acked + bytes_ahead
        if link.endpoint is None:  # WebSocket shows no progress within an event, and the caller cannot know of this one
            seconds += max((outbox.largest_on_line for outbox in outboxes), default=0) / SLOW_LINE_RATE
        total = boxes.unacked_bytes + bytes_ahead
        self._by_acks = ProgressDeadline(start, seconds, total)
        self._by_stream = ProgressDeadline(start, seconds, STREAM_FACTOR * total)
        self._conn, self._offset = link.conn, (self._read_stream() or Progress()).acknowledged

    def poll(self, now: float) -> float:
        """Return the deadline, given the progress until ``now``."""
        if (stream := self._read_stream()) is not None:
            before = self._offset if self._link.conn == self._conn else 0
            self._conn = self._link.conn
            self._offset = stream.acknowledged
            self._by_stream.on_delivered(now, self._offset - before, min(ROUND_TRIPS * stream.rtt, MAX_GRACE))
        earlier = self._acked
        self._acked = list(map(_ACKED_BYTES, self._boxes))
        if earlier != self._acked:
            # Acknowledgements that lag behind the stream follow a slow subscriber's pace. The hub has those events.
            all_count = not self._closing or self._link.endpoint is None
            delivered = sum(
                min(acked, end) - min(before, end)
                for box, before, acked, end in zip(self._boxes, earlier, self._acked, self._ends, strict=True)
                if acked != before and (all_count or box.by_swarm)
            )
            self._by_acks.on_delivered(now, delivered)
        outbox_acked = min(sum(map(_ACKED_BYTES, self._outboxes)), self._outbox_end)
        if outbox_acked > self._outbox_acked:
            self._by_acks.on_delivered(now, outbox_acked - self._outbox_acked)
            self._outbox_acked = outbox_acked
        return max(self._by_acks.when, self._by_stream.when)

    def _read_stream(self) -> Progress | None:
        link = self._link
        reading = None if link.endpoint is None or link.conn is None else link.endpoint.progress(link.conn)
        return None if reading is None else Progress(*reading)


@contextmanager
def extended_by_progress(
    limit: asyncio.Timeout,
    timeout: float | None,
    link: Link,
    boxes: SendBuffers,
    outboxes: OutboxQueues,
    *,
    closing: bool = False,
) -> Iterator[None]:
    """Postpone ``limit`` while the events in ``boxes`` advance, if it was set for a `ProgressTimeout`.

    A spoke that is ``closing`` gets no more time for events that the hub has, and is only slow to acknowledge.
    """
    if not isinstance(timeout, ProgressTimeout):
        yield
        return
    loop = asyncio.get_running_loop()
    start = loop.time()
    seconds = timeout if (when := limit.when()) is None else when - start
    timer: asyncio.TimerHandle

    # It is passed to itself, because a closure that names itself is a reference cycle.
    def poll(again: Callable[..., None], backlog: _Backlog | None) -> None:
        nonlocal timer
        if limit.expired():
            return
        # Most waits end before the first poll, and so never pay for a look at every topic.
        backlog = backlog or _Backlog(link, boxes, outboxes(), start, seconds, closing=closing)
        limit.reschedule(backlog.poll(loop.time()))
        timer = loop.call_later(POLL_INTERVAL, again, again, backlog)

    timer = loop.call_later(POLL_INTERVAL, poll, poll, None)
    try:
        yield
    finally:
        timer.cancel()
