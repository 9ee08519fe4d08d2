"""The code that WebSocket client and server share: it adapts a WebSocket to the transport interface, translates close
codes, and emulates datagrams."""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from picows import WSFrame, WSTransport

from broker.errors import EventTooLarge, FrameError
from broker.protocol.codec import Message, decode
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import TOPICS
from broker.transport.base import BaseConnection, BaseTransport, ConnectionLimits, StatsSnapshot
from broker.transport.websocket.framing import FramedSocket

__all__ = ["FIRST_NUMBER", "SUBPROTOCOL", "WebSocketConnection", "WebSocketTransport", "logging_failure"]

log = logging.getLogger("broker.transport")

SUBPROTOCOL: Final = "alkhub.1"
FIRST_NUMBER: Final = 1 << 62
"""The lowest connection id (``conn``) given to a WebSocket connection. The ids of iroh connections never reach it."""
MAX_UNSENT_BYTES: Final = 131_072
"""Limit on the unsent bytes that the kernel buffers for a socket. By default it buffers megabytes, which would all
delay the next call response."""
TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""The socket option that limits unsent bytes in the kernel, or None if unavailable. A Python built against old system
headers, such as conda-forge's, lacks the constant."""
DATAGRAM_PREFIX: Final = b'{"type":"hub.datagram","detail":'
"""The exact start of a WebSocket message that wraps a datagram."""
MAX_DATAGRAM_BYTES: Final = 4_096
"""The largest datagram over WebSocket. It exceeds the size of any QUIC datagram, so that all of those can
be forwarded."""
APPLICATION_CODES: Final = range(4000, 5000)
"""The WebSocket close codes reserved for applications. The protocol's close code n is sent as 4000 + n."""
RFC_CLOSE_CODES: Final = {
    1000: CloseCode.NORMAL,
    1001: CloseCode.GOING_AWAY,
    1002: CloseCode.BAD_MESSAGE,
    1007: CloseCode.BAD_UTF8,
    1008: CloseCode.LIMIT,
    1009: CloseCode.FRAME_TOO_LARGE,
}
"""The hub protocol's close code for each standard WebSocket close code."""

# If a peer hangs up during the TLS handshake, aiofastnet 1.2 reports this class in place of an instance. It then misses
# its own check for network errors, and logging fails to format it.
logging.getLogger("asyncio").addFilter(lambda record: ConnectionResetError not in (record.exc_info or ())[1:2])


def _log_failure() -> None:
    log.exception("a WebSocket callback failed; its connection is closed")


@contextmanager
def logging_failure() -> Iterator[None]:
    """Log the exception of a callback, and pass it on to picows, which closes the connection."""
    try:
        yield
    except Exception:
        _log_failure()
        raise


