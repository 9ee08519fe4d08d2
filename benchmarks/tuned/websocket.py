"""Bare WebSocket hubs, and fan-out to WebSocket clients that only count events.

A bare hub reads a message's type and forwards the message. It uses our handshake, so the same clients work with every
hub, but it validates nothing, adds no metadata and stores nothing.
"""

from __future__ import annotations

import asyncio
import secrets
import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import orjson
import picows
from aiohttp import WSMsgType, web
from websockets import ConnectionClosed
from websockets.asyncio.server import ServerConnection, broadcast, serve

from benchmarks.ordinary.client import Address
from benchmarks.ordinary.participant import Context
from benchmarks.ordinary.scenarios import Result
from benchmarks.ordinary.turn import Turn
from benchmarks.tuned.native import Count, count, counted_result, sized_message
from broker import _gossip_ext as ext
from broker.protocol.codec import encode
from broker.targets import Event, create_websocket_client_event_target

__all__ = ["bare_aiohttp", "bare_picows", "bare_websockets", "fan_out"]

TEXT = picows.WSMsgType.TEXT
BURST = 32
CHALLENGE = encode("hub.challenge", {"nonce": "1" * 64, "hub": ext.node_id(bytes(32))})


class _BareRouter:
    def __init__(self, config: dict[str, Any]) -> None:
        self.port = int(config["http"].rpartition(":")[2])
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(config["web"]["cert"], config["web"]["key"])
        self._providers: list[Any] = []
        self._subscribers: list[Any] = []
        self._callers: dict[str, Any] = {}

    def route(self, peer: Any, data: bytes) -> list[tuple[list[Any], bytes]]:
        """Handle a message from ``peer``, and return the pairs of recipients and data to send."""
        message = orjson.loads(data)
        match message["type"]:
            case "call.requested":
                self._callers[message["detail"]["requestId"]] = peer
                return [(self._providers, data)]
            case "call.responded":
                return [([self._callers.pop(message["detail"]["requestId"])], data)]
            case "t.0":
                return [(self._subscribers, data)]
            case "hub.register":
                self._providers += [peer] if message["detail"]["operations"] else []
                return [([peer], encode(type, {"operations": []})) for type in ("hub.welcome", "hub.register")]
            case "hub.ping":
                return [([peer], encode("hub.pong", {}))]
            case "__subscribe":
                self._subscribers.append(peer)
        return []


async def bare_aiohttp(context: Context, *, config: dict[str, Any]) -> None:
    bare = _BareRouter(config)

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse(compress=False, decode_text=False, protocols=["alkhub.1"])
        await socket.prepare(request)
        await socket.send_frame(CHALLENGE, WSMsgType.TEXT)
        async for message in socket:
            for peers, data in bare.route(socket, message.data):
                for peer in peers:
                    await peer.send_frame(data, WSMsgType.TEXT)
        return socket

    await asyncio.get_running_loop().create_server(web.Server(handle), "127.0.0.1", bare.port, ssl=bare.tls)
    await context.serve_at()


async def bare_websockets(context: Context, *, config: dict[str, Any]) -> None:
    bare = _BareRouter(config)

    async def handle(socket: ServerConnection) -> None:
        await socket.send(CHALLENGE, text=True)
        with suppress(ConnectionClosed):
            while True:
                for peers, data in bare.route(socket, await socket.recv(decode=False)):
                    broadcast(peers, data.decode())

    async with serve(handle, "127.0.0.1", bare.port, ssl=bare.tls, compression=None):
        await context.serve_at()


async def bare_picows(context: Context, *, config: dict[str, Any]) -> None:
    bare = _BareRouter(config)

    class Listener(picows.WSListener):
        def on_ws_connected(self, transport: picows.WSTransport) -> None:
            transport.send(TEXT, CHALLENGE)

        def on_ws_frame(self, transport: picows.WSTransport, frame: picows.WSFrame) -> None:
            if frame.msg_type is TEXT:
                for peers, data in bare.route(transport, frame.get_payload_as_bytes()):
                    for peer in peers:
                        peer.send(TEXT, data)

    await picows.ws_create_server(lambda _: Listener(), "127.0.0.1", bare.port, ssl=bare.tls)
    await context.serve_at()


def fan_out(turn: Turn, messages: int, *, subscribers: int) -> Result:
    """Publish at full speed without waiting for acknowledgements, because a bare hub sends none."""

    async def publish(context: Context) -> None:
        async with await create_websocket_client_event_target(context.address.server) as target:
            await context.wait_for_start()
            for id in range(messages):
                target.dispatch_event(Event("t.0", sized_message(id)))
                if id % BURST == BURST - 1:
                    await asyncio.sleep(0)
            await asyncio.Event().wait()

    turn.start_server(durable=False)
    role = partial(count, subscribe=partial(_subscribe, tls=ssl.create_default_context()), connections=subscribers)
    receiver = turn.spawn("subscriber", role, loop="uvloop")
    turn.spawn("publisher", publish, loop="uvloop")
    return counted_result(turn.measure([], [receiver], messages * subscribers), messages)


async def _subscribe(address: Address, *, tls: ssl.SSLContext) -> Count:
    received, subscribed = 0, asyncio.Event()

    class Listener(picows.WSListener):
        def on_ws_frame(self, transport: picows.WSTransport, frame: picows.WSFrame) -> None:
            nonlocal received
            if (data := frame.get_payload_as_bytes()).startswith(b'{"type":"t.0"'):
                received += 1
            elif data.startswith(b'{"type":"hub.pong"'):
                subscribed.set()

    socket, _listener = await picows.ws_connect(Listener, address.server, ssl_context=tls)
    socket.send(TEXT, encode("hub.register", {"operations": [], "login": {"token": f"tok_{secrets.token_hex()}"}}))
    socket.send(TEXT, encode("__subscribe", {"topics": ["t.0"]}))
    socket.send(TEXT, encode("hub.ping", {"n": 1}))
    await subscribed.wait()
    return lambda: received
