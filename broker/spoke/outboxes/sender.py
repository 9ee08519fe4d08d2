"""Moves one outbox's events from its file to the hub, as protocol/topics/outbox_queue.py decides."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from copy import copy
from functools import partial
from typing import Final, NamedTuple, TypeVar

from broker.errors import BrokerError, CallTimeout, Closed, OutboxError
from broker.protocol.text import format_count
from broker.protocol.timeouts import CONNECT_TIMEOUT, ProgressTimeout
from broker.protocol.topics.outbox_queue import OutboxQueue, RefusedEvents
from broker.spoke.link.link import LEAVE_TIMEOUT
from broker.spoke.outboxes.file import OutboxFile
from broker.spoke.plain_hub import unsupported
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.publisher import FLUSH_FRAME

__all__ = ["OutboxSender"]

log = logging.getLogger("broker.spoke")

T = TypeVar("T")

DELETE_DELAY: Final = 300.0
"""Idle seconds after which the last acknowledged events are deleted by a commit of their own."""
FAILURE_PAUSE: Final = 5.0
"""Seconds between attempts to use a file that has failed."""
REWIND_POLL: Final = 0.05
"""Seconds between checks whether the spoke's publisher has answered a ``topic.rewind``."""
SLOW_CAUSES: Final = "the link is slow, or the hub makes publishers wait, as for its rate limit"


class Progress(NamedTuple):
    """A snapshot for other threads: all events before ``oldest_open`` are acknowledged or ``refused``."""

    oldest_open: int
    refused: Mapping[str, RefusedEvents]
    failure: BrokerError | None = None
    wait_notice: str | None = None
    """The hub's reason for making one of the outbox's topics wait, while one does."""


