"""The hub's HTTP ports, and the WebSocket endpoint ``/ws`` with its checks of TLS, proxies and the page's origin.

``Origin`` is compared with the config and the socket address, never with ``Host``, because DNS rebinding forges both
headers. A client that sends no ``Origin`` is not a browser. transport/websocket/ handles the login and what follows.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

from aiohttp import web
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.config import HubConfig
from broker.config.values import join_address, split_address
from broker.hub.console import files
from broker.hub.metrics.metrics import HubMetrics
from broker.monitoring.certificates import Certificate
from broker.monitoring.http import serve_http
from broker.protocol.url import HubUrl
from broker.runtime.clock import Clock
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.server import Address, WebSocketServer

__all__ = ["Web"]

log = logging.getLogger("broker.hub")

MAX_QUEUED_EVENT_BYTES: Final = 262_144
"""Maximum bytes of events queued for one WebSocket. It is small because call responses cannot overtake events that have
been written."""
PROXY_HEADERS: Final = ("X-Forwarded-For", "Forwarded", "X-Real-IP")
"""HTTP headers whose presence shows that a request came through a proxy."""


class Web(Collector):
    """Serves the hub's HTTP ports, owns its WebSocket ``transport``, and decides which requests may connect to that.

    Raises:
        ConfigError: The TLS certificate or its key cannot be loaded.
    """

    def __init__(self, config: HubConfig, node_id: str, metrics: HubMetrics, clock: Clock) -> None:
        limits, self._config, self._metrics = config.limits, config.web, metrics
        bounds = ConnectionLimits(
            limits.max_frame_bytes, limits.calls_queue_bytes, min(limits.topics_queue_bytes, MAX_QUEUED_EVENT_BYTES)
        )
        self.transport = WebSocketServer(
            node_id, clock, bounds, per_address=config.web.connections_per_address, on_refused=metrics.record_refusal
        )
        cert, key = config.web.cert, config.web.key
        self.tls = None if cert is None or key is None else Certificate(cert, key)
        self._proxies = [ipaddress.ip_network(one) for one in config.web.proxies]
        self._http, self._metrics_http = config.http, config.metrics.http
        self.address: str | None = None
        """The ``HOST:PORT`` that the main HTTP port is bound to, or None if it is off."""
        self.metrics_url: str | None = None
        """The URL of ``/metrics`` at the bound address of the port that serves it, or None if none does."""

    @asynccontextmanager
    async def serve(
        self,
        *,
        not_ready: Callable[[], str | None],
        status: Callable[[], str],
        ready_details: Callable[[], Mapping[str, Any]],
        routes: Sequence[web.RouteDef] = (),
    ) -> AsyncIterator[None]:
        """Serve the ports ``http`` and ``metrics.http``, as far as they are on. The arguments are as for `serve_http`.

        Raises:
            BindError: An address cannot be bound.
        """
        port = partial(serve_http, not_ready=not_ready, status=status, ready_details=ready_details)
        registry, shared = self._metrics.registry, self._metrics_http is None
        async with AsyncExitStack() as stack:
            if self._http:
                routes = [*self.routes(status), *routes]
                main = port(self._http, registry=registry if shared else None, routes=routes, tls=self.tls)
                self.address = await stack.enter_async_context(main)
                if shared:
                    self.metrics_url = f"{'http' if self.tls is None else 'https'}://{self.address}/metrics"
                    self._warn_if_metrics_are_public(self.address)
            if self._metrics_http:
                advice = "set metrics.http to another HOST:PORT; it cannot be the same as http"
                bound = await stack.enter_async_context(port(self._metrics_http, registry=registry, bind_advice=advice))
                self.metrics_url = f"http://{bound}/metrics"
            yield

    def _warn_if_metrics_are_public(self, bound: str) -> None:
        if self.tls is not None and not _parse_address(split_address(bound)[0]).is_loopback:
            log.warning(
                "anybody who can reach %s can read /metrics, which lists the names of topics, operations and consumer "
                'groups; to move it to a private port, set metrics.http, for example to "127.0.0.1:9466"',
                bound,
            )

    def routes(self, status: Callable[[], str]) -> list[web.RouteDef]:
        """Return the HTTP routes of ``/ws`` and the console; none if ``web.enabled`` is false."""
        return (
            [web.get("/ws", self._on_websocket_request, allow_head=False), *files.routes(status)]
            if self._config.enabled
            else []
        )

    def origins(self, bound: str) -> list[str]:
        """Return the allowed page origins: those in the config, followed by those of the bound ``HOST:PORT``."""
        host, port = split_address(bound)
        address = _parse_address(host)
        if address.is_unspecified:
            address = _parse_address("127.0.0.1" if address.version == 4 else "::1")
        names = [str(address), "localhost"] if address.is_loopback else [str(address)]
        scheme = "http" if self.tls is None else "https"
        return [*self._config.origins, *(HubUrl.parse(f"{scheme}://{join_address(one, port)}").origin for one in names)]

    def url(self, bound: str) -> str | None:
        """Return the WebSocket URL for clients on this machine, or None if ``web.enabled`` is false."""
        return (
            HubUrl.parse(self.origins(bound)[len(self._config.origins)]).websocket_url if self._config.enabled else None
        )

    def collect(self) -> Iterator[Metric]:
        text = "WebSockets that have not logged in yet."
        yield GaugeMetricFamily("broker_websocket_logins_pending", text, value=len(self.transport.pending_logins))
        if self.tls is not None and self._http:
            yield from self.tls.expiry.collect()

    async def _on_websocket_request(self, request: web.Request) -> web.Response:
        if request.remote is None or (here := request.get_extra_info("sockname")) is None:
            raise web.HTTPBadRequest  # the client has already disconnected
        peer = _parse_address(request.remote)
        forwarded = any(name in request.headers for name in PROXY_HEADERS)
        if self.tls is None and not self._is_proxy(peer) and (forwarded or not peer.is_loopback):
            raise self._forbidden("no_tls", f"/ws needs TLS (web.cert), or {peer} among the hub's web.proxies")
        # Behind a proxy, the socket address is not the one that the client dialled: for it, 127.0.0.1 is another hub.
        origins = self._config.origins if forwarded else self.origins(join_address(*here[:2]))
        if any(origin not in origins for origin in request.headers.getall("Origin", ())):
            raise self._forbidden("origin", "the origin of this page is not among the hub's web.origins")
        hosts = [origin.partition("://")[2] for origin in origins]
        return self.transport.accept(request, self._client_address(request, peer), hosts)

    def _client_address(self, request: web.Request, address: Address) -> Address:
        """Return the client's address by following ``X-Forwarded-For`` from the right through trusted proxies only.
        Entries further left could be forged."""
        hops = [hop for line in request.headers.getall("X-Forwarded-For", ()) for hop in line.split(",")]
        while hops and self._is_proxy(address):
            try:
                address = _parse_address(hops.pop().strip())
            except ValueError:
                break
        return address

    def _is_proxy(self, address: Address) -> bool:
        return any(address in network for network in self._proxies)

    def _forbidden(self, reason: str, text: str) -> web.HTTPForbidden:
        self._metrics.record_refusal(reason)
        return web.HTTPForbidden(text=f"{text}\n")


def _parse_address(text: str) -> Address:
    address = ipaddress.ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address
