"""The hub's HTTP ports, and the WebSocket endpoint ``/ws`` with its checks of TLS, proxies and the page's origin.

``Origin`` is compared with the config and the socket address, never with ``Host``, because DNS rebinding forges both
headers. A client that sends no ``Origin`` is not a browser. transport/websocket/ handles the login and what follows.
"""

from __future__ import annotations

import ipaddress
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

from aiohttp import HttpVersion11, web
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.config import HubConfig
from broker.config.origins import Patterns, is_http, normalize_origin
from broker.config.values import join_address, split_address
from broker.http_server.certificate import Certificate
from broker.http_server.server import Public, serve_http
from broker.hub.console import files
from broker.hub.log_limit import LimitedLog
from broker.hub.metrics.metrics import HubMetrics
from broker.protocol.url import HubUrl
from broker.runtime.clock import Clock
from broker.runtime.system import open_file_limit
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.server import Address, WebSocketServer

__all__ = ["Refusal", "Web"]

MAX_QUEUED_EVENT_BYTES: Final = 262_144
"""Maximum bytes of events queued for one WebSocket. It is small because call responses cannot overtake events that have
been written."""
PROXY_HEADERS: Final = ("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP", "Forwarded", "Via")
"""HTTP headers whose presence shows that a request came through a proxy."""
UPGRADE_ADVICE: Final = "a reverse proxy must use HTTP/1.1 and pass on the headers Upgrade and Connection"
MAX_QUOTED_ORIGIN: Final = 300
SPARE_FILES: Final = 8
"""Open files that WebSockets leave free. Without any, the hub cannot save its state."""


class Refusal(NamedTuple):
    """Why a request may not connect: the label for ``broker_refused_total``, the text for the client, and that for the
    hub's log."""

    reason: str
    message: str
    log_text: str


