"""Many idle spokes, for tests of the console with a large fleet."""

from __future__ import annotations

import resource
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import orjson
from websockets import Subprotocol
from websockets.asyncio.client import ClientConnection, connect

from broker import Hub

CROWDED = {"open": True, "http": "127.0.0.1:0", "web": {"connections_per_address": 10_000}}


@asynccontextmanager
async def crowd(hub: Hub, count: int, *capabilities: str) -> AsyncIterator[list[ClientConnection]]:
    """Connect ``count`` idle spokes over WebSocket, each with its own NodeId, and yield their connections."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    async with AsyncExitStack() as stack:
        sockets = []
        for number in range(count):
            dial = connect(str(hub.url), subprotocols=[Subprotocol("alkhub.1")], proxy=None, ping_interval=None)
            sockets.append(socket := await stack.enter_async_context(dial))
            detail = {"name": f"worker-{number}", "operations": [], "login": {"token": f"tok_{secrets.token_hex(32)}"}}
            detail |= {"capabilities": capabilities}
            await socket.send(orjson.dumps({"type": "hub.register", "detail": detail}), text=True)
            while orjson.loads(await socket.recv())["type"] != "hub.register":
                pass
        yield sockets
