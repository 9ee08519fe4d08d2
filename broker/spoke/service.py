"""The lifecycle of a service, which `Spoke.run`, `Spoke.running` and ``broker serve`` share.

The order is: HTTP port, lifespan, connection, and then drain, flush, close, end of the lifespan, end of the HTTP port.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from broker.errors import Closed, ConnectError
from broker.runtime.graceful import HeldSignals, signals_cancel_first
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.spoke.ending import Leave
from broker.spoke.groups.presence import is_crash
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.listeners import START_WAIT

__all__ = ["DRAIN_TIMEOUT", "Service"]

log = logging.getLogger("broker.spoke")

DRAIN_TIMEOUT: Final = 10.0
"""Default seconds for which a service that is stopping waits for its handlers."""
ABORT_TIMEOUT: Final = 1.0
"""Seconds that a service whose drain was interrupted has for cancelling its handlers and taking leave of the hub."""
POLL_INTERVAL: Final = 0.005
"""Seconds between checks whether the hub has answered the subscriptions of all handlers."""

Report = Callable[[int, str], None]
"""Receives the log level and the text of the line that says what the shutdown has dropped."""


class Service:
    """One run of a spoke with its lifespan and HTTP port.

    Args:
        runtime: The spoke's components for this run.
        lifespan: Returns the context manager of the application's resources.
        http: The HTTP server, which yields its address.
        drain_timeout: Seconds to wait for handlers at a graceful stop.
    """

    def __init__(
        self,
        runtime: SpokeRuntime,
        lifespan: Callable[[], AbstractAsyncContextManager[object]] | None,
        http: AbstractAsyncContextManager[str] | None,
        drain_timeout: float,
    ) -> None:
        self._runtime = runtime
        self._lifespan = lifespan
        self._http = http
        self._drain_timeout = drain_timeout
        self._drains = True
        self._stays_for: HeldSignals | None = None
        """The signal whose effect on the program the spoke awaits, still connected, after its drain."""
        self.was_interrupted = False
        """Whether the drain was cut short, as by a second signal."""
        self.http_address: str | None = None

    async def run(self, start: Callable[[], Awaitable[None]], insist: bool, report: Report = log.log) -> None:
        """Await ``start()`` after the lifespan's start-up, and serve until a signal, a close or a cancellation.

        Only a signal drains: a program that cancels this expects it to end promptly. After a signal, a spoke in a
        background task stays connected for the program's clean-up, unless it has a lifespan (docs/decisions/0027).
        """
        async with signals_cancel_first() as signals, self.running(report):
            self._drains = False
            try:
                await start()
                await self._runtime.link.wait_closed(insist)
            except asyncio.CancelledError:
                if not signals.withdraw():
                    raise
                self._drains = True
                if self._lifespan is None and not signals.in_main_task:
                    self._stays_for = signals

    @asynccontextmanager
    async def running(self, report: Report = log.log, leave_timeout: float | None = None) -> AsyncIterator[None]:
        """Set up the HTTP port and the lifespan for a block that starts the spoke, and shut everything down after.

        Without ``leave_timeout``, the published events get the rest of the drain's time, and are only reported.
        """
        runtime = self._runtime
        async with AsyncExitStack() as stack:
            try:
                await self._set_up(stack)
            except BaseException:
                await self._close(Leave(0))
                raise
            failure: BaseException | None = None
            try:
                yield
            except BaseException as error:
                failure = error
                runtime.presence.crashed |= not runtime.closing and is_crash(error)
                raise
            finally:
                await self._stop(report, failure, leave_timeout)

    async def wait_subscribed(self) -> None:
        """Wait until the spoke is connected, and its handlers are subscribed and have had their initial values.

        This gives up silently after `START_WAIT` seconds, or as soon as it is clear that no hub will answer by then.
        """
        runtime = self._runtime
        if runtime.ticket_wait.error is not None:
            return
        with suppress(TimeoutError, ConnectError, Closed):
            async with asyncio.timeout(START_WAIT):
                await runtime.link.wait_up(START_WAIT)
                while runtime.is_subscribing:  # noqa: ASYNC110 - only at the start
                    await asyncio.sleep(POLL_INTERVAL)

    async def _set_up(self, stack: AsyncExitStack) -> None:
        runtime = self._runtime
        if not runtime.closed.is_set():
            runtime.owner.claim()  # the lifespan may start threads that use the spoke
        if self._http is not None:
            self.http_address = await stack.enter_async_context(self._http)
            log.info("serving metrics at http://%s/metrics", self.http_address)
        if self._lifespan is not None and not runtime.has_lifespan:
            runtime.has_lifespan = True
            resources = self._lifespan()
            if not hasattr(resources, "__aenter__"):
                raise TypeError(
                    f"lifespan must return an async context manager, not {type(resources).__name__}; "
                    "decorate it with @contextlib.asynccontextmanager"
                )
            await resources.__aenter__()
            # Without the exception, so that the code after the lifespan's yield runs even if it is in no finally block.
            stack.push_async_callback(resources.__aexit__, None, None, None)

    async def _stop(self, report: Report, failure: BaseException | None, leave_timeout: float | None) -> None:
        """Drain, close, and report what was dropped."""
        runtime = self._runtime
        now = asyncio.get_running_loop().time
        deadline = now() + (self._drain_timeout if self._drains else 0)
        unfinished: int | None = None
        try:
            if self._drains and not runtime.is_ending:
                unfinished = await self._drain()
            if self._stays_for is not None and not runtime.is_ending:
                await runtime.prepare_to_close(max(deadline - now(), 0))
        except BaseException:
            self.was_interrupted = True
            unfinished = unfinished or runtime.count_running() or None
            report(logging.WARNING, "the drain was interrupted; running handlers are cancelled")
            with suppress(TimeoutError):
                async with asyncio.timeout(ABORT_TIMEOUT):
                    await self._close(Leave(0))
            raise
        else:
            try:
                if self._stays_for is not None:
                    self._stays_for.release()
                    await runtime.link.wait_closed(insist=True)
            finally:
                if runtime.offers_again:  # the close cancels an unknown number of calls
                    unfinished = unfinished or None
                left = max(deadline - now(), LEAVE_TIMEOUT)
                await self._close(runtime.ending.plan(failure, left if leave_timeout is None else leave_timeout, left))
        finally:
            handlers = [f"{unfinished} running call(s) or job(s), or queued event(s)"] if unfinished else []
            if dropped := [*handlers, *runtime.unconfirmed(), *runtime.undelivered()]:
                report(logging.WARNING, f"dropped: {'; '.join(dropped)}")
            elif unfinished == 0:
                report(logging.INFO, "drained; nothing was dropped")

    async def _drain(self) -> int | None:
        """Return the number of unfinished calls and events, or None if a close has cancelled an unknown number."""
        count = await self._runtime.drain(self._drain_timeout)
        return None if self._runtime.is_ending else count

    async def _close(self, leave: Leave) -> None:
        if self._runtime.is_ending:
            await self._runtime.closed.wait()
        else:
            await self._runtime.close(leave)
