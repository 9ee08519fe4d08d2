"""Helpers shared by the hub and spoke tests: a hub on loopback, spokes, a raw peer, a pkarr server and metrics.

Helpers wait for events where there are any, and poll other state such as gauges and tables.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from types import SimpleNamespace
from typing import Any

import orjson
from aiohttp import web

from broker import Event, Hub, HubConfig, Spoke, SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.protocol.ticket import Ticket
from broker.protocol.timeouts import ProgressTimeout
from broker.protocol.wire import CloseCode
from broker.runtime.ffi import attach
from broker.spoke import Subscription

TIMEOUT = 20.0
"""Seconds after which a waiting test fails. The value is generous, because the machine may be busy."""
SHORT_TIMEOUT = ProgressTimeout(3.0)
"""A ``leave_timeout`` for spokes that may end without their hub. The last release must be able to import this rig."""

POLL_INTERVAL = 0.005

INVALID_NODE_ID = "02" + "0" * 62
"""A string that has the format of a NodeId but is not a valid public key."""

FAST = SpokeOptions(backoff_first=0.01, backoff_most=0.05)
"""Spoke options with a short backoff, so that spokes reconnect almost immediately."""

FULL_BY_DEFAULT = {"default": ["full"]}
"""Access rules for a closed hub in a test that is not about rights."""


@asynccontextmanager
async def a_hub(**config: Any) -> AsyncIterator[Hub]:
    """Run a hub with the given config values. By default it admits everyone and has no HTTP port."""
    async with Hub(HubConfig.model_validate({"open": True, "http": ""} | config)) as hub:
        yield hub


@asynccontextmanager
async def serving(
    ticket: str, name: str, *, options: SpokeOptions = FAST, secret: bytes | None = None, **operations: Any
) -> AsyncIterator[Spoke]:
    """Run a connected spoke that serves functions as operations. The keyword ``a__b`` names the operation ``a.b``."""
    app = Spoke(name, secret=secret, options=options)
    for id, function in operations.items():
        app.operation(id.replace("__", "."))(function)
    app.start(ticket)
    try:
        await app.wait_connected(TIMEOUT)
        yield app
    finally:
        await app.close(SHORT_TIMEOUT)


@asynccontextmanager
async def spokes(ticket: str, *names: str, options: SpokeOptions = FAST) -> AsyncIterator[list[Spoke]]:
    """Connect one spoke for each name, and close them all on exit. Undelivered events are no error."""
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                connect(ticket, name=name, options=options, timeout=TIMEOUT, leave_timeout=SHORT_TIMEOUT)
            )
            for name in names
        ]


async def until(condition: Callable[[], Any], timeout: float = TIMEOUT) -> None:
    """Poll until a condition holds. Raise TimeoutError if it does not within the given number of seconds."""
    async with asyncio.timeout(timeout):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(POLL_INTERVAL)


def skip_time(monkeypatch: Any, seconds: float) -> None:
    """Move asyncio's clock forward, so that a generous timeout ends as soon as the test is ready for that."""
    earlier = asyncio.base_events.time
    later = SimpleNamespace(monotonic=lambda: earlier.monotonic() + seconds, get_clock_info=earlier.get_clock_info)
    monkeypatch.setattr(asyncio.base_events, "time", later)


def conn_of(hub: Hub, name: str) -> int:
    """Return the hub's connection id for the spoke with this name."""
    (conn,) = [session.peer for session in hub.router.sessions.values() if session.name == name]
    return conn


def cut(hub: Hub, name: str) -> None:
    """Close a spoke's connection from the hub's side, with the code for an internal error."""
    hub.router.sessions.close(conn_of(hub, name), CloseCode.INTERNAL, "cut by a test")


@contextmanager
def not_reading(spoke: Spoke) -> Iterator[None]:
    """Suspend a spoke's reading of its connections. Whatever arrives meanwhile is processed on exit."""
    link = spoke._link
    assert link.endpoint is not None
    link._bound.detach()
    try:
        yield
    finally:
        attach(link.endpoint, link, spoke._swarms)


class MetricValues:
    """A snapshot of a hub's metrics. Call it with a metric's name, without ``broker_``, to read a value."""

    def __init__(self, hub: Hub) -> None:
        self._samples = [sample for family in hub.router.metrics.registry.collect() for sample in family.samples]

    def __call__(self, name: str, **labels: str) -> float:
        """Return the sum of the metric's samples that have these labels."""
        return sum(
            sample.value
            for sample in self._samples
            if sample.name == f"broker_{name}" and labels.items() <= sample.labels.items()
        )


