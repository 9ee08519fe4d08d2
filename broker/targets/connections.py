"""Adapts an iroh or WebSocket transport for event targets: connecting and accepting become awaitable, and input is
buffered until a target has a listener."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import deque
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

from broker import _gossip_ext as ext
from broker.discovery.connector import Connector
from broker.errors import Closed, ConnectError, ConnectionLost, FrameError, Refused, Unreachable
from broker.protocol.dial_findings import findings_of, with_advice
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.clock import SystemClock
from broker.runtime.off_loop import wait_closed
from broker.targets.event_target import Close
from broker.targets.remote import Receiver
from broker.transport import Handler, Stats

if TYPE_CHECKING:
    from broker.transport.websocket.connection import WebSocketTransport

__all__ = ["Connection", "Connections"]

log = logging.getLogger("broker.targets")

ACCEPT_BACKLOG = 1_024
"""Maximum number of incoming connections of one endpoint that wait for ``accept``. Further ones are closed."""
MAX_BUFFERED_BYTES = 33_554_432
"""Maximum bytes that one endpoint buffers for connections whose event target has no listener yet. The extension's flow
control no longer covers these frames, so a connection that would exceed the limit is closed."""
CLOSE_TIMEOUT = 3.0
"""Seconds to wait for a connection to close. The extension needs at most 1 s to send queued data, and always reports
the end."""


class Connection:
    """An open connection to a peer, as returned by ``IrohEndpoint.connect`` and ``IrohEndpoint.accept``.

    Pass it to `create_spoke_iroh_event_target` if it was dialled, or to `create_hub_iroh_event_target` if it was
    accepted.

    Attributes:
        incoming: Whether the peer opened the connection.
        max_frame_bytes: The size limit of one encoded event.
    """

    def __init__(self, owner: Connections, conn: int, node_id: str, *, incoming: bool, max_frame_bytes: int) -> None:
        self.max_frame_bytes = max_frame_bytes
        self.incoming = incoming
        self.sends_from_any_thread = isinstance(owner.transport, ext.Endpoint)
        self._owner = owner
        self._conn = conn
        self._node_id = node_id
        self._receiver: Receiver | None = None
        self._listening = False
        self._buffered: deque[list[bytes] | bytes] = deque()  # a list holds frames, and bytes are a datagram
        self._close: Close | None = None
        self._local_close: Close | None = None
        self._finished = asyncio.Event()

    def __del__(self) -> None:
        # If the connection never had a listener, return its buffered bytes to the endpoint's budget.
        self._owner.release(sum(map(_size, self._buffered)))

    def remote_node_id(self) -> str:
        """Return the peer's NodeId. This equals :attr:`node_id`, under the name that the minimal iroh connection
        interface (see iroh_streams.py) uses."""
        return self._node_id

    @property
    def node_id(self) -> str:
        """The peer's NodeId, as 64 hex digits."""
        return self._node_id

    def max_datagram_size(self) -> int | None:
        """Return the size limit of a datagram in bytes, or None if datagrams are unsupported or the connection is
        closed."""
        return self._owner.transport.max_datagram_size(self._conn)

    def stats(self) -> Stats | None:
        """Return the connection's network path, round-trip time and traffic counters, or None if it is closed."""
        return self._owner.transport.stats(self._conn)

    def close(self, code: int = CloseCode.NORMAL, reason: str = "") -> None:
        """Start closing the connection. If it has an event target, close that instead.

        Args:
            code: The close code to send to the peer; 0 is a normal close.
            reason: An explanation for the peer.
        """
        self._end(Close(code, reason, remote=False, error=None))

    # Methods called by the event target (broker.targets.remote.FrameTransport).

    def attach(self, receiver: Receiver) -> None:
        """Set the event target that receives this connection's input. Called by that target.

        Args:
            receiver: The event target.
        Raises:
            ValueError: The connection already has an event target.
        """
        if self._receiver is not None:
            raise ValueError("this connection already has an event target, and can have only one")
        self._receiver = receiver

    def listen(self) -> None:
        """Start passing input to the event target in the next event loop iteration, beginning with the
        buffered input."""
        asyncio.get_running_loop().call_soon(self._start_delivery)

    def send(self, payload: bytes) -> bool:
        """Queue one frame for sending.

        Args:
            payload: The encoded event, without a length prefix.
        Returns:
            False if the send queue is full or the connection is closed.
        """
        return self._owner.transport.send(self._conn, [payload])

    def send_datagram(self, payload: bytes) -> None:
        """Send one datagram, without a delivery guarantee.

        Args:
            payload: The encoded event.
        Raises:
            EventTooLarge: The payload exceeds :meth:`max_datagram_size`.
        """
        self._owner.transport.send_datagram(self._conn, payload)

    def fail(self, error: FrameError) -> None:
        """Close the connection immediately because the peer violated the protocol.

        Args:
            error: The violation. Its close code and message are sent to the peer.
        """
        self._end(close := Close(error.close_code, str(error), remote=False, error=error))
        self._finish(self._local_close or close)

    async def end(self, code: int, reason: str) -> None:
        """Close the connection after sending the queued frames, and wait up to 3 s until it has ended.

        Args:
            code: The close code to send to the peer.
            reason: An explanation for the peer.
        """
        self._end(Close(code, reason, remote=False, error=None))
        self._start_delivery()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self._finished.wait()
        self.abandon(code, reason)

    # Callbacks from the endpoint.

    def frames(self, frames: list[bytes]) -> None:
        """Pass received frames to the event target, or buffer them until it has a listener. Called by the endpoint."""
        if self._listening and self._receiver is not None:
            if self._close is None:
                self._receiver.on_frames(frames)
        else:
            self._buffer(frames)

    def datagram(self, payload: bytes) -> None:
        """Pass a received datagram to the event target, or buffer it until it has a listener. Called by the
        endpoint."""
        if self._listening and self._receiver is not None:
            if self._close is None:
                self._receiver.on_datagram(payload)
        else:
            self._buffer(payload)

    def drained(self) -> None:
        """Notify the event target that the full send queue has capacity again. Called by the endpoint."""
        if self._receiver is not None and self._close is None:
            self._receiver.on_drained()

    def closed(self, code: int | None, reason: str, remote: bool) -> None:
        """Notify the event target that the connection has ended. Called by the endpoint."""
        self._finish(
            self._local_close
            if self._local_close is not None and not remote
            else _make_close(code, reason, remote=remote)
        )

    def abandon(self, code: int, reason: str) -> None:
        """Mark the connection as ended with this close code and reason, without waiting for the transport to confirm
        it."""
        self._finish(self._local_close or Close(code, reason, remote=False, error=None))

    # Internals.

    def _buffer(self, item: list[bytes] | bytes) -> None:
        """Buffer received frames or a datagram until the event target has a listener. At the first frame that does not
        fit, close the connection and keep only the frames before it."""
        if self._local_close is not None:
            return
        parts = [item] if isinstance(item, bytes) else item
        fitting = list(itertools.takewhile(lambda part: self._owner.hold(len(part)), parts))
        if fitting:
            self._buffered.append(item if fitting == parts else fitting)
        if fitting != parts:
            self.close(CloseCode.SLOW_CONSUMER, "too much data arrived before the event target had a listener")

    def _start_delivery(self) -> None:
        """Pass the buffered input to the event target, followed by the close if the connection has already ended."""
        receiver = self._receiver
        if self._listening or receiver is None:
            return
        self._listening = True
        close = self._close
        buffered = self._buffered
        self._buffered = deque()
        for item in buffered:
            self._owner.release(_size(item))
            if self._close is not close:
                continue  # an earlier frame was invalid and closed the connection
            if isinstance(item, bytes):
                receiver.on_datagram(item)
            else:
                receiver.on_frames(item)
        if close is not None:
            receiver.on_closed(close)

    def _end(self, close: Close) -> None:
        """Ask the transport to close the connection, unless it is already closing."""
        if self._local_close is None and self._close is None:
            self._local_close = close
            self._owner.transport.close_connection(self._conn, int(close.code or 0), close.reason)

    def _finish(self, close: Close) -> None:
        """Record how the connection ended and notify a listening event target. Only the first call has an effect."""
        if self._close is None:
            self._close = close
            self._finished.set()
            if self._listening and self._receiver is not None:
                self._receiver.on_closed(close)


