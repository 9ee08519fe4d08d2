"""`Spoke` and `connect`: the client API for calls, publishing and subscribing, over one connection that reconnects.

The methods are in api/, and the components that do the work are built in runtime.py.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from random import Random, SystemRandom
from typing import TYPE_CHECKING, Any

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile
from broker.protocol.connect_timeout import CONNECT_TIMEOUT, StepTimeout
from broker.protocol.groups.messages import Presence
from broker.protocol.progress_timeout import ProgressTimeout
from broker.protocol.ticket import Ticket
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.api.calling import Calling
from broker.spoke.api.declaring import Declaring
from broker.spoke.api.lifecycle import DEFAULT_LEAVE_TIMEOUT, Lifecycle
from broker.spoke.api.publishing import Publishing
from broker.spoke.api.statistics import Statistics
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


class Spoke(Declaring, SyncAccess, Calling, Publishing, Subscribing, Statistics, Lifecycle):
    """A client of a hub. It offers and calls operations (RPC), and publishes and subscribes to topics.

    For a service, create a spoke, declare handlers with :meth:`operation` and :meth:`on`, and await :meth:`run`. For a
    short session, use :func:`connect`. A spoke reconnects by itself.

    A spoke belongs to the event loop that started it. Its async methods can be awaited on any other loop, in any
    thread: they are handed to the spoke's loop, which must be running. A subscription is read on the loop that created
    it, and a consumer group on the spoke's loop.

    Args:
        name: A label for listings, logs and :meth:`direct`.
        secret: The 32-byte secret key from which the spoke's NodeId is derived. None generates a new identity.
        options: Connection and buffer settings.
        lifespan: A function that takes the spoke and returns an async context manager, for resources such as a database
            pool. :meth:`run` and :meth:`running` enter it before connecting, and leave it after the spoke has closed.
        middleware: Async functions ``(message, call_next)`` that surround every handler; the first is the outermost.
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
        self._lifespan = lifespan
        self._middleware = tuple(middleware)
        self._on_handler_error: Callable[[BaseException], None] | None = None
        self._secret = secret or ext.generate_secret()
        self._presence = will.presence() if will else Presence() if presence else None
        self._build_handlers()
        self._call_observers: list[CallEndedListener] = []
        self._call_listener: CallEndedListener | None = None
        self._exporter: MetricsExporter | None = None
        self._build_runtime()


@asynccontextmanager
async def connect(
    ticket: str | Ticket,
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
) -> AsyncIterator[Spoke]:
    """Connect a new spoke to a hub for the duration of an ``async with`` block.

    However the block ends, the events published in it are sent before the spoke disconnects.

    If the block ends with an ``Exception`` or a failing exit status, the hub publishes the ``will``. It also does if
    the block is cancelled because another task ends ``asyncio.run`` in that way. After any other cancellation, Ctrl-C
    or SIGTERM it does not.

    Args:
        ticket: The hub's ticket, its ``wss://`` URL, or ``"@FILE"`` for a file that holds the ticket or soon will.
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
    Yields:
        The connected `Spoke`.
    Raises:
        TicketError: The ticket cannot be read.
        Unreachable: The hub did not answer in time.
        Refused: The hub refused the spoke.
        AccessDenied: On a normal exit from the block (``sys.exit(0)`` too), if the hub refused an event and the program
            has not been told, as :meth:`Spoke.flush` would raise it.
        EventTooLarge: Likewise, if an event was dropped for its size.
    """
    if direct is not None:
        options = replace(options or SpokeOptions(), direct=direct)
    spoke = Spoke(
        name, secret=secret, options=options, middleware=middleware, presence=presence, will=will, network=network
    )
    succeeded = True
    try:
        begun = time.monotonic()
        if file := TicketFile.from_argument(ticket):
            await file.wait(timeout)
        spoke.start(ticket)
        left = timeout and max(timeout - (time.monotonic() - begun), 0.1)
        await spoke.wait_connected(StepTimeout(left or 0) if isinstance(timeout, StepTimeout) else left)
        yield spoke
    except BaseException as error:
        spoke._runtime.presence.crashed = is_crash(error)
        succeeded = isinstance(error, SystemExit) and not error.code
        raise
    finally:
        is_hard = not succeeded and isinstance(leave_timeout, ProgressTimeout)
        await spoke.close(float(leave_timeout) if is_hard else leave_timeout)
        if succeeded:
            spoke._publisher.raise_unreported()
