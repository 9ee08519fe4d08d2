"""The methods of `Spoke` that start, drain and close it."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from functools import partial
from pathlib import PurePath

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile, TicketNotWritten, default_ticket, read_ticket
from broker.errors import Closed, Unreachable
from broker.protocol.progress_timeout import ProgressTimeout
from broker.protocol.registration import MAX_OPERATIONS
from broker.protocol.ticket import Ticket
from broker.runtime.overridable import overridable
from broker.spoke.api.state import SpokeState
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.spoke.listening import listening_ticket
from broker.spoke.misuse import WrongTypeError
from broker.spoke.options import SpokeOptions
from broker.spoke.topics.progress import hard_if_cancelled

__all__ = ["Lifecycle"]

log = logging.getLogger("broker.spoke")

DEFAULT_LEAVE_TIMEOUT = ProgressTimeout(LEAVE_TIMEOUT)
START_POLL = 0.005
"""Seconds between checks whether a spoke has started, which it may do in any thread."""


def _check_ticket_type(ticket: object) -> None:
    if not isinstance(ticket, str | Ticket):
        is_path = isinstance(ticket, PurePath)
        hint = f"; to read the ticket from that file, pass {'@' + str(ticket)!r}" if is_path else ""
        raise WrongTypeError(f"ticket must be a string or a Ticket, not {type(ticket).__name__}{hint}")


class Lifecycle(SpokeState):
    _process: int
    """The id of the process that the runtime and a generated key belong to."""

    def configure(
        self, *, name: str | None = None, secret: bytes | None = None, options: SpokeOptions | None = None
    ) -> None:
        """Change the spoke's settings before it starts, for example to run a spoke that another module has created.

        Args:
            name: The new label, or None to keep the present one.
            secret: The new secret key, or None to keep the present one.
            options: The new options, or None to keep the present ones.
        """
        self.name = name or self.name
        self.options = options or self.options
        if secret:
            self._secret, self._has_generated_key = secret, False
        self._link.configure(self._secret, self.options)

    @property
    def node_id(self) -> str:
        """This spoke's NodeId, which is its public key in hexadecimal; empty before the spoke has started."""
        return self._link.node_id

    @property
    def hub_node_id(self) -> str:
        """The NodeId of the hub that this spoke is, or was last, connected to; empty before the first connection."""
        return self._link.hub_node_id

    @property
    def denied(self) -> frozenset[str]:
        """The ids of the operations that this spoke declared but cannot serve, because the hub does not allow them or
        they exceed the limit on operations per spoke."""
        return frozenset([*self._answers.denied, *tuple(self._offers)[MAX_OPERATIONS:]])

    @property
    def connected(self) -> bool:
        """Whether the spoke is connected to a hub and registered with it now."""
        return self._link.up

    @overridable
    def ready(self) -> bool:
        """Whether the spoke can take all its work: it is connected and not draining, the hub is not silent and allows
        its operations, and its event handlers are subscribed. :meth:`trouble` tells what is wrong."""
        return self._not_ready() is None

    def _not_ready(self) -> str | None:
        return self._runtime.not_ready()

    def trouble(self) -> str | None:
        """Return why the spoke is not :attr:`ready`, in one line.

        Returns:
            Why it is not connected, that the hub is silent, which operations and handlers the hub has refused, or
            "draining". None if it is ready, or is still connecting or subscribing and nothing has failed yet.
        """
        return self._runtime.trouble()

    def start(self, ticket: str | Ticket | None = None) -> None:
        """Start connecting in the background, and reconnect whenever the connection is lost.

        Call it inside a running event loop. It does nothing if the spoke has already started, and restarts one that was
        closed. Use :meth:`wait_connected` to wait for the connection. It does not enter the lifespan; :meth:`running`
        does.

        Args:
            ticket: The hub's ticket, ``"NODE_ID@HOST:PORT"``, its ``wss://`` URL, or ``"@FILE"`` for a file that holds
                one of these or soon will. If that hub is gone and another one has written its ticket to the file, the
                spoke connects to the new one. None uses ``BROKER_TICKET``.
        Raises:
            TicketError: There is no ticket, or it cannot be read.
            BindError: The local address cannot be bound.
            DeclarationError: The spoke's name or operations are invalid.
            TypeError: The ticket is neither a string nor a Ticket.
            RuntimeError: The spoke is running with another hub, or is being closed.
        """
        ticket = default_ticket(ticket)
        _check_ticket_type(ticket)
        try:
            self._dial(ticket)
        except TicketNotWritten as error:
            self._rebuild_if_closed()
            if not self._runtime.has_begun:
                self._runtime.ticket_wait.begin(error, partial(self._dial, ticket))
                self._owner.claim()

    def _dial(self, ticket: str | Ticket) -> None:
        file = TicketFile.from_argument(ticket)
        parsed = file.read() if file else ticket if isinstance(ticket, Ticket) else Ticket.read(read_ticket(ticket))
        self._rebuild_if_closed()
        hub = self._link.hubs.primary
        if hub is None:
            self._bind(parsed)
            if parsed.secret is not None and self._has_generated_key:
                log.warning(
                    "this ticket is an invite, and the identity that it admits is lost when this program ends. To keep "
                    "it, pass secret=broker.keys.load_or_create(FILE) in Python, or give a command --key FILE"
                )
            self._link.start(parsed, file)
        elif hub != parsed.node_id and not file:
            raise RuntimeError(f"this spoke is already running with hub {hub[:10]}; close it, or create another spoke")

    def listen(self) -> Ticket:
        """Start the spoke and wait in the background for a hub to dial it. This requires `SpokeOptions.accept`.

        Returns:
            The ticket for ``broker hub --dial``. Whoever has it can become this spoke's hub. It names the addresses of
            `SpokeOptions.advertise` and `SpokeOptions.bind`, and the spoke's relays.
        Raises:
            BindError: The local address cannot be bound.
            ValueError: An address in the options is malformed.
            RuntimeError: The spoke is being closed.
        """
        self._rebuild_if_closed()
        self._bind(None)
        return listening_ticket(self.node_id, self._link.endpoint, self.options, self._link.hub_admission.secret)

    def _bind(self, ticket: Ticket | None) -> None:
        if self._link.transport is None:
            if self.options is not self._link.options:
                self.configure()
            self._runtime.start(ticket)

    def _rebuild_if_closed(self) -> None:
        """Create new components and connection state for a closed spoke, so that it can start again.

        In a forked process, also replace what must not be shared with the parent: a generated key, and a connection.
        """
        if self._process != os.getpid():
            self._process = os.getpid()
            if self._owner.claimed or self._runtime.closed.is_set():
                self._build_runtime()
            if self._has_generated_key and not self._publisher.published:  # buffered events name the present key
                self._secret = ext.generate_secret()
                self.configure()
        if self._runtime.closing:
            raise RuntimeError("this spoke is being closed; await close() before starting it again")
        if self._runtime.closed.is_set():
            self._build_runtime()

    async def wait_connected(self, timeout: float | None = None) -> None:
        """Wait until the spoke is connected to a hub.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Raises:
            Refused: The hub refused the spoke.
            Unreachable: The hub did not answer in time, or the spoke was not started.
            Closed: The spoke was closed.
        """
        if not self._owner.claimed:
            timeout = await self._wait_started(timeout)
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.wait_connected, timeout))
        try:
            await self._link.wait_up(timeout)
        except Unreachable:
            if (error := self._runtime.ticket_wait.error) is None:
                raise
            raise Unreachable(str(error)) from error

    async def _wait_started(self, timeout: float | None) -> float | None:
        """Wait until the spoke has started or is closed, and return what is left of ``timeout``."""
        now = asyncio.get_running_loop().time
        deadline = now() + (math.inf if timeout is None else timeout)
        await asyncio.sleep(0)  # usually it is started by a task that was just created
        while not (self._owner.claimed or self._runtime.closed.is_set()):
            if now() >= deadline:
                raise Unreachable(
                    f"the spoke did not start within {timeout} s: it needs start() or run(), and a ticket"
                )
            await asyncio.sleep(START_POLL)
        return timeout and round(max(deadline - now(), 0), 3)

    async def drain(self, timeout: float) -> int:
        """Prepare for a graceful shutdown: accept no further calls or events, and finish those in progress.

        Args:
            timeout: Seconds to wait for handlers.
        Returns:
            The number of calls and events that were unfinished by then. The handlers of calls are cancelled at the
            deadline, and the others by :meth:`close`.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.drain, timeout))
        return await self._runtime.drain(timeout)

    async def close(self, timeout: float = DEFAULT_LEAVE_TIMEOUT) -> None:
        """Send the remaining published events, cancel running handlers, and disconnect. Cancelling this disconnects
        immediately.

        Args:
            timeout: Seconds for the hub to acknowledge the published events. Those that remain are logged. The
                default, 3 s, counts only while they do not advance, unless the calling task has been cancelled.
        """
        runtime, timeout = self._runtime, hard_if_cancelled(timeout)
        if not runtime.owner.is_foreign():
            return await runtime.close(timeout)
        try:
            await runtime.owner.run_anywhere(partial(runtime.close, timeout), may_wait=True)
        except Closed:
            if not runtime.closed.is_set():  # else another close finished first, and the loop ended with it
                raise