class Web(Collector):
    """Serves the hub's HTTP ports, owns its WebSocket ``transport``, and decides which requests may connect to that.

    Raises:
        ConfigError: The TLS certificate or its key cannot be loaded.
    """

    def __init__(self, config: HubConfig, node_id: str, metrics: HubMetrics, clock: Clock) -> None:
        limits = config.limits
        self._config = config.web
        self._metrics = metrics
        bounds = ConnectionLimits(
            limits.max_frame_bytes, limits.calls_queue_bytes, min(limits.topics_queue_bytes, MAX_QUEUED_EVENT_BYTES)
        )
        self.transport = WebSocketServer(
            node_id, clock, bounds, per_address=config.web.connections_per_address, on_refused=metrics.record_refusal
        )
        cert, key = config.web.cert, config.web.key
        self.tls = None if cert is None or key is None else Certificate(cert, key)
        self._proxies = [ipaddress.ip_network(one) for one in config.web.proxies]
        self._clock = clock
        self._refusal_log = LimitedLog(
            "refused web clients for more than %d reasons; no more are logged for %d s, but broker_refused_total "
            "counts them"
        )
        self.turned_away = 0
        """The clients that have left before the hub had time for their connections."""
        self._http = config.http
        self._metrics_http = config.metrics.http
        self.address: str | None = None
        """The ``HOST:PORT`` that the main HTTP port is bound to, or None if it is off."""
        self.metrics_url: str | None = None
        """The URL of ``/metrics`` at the bound address of the port that serves it, or None if none does."""

    @asynccontextmanager
    async def serve(
        self,
        *,
        failure: Callable[[], str | None] = lambda: None,
        not_ready: Callable[[], str | None],
        status: Callable[[], str],
        ready_details: Callable[[], Mapping[str, Any]],
        refuse_metrics: Callable[[web.Request], web.Response | None],
        routes: Sequence[web.RouteDef] = (),
    ) -> AsyncIterator[None]:
        """Serve the ports ``http`` and ``metrics.http``, as far as they are on. The arguments are as for `serve_http`
        and `Public`.

        Raises:
            BindError: An address cannot be bound.
        """
        port = partial(
            serve_http,
            failure=failure,
            not_ready=not_ready,
            status=status,
            ready_details=ready_details,
            on_turned_away=self._count_turned_away,
        )
        registry = self._metrics.registry
        shared = self._metrics_http is None
        async with AsyncExitStack() as stack:
            if self._http:
                routes = [*self.routes(status), *routes]
                main = port(
                    self._http,
                    registry=registry if shared else None,
                    routes=routes,
                    tls=self.tls,
                    public=Public(self._is_public, refuse_metrics),
                )
                self.address = await stack.enter_async_context(main)
                if shared:
                    self.metrics_url = f"{'http' if self.tls is None else 'https'}://{self.address}/metrics"
            if self._metrics_http:
                advice = "set metrics.http to another HOST:PORT; it cannot be the same as http"
                bound = await stack.enter_async_context(port(self._metrics_http, registry=registry, bind_advice=advice))
                self.metrics_url = f"http://{bound}/metrics"
            yield

    def _is_public(self, request: web.Request) -> bool:
        """Return whether a request has come as those of browsers do: through a proxy, or by TLS from another machine.

        A proxy's address proves nothing, because Prometheus may run on its machine.
        """
        peer, _ = self._inspect(request)
        if _is_forwarded(request) or (self.tls is not None and not peer.is_loopback):
            return True
        # Two signs of a proxy that adds no header: it passes on the public host, or speaks HTTP/1.0 as nginx does.
        host = request.headers.get("Host", "").lower().removesuffix(":443")
        return self._is_proxy(peer) and (f"https://{host}" in self._config.origins or request.version < HttpVersion11)

    def routes(self, status: Callable[[], str]) -> list[web.RouteDef]:
        """Return the HTTP routes of ``/ws`` and the console; none if ``web.enabled`` is false."""
        if not self._config.enabled:
            return []
        return [
            web.get("/ws", self._on_websocket_request, allow_head=False),
            web.post("/ws", self._on_diagnosis_request),  # a same-origin GET would lack the Origin header
            *files.routes(status),
        ]

    def origins(self, bound: str) -> list[str]:
        """Return the allowed page origins: those in the config, followed by those of the bound ``HOST:PORT``."""
        return [*self._config.origins, *_own_origins("http" if self.tls is None else "https", bound)]

    def url(self, bound: str) -> str | None:
        """Return the WebSocket URL for clients on this machine, or None if ``web.enabled`` is false."""
        return (
            HubUrl.parse(self.origins(bound)[len(self._config.origins)]).websocket_url if self._config.enabled else None
        )

    def _count_turned_away(self) -> None:
        self.turned_away += 1

    def collect(self) -> Iterator[Metric]:
        text = "WebSockets that have not logged in yet."
        yield GaugeMetricFamily("broker_websocket_logins_pending", text, value=len(self.transport.pending_logins))
        if self.tls is not None and self._http:
            yield from self.tls.expiry.collect()

    def check_request(self, request: web.Request) -> Refusal | None:
        """Return why a request may not publish or call: it comes from a web page, or ``/ws`` would refuse it."""
        peer, _ = self._inspect(request)
        if "Origin" in request.headers:
            text = "the request has an Origin header; a web page must connect with broker.js"
            return Refusal("origin", text, text)
        if self.transport.is_full_for(self._client_address(request, peer)):
            text = "the client's address has reached web.connections_per_address"
            return Refusal("limit", text, text)
        return self._check(request, peer, ())

    def record_refusal(self, refusal: Refusal, what: str) -> None:
        self._metrics.record_refusal(refusal.reason)
        self._log_refusal(refusal.log_text, what)

    async def _on_websocket_request(self, request: web.Request) -> web.Response:
        peer, origins = self._inspect(request)
        if (refusal := self._check(request, peer, origins)) is not None:
            self.record_refusal(refusal, "a WebSocket")
            raise web.HTTPForbidden(text=f"{refusal.message}\n")
        if "Sec-WebSocket-Key" in request.headers and not _asks_for_upgrade(request):
            self._log_refusal(f"the request from {peer} lacks the headers of an upgrade: {UPGRADE_ADVICE}")
        # An app's origin, such as tauri://localhost, does not name a host at which this hub can be dialled.
        hosts = Patterns(origin.partition("://")[2] for origin in origins if is_http(origin))
        if self.transport.is_full_for(address := self._client_address(request, peer)):
            self._log_refusal(f"{address} has reached web.connections_per_address; raise it, or check web.proxies")
        tcp = request.get_extra_info("socket")  # it has the lowest number that was free
        if tcp is not None and tcp.fileno() >= open_file_limit() - SPARE_FILES:
            text = "the hub has reached its limit on open files"
            self.record_refusal(Refusal("limit", text, f"{text}; raise `ulimit -Hn` or LimitNOFILE"), "a WebSocket")
            raise web.HTTPTooManyRequests(text=f"{text}\n", headers={"Retry-After": "1"})
        return self.transport.accept(request, address, hosts)

    async def _on_diagnosis_request(self, request: web.Request) -> web.Response:
        """Tell a page why its WebSocket was refused, which a browser hides from scripts. Any page may read the answer,
        so it has nothing from the config and no address."""
        peer, origins = self._inspect(request)
        reason: str | None
        if (refusal := self._check(request, peer, origins)) is not None:
            reason = refusal.reason
            message = refusal.message
        elif self.transport.is_full_for(self._client_address(request, peer)):
            reason = "limit"
            message = "the hub has reached a limit on connections or logins; try again later"
        else:
            reason = None
            message = f"the hub answers HTTP requests, but no WebSocket reached it: {UPGRADE_ADVICE}"
        headers = {"Access-Control-Allow-Origin": "*", "Cache-Control": "no-store"}
        return web.json_response({"reason": reason, "message": message}, headers=headers)

    def _inspect(self, request: web.Request) -> tuple[Address, Sequence[str]]:
        """Return the address of a request's TCP peer, and the origins that are allowed for the request."""
        if request.remote is None or (here := request.get_extra_info("sockname")) is None:
            raise web.HTTPBadRequest  # the client has already disconnected
        # Behind a proxy, the socket address is not the one that the client dialled: for it, 127.0.0.1 is another hub.
        origins = self._config.origins if _is_forwarded(request) else self.origins(join_address(*here[:2]))
        return _parse_address(request.remote), origins

    def _check(self, request: web.Request, peer: Address, origins: Sequence[str]) -> Refusal | None:
        """Return why the config forbids a request to connect, or None if it does not."""
        if self.tls is None and not self._is_proxy(peer) and (_is_forwarded(request) or not peer.is_loopback):
            return Refusal(
                "no_tls",
                "this route needs TLS (web.cert), or the address of the reverse proxy in the hub's web.proxies; "
                "the hub's log names the address",
                f'the request from {peer} has no TLS: if that is your reverse proxy, add "{peer}" to web.proxies; '
                "otherwise set web.cert and web.key",
            )
        for origin in request.headers.getall("Origin", ()):
            if origin not in Patterns(origins):
                advice = _origin_advice(origin)
                return Refusal("origin", advice, advice)
        return None

    def _log_refusal(self, text: str, what: str = "a WebSocket") -> None:
        self._refusal_log.warn(self._clock.monotonic(), text, "refused %s: %s", what, text)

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


