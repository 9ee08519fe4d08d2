"""A frame that takes many ping intervals to cross the link. The peer is a plain TCP connection, the clock is manual."""

import asyncio
import fcntl
import socket
import struct
import termios

import pytest
from picows import WSMsgType, ws_create_server

from broker.transport.websocket.framing import PICOWS_LOGGER, PING_SECONDS, FramedSocket, client_frames
from tests.clock import ManualClock
from tests.rig import until

UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: hub\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
PING = b"\x89\x00"


class Link(FramedSocket):
    """Our end of a connection. ``peer`` is the other."""

    def __init__(self):
        self.clock, self.messages, self.reason = ManualClock(), [], None
        super().__init__(self.clock, 1 << 24)
        self.peer = socket.socket()
        self.peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        self.peer.setblocking(False)

    def on_message(self, data, text):
        self.messages.append(data)

    def on_disconnected(self, code, reason, remote):
        self.reason = reason

    async def peer_sends(self, data):
        """Return when our end has read the bytes."""
        await asyncio.get_running_loop().sock_sendall(self.peer, data)
        tcp = self.ws.underlying_transport.get_extra_info("socket")
        await until(lambda: fcntl.ioctl(tcp.fileno(), termios.FIONREAD, struct.pack("i", 0)) == struct.pack("i", 0))

    async def peer_reads(self, size):
        data = b""
        while len(data) < size:
            data += (some := await asyncio.get_running_loop().sock_recv(self.peer, size - len(data)))
            assert some, "the connection has ended"
        return data

    async def expect_idle_timeout(self):
        for _ in range(2):
            self.clock.advance(PING_SECONDS)
        await until(lambda: self.reason == "idle timeout")


@pytest.fixture
async def link():
    link, loop = Link(), asyncio.get_running_loop()
    async with await ws_create_server(lambda _: link, "127.0.0.1", 0, logger_name=PICOWS_LOGGER) as server:
        with link.peer:
            await loop.sock_connect(link.peer, server.sockets[0].getsockname())
            await loop.sock_sendall(link.peer, UPGRADE)
            assert (await loop.sock_recv(link.peer, 4_096)).endswith(b"\r\n\r\n")
            yield link
            link.abort()


async def test_a_frame_that_arrives_slowly_is_received(link):
    frame = client_frames([b"x" * 50_000])
    for at in range(0, len(frame), 5_000):
        await link.peer_sends(frame[at : at + 5_000])
        link.clock.advance(PING_SECONDS)
        assert not link.ws.underlying_transport.is_closing()
    assert link.messages == [b"x" * 50_000]


async def test_a_peer_that_stops_in_the_middle_of_a_frame_is_dropped(link):
    await link.peer_sends(client_frames([b"x" * 50_000])[:5_000])
    await link.expect_idle_timeout()


async def test_the_sender_of_a_slow_frame_is_pinged_twice_an_interval(link):
    await link.peer_sends(client_frames([b"x" * 50_000])[:5_000])
    link.clock.advance(PING_SECONDS)
    link.clock.advance(PING_SECONDS / 2)
    link.abort()
    assert await link.peer_reads(4) == 2 * PING


async def test_a_peer_that_reads_slowly_stays_until_it_stops(link):
    wire = link.ws.underlying_transport
    wire.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16_384)
    link.ws.send(WSMsgType.TEXT, b"x" * 4_000_000)
    for _ in range(5):
        await link.peer_reads(200_000)
        link.clock.advance(PING_SECONDS)
        assert not wire.is_closing()
    await link.expect_idle_timeout()
