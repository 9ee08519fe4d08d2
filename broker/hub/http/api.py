"""``POST /publish/TOPIC`` and ``POST /call/OPERATION``: checks each request, and turns its outcome into a response.

connection.py passes the event or call to the router, and receipts.py waits for receipts.
docs/programs/http.md is the manual.
"""

from __future__ import annotations

import asyncio
import math
from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

from aiohttp import web
from aiohttp.http import HttpProcessingError

from broker import _gossip_ext as ext
from broker import errors
from broker.http_server.server import is_crowded, keeping_open
from broker.hub.access.admission import Admission
from broker.hub.access.gate import REASONS
from broker.hub.access.limits import NodeLimits
from broker.hub.http.connection import HttpConnection, LimitReached
from broker.hub.http.receipts import ReceiptWaits
from broker.hub.http.shares import Shares
from broker.hub.http.web import Refusal, Web
from broker.hub.metrics.metrics import HubMetrics
from broker.protocol.access.login import secret_of
from broker.protocol.text import NotUtf8
from broker.protocol.topics.retention import MAX_KEY_CHARS, MAX_TTL
from broker.protocol.units import DURATION_FORMS, parse_duration
from broker.protocol.values import loads
from broker.protocol.wire import CloseCode

__all__ = ["HttpApi"]

MAX_HTTP_REQUESTS: Final = 128
MAX_HTTP_BODY_BYTES: Final = 128 * 1_048_576
"""The most bytes of the bodies of all requests in progress."""
MAX_HTTP_SEQUENCES: Final = 100_000
"""The sequences that the connections of all tokens share."""
BODY_SECONDS: Final = 30.0
PUBLISH_TIMEOUT = 10.0
CALL_TIMEOUT = 30.0
PARAMETERS: Final = {"publish": ("id", "key", "ttl", "timeout", "receipts", "max_offline"), "call": ("to", "timeout")}
MAX_SECONDS: Final = {"timeout": 60, "receipts": 60, "ttl": MAX_TTL, "max_offline": MAX_TTL}
"""The highest value of each parameter that is a duration, in seconds."""
NO_TOKEN: Final = "send a token from `broker key token` in the header 'Authorization: Bearer TOKEN'"
NOT_ADMITTED: Final = "it is not admitted; run `broker ls INVITE spokes --key TOKEN_FILE`, or add it to admission.allow"
CHALLENGE: Final = {"WWW-Authenticate": "Bearer"}
"""The headers of a 401. A challenge for Basic would make browsers ask for a token, and remember it."""


class _NoToken(errors.Refused):
    """A request lacks a well-formed token."""


STATUSES: Final = {
    errors.UsageError: 400, _NoToken: 401, errors.Refused: 403, errors.AccessDenied: 403, errors.OperationNotFound: 404,
    errors.EventTooLarge: 413, errors.ValidationFailed: 422, LimitReached: 429, errors.HubAway: 503,
    errors.CallTimeout: 504, errors.BrokerError: 502,
}  # fmt: skip
"""The status for each class of errors. The first match applies, but a retryable 404 or 502 becomes 503."""