class WebSocketConnection(FramedSocket, BaseConnection):
    """A transport connection over a WebSocket. Until the login is complete, messages are passed only to
    :meth:`on_login_message`."""

    def __init__(self, owner: WebSocketTransport, remote_addr: str) -> None:
        FramedSocket.__init__(self, owner.clock, owner.max_frame_bytes)
        BaseConnection.__init__(self, owner, StatsSnapshot("websocket", remote_addr))
        self._sockets = owner.sockets
        self.logged_in = False

    def on_login_message(self, message: Message) -> None:
        """Handle a message that arrives before the login is complete. Raise FrameError to close the connection."""
        raise NotImplementedError

    def on_ws_connected(self, transport: WSTransport) -> None:
        super().on_ws_connected(transport)
        self._sockets.add(self)
        if TCP_NOTSENT_LOWAT is not None:
            tcp = transport.underlying_transport.get_extra_info("socket")
            with suppress(OSError):  # the option only lowers latency, and not every kernel has it
                tcp.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        """Handle a WebSocket frame. A single message is processed immediately, because scheduling a batch on the event
        loop would cost more than processing it."""
        owner = self.owner
        try:  # `logging_failure` would cost too much for each frame
            if owner.batch_scheduled or owner.wrote_to_many or not frame.last_in_buffer:
                FramedSocket.on_ws_frame(self, transport, frame)
                return
            owner.batch_scheduled = True
            try:
                FramedSocket.on_ws_frame(self, transport, frame)
            finally:
                owner.process_batch()
        except Exception:
            _log_failure()
            raise

    @logging_failure()
    def on_ws_disconnected(self, transport: WSTransport) -> None:
        super().on_ws_disconnected(transport)

    def on_message(self, data: bytes, text: bool) -> None:
        if not text:
            self.close(CloseCode.BAD_MESSAGE, "binary messages are not supported; send text")
        elif not data:
            self.close(CloseCode.EMPTY_FRAME, "empty frame")
        elif not self.logged_in:
            try:
                self.on_login_message(decode(data))
            except FrameError as error:
                self.close(error.close_code, str(error))
        elif data.startswith(DATAGRAM_PREFIX):
            self.stats.bytes_received += len(data)
            self.stats.frames_received += 1
            self.owner.post("datagram", self.number, data[len(DATAGRAM_PREFIX) : -1])
        else:
            self.on_frame(data)

    def write_framed(self, data: bytes) -> None:
        """Write bytes that are already WebSocket frames, unless the connection is closing."""
        wire = self.ws.underlying_transport
        if not (self.ws.is_close_frame_sent or wire.is_closing()):
            wire.write(data)

    def resume_writing(self) -> None:
        super().resume_writing()
        self.schedule_flush()

    def on_round_trip(self, round_trip: float) -> None:
        self.stats.rtt = round_trip

    def queued_bytes(self) -> int:
        return super().queued_bytes() + self.ws.underlying_transport.get_write_buffer_size()

    def start_close(self, code: int, reason: str) -> None:
        self.send_close_frame(
            1000 + code if code <= CloseCode.GOING_AWAY else min(4000 + code, APPLICATION_CODES[-1]), reason
        )

    def on_disconnected(self, code: int | None, reason: str, remote: bool) -> None:
        self._sockets.discard(self)
        if code is not None:
            code = code - 4000 if code in APPLICATION_CODES else RFC_CLOSE_CODES.get(code, CloseCode.INTERNAL)
        self.on_closed(code, reason, remote)


class WebSocketTransport(BaseTransport):
    """Base class of the WebSocket server and client transports."""

    def __init__(self, node_id: str, clock: Clock, bounds: ConnectionLimits) -> None:
        super().__init__(node_id, clock, bounds, first_number=FIRST_NUMBER)
        self.sockets: set[WebSocketConnection] = set()
        """All open WebSockets, including those that have not logged in yet."""

    def max_datagram_size(self, conn: int) -> int:
        return min(MAX_DATAGRAM_BYTES, self.max_frame_bytes - len(DATAGRAM_PREFIX) - 1)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """Send a datagram as a wrapped message on the WebSocket. Drop it and return False if the connection is
        congested or closed."""
        if (size := len(payload)) > (limit := self.max_datagram_size(conn)):
            raise EventTooLarge(
                f"the datagram has {size} bytes, but the limit over WebSocket is {limit}", size=size, limit=limit
            )
        connection = self.connections.get(conn)
        return (
            connection is not None
            and not connection.paused
            and connection.queue(self.pack([DATAGRAM_PREFIX + payload + b"}"]), TOPICS)
        )

    def close(self, timeout: float = 0.0) -> None:
        super().close()
        for connection in list(self.sockets):
            connection.abort()

    async def aclose(self) -> None:
        """Close all connections, and wait up to a second for their closing handshakes."""
        super().close()
        for connection in (sockets := list(self.sockets)):
            connection.close(CloseCode.GOING_AWAY, "going away")
        await asyncio.gather(*(connection.ws.wait_disconnected() for connection in sockets), return_exceptions=True)
