"""What both sides share: a WebSocket as a connection of ours, with our close codes and a stand-in for datagrams."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import suppress
from typing import Final

from picows import WSFrame, WSTransport

from broker.errors import EventTooLarge, FrameError
from broker.protocol.codec import Message, decode
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import TOPICS
from broker.transport.base import BaseTransport, Bounds, Connection, Reading
from broker.transport.websocket.framing import Socket

__all__ = ["FIRST_NUMBER", "SUBPROTOCOL", "WebSocketConnection", "WebSockets"]

SUBPROTOCOL: Final = "alkhub.1"
FIRST_NUMBER: Final = 1 << 62
"""Of connections: iroh's never get so far."""
UNSENT_BYTES: Final = 131_072
"""What the kernel holds beyond what is on its way. Left alone it is megabytes, all of them ahead of the next answer."""
TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""A Python that was built against old system headers, such as conda-forge's, lacks the name."""
DATAGRAM: Final = b'{"type":"hub.datagram","detail":'
DATAGRAM_BYTES: Final = 4_096
"""More than a QUIC datagram holds, so all of those can be passed on."""
OUR_CODES: Final = range(4000, 5000)
CODES_OF_THE_RFC: Final = {
    1000: CloseCode.NORMAL,
    1001: CloseCode.GOING_AWAY,
    1002: CloseCode.BAD_MESSAGE,
    1007: CloseCode.BAD_UTF8,
    1008: CloseCode.LIMIT,
    1009: CloseCode.FRAME_TOO_LARGE,
}


class WebSocketConnection(Socket, Connection):
    """Until the login is over, messages go to :meth:`greeted` and no further."""

    def __init__(self, owner: WebSockets, remote_addr: str) -> None:
        Socket.__init__(self, owner.clock, owner.max_frame_bytes)
        Connection.__init__(self, owner, Reading("websocket", remote_addr))
        self._sockets = owner.sockets
        self.logged_in = False

    def greeted(self, message: Message) -> None:
        """May raise FrameError."""
        raise NotImplementedError

    def on_ws_connected(self, transport: WSTransport) -> None:
        super().on_ws_connected(transport)
        self._sockets.add(self)
        if TCP_NOTSENT_LOWAT is not None:
            tcp = transport.underlying_transport.get_extra_info("socket")
            with suppress(OSError):  # the option only lowers latency, and not every kernel has it
                tcp.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES)

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        """A lone message is handled at once: a turn of the loop costs more than it does."""
        owner = self.owner
        if owner.awake or owner.crowded or not frame.last_in_buffer:
            Socket.on_ws_frame(self, transport, frame)
            return
        owner.awake = True
        try:
            Socket.on_ws_frame(self, transport, frame)
        finally:
            owner.turn()

    def message(self, data: bytes, text: bool) -> None:
        if not text:
            self.close(CloseCode.BAD_MESSAGE, "a binary message: only text is taken")
        elif not data:
            self.close(CloseCode.EMPTY_FRAME, "empty frame")
        elif not self.logged_in:
            try:
                self.greeted(decode(data))
            except FrameError as error:
                self.close(error.close_code, str(error))
        elif data.startswith(DATAGRAM):
            self.owner.tell("datagram", self.number, data[len(DATAGRAM) : -1])
        else:
            self.received(data)

    def write_framed(self, data: bytes) -> None:
        wire = self.ws.underlying_transport
        if not (self.ws.is_close_frame_sent or wire.is_closing()):
            wire.write(data)

    def resume_writing(self) -> None:
        super().resume_writing()
        self.wake()

    def measured(self, round_trip: float) -> None:
        self.reading.rtt = round_trip

    def queued_bytes(self) -> int:
        return super().queued_bytes() + self.ws.underlying_transport.get_write_buffer_size()

    def hang_up(self, code: int, reason: str) -> None:
        self.goodbye(1000 + code if code <= CloseCode.GOING_AWAY else min(4000 + code, OUR_CODES[-1]), reason)

    def gone(self, code: int | None, reason: str, remote: bool) -> None:
        self._sockets.discard(self)
        if code is not None:
            code = code - 4000 if code in OUR_CODES else CODES_OF_THE_RFC.get(code, CloseCode.INTERNAL)
        self.ended(code, reason, remote)


class WebSockets(BaseTransport):
    """Of a server or a client."""

    def __init__(self, node_id: str, clock: Clock, bounds: Bounds) -> None:
        super().__init__(node_id, clock, bounds, first_number=FIRST_NUMBER)
        self.sockets: set[WebSocketConnection] = set()
        """Logged in or not."""

    def max_datagram_size(self, conn: int) -> int:
        return min(DATAGRAM_BYTES, self.max_frame_bytes - len(DATAGRAM) - 1)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """In the stream, unless something waits there."""
        if (size := len(payload)) > (limit := self.max_datagram_size(conn)):
            raise EventTooLarge(f"a datagram of {size} bytes, this path takes {limit}", size=size, limit=limit)
        one = self.connections.get(conn)
        return one is not None and not one.paused and one.queue(self.pack([DATAGRAM + payload + b"}"]), TOPICS)

    def close(self, timeout: float = 0.0) -> None:
        super().close()
        for one in list(self.sockets):
            one.abort()

    async def aclose(self) -> None:
        """Returns when the peers have heard it, or after a second."""
        super().close()
        for one in (sockets := list(self.sockets)):
            one.close(CloseCode.GOING_AWAY, "going away")
        await asyncio.gather(*(one.ws.wait_disconnected() for one in sockets), return_exceptions=True)
