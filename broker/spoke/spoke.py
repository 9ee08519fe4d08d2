"""`connect`: a spoke that is connected for the duration of a block."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable
from contextlib import AsyncContextDecorator
from dataclasses import replace
from functools import partial
from typing import Any

from broker.discovery.ticket_file import TicketFile, default_ticket
from broker.protocol.ticket import Ticket
from broker.protocol.timeouts import CONNECT_TIMEOUT, ProgressTimeout, StepTimeout
from broker.spoke.api.spoke import DEFAULT_LEAVE_TIMEOUT, Spoke
from broker.spoke.groups.presence import Will, is_crash
from broker.spoke.link.network import Network, bind_for_ticket
from broker.spoke.options import SpokeOptions

__all__ = ["Spoke", "connect"]


class _Connection(AsyncContextDecorator):
    """The result of `connect`: a spoke that connects when this is awaited or entered."""

    def __init__(
        self, create: Callable[[], Spoke], ticket: str | Ticket | None, timeout: float | None, leave_timeout: float
    ) -> None:
        self._create, self._ticket, self._timeout, self._leave_timeout = create, ticket, timeout, leave_timeout
        self._spokes: list[Spoke] = []

    def _recreate_cm(self) -> _Connection:
        """Give each call of a decorated function its own connection."""
        return _Connection(self._create, self._ticket, self._timeout, self._leave_timeout)

    def __await__(self) -> Generator[Any, None, Spoke]:
        return self._open().__await__()

    async def __aenter__(self) -> Spoke:
        self._spokes.append(spoke := await self._open())
        return spoke

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        await self._close(self._spokes.pop(), error)

    async def _open(self) -> Spoke:
        spoke, ticket, timeout = self._create(), default_ticket(self._ticket), self._timeout
        try:
            begun = time.monotonic()
            if file := TicketFile.from_argument(ticket):
                await file.wait(timeout)
            spoke.start(ticket)
            left = timeout and max(timeout - (time.monotonic() - begun), 0.1)
            await spoke.wait_connected(StepTimeout(left or 0) if isinstance(timeout, StepTimeout) else left)
        except BaseException as error:
            await self._close(spoke, error)
            raise
        return spoke

    async def _close(self, spoke: Spoke, error: BaseException | None) -> None:
        if error is not None:
            spoke._runtime.presence.crashed = is_crash(error)
        succeeded = error is None or (isinstance(error, SystemExit) and not error.code)
        is_hard = not succeeded and isinstance(self._leave_timeout, ProgressTimeout)
        await spoke.close(float(self._leave_timeout) if is_hard else self._leave_timeout)
        if succeeded:
            spoke._publisher.raise_unreported()


def connect(
    ticket: str | Ticket | None = None,
    *,
    name: str | None = None,
    secret: bytes | None = None,
    timeout: float | None = CONNECT_TIMEOUT,
    options: SpokeOptions | None = None,
    leave_timeout: float = DEFAULT_LEAVE_TIMEOUT,
    direct: bool | None = None,
    middleware: Iterable[Any] = (),
    presence: bool = False,
    will: Will | None = None,
    network: Network = bind_for_ticket,
) -> _Connection:
    """Connect a new spoke to a hub for the duration of an ``async with`` block.

    ``spoke = await connect()`` connects without a block; call :meth:`Spoke.close` when you are done.

    However the block ends, the events published in it are sent before the spoke disconnects.

    If the block ends with an ``Exception`` or a failing exit status, the hub publishes the ``will``. It also does if
    the block is cancelled because another task ends ``asyncio.run`` in that way. After any other cancellation, Ctrl-C
    or SIGTERM it does not.

    Args:
        ticket: The hub's ticket, its ``wss://`` URL, or ``"@FILE"`` for a file that holds the ticket or soon will.
            None uses ``BROKER_TICKET``.
        name: A label for listings, logs and :meth:`Spoke.direct`.
        secret: The 32-byte secret key from which the spoke's NodeId is derived. None generates a new identity.
        timeout: Seconds to wait for the connection; None waits indefinitely. The default, 10 s, starts again when a
            relay answers and when the hub does, so a slow link has up to 30 s.
        options: Connection and buffer settings.
        leave_timeout: Seconds for the hub to acknowledge the published events when the block ends. The default,
            3 s, counts only while they do not advance, unless the block ends with an exception or is cancelled.
        direct: Overrides `SpokeOptions.direct`. False keeps all calls at the hub.
        middleware: Middleware of the spoke, as for `Spoke`.
        presence: Have the hub publish on ``hub.presence.NODEID`` whether this spoke is online.
        will: An event for the hub to publish if this spoke crashes or disappears. Implies ``presence``.
        network: Opens the transport; for tests.
    Returns:
        An object that gives the connected `Spoke` when it is entered or awaited.
    Raises:
        TicketError: There is no ticket, or it cannot be read.
        Unreachable: The hub did not answer in time.
        Refused: The hub refused the spoke.
        AccessDenied: On a normal exit from the block (``sys.exit(0)`` too), if the hub refused an event and the program
            has not been told, as :meth:`Spoke.flush` would raise it.
        EventTooLarge: Likewise, if an event was dropped for its size.
    """
    if direct is not None:
        options = replace(options or SpokeOptions(), direct=direct)
    create = partial(
        Spoke,
        name,
        secret=secret,
        options=options,
        middleware=middleware,
        presence=presence,
        will=will,
        network=network,
    )
    return _Connection(create, ticket, timeout, leave_timeout)
