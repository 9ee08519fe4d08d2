"""The HTTP server of hubs, spokes and relays: ``/metrics``, ``/healthz``, ``/readyz`` and a plain status page.

``/healthz`` fails if the process needs a restart. ``/readyz`` reports whether it can take work, or why not. All these
routes are read-only. A hub adds further ones (hub/http/web.py, hub/http/api.py and hub/scrape/).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import aiofastnet
from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry

from broker.config.values import join_address, split_address
from broker.errors import BindError
from broker.http_server.certificate import Certificate
from broker.monitoring.exposition import encode
from broker.runtime.container import health_endpoint
from broker.runtime.system import open_file_limit

if sys.platform == "win32":
    from broker.runtime.system import Acceptor
else:
    from broker.http_server.acceptor import Acceptor

__all__ = ["Public", "beyond_limit", "is_crowded", "keeping_open", "serve_http"]

log = logging.getLogger("broker.transport")

SHUTDOWN_SECONDS: Final = 1.0
"""Seconds that a running request gets to finish when the HTTP server stops."""
IDLE_SECONDS: Final = 30.0
"""Seconds that a new connection has for its first request."""
KEEP_ALIVE_SECONDS: Final = 620.0
"""Seconds for which a connection stays open after a response.

It outlasts a load balancer's pool of up to ten minutes. A POST that crossed the server's close would get a 502.
"""
MAX_CONNECTIONS: Final = 256
"""The number of HTTP connections above which the oldest is closed. Each uses a file descriptor that peers may need, so
they never get more than a quarter of those."""
ACCEPT_BATCH: Final = 16
"""The connections that are started together. A WebSocket counts as an HTTP connection for about three batches."""
TLS_BUFFER_BYTES: Final = 16_384 + 128
"""Room for one TLS record. A connection keeps such a buffer for each direction (docs/decisions/0074)."""
TLS_OPTIONS: Final = {
    "ssl_handshake_timeout": 5.0,
    "ssl_shutdown_timeout": SHUTDOWN_SECONDS,
    "ssl_incoming_bio_size": TLS_BUFFER_BYTES,
    "ssl_outgoing_bio_size": TLS_BUFFER_BYTES,
}
"""TLS settings for aiofastnet.

The server uses aiofastnet because asyncio's own TLS allocates 256 KiB per connection.
"""
GZIP_FROM_BYTES: Final = 4_096
GZIP_IN_THREAD_FROM_BYTES: Final = 262_144
"""The size of a ``/metrics`` response from which its gzip compression runs in a thread.

Above it, blocking the event loop costs more than a thread does. A typical scrape has about 30 KiB.
"""
HTTP_FLAG_ADVICE: Final = "choose another address with --http HOST:PORT, or disable HTTP with --http off"
NO_STORE: Final = {"Cache-Control": "no-store"}


class Public(NamedTuple):
    """How a port that strangers can reach treats them: ``/metrics`` needs a login, and the health checks give only
    their status, because reasons and details name other machines."""

    includes: Callable[[web.Request], bool]
    """Returns whether a request may be a stranger's."""
    refuse_metrics: Callable[[web.Request], web.Response | None]
    """Returns the refusal of such a request for ``/metrics``, or None if its login allows it."""


