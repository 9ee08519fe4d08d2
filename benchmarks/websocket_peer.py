"""The additional worker roles of transports.py: our hub with TLS, bare hubs, and clients that only count events.

A bare hub reads a message's type and forwards the message. It uses our handshake, so the same clients work with every
hub, but it validates nothing, adds no metadata and stores nothing.
"""

from __future__ import annotations

import asyncio
import secrets
import ssl
import time
from contextlib import suppress
from typing import Any

import orjson
import picows
from aiohttp import WSMsgType, web
from websockets import ConnectionClosed
from websockets.asyncio.server import ServerConnection, broadcast, serve

from benchmarks.load import Counter, event_value
from benchmarks.processes import WorkerIO
from broker import Hub, HubConfig, connect
from broker import _gossip_ext as ext
from broker.config import TopicsConfig, WebConfig
from broker.protocol.codec import encode
from broker.targets import Event, create_websocket_client_event_target

TEXT = picows.WSMsgType.TEXT
BURST = 32
CHALLENGE = encode("hub.challenge", {"nonce": "1" * 64, "hub": ext.node_id(bytes(32))})


async def _ignore_request(request: dict[str, Any]) -> dict[str, Any]:
    return {}


async def hub(job: dict[str, Any], io: WorkerIO) -> None:
    tls = WebConfig(cert=job["cert"], key=job["key"])
    async with Hub(HubConfig(open=True, http="127.0.0.1:0", web=tls, topics=TopicsConfig(carrier="stream"))) as hub:
        await io.serve(_ignore_request, iroh=hub.ticket, websocket=hub.url)


class _BareRouter:
    def __init__(self, job: dict[str, Any]) -> None:
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(job["cert"], job["key"])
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
            case "bench.events":
                return [(self._subscribers, data)]
            case "hub.register":
                self._providers += [peer] if message["detail"]["operations"] else []
                return [([peer], encode(type, {"operations": []})) for type in ("hub.welcome", "hub.register")]
            case "hub.ping":
                return [([peer], encode("hub.pong", {}))]
            case "__subscribe":
                self._subscribers.append(peer)
        return []


async def bare_aiohttp(job: dict[str, Any], io: WorkerIO) -> None:
    bare = _BareRouter(job)

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse(compress=False, decode_text=False, protocols=["alkhub.1"])
        await socket.prepare(request)
        await socket.send_frame(CHALLENGE, WSMsgType.TEXT)
        async for message in socket:
            for peers, data in bare.route(socket, message.data):
                for peer in peers:
                    await peer.send_frame(data, WSMsgType.TEXT)
        return socket

    await _serve(io, await asyncio.get_running_loop().create_server(web.Server(handle), "127.0.0.1", 0, ssl=bare.tls))


async def bare_websockets(job: dict[str, Any], io: WorkerIO) -> None:
    bare = _BareRouter(job)

    async def handle(socket: ServerConnection) -> None:
        await socket.send(CHALLENGE, text=True)
        with suppress(ConnectionClosed):
            while True:
                for peers, data in bare.route(socket, await socket.recv(decode=False)):
                    broadcast(peers, data.decode())

    async with serve(handle, "127.0.0.1", 0, ssl=bare.tls, compression=None) as server:
        await _serve(io, server)


async def bare_picows(job: dict[str, Any], io: WorkerIO) -> None:
    bare = _BareRouter(job)

    class Listener(picows.WSListener):
        def on_ws_connected(self, transport: picows.WSTransport) -> None:
            transport.send(TEXT, CHALLENGE)

        def on_ws_frame(self, transport: picows.WSTransport, frame: picows.WSFrame) -> None:
            for peers, data in bare.route(transport, frame.get_payload_as_bytes()) if frame.msg_type is TEXT else ():
                for peer in peers:
                    peer.send(TEXT, data)

    await _serve(io, await picows.ws_create_server(lambda _: Listener(), "127.0.0.1", 0, ssl=bare.tls))


async def _serve(io: WorkerIO, server: Any) -> None:
    await io.serve(_ignore_request, websocket=f"wss://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws")


async def count(job: dict[str, Any], io: WorkerIO) -> None:
    """Run subscribers that count events without decoding them."""
    counter, subscribed, tls = Counter(), asyncio.Semaphore(0), ssl.create_default_context()

    class Listener(picows.WSListener):
        def on_ws_frame(self, transport: picows.WSTransport, frame: picows.WSFrame) -> None:
            if (data := frame.get_payload_as_bytes()).startswith(b'{"type":"bench.events"'):
                counter.add(1)
            elif data.startswith(b'{"type":"hub.pong"'):
                subscribed.release()

    for _ in range(job["subscribers"]):
        socket, _listener = await picows.ws_connect(Listener, job["ticket"], ssl_context=tls)
        socket.send(TEXT, encode("hub.register", {"operations": [], "login": {"token": f"tok_{secrets.token_hex()}"}}))
        socket.send(TEXT, encode("__subscribe", {"topics": ["bench.events"]}))
        socket.send(TEXT, encode("hub.ping", {"n": 1}))
        await subscribed.acquire()

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        if request["do"] != "begin":
            return await counter.result()
        counter.begin(job["events"] * job["subscribers"])
        return {}

    await io.serve(handle)


async def dispatch(job: dict[str, Any], io: WorkerIO) -> None:
    """Run a publisher that sends at full speed and waits for no acknowledgement, because a bare hub sends none."""
    async with await create_websocket_client_event_target(job["ticket"]) as target:

        async def handle(request: dict[str, Any]) -> dict[str, Any]:
            began = time.perf_counter()
            for number in range(request["events"]):
                target.dispatch_event(Event("bench.events", event_value(number, request["size"])))
                if number % BURST == BURST - 1:
                    await asyncio.sleep(0)
            return {"began": began}

        await io.serve(handle)


async def first(job: dict[str, Any], io: WorkerIO) -> None:
    """Measure the time from starting to connect until the first response to a call."""

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        began = time.perf_counter()
        async with connect(request["ticket"]) as spoke:
            await spoke.call("hub.topics")
            return {"ms": (time.perf_counter() - began) * 1e3}

    await io.serve(handle)
