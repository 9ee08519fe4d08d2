"""`Spoke` and `connect`: the client API for calls, publishing and subscribing, over one connection that reconnects.

The methods are in api/, and the components that do the work are built in runtime.py.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from dataclasses import replace
from functools import partial
from random import Random, SystemRandom
from typing import TYPE_CHECKING, Any

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile, default_ticket
from broker.protocol.connect_timeout import CONNECT_TIMEOUT, StepTimeout
from broker.protocol.groups.messages import Presence
from broker.protocol.progress_timeout import ProgressTimeout
from broker.protocol.ticket import Ticket
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.api.calling import Calling
from broker.spoke.api.declaring import Declaring
from broker.spoke.api.files import Files
from broker.spoke.api.lifecycle import DEFAULT_LEAVE_TIMEOUT
from broker.spoke.api.serving import Serving
from broker.spoke.api.subscribing import Subscribing
from broker.spoke.blocking.methods import SyncAccess
from broker.spoke.calls.server import CallEndedListener
from broker.spoke.groups.presence import Will, is_crash
from broker.spoke.link.network import Network, bind_for_ticket
from broker.spoke.misuse import WrongTypeError
from broker.spoke.options import SpokeOptions

if TYPE_CHECKING:
    from broker.spoke.metrics import MetricsExporter

__all__ = ["Spoke", "connect"]


class Spoke(Declaring, SyncAccess, Calling, Files, Subscribing, Serving):
    """A client of a hub. It offers and calls operations (RPC), and publishes and subscribes to topics.

    For a service, create a spoke, declare handlers with :meth:`operation` and :meth:`on`, and await :meth:`run`. For a
    short session, use :func:`connect`. A spoke reconnects by itself.

    A spoke belongs to the event loop that started it. Its async methods can be awaited on any other loop, in any
    thread: they are handed to the spoke's loop, which must be running. A subscription is read on the loop that created
    it, and a consumer group on the spoke's loop.

    Args:
        name: A label for listings, logs and :meth:`direct`.
        secret: The 32-byte secret key from which the spoke's NodeId is derived. None generates a new identity, and
            another one in each forked process.
        options: Connection and buffer settings.
        lifespan: A function that takes the spoke and returns an async context manager, for resources such as a database
            pool. :meth:`run` and :meth:`running` enter it before connecting, and leave it after the spoke has closed.
        middleware: Async functions ``(message, call_next)`` that surround every handler; the first is the outermost.
        hide_errors: Do not send callers the type and text of an operation's exception, which may hold secrets. A
            `CallError` that the operation raises itself is still sent whole.
        presence: Have the hub publish on ``hub.presence.NODEID`` whether this spoke is online.
        will: An event for the hub to publish if this spoke disappears without being closed. Implies ``presence``.
        network: Opens the transport; for tests.
        clock: The source of time and timers; for tests.
        chance: The random number generator; for tests.
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        secret: bytes | None = None,
        options: SpokeOptions | None = None,
        lifespan: Callable[[Spoke], AbstractAsyncContextManager[object]] | None = None,
        middleware: Iterable[Any] = (),
        hide_errors: bool = False,
        presence: bool = False,
        will: Will | None = None,
        network: Network = bind_for_ticket,
        clock: Clock | None = None,
        chance: Random | None = None,
    ) -> None:
        super().__init__()
        if will and not hasattr(will, "presence"):
            raise WrongTypeError(f"will must be a Will, such as Will(topic, detail); got {will!r:.80}")
        self.network, self._clock, self._rng = network, clock or SystemClock(), chance or SystemRandom()
        self.name = name
        self.options = options or SpokeOptions()
        if lifespan is not None and not callable(lifespan):
            raise WrongTypeError(f"lifespan must be a function that takes the spoke; got {lifespan!r:.80}")
        self._lifespan, self._blocks = lifespan, []
        self._process, self._has_generated_key = os.getpid(), not secret
        if not isinstance(middleware, Iterable):
            raise WrongTypeError(f"middleware must be a list, such as [OpenTelemetry()]; got {middleware!r:.80}")
        self._middleware = tuple(middleware)
        self._secret = secret or ext.generate_secret()
        self._presence = will.presence() if will else Presence() if presence else None
        self._build_handlers()
        self._pipeline.hides_errors = hide_errors
        self._call_observers: list[CallEndedListener] = []
        self._call_listener: CallEndedListener | None = None
        self._exporter: MetricsExporter | None = None
        self._build_runtime()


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