class OutboxSender:
    """Sends an outbox's events from a task on its spoke's event loop."""

    def __init__(self, file: OutboxFile, runtime: SpokeRuntime, *, closes_with_spoke: bool) -> None:
        self.file = file
        self.runtime = runtime
        self.closes_with_spoke = closes_with_spoke
        self.queue = OutboxQueue(0 if runtime.link.options.metered else file.used_bytes)
        self.progress = Progress(0, {})
        self._task: asyncio.Task[None] | None = None
        self._thread = ThreadPoolExecutor(1, "broker-outbox")
        """Does the work on the file. The program's own jobs may occupy all threads of the loop's default executor."""
        self._changed = asyncio.Event()
        self._flushes: set[Callable[[], object]] = set()
        """The functions that wake the waiting `flush` calls."""
        self._acknowledged: list[int] = []
        """The positions on their way from the queue to the file, which outlast a cancelled task."""
        self._is_hub_hurried = True
        self._logged_failure = ""
        self._delete_at: float | None = None

    # On the spoke's event loop.

    def start(self) -> None:
        """Begin or continue to send, because the spoke is connected."""
        if self._task is None:
            self._changed = asyncio.Event()
            self._task = asyncio.create_task(self._run(), name="broker-outbox", context=Context())
        self.wake()

    def wake(self) -> None:
        self._changed.set()

    def stop(self) -> None:
        """Stop sending, and tell the file what the hub has said."""
        if self._task is not None:
            with suppress(RuntimeError):  # its loop is closed
                self._task.cancel()
            self._task = None
        self.queue.reset()
        self._collect_acknowledged()
        try:
            self.file.acknowledge(self._acknowledged)
            while self.queue.broken_epochs:
                self.file.renumber(self.queue.broken_epochs[0])
                del self.queue.broken_epochs[0]
        except OutboxError as error:
            log.error("%s", error)
        self._report(Progress(0, {}))

    def on_released(self) -> None:
        """End the thread and the flushes, because the file is closed."""
        self._thread.shutdown(wait=False)
        self.wake_flushes()

    def discard_refused(self, topic: str) -> int:
        """Delete a topic's refused events. This blocks the loop, so that the refusal cannot end meanwhile."""
        if (refused := self.queue.refused.get(topic)) is None:
            return 0
        count = self.file.discard(topic, refused)
        log.warning("%s: discarded %s from the outbox %s", topic, format_count(count, "event"), self.file.path)
        self.queue.lift_refusal(topic)
        self._report(Progress(0, dict(self.queue.refused)))
        self.wake()
        return count

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            try:
                await self._step()
            except OutboxError as error:
                await self._pause(copy(error))
            except Exception as error:
                await self._pause(OutboxError(f"cannot send from the outbox {self.file.path}: {error!r}"))

    async def _pause(self, failure: OutboxError) -> None:
        """Wait before the next attempt, and fail the flushes meanwhile."""
        if str(failure) != self._logged_failure:
            self._logged_failure = str(failure)
            log.error("%s", failure)
        self._report(self.progress._replace(failure=failure))
        await asyncio.sleep(FAILURE_PAUSE)

    async def _step(self) -> None:
        """Send what is ready. Then do the most urgent work on the file, or wait if there is none."""
        queue = self.queue
        is_connected = self.runtime.link.up
        if is_connected:
            self._send()
        if queue.acknowledged:
            self._collect_acknowledged()
            await self._in_thread(partial(self.file.acknowledge, self._acknowledged))
            return
        if queue.broken_epochs:
            await self._in_thread(partial(self.file.renumber, queue.broken_epochs[0]))
            del queue.broken_epochs[0]
            return
        self._report(Progress(queue.oldest_open(), dict(queue.refused), wait_notice=queue.wait_notice))
        if is_connected and queue.cursor < self.file.end and queue.wants_events:
            rewinds = queue.rewinds
            events, cursor = await self._in_thread(partial(self.file.read, queue.cursor, set(queue.refused)))
            if queue.rewinds == rewinds:
                queue.on_read(events, cursor)
        else:
            await self._wait()

    def _send(self) -> None:
        """Send the frames that the queue has ready, and ask for a prompt acknowledgement if somebody waits for one."""
        link = self.runtime.link
        queue = self.queue
        if link.node_id != self.file.author:
            raise OutboxError(f"the spoke's key has changed since the outbox {self.file.path} was opened; set it first")
        if link.hub_is_plain:
            raise OutboxError(f"the events stay in {self.file.path}: {unsupported('outboxes')}")
        queue.advance(link.clock.monotonic(), link.max_frame_bytes, others_wait=self.runtime.publisher.is_congested)
        if self.runtime.publisher.is_rewinding:  # the hub would discard the events
            return
        if queue.frames and link.send_topics(queue.frames):
            queue.frames = []
            self._is_hub_hurried = False
        is_waiting = queue.is_blocked or bool(self._flushes)
        # One request covers all frames so far, so it is repeated only after new ones.
        if is_waiting and not self._is_hub_hurried:
            self._is_hub_hurried = link.send_topics([FLUSH_FRAME])

    async def _wait(self) -> None:
        now = self.runtime.link.clock.monotonic()
        if self._delete_at is not None and now >= self._delete_at:
            self._delete_at = None
            await self._in_thread(partial(self.file.acknowledge, [], delete_now=True))
        waits = [due - now for due in (self.queue.deadline, self._delete_at) if due is not None]
        if self.runtime.publisher.is_rewinding:
            waits.append(REWIND_POLL)
        with suppress(TimeoutError):
            async with asyncio.timeout(min(waits, default=None)):
                await self._changed.wait()

    async def _in_thread(self, work: Callable[[], T]) -> T:
        try:
            result = asyncio.get_running_loop().run_in_executor(self._thread, work)
        except RuntimeError:  # the main thread has ended, and executors with it
            await asyncio.sleep(0)
            return work()
        return await result

    def _collect_acknowledged(self) -> None:
        self._acknowledged.extend(self.queue.acknowledged)
        self.queue.acknowledged.clear()
        self._delete_at = self.runtime.link.clock.monotonic() + DELETE_DELAY

    def _report(self, progress: Progress) -> None:
        for topic in progress.refused.keys() - self.progress.refused.keys():
            log.warning("%s", self._explain(progress.refused[topic]))
        self.progress = progress
        self.wake_flushes()

    # In any thread.

    def wake_flushes(self) -> None:
        for wake in self._flushes.copy():
            with suppress(RuntimeError):  # its loop is closed
                wake()

    def notify(self) -> None:
        """Have the task look for new work. This does not wait for the spoke's event loop."""
        if self.runtime.link.up:
            with suppress(Closed):
                self.runtime.owner.schedule(self.wake)

    async def flush(self, timeout: float | None) -> None:
        """Wait for the events that are in the file now. See `Outbox.flush`."""
        self.file.check_open()
        end = self.file.end
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        wake = partial(loop.call_soon_threadsafe, changed.set)
        self._flushes.add(wake)
        self.notify()
        if self.file.events and not self.runtime.link.up:
            with suppress(Closed):
                self.runtime.owner.schedule(partial(self.runtime.link.hurry, CONNECT_TIMEOUT))
        try:
            async with asyncio.timeout(timeout) as limit:
                reached = self.progress.oldest_open
                while not self._is_flushed(end):
                    await changed.wait()
                    changed.clear()
                    if isinstance(timeout, ProgressTimeout) and self.progress.oldest_open > reached:
                        reached = self.progress.oldest_open
                        limit.reschedule(loop.time() + timeout)
        except TimeoutError:
            cause = self.runtime.not_ready() or self.progress.wait_notice or SLOW_CAUSES
            raise CallTimeout(
                f"the hub has not acknowledged {format_count(self.file.events, 'event')} within {timeout} s: {cause}\n"
                f"the outbox {self.file.path} keeps them, and goes on sending",
                details={"unacknowledged": self.file.events},
            ) from None
        finally:
            self._flushes.remove(wake)

    async def linger(self) -> None:
        """Give the last events a moment to leave, unless the hub is known to be away."""
        link = self.runtime.link
        if link.transport is not None and link.failure_summary() is None:
            with suppress(BrokerError):
                await self.flush(LEAVE_TIMEOUT)

    def _is_flushed(self, end: int) -> bool:
        """Return whether the events before a position are acknowledged. Raise if waiting will not help."""
        progress = self.progress
        if not self.file.events:
            return True
        if progress.oldest_open >= end:
            for refused in progress.refused.values():
                if refused.position < end:
                    raise self._explain(refused)
            return True
        self.file.check_open()
        if self.runtime.is_ending:
            raise Closed(f"the spoke was closed; the outbox {self.file.path} keeps its events")
        if progress.failure is not None:
            raise copy(progress.failure)
        return False

    def _explain(self, refused: RefusedEvents) -> BrokerError:
        error = copy(refused.error)
        advice = f"the topic waits in the outbox {self.file.path}; remove the cause, or call discard_refused(topic)"
        error.args = (f"{error.args[0]}\n{advice}",)
        return error