class HttpApi:
    """Serves the requests of admitted tokens while the hub ``is_ready``, and owns the connection of each."""

    def __init__(
        self, port: Web, admission: Admission, limits: NodeLimits, metrics: HubMetrics, is_ready: Callable[[], bool]
    ) -> None:
        self._port = port
        self._admission = admission
        self._limits = limits
        self._metrics = metrics
        self._is_ready = is_ready
        self._connections: dict[str, HttpConnection] = {}
        self._sequences = Shares(MAX_HTTP_SEQUENCES)
        self._requests: dict[int, tuple[str, bytearray]] = {}
        """The NodeId and body of each request in progress, by the request's ``id``, until it waits for receipts."""
        self._waits = ReceiptWaits(metrics, is_ready)

    @property
    def is_busy(self) -> bool:
        """Whether a publish or call has yet to be answered."""
        return bool(self._requests or self._waits)

    def route(self) -> web.RouteDef:
        return web.post("/{action:publish|call}/{name:.*}", self._on_request)

    def close(self) -> None:
        """Make the requests in progress answer now. Call it before the HTTP server stops."""
        for connection in list(self._connections.values()):
            connection.close(CloseCode.GOING_AWAY, "the hub is stopping")

    async def _on_request(self, request: web.Request) -> web.Response:
        try:
            response = web.json_response(await self._serve(request))
        except errors.BrokerError as error:
            return self.error_response(error)
        finally:
            self._release(request)
        if "receipts" in request.query and is_crowded(request):
            response.force_close()  # more connections may wait than stay, and a later close could cross a request
        return response

    def _release(self, request: web.Request) -> None:
        """Free a request's place and the memory of its body."""
        if id(request) in self._requests:
            _, body = self._requests.pop(id(request))
            body.clear()

    def error_response(self, error: errors.BrokerError, advice: str = "") -> web.Response:
        """Return the response to a failed request, with ``advice`` after its message, and count it if it has reached a
        limit."""
        status = next(status for kind, status in STATUSES.items() if isinstance(error, kind))
        status = 503 if error.retryable and status in (404, 502) else status
        headers = CHALLENGE if status == 401 else None
        if isinstance(error, LimitReached):
            headers = {"Retry-After": str(error.retry_after)}
            self._metrics.record_limit("http_requests")
        body = _describe(error)
        if advice:
            body["message"] += f"; {advice}"
        return web.json_response(body, status=status, headers=headers)

    async def connection_of(self, node_id: str) -> HttpConnection:
        """Return the connection of an authenticated token, and open one if it has none."""
        if node_id not in self._connections:
            self._connections[node_id] = HttpConnection(
                self._port.transport, node_id, self._sequences, self._metrics, self._connections.pop
            )
        connection = self._connections[node_id]
        await connection.wait_registered()
        return connection

    async def _serve(self, request: web.Request) -> Any:
        node_id = self.authenticate(request)
        action = request.match_info["action"]
        name = request.match_info["name"]
        options = _read_options(request, PARAMETERS[action])
        with keeping_open(request):
            body = await self._read_body(request, node_id)
            self.authenticate(request)  # again, because the rules may have changed meanwhile
            connection = await self.connection_of(node_id)
            if action == "call":
                input = _parse(body) if body else None
                options.setdefault("timeout", CALL_TIMEOUT)
                return await connection.call(name, input, **options)
            event = await self._publish(connection, name, body, options)
            if "receipts" in options:
                event["receipts"] = await self._receipts(request, connection, event, options)
            return event

    async def _publish(
        self, connection: HttpConnection, topic: str, body: bytearray, options: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Publish an event, and return when the hub has acknowledged it and the publish rate allows it."""
        meta = {name: options[name] for name in ("id", "key", "ttl") if name in options}
        timeout = options.get("timeout", PUBLISH_TIMEOUT)
        now = asyncio.get_running_loop().time
        is_charged = self._admission.permissions_of(connection.node_id).may("publish", topic)
        delay = self._check_rate(connection.node_id, timeout) if is_charged else 0.0
        answer_at = now() + delay
        acknowledged = connection.publish(topic, _parse(body), meta)
        if is_charged:
            self._limits.prepay(connection.number, connection.node_id)
        try:
            async with asyncio.timeout(timeout):
                event = await acknowledged
        except TimeoutError:
            cause = connection.store_failure or "a slow subscriber, a broadcast or the store is delaying publishers"
            message = f"the event is unacknowledged after {timeout:g} s, and may arrive: {cause}"
            raise errors.CallTimeout(message) from None
        if delay:
            await connection.wait_while_open(answer_at - now())
        return event

    def _check_rate(self, node_id: str, timeout: float) -> float:
        """Return the seconds for which the publish rate holds a request. Raise LimitReached if that is too long."""
        delay = self._limits.publish_delay(node_id)
        if delay:
            self._metrics.record_limit("publish_rate")
        if delay > timeout:
            raise LimitReached(
                f"limits.publish_rate_per_node would hold this request for {delay:.2f} s, but its timeout is "
                f"{timeout:g} s; the event was not published",
                retry_after=math.ceil(delay - timeout),
            )
        return delay

    async def _receipts(
        self, request: web.Request, connection: HttpConnection, event: dict[str, Any], options: Mapping[str, Any]
    ) -> dict[str, Any]:
        query = event | {"maxOffline": options.get("max_offline")}
        release = partial(self._release, request)
        try:
            return await self._waits.wait(request, connection, query, options["receipts"], on_admitted=release)
        except errors.CallError as error:  # an error status would make the client publish again
            return {"complete": False, "error": _describe(error)}

    def authenticate(self, request: web.Request) -> str:
        """Return the NodeId of a request's token, if the request may be served. Being an open hub is not enough,
        because a proxy in front of one may guard only ``/ws``."""
        if (refusal := self._port.check_request(request)) is not None:
            self._refuse(LimitReached if refusal.reason == "limit" else errors.Refused, refusal)
        try:
            node_id = ext.node_id(secret_of(_read_token(request)))
        except ValueError:
            self._refuse(_NoToken, Refusal("not_admitted", NO_TOKEN, "it has no well-formed token"))
        if not self._is_ready():  # a starting hub has yet to learn whom its cluster has admitted or banned
            raise errors.HubAway("the hub is starting or stopping; try again", retryable=True)
        policy = self._admission.policy
        if node_id in policy.deny or not (node_id in policy.allow or node_id in policy.admins):
            code = CloseCode.BANNED if node_id in policy.deny else CloseCode.NOT_ADMITTED
            text = (
                f"the token has the NodeId {node_id}, and {REASONS[code] if node_id in policy.deny else NOT_ADMITTED}"
            )
            self._refuse(errors.Refused, Refusal(code.name.lower(), text, text))
        return node_id

    def _refuse(self, kind: type[errors.BrokerError], refusal: Refusal) -> NoReturn:
        self._port.record_refusal(refusal, "an HTTP request")
        raise kind(refusal.message)

    def _charged_bodies(self, node_id: str) -> list[bytearray]:
        """Return the bodies in progress. A token's own count twice, so that it leaves as much free as it takes."""
        requests = self._requests.values()
        return [body for _, body in requests] + [body for owner, body in requests if owner == node_id]

    async def _read_body(self, request: web.Request, node_id: str) -> bytearray:
        if request.headers.get("Content-Encoding", "").lower() in ("gzip", "deflate", "br", "zstd"):
            raise errors.UsageError("the body must not be compressed; send it without Content-Encoding")
        if len(self._charged_bodies(node_id)) >= MAX_HTTP_REQUESTS:
            raise LimitReached(
                f"a token can have {MAX_HTTP_REQUESTS // 2} requests in progress, and fewer while others are busy"
            )
        self._requests[id(request)] = node_id, (body := bytearray())
        try:
            async with asyncio.timeout(BODY_SECONDS):
                async for chunk in request.content.iter_any():
                    body += chunk
                    if len(body) > (limit := self._port.transport.max_frame_bytes):
                        message = f"the body has more than {limit} bytes (limits.max_frame_bytes)"
                        raise errors.EventTooLarge(message, size=len(body), limit=limit)
                    if sum(map(len, self._charged_bodies(node_id))) > MAX_HTTP_BODY_BYTES:
                        raise LimitReached(f"this token has used its share of {MAX_HTTP_BODY_BYTES} bytes for requests")
        except (OSError, web.RequestPayloadError, HttpProcessingError):  # TimeoutError is an OSError
            raise errors.UsageError(f"the body is damaged, or did not arrive within {BODY_SECONDS:g} s") from None
        return body


def _read_token(request: web.Request) -> str:
    """Return the token in a request's ``Authorization`` header. Raise ValueError if that is malformed."""
    header = request.headers.get("Authorization", "")
    scheme, _, credentials = header.partition(" ")
    if scheme.lower() == "basic":
        return b64decode(credentials).decode().partition(":")[2]
    if scheme.lower() == "bearer":
        return credentials
    # The http_sd of Prometheus 2.42 sends no scheme, unless its config spells out the default one.
    return header


def _read_options(request: web.Request, names: tuple[str, ...]) -> dict[str, Any]:
    """Return the parameters of a request's query. Raise UsageError if one is invalid, or is not in ``names``."""
    options: dict[str, Any] = {}
    for name, text in request.query.items():
        if name not in names:
            raise errors.UsageError(f"unknown parameter {name!r:.60}; the parameters are {', '.join(names)}")
        if name in options or not text:
            raise errors.UsageError(f"the parameter {name} must have exactly one value")
        options[name] = _seconds(name, text) if name in MAX_SECONDS else text
    if "max_offline" in options and "receipts" not in options:
        raise errors.UsageError("the parameter max_offline needs receipts")
    if len(options.get("key", "")) > MAX_KEY_CHARS:
        raise errors.UsageError(f"key must have at most {MAX_KEY_CHARS} characters")
    return options


def _seconds(name: str, text: str) -> float:
    with suppress(ValueError):
        if 0 <= (seconds := parse_duration(text)) <= MAX_SECONDS[name]:
            return seconds
    raise errors.UsageError(f"{name} must be {DURATION_FORMS}, from 0 to {MAX_SECONDS[name]} s, not {text!r:.60}")


def _parse(body: bytearray) -> Any:
    try:
        return loads(bytes(body))
    except NotUtf8 as error:
        raise errors.NotJson(f"the body cannot be read: {error}") from None
    except (ValueError, RecursionError) as error:
        raise errors.NotJson(f"the body must be one JSON value: {error}") from None


def _describe(error: errors.BrokerError) -> dict[str, Any]:
    """Return an error as JSON. An application's own code, which Python wraps in the details, takes its place."""
    details = getattr(error, "details", None)
    own = error.details if isinstance(error, errors.UnknownFailure) else {}
    return {"code": error.code, "message": str(error), "details": details, **own}
