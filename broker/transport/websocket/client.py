"""A spoke's side: dials a URL, and signs the hub's challenge in the ``hub.register`` that is sent first.

The hub's NodeId is its own word here; what is checked is its certificate.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.request import getproxies, proxy_bypass

from picows import WSHandshakeError, WSTransport, ws_connect

from broker import _gossip_ext as ext
from broker.discovery.relays import on_this_machine
from broker.errors import ConfigError, FrameError
from broker.protocol.access.login import is_hex, to_sign
from broker.protocol.codec import Message, decode, encode
from broker.protocol.ticket import ANYBODY
from broker.protocol.url import HubUrl
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport.base import Bounds
from broker.transport.websocket.connection import SUBPROTOCOL, WebSocketConnection, WebSockets
from broker.transport.websocket.framing import QUIET, TEXT, masked

__all__ = ["WebSocketClient"]

SMALL_BYTES: Final = 2_048
"""Up to here masking a message in Python costs less than a write of its own."""


class _Dialled(WebSocketConnection):
    owner: WebSocketClient

    def __init__(self, owner: WebSocketClient, host: str, token: int, expected: str) -> None:
        super().__init__(owner, host)
        self._host, self._token, self._expected = host, token, expected
        self._login: dict[str, str] | None = None
        self.answered = asyncio.Event()
        """It is opened, was given up, or has ended for the ``reason``."""
        self.reason = "it hung up without an answer"

    def on_ws_connected(self, transport: WSTransport) -> None:
        super().on_ws_connected(transport)
        if self.answered.is_set():  # picows goes on with a handshake that nobody waits for
            self.close(CloseCode.NORMAL, "the dialler gave up")

    def greeted(self, message: Message) -> None:
        said = message.detail if isinstance(message.detail, dict) else {}
        if self.number and message.type == "hub.welcome":
            self.logged_in = True
            self.ping()
        elif self.number or message.type != "hub.challenge" or not all(is_hex(said.get(k)) for k in ("nonce", "hub")):
            raise FrameError("no hub: one says hub.challenge, then hub.welcome", close_code=CloseCode.BAD_MESSAGE)
        elif self._expected not in (ANYBODY, said["hub"]):
            self.close(CloseCode.NORMAL, "another hub than was dialled")
        else:
            self._login = self.owner.login(said["nonce"], self._host)
            self.owner.opened(self, said["hub"], self._token)
            self.answered.set()

    def write(self, data: list[tuple[bytes, ...]]) -> None:
        frames = data[0] if len(data) == 1 else tuple(frame for some in data for frame in some)
        if self._login is not None:
            first, login, self._login = decode(frames[0]), self._login, None
            frames = (encode(first.type, {**first.detail, "login": login}), *frames[1:])
        if len(frames) > 1 and sum(map(len, frames)) < SMALL_BYTES * len(frames):
            self.write_framed(masked(frames))
        else:
            for frame in frames:
                self.ws.send(TEXT, frame)

    def ended(self, code: int | None, reason: str, remote: bool) -> None:
        self.reason = reason or ("an internal error" if code == CloseCode.INTERNAL else self.reason)
        self.answered.set()
        super().ended(code, reason, remote)


class WebSocketClient(WebSockets):
    """``ca``: PEM file of who signs the hub's certificate; None: whom the system believes. Raises ConfigError."""

    def __init__(self, secret: bytes, clock: Clock, bounds: Bounds, *, ca: Path | str | None = None) -> None:
        super().__init__(ext.node_id(secret), clock, bounds)
        self._secret = secret
        self._dials: set[asyncio.Task[None]] = set()
        try:
            self._tls = None if ca is None else ssl.create_default_context(cafile=ca)
        except OSError as error:
            raise ConfigError(f"{ca} is no PEM file of authorities: {error.strerror}", key="hub_ca") from None

    def login(self, nonce: str, host: str) -> dict[str, str]:
        return {"id": self.node_id, "host": host, "signature": ext.sign(self._secret, to_sign(nonce, host)).hex()}

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        """The first of ``addrs`` is the URL, or ValueError."""
        url = HubUrl.read(addrs[0] if addrs else "")
        task = asyncio.create_task(self._dial(token, node_id, url, timeout), name="broker-websocket-dial")
        self._dials.add(task)
        task.add_done_callback(self._dials.discard)

    async def _dial(self, token: int, node_id: str, url: HubUrl, timeout: float) -> None:
        connection = _Dialled(self, url.host, token, node_id)
        try:
            async with asyncio.timeout(timeout):
                await self._connect(connection, url, timeout)
                if connection in self.sockets:
                    await connection.answered.wait()
            kind, why = "unreachable", connection.reason
        except Exception as error:  # those of proxies have no common base with the others
            kind, why = _explain(error)
        finally:
            connection.answered.set()
        if not connection.number:
            if connection in self.sockets:
                connection.abort()
            self.tell("dial_failed", token, kind, None, f"{url.socket}: {why}")

    async def _connect(self, connection: _Dialled, url: HubUrl, timeout: float) -> None:
        if url.secure and self._tls is None:  # reading the system's authorities takes tens of milliseconds
            self._tls = await asyncio.to_thread(ssl.create_default_context)
        direct = on_this_machine((), [url.socket]) or proxy_bypass(url.host)
        await ws_connect(
            lambda: connection,
            url.socket,
            ssl_context=self._tls,
            proxy=None if direct else getproxies().get("https" if url.secure else "http"),
            extra_headers={"Sec-WebSocket-Protocol": SUBPROTOCOL},
            websocket_handshake_timeout=timeout,
            max_frame_size=self.max_frame_bytes,
            max_redirects=0,  # another host would get a signature that names this one
            enable_auto_pong=False,
            logger_name=QUIET,
        )

    def close(self, timeout: float = 0.0) -> None:
        for task in self._dials:
            task.cancel()
        super().close()


def _explain(error: Exception) -> tuple[str, str]:
    """The kind of a failed dial, and why."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "refused", f"its certificate is not believed ({error}); SSL_CERT_FILE names an authority of your own"
    if isinstance(error, WSHandshakeError) and error.response is not None:
        status = error.response.status
        said = (error.raw_body or b"")[:200].decode(errors="replace").strip()
        why = f"HTTP {status:d}, {said if said and said.isprintable() else status.phrase}"
        return "refused" if status in (401, 403) else "unreachable", why
    return "unreachable", "no answer in time" if isinstance(error, TimeoutError) else str(error)
