"""The systems that a row can compare. Our transports and carriers are systems too, so any row can compare them."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["PEERS", "SYSTEMS", "VARIANTS", "System"]

PEERS = ("nats", "jetstream", "redis")
VARIANTS = ("ours", "before", "websocket", "stream", "gossip")
"""The forms of this package that can run every ordinary row."""


class System(NamedTuple):
    """A server and its clients: one column of a table."""

    title: str
    server: str = "hub"
    """``hub``, one of PEERS, or the role of a bare server in benchmarks.tuned."""
    client: str = "our_client:OurClient"
    transport: str = "iroh"
    carrier: str = ""
    """The hub's ``topics.carrier``. It overrides that of the row."""
    loop: str = "driven"
    """The event loop in tuned rows: ``driven`` (that of ``broker.run``), ``uvloop`` or ``asyncio``."""


SYSTEMS = {
    "ours": System("Ours"),
    "websocket": System("Ours over WebSocket", transport="websocket"),
    "stream": System("Ours by stream", carrier="stream"),
    "gossip": System("Ours by gossip", carrier="gossip"),
    "threaded": System("Ours on uvloop", loop="uvloop"),
    "threaded-asyncio": System("Ours on asyncio", loop="asyncio"),
    "nats": System("Core NATS", "nats", "nats_client:NatsClient"),
    "jetstream": System("JetStream", "jetstream", "nats_client:JetStreamClient"),
    "redis": System("Redis Streams", "redis", "redis_client:RedisClient"),
    "before": System("Before"),
    "bare-aiohttp": System("Bare aiohttp", "websocket:bare_aiohttp", transport="websocket"),
    "bare-picows": System("Bare picows", "websocket:bare_picows", transport="websocket"),
    "bare-websockets": System("Bare websockets", "websocket:bare_websockets", transport="websocket"),
}
