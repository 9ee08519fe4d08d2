"""``GET /scrape``, which lists devices for Prometheus's ``http_sd``, and ``GET /scrape/NAME``, which reads one.

A scrape is a call on the connection of the request's token. Scrapes have limits of their own, so that devices which do
not answer take nothing from other requests. docs/uses/device-metrics.md is the manual.

The same token opens the hub's own ``/metrics`` on a port that serves the public.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final, Literal, get_args

import orjson
from aiohttp import web
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from broker import errors
from broker.config import HubConfig
from broker.http_server.server import NO_STORE, beyond_limit, keeping_open
from broker.hub.access.admission import Admission
from broker.hub.calls.messages import CallRouter
from broker.hub.http.api import MAX_HTTP_REQUESTS, MAX_SECONDS, HttpApi
from broker.hub.http.connection import HttpConnection, LimitReached
from broker.hub.scrape.targets import Device, ScrapeTargets
from broker.monitoring.exposition import PLAIN_CONTENT_TYPE
from broker.monitoring.extension import labelled_counter
from broker.protocol.address import NODE_ID
from broker.protocol.scrape import OPENMETRICS_TYPE, OWN, SOURCE_LABEL, TIMEOUT_HEADER, parse_timeout, unpack
from broker.protocol.wire import SCRAPE_PREFIX
from broker.runtime.system import open_file_limit

__all__ = ["ScrapeRoutes"]

MAX_WAITING_SCRAPES: Final = 800
"""The most scrapes that wait for devices. A further one ends the oldest, whose device is least likely to answer."""
MAX_SENDING_BYTES: Final = 64 * 1_048_576
"""The most bytes of responses that their clients have yet to read."""
SEND_SECONDS: Final = 30.0
DEFAULT_TIMEOUT: Final = "10"
ANSWER_MARGIN: Final = 0.5
"""Seconds by which the hub gives up before Prometheus does, so that Prometheus shows the hub's status."""
TRAVEL_SECONDS: Final = 2.0
"""Seconds by which an exporter must finish before the hub gives up: a round trip on a slow line that is in use."""
OPENMETRICS_CONTENT_TYPE: Final = f"{OPENMETRICS_TYPE}; version=1.0.0; charset=utf-8"
MAX_QUOTED_ERROR: Final = 300
LIST_RIGHT: Final = "hub.spokes"
METRICS_ADVICE: Final = (
    f"through a proxy or by TLS from another machine, /metrics needs an admitted token that may call {LIST_RIGHT}; "
    "to scrape without a token, set metrics.http to a private address"
)
HEADERS: Final = {"X-Content-Type-Options": "nosniff", **NO_STORE}
SCRAPES_HELP: Final = (
    "Scrapes of devices through this hub, by result: ok, offline (or no target), timeout, failed (an error or a bad "
    "answer) or shed (ended early because too many waited). They do not count as calls."
)
_ACCEPTS_GZIP: Final = re.compile(r"(^|,)gzip(;q=[0.]*[1-9][\d.]*)?(,|$)")

Result = Literal["ok", "offline", "timeout", "failed", "shed"]


