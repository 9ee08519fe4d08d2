"""The WebSocket client of a spoke. It connects to a URL, and adds its signature of the hub's challenge to the first
``hub.register`` that it sends.

The hub's NodeId is only a claim on this transport; the client authenticates the hub by its TLS certificate.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from picows import WSHandshakeError, WSTransport, ws_connect

from broker import _gossip_ext as ext
from broker.errors import ConfigError, FrameError
from broker.protocol.access.login import is_hex, to_sign
from broker.protocol.codec import Message, decode, encode
from broker.protocol.dial_findings import DialFinding, Fact, as_message
from broker.protocol.ticket import ANYBODY
from broker.protocol.url import HubUrl
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.connection import SUBPROTOCOL, WebSocketConnection, WebSocketTransport, logging_failure
from broker.transport.websocket.framing import FRAGMENT_BYTES, PICOWS_LOGGER, client_frames
from broker.transport.websocket.routes import Proxy, proxy_to

__all__ = ["WebSocketClient"]

MAX_COMBINED_FRAME_BYTES: Final = 2_048
"""The average frame size below which frames are combined into one write. Up to this size, masking a frame in Python
costs less than a separate write."""

WRONG_PATH_STATUSES = frozenset({200, 301, 302, 307, 308, 404})
"""The HTTP statuses with which a proxy, or an application behind it, answers for a path that is not the hub's."""


class _Dial(NamedTuple):
    """The arguments of one attempt to connect to a hub."""

    token: int
    expected_hub: str
    url: HubUrl
    timeout: float


class _Failure(NamedTuple):
    """Why an attempt failed. ``is_refusal`` is true if another attempt would not help."""

    reason: str
    is_refusal: bool = False
    fact: Fact = Fact.OTHER


class _ClientConnection(WebSocketConnection):
    """The client's end of a WebSocket to a hub. It answers the hub's login challenge."""

    owner: WebSocketClient

    def __init__(self, owner: WebSocketClient, dial: _Dial) -> None:
        super().__init__(owner, dial.url.host)
        self._dial = dial
        self._login: dict[str, str] | None = None
        self.dial_finished = asyncio.Event()
        """An event that is set when the WebSocket connection to the hub has opened, has been abandoned, or has ended
        (``reason`` then explains why)."""
        self.reason = "the server closed the connection without a response"

    @logging_failure()
    def on_ws_connected(self, transport: WSTransport) -> None:
        super().on_ws_connected(transport)
        if self.dial_finished.is_set():  # picows completes the handshake even after the dial has timed out
            self.close(CloseCode.NORMAL, "the dialler gave up")

    def on_login_message(self, message: Message) -> None:
        """Answer the hub's challenge, or accept its welcome."""
        dial = self._dial
        detail = message.detail if isinstance(message.detail, dict) else {}
        if self.number and message.type == "hub.welcome":
            self.logged_in = True
            self.ping()
        elif self.number or message.type != "hub.challenge" or not all(is_hex(detail.get(k)) for k in ("nonce", "hub")):
            raise FrameError("not a hub: expected hub.challenge, then hub.welcome", close_code=CloseCode.BAD_MESSAGE)
        elif dial.expected_hub not in (ANYBODY, detail["hub"]):
            self.close(CloseCode.NORMAL, "the hub's NodeId is not the one that was dialled")
        else:
            self._login = self.owner.login(detail["nonce"], dial.url.host)
            self.owner.register(self, detail["hub"], dial.token)
            self.dial_finished.set()

    def write(self, data: list[tuple[bytes, ...]]) -> None:
        frames = data[0] if len(data) == 1 else tuple(frame for batch in data for frame in batch)
        if self._login is not None:
            first = decode(frames[0])
            login = self._login
            self._login = None
            frames = (encode(first.type, {**first.detail, "login": login}), *frames[1:])
        if len(frames) > 1 and _are_small(frames):
            self.write_framed(client_frames(frames))
        else:
            for frame in frames:
                self.send_text(frame)

    def on_closed(self, code: int | None, reason: str, remote: bool) -> None:
        self.reason = reason or ("an internal error" if code == CloseCode.INTERNAL else self.reason)
        self.dial_finished.set()
        super().on_closed(code, reason, remote)


