"""The hub's (or a spoke's) HTTP port: ``/metrics``, ``/healthz``, ``/readyz`` and a plain status page.

``/healthz`` says that the process lives; ``/readyz`` says whether to send it work, and if not, why. Nothing here
changes anything. Not here: what is measured (metrics.py), the console, and ``/ws`` (web.py).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiofastnet
from aiohttp import web
from prometheus_client import CollectorRegistry

from broker.config.values import join_address, split_address
from broker.errors import BindError, ConfigError
from broker.keys import Watched
from broker.monitoring.exposition import content_type, encode

__all__ = ["Certificate", "serve_http"]

log = logging.getLogger("broker.hub")

SHUTDOWN_SECONDS: Final = 1.0
"""A scrape in flight gets so long to finish when the server stops."""
IDLE_SECONDS: Final = 30.0
"""A connection on which nothing is asked for so long ends. Scrapers that come every 15 s keep theirs."""
MAX_CONNECTIONS: Final = 64
"""Beyond them the oldest ends: each is a file of the hub's, and its peers need those."""
TLS_OPTIONS: Final = {
    "ssl_handshake_timeout": 5.0,
    "ssl_shutdown_timeout": SHUTDOWN_SECONDS,
    "ssl_incoming_bio_size": 33_000,
    "ssl_outgoing_bio_size": 33_000,
}
"""Two records each way. asyncio's own TLS holds 256 KiB a connection, which is why aiofastnet has the port."""
OPENMETRICS: Final = "application/openmetrics-text"
GZIP_FROM_BYTES: Final = 4_096
GZIP_IN_THREAD_FROM_BYTES: Final = 262_144
"""From here on compressing holds the loop up for longer than a thread costs. Some 30 KiB are usual."""
NO_STORE: Final = {"Cache-Control": "no-store"}


class Certificate(Watched):
    """A renewed one is shown from the next connection on."""

    def __init__(self, cert: Path, key: Path) -> None:
        super().__init__(cert, key)
        self._cert, self._key = cert, key
        self.context = self._load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))

    def reload_if_changed(self) -> None:
        if self.changed():
            try:
                self._load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))  # half a pair would spoil the one in use
                self._load_into(self.context)
            except ConfigError as error:
                log.error("the certificate that was there before stays in force: %s", error)

    def _load_into(self, context: ssl.SSLContext) -> ssl.SSLContext:
        try:
            context.load_cert_chain(self._cert, self._key, password="")
        except OSError as error:
            what = f"{self._cert} and {self._key} are not a PEM certificate and its key without a password"
            raise ConfigError(f"{what}: {error.strerror}", key="web.cert") from None
        return context


@asynccontextmanager
async def serve_http(
    address: str,
    *,
    registry: CollectorRegistry,
    not_ready: Callable[[], str | None],
    status: Callable[[], str],
    ready_details: Callable[[], Mapping[str, Any]] = dict,
    routes: Sequence[web.RouteDef] = (),
    tls: Certificate | None = None,
) -> AsyncIterator[str]:
    """Serves on ``host:port`` while the block runs and gives the address that was bound. ``not_ready`` says why work
    should go elsewhere (``draining``), or None; ``told`` is what ``/readyz`` says besides; ``status`` is the text of
    the page. ``routes`` go before the others. Raises :class:`BindError`."""
    runner = web.AppRunner(
        _application(registry, not_ready, status, ready_details, routes),
        access_log=None,
        shutdown_timeout=SHUTDOWN_SECONDS,
        keepalive_timeout=IDLE_SECONDS,
    )
    await runner.setup()
    try:
        server = await _bind(runner, address, tls)
        try:
            yield join_address(*server.sockets[0].getsockname()[:2])
        finally:
            server.close()
    finally:
        await runner.cleanup()


async def _bind(runner: web.AppRunner, address: str, tls: Certificate | None) -> asyncio.Server:
    requests = runner.server
    assert requests is not None

    def connection() -> web.RequestHandler:
        if len(others := requests.connections) >= MAX_CONNECTIONS:
            others[0].force_close()
        if tls is not None:
            tls.reload_if_changed()
        return requests()

    host, port = split_address(address)
    secure: dict[str, Any] = {} if tls is None else {"ssl": tls.context, **TLS_OPTIONS}
    try:
        return await aiofastnet.create_server(asyncio.get_running_loop(), connection, host, port, **secure)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            why = "is in use by another program"
        elif error.errno in (errno.EACCES, errno.EPERM):
            why = "may not be used by this user"
        else:
            why = f"cannot be bound: {error.strerror or error}"
        advice = "give another one with --http HOST:PORT, or --http off"
        raise BindError(f"the HTTP address {address} {why}\n{advice}") from None


def _application(
    registry: CollectorRegistry,
    not_ready: Callable[[], str | None],
    status: Callable[[], str],
    ready_details: Callable[[], Mapping[str, Any]],
    routes: Sequence[web.RouteDef],
) -> web.Application:
    async def metrics(request: web.Request) -> web.Response:
        openmetrics = OPENMETRICS in request.headers.get("Accept", "")
        body = encode(registry, openmetrics=openmetrics)
        headers = {"Content-Type": content_type(openmetrics), **NO_STORE}
        response = web.Response(body=body, headers=headers, zlib_executor_size=GZIP_IN_THREAD_FROM_BYTES)
        if len(body) >= GZIP_FROM_BYTES:
            response.enable_compression()
        return response

    async def healthz(_: web.Request) -> web.Response:
        return web.json_response({"status": "ok"}, headers=NO_STORE)

    async def readyz(_: web.Request) -> web.Response:
        if (reason := not_ready()) is not None:
            body = {"status": "not ready", "reason": reason, **ready_details()}
            return web.json_response(body, status=503, headers=NO_STORE)
        return web.json_response({"status": "ready", **ready_details()}, headers=NO_STORE)

    async def page(_: web.Request) -> web.Response:
        return web.Response(text=status(), headers=NO_STORE)

    app = web.Application()
    own = [web.get("/", page), web.get("/metrics", metrics), web.get("/healthz", healthz), web.get("/readyz", readyz)]
    app.add_routes({(route.method, route.path): route for route in (*own, *routes)}.values())
    return app