class Peer:
    """A raw connection to a hub, which sends arbitrary messages and collects the replies in ``received``."""

    def __init__(self, *, drains: bool = True, secret: bytes | None = None, **options: Any) -> None:
        self.endpoint = ext.Endpoint.bind(secret or ext.generate_secret(), **options)
        self.conn: int | None = None
        self.received: list[dict[str, Any]] = []
        self.ended: tuple[int | None, str] | None = None
        self.failure: tuple[str, int | None, str] | None = None
        self._change = asyncio.Event()
        self._drains = drains
        self._detach: Callable[[], None] = attach(self.endpoint, self)

    async def dial(self, ticket: str) -> None:
        target = Ticket.decode(ticket)
        self.endpoint.dial(1, target.node_id, list(target.addrs))
        await self._until(lambda: self.conn is not None or self.failure is not None)

    async def hello(
        self, ticket: str, *, name: str = "raw", operations: tuple[str, ...] = (), kind: str = "query"
    ) -> None:
        """Dial the hub, register, and wait for the hub's registration."""
        await self.dial(ticket)
        rows = [{"id": id, "kind": kind} for id in operations]
        self.send("hub.register", {"name": name, "operations": rows, "protocol": 1})
        await self.receive("hub.register")
        if not self._drains:
            self._detach()

    def send(self, type: str, detail: Any, **others: Any) -> None:
        self.send_frames(orjson.dumps({"type": type, "detail": detail, **others}))

    def send_frames(self, *payloads: bytes, lane: int = ext.CALLS) -> bool:
        assert self.conn is not None
        return self.endpoint.send(self.conn, list(payloads), lane)

    async def receive(self, type: str, **fields: Any) -> dict[str, Any]:
        """Wait for a message of this type whose detail has these fields, remove it from ``received``, and return its
        detail."""
        found: list[dict[str, Any]] = []

        def look() -> bool:
            for message in self.received:
                detail = message["detail"]
                if message["type"] == type and (not fields or fields.items() <= detail.items()):
                    found.append(message)
                    return True
            assert self.ended is None, f"closed while waiting for {type}: {self.ended}"
            return False

        await self._until(look)
        self.received.remove(found[0])
        detail: dict[str, Any] = found[0]["detail"]
        return detail

    async def wait_closed(self) -> tuple[int | None, str]:
        """Wait until the connection is closed, and return the close code and reason."""
        await self._until(lambda: self.ended is not None)
        assert self.ended is not None
        return self.ended

    def stop_reading(self) -> None:
        """Stop reading, so that frames pile up until the hub's queue for this connection is full."""
        self._detach()

    def resume(self) -> None:
        self._detach = attach(self.endpoint, self)

    def close(self) -> None:
        self._detach()
        self.endpoint.close()

    async def _until(self, true: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not true():
                await self._change.wait()

    # broker.runtime.ffi.Handler

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        self.conn = conn

    def frames(self, conn: int, frames: list[bytes]) -> None:
        self.received += map(orjson.loads, frames)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self.ended = (code, reason)

    def drained(self, conn: int) -> None: ...

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.failure = (kind, code, message)

    def datagram(self, conn: int, payload: bytes) -> None: ...

    def batch_done(self, size: int) -> None:
        self._change.set()
        self._change = asyncio.Event()


@asynccontextmanager
async def a_peer(ticket: str, *, hello: bool = True, drains: bool = True, **options: Any) -> AsyncIterator[Peer]:
    """Connect a raw `Peer` to a hub, register it unless ``hello`` is false, and close it on exit."""
    registration = {key: options.pop(key) for key in ("name", "operations", "kind") if key in options}
    peer = Peer(drains=drains, **options)
    try:
        if hello:
            await peer.hello(ticket, **registration)
        else:
            await peer.dial(ticket)
        yield peer
    finally:
        peer.close()


async def take(events: Subscription, count: int) -> list[Event]:
    """Return the next ``count`` events of a subscription, or raise TimeoutError."""
    async with asyncio.timeout(TIMEOUT):
        return [await anext(events) for _ in range(count)]


def details(events: list[Event]) -> list[Any]:
    return [event.detail for event in events]


class Pkarr:
    """An in-memory pkarr server that stores address records and logs the keys that are looked up."""

    def __init__(self) -> None:
        self.records: dict[str, bytes] = {}
        self.asked: list[str] = []

    async def put(self, request: web.Request) -> web.Response:
        self.records[request.match_info["key"]] = await request.read()
        return web.Response(status=204)

    async def get(self, request: web.Request) -> web.Response:
        key = request.match_info["key"]
        self.asked.append(key)
        if key not in self.records:
            return web.Response(status=404)
        return web.Response(body=self.records[key])

    @classmethod
    @asynccontextmanager
    async def on_loopback(cls) -> AsyncIterator[tuple[Pkarr, str]]:
        """Run a server on loopback, and yield it with its URL."""
        server = cls()
        app = web.Application()
        app.router.add_put("/pkarr/{key}", server.put)
        app.router.add_get("/pkarr/{key}", server.get)
        runner = web.AppRunner(app)
        await runner.setup()
        listener = socket.create_server(("127.0.0.1", 0))
        try:
            await web.SockSite(runner, listener).start()
            yield server, f"http://127.0.0.1:{runner.addresses[0][1]}/pkarr"
        finally:
            # Endpoints publish at any moment, and asyncio leaks a connection that it accepts as its server closes.
            asyncio.get_running_loop().remove_reader(listener)
            for _ in range(3):  # the turns in which an accepted connection gets its transport and its handler
                await asyncio.sleep(0)
            await runner.cleanup()