@lru_cache(maxsize=64)
def _own_origins(scheme: str, bound: str) -> tuple[str, ...]:
    """Return the origins of the pages that are served at the bound ``HOST:PORT``. Every login needs them."""
    host, port = split_address(bound)
    address = _parse_address(host)
    if address.is_unspecified:
        address = _parse_address("127.0.0.1" if address.version == 4 else "::1")
    names = [str(address), "localhost"] if address.is_loopback else [str(address)]
    return tuple(HubUrl.parse(f"{scheme}://{join_address(one, port)}").origin for one in names)


def _is_forwarded(request: web.Request) -> bool:
    return any(name in request.headers for name in PROXY_HEADERS)


def _asks_for_upgrade(request: web.Request) -> bool:
    return "Upgrade" in request.headers and "upgrade" in request.headers.get("Connection", "").lower()


def _origin_advice(origin: str) -> str:
    """Return what to do about an origin that is not allowed. The client chose it, so it is quoted only if it is a
    valid entry that allows nothing but itself."""
    with suppress(ValueError):
        if len(origin) <= MAX_QUOTED_ORIGIN and "*" not in origin and normalize_origin(origin) == origin:
            return f'the origin of the page is not allowed: if the page is yours, add "{origin}" to web.origins'
    return "the page has no origin that web.origins can name; serve it over HTTP, not from a file or a sandboxed frame"


def _parse_address(text: str) -> Address:
    address = ipaddress.ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address