class _ConnectionLimit:
    """Keeps the connections of one server at about `MAX_CONNECTIONS`."""

    def __init__(self) -> None:
        self.limit = min(MAX_CONNECTIONS, open_file_limit() // 4)
        self.server: web.Server | None = None
        self.kept_open: set[object] = set()
        self.exempt: set[object] = set()
        self.used: set[object] = set()
        """The connections that have sent a request."""

    def forget_closed(self) -> None:
        self.used.intersection_update(self.server.connections if self.server else [])

    def counted(self) -> list[web.RequestHandler]:
        """Return the connections that count, oldest first. aiohttp lists a closed one until its task has ended."""
        listed = self.server.connections if self.server else []
        return [one for one in listed if one not in self.exempt and one.transport is not None]

    def make_room(self) -> None:
        self.forget_closed()
        if len(counted := self.counted()) >= self.limit:
            next((one for one in counted if one not in self.kept_open), counted[0]).force_close()


_CONNECTIONS: Final = web.AppKey("connections", _ConnectionLimit)


class _RequestErrors(logging.Logger):
    """A logger for aiohttp that leaves out the text of exceptions, which can quote a request with its token."""

    def handle(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        message = record.getMessage()
        if error is None:
            log.log(record.levelno, "%s", message)
        elif isinstance(error, HttpProcessingError | web.RequestPayloadError):
            # Anybody can send these, so a higher level would let them fill the log.
            log.debug("%s: the request is malformed (%s)", message, type(error).__name__)
        else:
            frames = "".join(traceback.format_tb(error.__traceback__))
            log.log(record.levelno, "%s: %s was raised at\n%s", message, type(error).__name__, frames)


@asynccontextmanager
async def serve_http(
    address: str,
    *,
    registry: CollectorRegistry | None,
    failure: Callable[[], str | None] = lambda: None,
    not_ready: Callable[[], str | None],
    status: Callable[[], str],
    ready_details: Callable[[], Mapping[str, Any]] = dict,
    routes: Sequence[web.RouteDef] = (),
    tls: Certificate | None = None,
    public: Public | None = None,
    bind_advice: str = HTTP_FLAG_ADVICE,
    on_turned_away: Callable[[], None] = lambda: None,
) -> AsyncIterator[str]:
    """Run the HTTP server for the duration of the context, and yield the address that it bound.

    Args:
        address: The ``host:port`` to bind.
        registry: The metrics for ``/metrics``, or None to leave that route out.
        failure: Returns why the process needs a restart, or None if it does not.
        not_ready: Returns why the process cannot take work, such as ``draining``, or None if it can.
        status: Returns the text of the status page at ``/``.
        ready_details: Returns additional fields for the response of ``/readyz``.
        routes: Additional routes, which replace built-in ones with the same method and path.
        tls: The certificate for HTTPS, or None for plain HTTP.
        public: How to treat strangers, or None if the port is only for monitoring.
        bind_advice: What the error tells the user to change if the address cannot be bound.
        on_turned_away: Called for each client that leaves while its connection waits to be served.

    Raises:
        BindError: The address cannot be bound.
    """
    runner = web.AppRunner(
        _application(registry, failure, not_ready, status, ready_details, routes, public),
        access_log=None,
        logger=_RequestErrors("aiohttp"),
        auto_decompress=False,  # aiohttp takes a truncated gzip body for a whole one
        shutdown_timeout=SHUTDOWN_SECONDS,
        keepalive_timeout=KEEP_ALIVE_SECONDS,
    )
    await runner.setup()
    try:
        acceptor = await _bind(runner, address, tls, bind_advice, on_turned_away)
        tasks = [asyncio.create_task(_close_unused_connections(runner), name="broker-http-idle")]
        tasks += [] if tls is None else [asyncio.create_task(tls.watch(), name="broker-certificate")]
        try:
            host, port = acceptor.listeners[0].getsockname()[:2]
            with health_endpoint(host, port, tls=tls is not None):
                yield join_address(host, port)
        finally:
            for task in tasks:
                task.cancel()
            await acceptor.close()
            await asyncio.wait(tasks)  # asyncio logs a crash of theirs
    finally:
        runner.app[_CONNECTIONS].server = None  # it refers to the application
        await runner.cleanup()


def keeping_open(request: web.Request) -> AbstractContextManager[None]:
    """Make a request's connection the last to be closed at `MAX_CONNECTIONS`. Use it only for known clients."""
    return _member_of(request.app[_CONNECTIONS].kept_open, request.protocol)


def beyond_limit(request: web.Request) -> AbstractContextManager[None]:
    """Keep a request's connection from counting towards `MAX_CONNECTIONS`. The caller must limit such requests."""
    return _member_of(request.app[_CONNECTIONS].exempt, request.protocol)


def is_crowded(request: web.Request) -> bool:
    """Return whether a request's server has more than half of `MAX_CONNECTIONS`."""
    connections = request.app[_CONNECTIONS]
    return len(connections.counted()) > connections.limit // 2


@contextmanager
def _member_of(connections: set[object], connection: object) -> Iterator[None]:
    connections.add(connection)
    try:
        yield
    finally:
        connections.discard(connection)


@web.middleware
async def _note_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    request.app[_CONNECTIONS].used.add(request.protocol)
    return await handler(request)


async def _close_unused_connections(runner: web.AppRunner) -> None:
    """Close the connections that have not sent their first request in time."""
    assert runner.server is not None
    connections = runner.app[_CONNECTIONS]
    while True:
        earlier = runner.server.connections
        await asyncio.sleep(IDLE_SECONDS)
        for connection in earlier:
            if connection not in connections.used:
                connection.force_close()
        connections.forget_closed()


async def _bind(
    runner: web.AppRunner, address: str, tls: Certificate | None, advice: str, on_turned_away: Callable[[], None]
) -> Acceptor:
    requests = runner.server
    assert requests is not None

    loop = asyncio.get_running_loop()
    connections = runner.app[_CONNECTIONS]
    connections.server = requests

    async def serve(connection: socket.socket) -> None:
        connections.make_room()
        secure: dict[str, Any] = {}
        if tls is not None:
            tls.reload_if_changed()
            secure = {"ssl": tls.context, **TLS_OPTIONS}
        await aiofastnet.connect_accepted_socket(loop, requests, connection, **secure)

    try:
        # This server only resolves the address and binds its sockets.
        with closing(
            await aiofastnet.create_server(loop, requests, *split_address(address), start_serving=False)
        ) as bound:
            return Acceptor(
                [one.dup() for one in bound.sockets], serve, min(ACCEPT_BATCH, connections.limit // 4), on_turned_away
            )
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            problem = "is in use by another program"
        elif error.errno in (errno.EACCES, errno.EPERM):
            problem = "may not be used by this user"
        else:
            problem = f"cannot be bound: {error.strerror or error}"
        raise BindError(f"the HTTP address {address} {problem}\n{advice}") from None


def _application(
    registry: CollectorRegistry | None,
    failure: Callable[[], str | None],
    not_ready: Callable[[], str | None],
    status: Callable[[], str],
    ready_details: Callable[[], Mapping[str, Any]],
    routes: Sequence[web.RouteDef],
    public: Public | None,
) -> web.Application:
    async def metrics(registry: CollectorRegistry, request: web.Request) -> web.Response:
        if public is not None and public.includes(request) and (refusal := public.refuse_metrics(request)) is not None:
            return refusal
        body, content_type = encode(registry, request.headers.get("Accept", ""))
        headers = {"Content-Type": content_type, **NO_STORE}
        response = web.Response(body=body, headers=headers, zlib_executor_size=GZIP_IN_THREAD_FROM_BYTES)
        if len(body) >= GZIP_FROM_BYTES:
            response.enable_compression()
        return response

    def health(request: web.Request, code: int, word: str, details: Mapping[str, Any]) -> web.Response:
        if public is not None and public.includes(request):
            details = {}
        return web.json_response({"status": word, **details}, status=code, headers=NO_STORE)

    async def healthz(request: web.Request) -> web.Response:
        if (reason := failure()) is not None:
            return health(request, 503, "failed", {"reason": reason})
        return health(request, 200, "ok", {})

    async def readyz(request: web.Request) -> web.Response:
        if (reason := failure() or not_ready()) is not None:
            return health(request, 503, "not ready", {"reason": reason, **ready_details()})
        return health(request, 200, "ready", ready_details())

    async def page(_: web.Request) -> web.Response:
        return web.Response(text=status(), headers=NO_STORE)

    app = web.Application(middlewares=[_note_request])
    app[_CONNECTIONS] = _ConnectionLimit()
    own = [web.get("/", page), web.get("/healthz", healthz), web.get("/readyz", readyz)]
    if registry is not None:
        own.append(web.get("/metrics", partial(metrics, registry)))
    app.add_routes({(route.method, route.path): route for route in (*own, *routes)}.values())
    return app