class WebSocketClient(WebSocketTransport):
    """A transport that connects to hubs over WebSocket, and logs in with the secret key ``secret``.

    ``ca`` is a PEM file of the certificate authorities to trust; None uses the system's. The constructor raises
    ConfigError if the file cannot be loaded.
    """

    def __init__(self, secret: bytes, clock: Clock, bounds: ConnectionLimits, *, ca: Path | str | None = None) -> None:
        super().__init__(ext.node_id(secret), clock, bounds)
        self._secret = secret
        self._dials: set[asyncio.Task[None]] = set()
        try:
            self._tls = None if ca is None else ssl.create_default_context(cafile=ca)
        except OSError as error:
            raise ConfigError(
                f"{ca} cannot be loaded as a PEM file of certificate authorities: {error.strerror}", key="hub_ca"
            ) from None

    def login(self, nonce: str, host: str) -> dict[str, str]:
        """Return the ``login`` field of ``hub.register``, which signs the hub's challenge and the host that was
        dialled."""
        return {"id": self.node_id, "host": host, "signature": ext.sign(self._secret, to_sign(nonce, host)).hex()}

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        """Start connecting to the hub at the WebSocket URL in ``addrs[0]``. Raise ValueError if it is missing or
        invalid."""
        url = HubUrl.parse(addrs[0] if addrs else "")
        task = asyncio.create_task(self._dial(_Dial(token, node_id, url, timeout)), name="broker-websocket-dial")
        self._dials.add(task)
        task.add_done_callback(self._dials.discard)

    async def _dial(self, dial: _Dial) -> None:
        subject = dial.url.websocket_url
        connection = _ClientConnection(self, dial)
        try:
            if proxy := proxy_to(dial.url):
                subject += f" through {proxy.description}"
            async with asyncio.timeout(dial.timeout):
                await self._connect(connection, dial.url, proxy, dial.timeout)
                if connection in self.sockets:
                    await connection.dial_finished.wait()
            failure = _Failure(connection.reason)
        except Exception as error:  # proxy errors share no base class with the other connection errors
            failure = _classify_error(error)
        finally:
            connection.dial_finished.set()
            if not connection.number and connection in self.sockets:
                connection.abort()
        if not connection.number:
            message = as_message([DialFinding(failure.fact, subject, failure.reason)])
            self.post("dial_failed", dial.token, "refused" if failure.is_refusal else "unreachable", None, message)

    async def _connect(self, connection: _ClientConnection, url: HubUrl, proxy: Proxy | None, timeout: float) -> None:
        if url.secure and self._tls is None:  # loading the system's certificates takes tens of milliseconds
            self._tls = await asyncio.to_thread(ssl.create_default_context)
        wrong_paths: list[WSHandshakeError] = []
        for endpoint in url.endpoints:
            try:
                return await self._upgrade(connection, proxy, endpoint, timeout)
            except WSHandshakeError as error:
                if error.response is None or error.response.status not in WRONG_PATH_STATUSES:
                    raise
                wrong_paths.append(error)
        raise wrong_paths[0]

    async def _upgrade(self, connection: _ClientConnection, proxy: Proxy | None, endpoint: str, timeout: float) -> None:
        await ws_connect(
            lambda: connection,
            endpoint,
            ssl_context=self._tls,
            proxy=proxy.url if proxy else None,
            extra_headers={"Sec-WebSocket-Protocol": SUBPROTOCOL},
            websocket_handshake_timeout=timeout,
            max_frame_size=self.max_frame_bytes,
            max_redirects=0,  # a redirect would give another host a signature that is valid for this one
            enable_auto_pong=False,
            logger_name=PICOWS_LOGGER,
        )

    def close(self, timeout: float = 0.0) -> None:
        for task in self._dials:
            task.cancel()
        super().close()


def _are_small(frames: Sequence[bytes]) -> bool:
    """Return whether frames are cheaper to send in one write, and none of them needs fragments."""
    total = sum(map(len, frames))
    if total >= MAX_COMBINED_FRAME_BYTES * len(frames):
        return False
    return total <= FRAGMENT_BYTES or max(map(len, frames)) <= FRAGMENT_BYTES


def _classify_error(error: Exception) -> _Failure:
    """Describe the error that ended a connection attempt."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not trusted ({error}); set SSL_CERT_FILE to trust a private authority"
        return _Failure(reason, is_refusal=True)
    if isinstance(error, WSHandshakeError) and error.response is not None:
        status = error.response.status
        body = (error.raw_body or b"")[:200].decode(errors="replace").strip()
        reason = f"HTTP {status:d}, {body if body and body.isprintable() else status.phrase}"
        return _Failure(reason, is_refusal=status in (401, 403), fact=Fact.AT_LIMIT if status == 429 else Fact.OTHER)
    return _Failure("no answer in time" if isinstance(error, TimeoutError) else str(error))
