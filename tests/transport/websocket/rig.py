"""Test helpers: the WebSocket server and client transports, without a hub or spoke."""

import asyncio
import json
from contextlib import asynccontextmanager

import websockets

from broker import HubConfig
from broker import _gossip_ext as ext
from broker.http_server.server import serve_http
from broker.hub.http.web import Web
from broker.hub.metrics.metrics import HubMetrics
from broker.runtime.clock import SystemClock
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.client import WebSocketClient
from tests.rig import TIMEOUT, a_hub, spokes, until

SECRET = bytes(range(32))
TOKEN = "tok_" + "ab" * 32
LIMIT = 65_536


def a_port(routes):
    return serve_http("127.0.0.1:0", registry=None, not_ready=lambda: None, status=str, routes=routes)


@asynccontextmanager
async def a_server(node_id=None, clock=None, **limits):
    """Yield a server transport that admits every client, and its URL."""
    node_id = node_id or ext.node_id(ext.generate_secret())
    web = Web(HubConfig(limits=limits), node_id, HubMetrics(), clock or SystemClock())
    web.transport.admit(open=True, allow=[], deny=[])
    async with a_port(web.routes(str)) as address:
        try:
            yield web.transport, f"ws://{address}/ws"
        finally:
            await web.transport.aclose()


def a_client(clock=None):
    return WebSocketClient(ext.generate_secret(), clock or SystemClock(), ConnectionLimits())


def end_ping_interval(socket):
    """Run the liveness check that a WebSocket's timer runs at the end of each ping interval."""
    socket._check_liveness()


def has_shown_activity(socket):
    """Return whether the peer has shown a sign of life in the current ping interval."""
    return socket._alive


@asynccontextmanager
async def a_web_hub(**web):
    """Yield a hub. Afterwards, check that it holds no state of its clients and still serves a well-behaved one."""
    async with a_hub(http="127.0.0.1:0", web=web, limits={"max_frame_bytes": LIMIT}) as hub:
        yield hub
        await until(lambda: not hub.web.transport.sockets and not hub.router.sessions)
        assert (hub.web.transport.connections_by_address, len(hub.web.transport.pending_logins)) == ({}, 0)
        async with spokes(hub.url, "good") as (good,):
            assert [row["name"] for row in await good.call("hub.spokes")] == ["good"]


def dial(hub, forwarded=None, **options):
    headers = {"X-Forwarded-For": forwarded} if forwarded else {}
    options = {"subprotocols": ["alkhub.1"], "close_timeout": 0.1, **options}
    return websockets.connect(hub.url, proxy=None, additional_headers=headers, **options)


async def send(client, type, detail):
    await client.send(json.dumps({"type": type, "detail": detail}))


async def receive(client, type):
    async with asyncio.timeout(TIMEOUT):
        while (message := json.loads(await client.recv()))["type"] != type:
            pass
    return message["detail"]


async def log_in(client, login=None):
    await send(client, "hub.register", {"operations": [], "login": login or {"token": TOKEN}})
    welcome = await receive(client, "hub.welcome")
    await receive(client, "hub.register")
    return welcome["id"]


def signed(nonce, host):
    signature = ext.sign(SECRET, b"iroh-broker websocket v1\0" + nonce.encode() + host.encode())
    return {"id": ext.node_id(SECRET), "host": host, "signature": signature.hex()}


async def status(hub, *args, **options):
    try:
        async with dial(hub, *args, **options):
            return 101
    except websockets.InvalidStatus as error:
        return error.response.status_code
