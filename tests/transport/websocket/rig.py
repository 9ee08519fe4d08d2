"""Test helpers: the WebSocket server and client transports, without a hub or spoke."""

from contextlib import asynccontextmanager

from broker import HubConfig
from broker import _gossip_ext as ext
from broker.http_server.server import serve_http
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.web import Web
from broker.runtime.clock import SystemClock
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.client import WebSocketClient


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
