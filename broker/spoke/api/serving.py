"""The methods of `Spoke` that run it as a service, with its lifespan and a graceful shutdown."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Self

from broker.discovery.ticket_file import TicketFile, default_ticket
from broker.protocol.ticket import Ticket
from broker.spoke.api.statistics import Statistics
from broker.spoke.http import spoke_http
from broker.spoke.service import DRAIN_TIMEOUT, Service

__all__ = ["Serving"]


def _is_duration(value: object) -> bool:
    return isinstance(value, int | float) and value >= 0


class Serving(Statistics):
    _lifespan: Callable[[Any], AbstractAsyncContextManager[object]] | None
    _blocks: list[AbstractAsyncContextManager[None]]
    """The ``async with spoke`` blocks that are open, innermost last."""

    def run(
        self,
        ticket: str | Ticket | None = None,
        *,
        insist: bool = False,
        drain_timeout: float = DRAIN_TIMEOUT,
        http: str | None = None,
    ) -> Coroutine[Any, Any, None]:
        """Enter the lifespan, start the spoke unless it is running, and serve until it is stopped. Await the result.

        SIGTERM or Ctrl-C drains and closes the spoke, and then ends the program; a second signal skips the rest of the
        drain. If this runs in a task of its own and there is no lifespan, the drained spoke stays connected for the
        program's clean-up. A signal for which the application has a handler is left to it. Cancelling this, like
        :meth:`close`, closes the spoke without draining.

        Args:
            ticket: The hub's ticket or URL, as for :meth:`start`. None uses ``BROKER_TICKET``, unless the spoke has
                started already, or has `SpokeOptions.accept` and so waits for a hub to dial it.
            insist: Keep trying even if the hub refuses the spoke before it was ever connected.
            drain_timeout: Seconds to wait for handlers after a signal.
            http: The ``"HOST:PORT"`` on which to serve ``/metrics``, ``/healthz`` and ``/readyz``.
        Raises:
            Refused: The hub refused the spoke before it was ever connected, and ``insist`` is false.
            TicketError: There is no ticket, or it cannot be read.
            BindError: The HTTP address or the local address cannot be bound.
            ValueError: ``drain_timeout`` or ``http`` is invalid.
        """
        self._rebuild_if_closed()  # now, because a caller that creates a task may use the spoke before the task runs
        return self._run(ticket, insist, drain_timeout, http)

    async def _run(self, ticket: str | Ticket | None, insist: bool, drain_timeout: float, http: str | None) -> None:
        if self._owner.is_foreign():
            return await self._owner.run(partial(self._run, ticket, insist, drain_timeout, http))
        start = partial(self._start_when_written, self._ticket_to_dial(ticket))
        await self._service(drain_timeout, http).run(start, insist)

    @asynccontextmanager
    async def running(
        self, ticket: str | Ticket | None = None, *, drain_timeout: float = DRAIN_TIMEOUT, http: str | None = None
    ) -> AsyncIterator[None]:
        """Run the spoke for the duration of an ``async with`` block, such as the lifespan of a web application.

        This enters the lifespan, starts the spoke, and waits up to 3 s until it is :attr:`ready`. If the hub is down or
        refuses the spoke, the block begins anyway and the spoke keeps trying. However the block ends, the spoke is
        drained and closed. No signal handler is installed. ``async with spoke:`` does the same with the defaults.

        Args:
            ticket: The hub's ticket or URL, as for :meth:`run`.
            drain_timeout: Seconds to wait for handlers when the block ends.
            http: The ``"HOST:PORT"`` on which to serve ``/metrics``, ``/healthz`` and ``/readyz``.
        Raises:
            TicketError: There is no ticket, or it cannot be read.
            BindError: The HTTP address or the local address cannot be bound.
            ValueError: ``drain_timeout`` or ``http`` is invalid.
            RuntimeError: The spoke is running on another event loop or with another hub, or is being closed.
        """
        self._rebuild_if_closed()
        if self._owner.is_foreign():
            raise RuntimeError("this spoke is already running on another event loop; use it without running()")
        ticket = self._ticket_to_dial(ticket)
        service = self._service(drain_timeout, http)
        async with service.running():
            self._start_or_listen(ticket)
            await service.wait_subscribed()
            yield

    async def __aenter__(self) -> Self:
        block = Serving.running(self)  # the program may have an attribute of that name
        await block.__aenter__()
        self._blocks.append(block)
        return self

    async def __aexit__(self, *exception: Any) -> None:
        await self._blocks.pop().__aexit__(*exception)

    def _service(self, drain_timeout: float, http: str | None) -> Service:
        if not _is_duration(drain_timeout):
            raise ValueError(f"drain_timeout must be a number of seconds, at least 0; got {drain_timeout!r:.80}")
        server = None
        if http and http != "off":
            from broker.config.values import split_address

            try:
                split_address(str(http))
            except ValueError as error:
                raise ValueError(f"http: {error}") from None
            server = spoke_http(http, self, default_registry=True)
        lifespan = None if self._lifespan is None else partial(self._lifespan, self)
        return Service(self._runtime, lifespan, server, drain_timeout)

    def _ticket_to_dial(self, ticket: str | Ticket | None) -> str | Ticket | None:
        """Return the ticket or its default, or None if a spoke without a ticket needs none."""
        return None if ticket is None and (self._runtime.has_begun or self.options.accept) else default_ticket(ticket)

    async def _start_when_written(self, ticket: str | Ticket | None) -> None:
        """Start the spoke once its ticket file exists. Unlike :meth:`start`, this raises what fails after the wait."""
        runtime = self._runtime
        if ticket is not None and (file := TicketFile.from_argument(ticket)):
            await runtime.ticket_wait.wait(file, runtime.closed)
        if runtime is self._runtime:  # otherwise it was closed and run again meanwhile
            self._start_or_listen(ticket)

    def _start_or_listen(self, ticket: str | Ticket | None) -> None:
        if self._runtime.is_ending:
            return  # it was closed meanwhile
        if ticket is not None:
            self.start(ticket)
        elif not self._runtime.has_begun:
            self._bind(None)