def _size(item: list[bytes] | bytes) -> int:
    return len(item) if isinstance(item, bytes) else sum(map(len, item))


class Connections:
    """Opens, accepts and owns the connections of one transport. Use it as an async context manager to close them all.

    Args:
        transport: The iroh endpoint or WebSocket transport.
        attach: A function that installs this object as the transport's handler, and returns a function to remove it.
        max_frame_bytes: The size limit of one encoded event.
    """

    def __init__(
        self,
        transport: ext.Endpoint | WebSocketTransport,
        attach: Callable[[Handler], Callable[[], None]],
        *,
        max_frame_bytes: int,
    ) -> None:
        self.transport = transport
        self._max_frame_bytes = max_frame_bytes
        self._connections: dict[int, Connection] = {}
        self._accepted: deque[Connection] = deque()
        self._dials: dict[int, asyncio.Future[Connection]] = {}
        self._tokens = itertools.count(1)
        endpoint = transport if isinstance(transport, ext.Endpoint) else None
        self._connector = Connector(transport, endpoint, SystemClock(), self._on_dial_failed)
        self._arrival = asyncio.Event()
        self._buffered = 0
        self._closed: str | None = None
        """Why the endpoint is closed, or None while it is open."""
        self._detach: Callable[[], None] = attach(self)

    async def connect(
        self, peer: str, addrs: Sequence[str] = (), relay_urls: Sequence[str] = (), *, dial_timeout: float = 10.0
    ) -> Connection:
        """Connect to a peer and open the connection's stream.

        Args:
            peer: The peer's ticket, or its NodeId if ``addrs`` or ``relay_urls`` is given.
            addrs: The peer's ``ip:port`` addresses.
            relay_urls: The URLs of the peer's relays.
            dial_timeout: Seconds to wait for the connection.
        Returns:
            The connection, to pass to `create_spoke_iroh_event_target`.
        Raises:
            TicketError: No address was given, and ``peer`` is not a valid ticket.
            Unreachable: The peer did not answer.
            Refused: The peer refused the connection.
            Closed: The endpoint is closed.
        """
        ticket = None if addrs or relay_urls else Ticket.decode(peer)
        if self._closed:
            raise Closed(self._closed)
        token = next(self._tokens)
        future: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._dials[token] = future
        try:
            if ticket is None:
                self.transport.dial(token, peer, list(addrs), list(relay_urls), dial_timeout)
            else:
                # A new socket may end the endpoint's other connections, which nothing reconnects.
                self._connector.dial(token, ticket, dial_timeout, search=not self._connections)
            return await future
        finally:
            self._connector.cancel(token)
            del self._dials[token]

    async def accept(self) -> Connection:
        """Wait for the next incoming connection. A connection arrives only when its peer has sent something on it.

        Returns:
            The connection, to pass to `create_hub_iroh_event_target`.
        Raises:
            Closed: The endpoint is closed.
        """
        while not self._accepted:
            if self._closed:
                raise Closed(self._closed)
            self._arrival.clear()
            await self._arrival.wait()
        return self._accepted.popleft()

    async def close(self) -> None:
        """Close every connection, with code 1 (``going away``), and the socket. A second call does nothing."""
        self._close("the endpoint was closed")
        if isinstance(self.transport, ext.Endpoint):
            await wait_closed(self.transport.is_closing)

    def _close(self, reason: str) -> None:
        if self._closed:
            return
        self._closed = reason
        self._arrival.set()
        self._connector.close()
        self._detach()
        if isinstance(self.transport, ext.Endpoint):
            self.transport.start_close()
        else:
            self.transport.close()
        for future in self._dials.values():
            if not future.done():
                future.set_exception(Closed(reason))
        for connection in list(self._connections.values()):
            connection.abandon(CloseCode.GOING_AWAY, reason)
        self._connections.clear()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # Methods called by the endpoint's connections.

    def hold(self, size: int) -> bool:
        """Reserve ``size`` bytes in the endpoint's buffer for input that arrives before a connection has a listener.
        Return False if they do not fit."""
        if self._buffered + size > MAX_BUFFERED_BYTES:
            return False
        self._buffered += size
        return True

    def release(self, size: int) -> None:
        """Give back ``size`` bytes of the budget that limits how much input is buffered for connections without a
        listener."""
        self._buffered -= size

    # Callbacks from the transport (broker.runtime.ffi.Handler).

    def endpoint_failed(self, reason: str) -> None:
        """Close the endpoint, so that its users get an error. Called by the transport."""
        log.error("a network endpoint has failed, and is closed: %s", reason)
        self._close(f"the endpoint has failed: {reason}")

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        """Hand a new connection to the ``connect`` call that dialled it, or queue it for ``accept``. Called by the
        transport."""
        if (dial := token if incoming else self._connector.on_opened(conn, token)) is None:
            return
        connection = Connection(self, conn, node_id, incoming=incoming, max_frame_bytes=self._max_frame_bytes)
        if not incoming:
            future = self._dials.get(dial)
            if future is None or future.done():
                self.transport.close_connection(conn, CloseCode.NORMAL, "the dialler gave up")
                return
            future.set_result(connection)
        elif len(self._accepted) < ACCEPT_BACKLOG:
            self._accepted.append(connection)
            self._arrival.set()
        else:
            self.transport.close_connection(conn, CloseCode.LIMIT, "too many connections wait to be accepted")
            return
        self._connections[conn] = connection

    def frames(self, conn: int, frames: list[bytes]) -> None:
        """Pass received frames to the connection numbered ``conn``. Called by the transport."""
        if (connection := self._connections.get(conn)) is not None:
            connection.frames(frames)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        """Remove the connection numbered ``conn`` and notify it that it has ended. Called by the transport."""
        if (connection := self._connections.pop(conn, None)) is not None:
            connection.closed(code, reason, remote)

    def drained(self, conn: int) -> None:
        """Notify the connection numbered ``conn`` that its send queue has capacity again. Called by the transport."""
        if (connection := self._connections.get(conn)) is not None:
            connection.drained()

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """Make the ``connect`` call identified by ``token`` raise Refused or Unreachable. Called by the transport."""
        self._connector.on_dial_failed(token, kind, code, message)

    def _on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        future = self._dials.get(token)
        if future is not None and not future.done():
            future.set_exception(_dial_error(kind, code, message))

    def datagram(self, conn: int, payload: bytes) -> None:
        """Pass a received datagram to the connection numbered ``conn``. Called by the transport."""
        if (connection := self._connections.get(conn)) is not None:
            connection.datagram(payload)

    def batch_done(self, size: int) -> None:
        """Do nothing at the end of a batch of input, since each item is delivered immediately. Called by
        the transport."""


def _dial_error(kind: str, code: int | None, message: str) -> ConnectError:
    if kind == "refused":
        return Refused(f"the peer refused the connection: {message}", close_code=code or 0, reason=message)
    question = "is it running, and is this its current address?"
    return Unreachable(with_advice(f"the peer did not answer: {message}", findings_of(message), question))


def _make_close(code: int | None, reason: str, *, remote: bool) -> Close:
    """Build the `Close` for a connection that the transport reports as ended. If the transport itself closed it with a
    code above INTERNAL, the peer violated the protocol."""
    if code == CloseCode.NORMAL:
        return Close(code, reason, remote, None)
    if not remote and code is not None and code > CloseCode.INTERNAL:
        return Close(code, reason, remote, FrameError(f"the peer broke the protocol: {reason}", close_code=code))
    what = "the peer closed the connection" if remote and code is not None else "the connection was lost"
    details = reason if code is None else f"{reason} (code {code})"
    return Close(code, reason, remote, ConnectionLost(f"{what}: {details}", close_code=code, reason=reason))