class ScrapeRoutes(Collector):
    """Serves the requests of Prometheus, and counts the scrapes."""

    def __init__(
        self, config: HubConfig, api: HttpApi, targets: ScrapeTargets, admission: Admission, calls: CallRouter
    ) -> None:
        self._api = api
        self._targets = targets
        self._admission = admission
        self._calls = calls
        self._max_waiting = _max_waiting(config)
        self._waiting: dict[asyncio.Timeout, None] = {}
        """The handles that end the waiting scrapes, oldest first."""
        self._sending_bytes = 0
        self._results = dict.fromkeys(get_args(Result), 0)

    def routes(self) -> list[web.RouteDef]:
        paths = "/scrape", "/scrape/{name}", "/scrape/{name}/{source}"
        return [web.get(path, self._on_request, allow_head=False) for path in paths]

    def collect(self) -> Iterator[Metric]:
        yield labelled_counter("scrapes", SCRAPES_HELP, "result", self._results)

    def refuse_metrics(self, request: web.Request) -> web.Response | None:
        """Return the refusal of a request for the hub's own metrics, or None if its token may list the spokes."""
        try:
            self._check_right(self._api.authenticate(request), LIST_RIGHT)
        except errors.BrokerError as error:
            return self._refusal(error, "" if error.retryable else METRICS_ADVICE)
        return None

    def _refusal(self, error: errors.BrokerError, advice: str = "") -> web.Response:
        response = self._api.error_response(error, advice)
        response.headers.update(HEADERS)
        return response

    async def _on_request(self, request: web.Request) -> web.Response:
        try:
            caller = self._api.authenticate(request)
            with keeping_open(request):
                connection = await self._api.connection_of(caller)
                answer = self._scrape if "name" in request.match_info else self._list
                return await self._send(request, await answer(request, connection))
        except errors.BrokerError as error:
            return self._refusal(error)

    def _check_right(self, caller: str, operation: str) -> None:
        if denial := self._admission.permissions_of(caller).check("call", operation):
            self._calls.record_denial(caller, operation)
            raise errors.AccessDenied(denial)

    async def _list(self, request: web.Request, connection: HttpConnection) -> web.Response:
        for operation in (SCRAPE_PREFIX + OWN, LIST_RIGHT):
            self._check_right(connection.node_id, operation)
        devices = self._targets.devices()
        rights = self._admission.permissions_of(connection.node_id)
        entries = [
            _entry(request.host, device, source)
            for device in devices
            for source in device.sources
            if rights.may("call", SCRAPE_PREFIX + source)
        ]
        return web.Response(body=orjson.dumps(entries), content_type="application/json", headers=HEADERS)

    async def _scrape(self, request: web.Request, connection: HttpConnection) -> web.Response:
        name = request.match_info["name"]
        source = request.match_info.get("source", OWN)
        self._check_right(connection.node_id, SCRAPE_PREFIX + source)
        timeout = _timeout(request)
        node_id = self._find(connection.node_id, name, source)
        call_headers = {TIMEOUT_HEADER: f"{_shortened(timeout, TRAVEL_SECONDS):g}"}
        try:
            async with self._waiting_place(request):
                page = unpack(await connection.call(SCRAPE_PREFIX + source, None, timeout, node_id, call_headers))
        except TimeoutError:
            self._count("shed")
            raise errors.CallTimeout(f"{name} was the slowest of {self._max_waiting} waiting scrapes") from None
        except errors.CallTimeout:
            self._count("timeout")
            subject = name if source == OWN else f"{name} or its exporter {source}"
            raise errors.CallTimeout(f"{subject} did not answer within {timeout:g} s") from None
        except (errors.CallError, ValueError) as error:  # a device must not choose a status such as 403
            self._count("failed")
            raise errors.ExecutionFailed(f"{name}: {error!s:.{MAX_QUOTED_ERROR}}") from None
        self._count("ok")
        headers = {"Content-Type": OPENMETRICS_CONTENT_TYPE if page.is_openmetrics else PLAIN_CONTENT_TYPE, **HEADERS}
        if _ACCEPTS_GZIP.search(request.headers.get("Accept-Encoding", "").lower().replace(" ", "")):
            return web.Response(body=page.gzip, headers={"Content-Encoding": "gzip", **headers})
        return web.Response(body=page.text, headers=headers)

    def _find(self, caller: str, name: str, source: str) -> str:
        """Return the NodeId of a device that can be scraped now. A name that a spoke only claims matches nothing."""
        node_id = name.lower() if NODE_ID.fullmatch(name) else self._admission.holder_of(name) or ""
        online = self._targets.online_sources(node_id)
        if online and source in online:
            return node_id
        self._count("offline")
        operation = f"{SCRAPE_PREFIX}{source:.80}"
        if not self._admission.permissions_of(caller).may("call", LIST_RIGHT):  # it may not learn who exists
            raise errors.OperationNotFound(f"no connected spoke {name!r:.80} offers {operation}", retryable=True)
        if online is not None:
            flag = "--allow-scrape" if source == OWN else "--exporter"
            raise errors.OperationNotFound(f"{name} does not offer {operation}: it needs {flag}, and that in its scope")
        if self._targets.is_listed(node_id, source):
            raise errors.OperationNotFound(f"{name} is offline", retryable=True)
        raise errors.OperationNotFound(f"{name!r:.80} is no target; /scrape lists the recorded names and NodeIds")

    def _count(self, result: Result) -> None:
        self._results[result] += 1

    @asynccontextmanager
    async def _waiting_place(self, request: web.Request) -> AsyncIterator[None]:
        """Let a scrape wait for its device. Raise TimeoutError if newer scrapes need its place."""
        if len(self._waiting) >= self._max_waiting:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.reschedule(0)
        async with asyncio.timeout(None) as handle:
            self._waiting[handle] = None
            try:
                with beyond_limit(request):
                    yield
            finally:
                self._waiting.pop(handle, None)

    async def _send(self, request: web.Request, response: web.Response) -> web.Response:
        """Write a response, and disconnect a client that does not read it in time."""
        size = response.content_length or 0
        if self._sending_bytes + size > MAX_SENDING_BYTES:
            raise LimitReached(f"clients have yet to read {self._sending_bytes} bytes of earlier scrapes")
        self._sending_bytes += size
        transport = request.transport
        try:
            async with asyncio.timeout(SEND_SECONDS):
                await response.prepare(request)
                await response.write_eof()
        except OSError:  # TimeoutError is one
            if transport is not None:
                transport.abort()
        finally:
            self._sending_bytes -= size
        return response


def _max_waiting(config: HubConfig) -> int:
    """Return the number of scrapes that leaves a token room for other calls, and the hub most of its open files."""
    calls = min(config.limits.calls_in_flight_per_peer, config.limits.calls_in_flight_per_node)
    spare_calls = min(MAX_HTTP_REQUESTS, calls // 2)
    return min(MAX_WAITING_SCRAPES, calls - spare_calls, open_file_limit() // 4)


def _entry(host: str, device: Device, source: str) -> dict[str, Any]:
    labels = {
        "__metrics_path__": f"/scrape/{device.name}" if source == OWN else f"/scrape/{device.name}/{source}",
        "__meta_broker_node_id": device.node_id,
        "instance": device.name,
        SOURCE_LABEL: source,
    }
    return {"targets": [host], "labels": labels}


def _timeout(request: web.Request) -> float:
    """Return the seconds that a device has for its answer."""
    text = request.headers.get(TIMEOUT_HEADER, DEFAULT_TIMEOUT)
    seconds = parse_timeout(text)
    if seconds is None:
        raise errors.UsageError(f"{TIMEOUT_HEADER} must be a positive number, not {text!r:.60}")
    return min(_shortened(seconds, ANSWER_MARGIN), MAX_SECONDS["timeout"])


def _shortened(timeout: float, margin: float) -> float:
    """Return a timeout less a margin, which takes at most half of it."""
    return max(timeout - margin, timeout / 2)
