"""Listening spokes, and access to the hub's dial targets and message handlers."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from broker import Hub, Spoke, SpokeOptions
from broker.protocol.ticket import Ticket
from tests.rig import TIMEOUT


def dial_targets(hub: Hub) -> list[dict[str, Any]]:
    """Return one row for each peer that the hub dials, with its connection status and last failure."""
    return hub._dials.rows()


def message_routes(hub: Hub) -> dict[str, Any]:
    """Return the live table of the hub's (component, handler) for each control message type."""
    return hub.router._routes


async def echo(text: str) -> str:
    return text


@asynccontextmanager
async def listening(
    secret: bytes | None = None, *, bind: str | None = None, name: str = "dialled"
) -> AsyncIterator[tuple[Spoke, Ticket]]:
    app = Spoke(name, secret=secret, options=SpokeOptions(accept=True, bind=bind))
    app.operation("t.echo")(echo)
    ticket = app.listen()
    try:
        yield app, ticket
    finally:
        await app.close()


async def registered(app: Spoke) -> None:
    """Wait until the hub has the spoke's operations. A dialling hub registers first, so `wait_connected` returns
    earlier."""
    await app.wait_connected(TIMEOUT)
    await app.call("hub.topics")


async def announce(peer, after):
    """Give a raw peer a will, and wait until the hub has it."""
    peer.send("hub.presence", {"after": after, "will": json.dumps({"type": "state", "detail": "gone"})})
    peer.send("hub.ping", {"n": 1})
    await peer.receive("hub.pong", n=1)
