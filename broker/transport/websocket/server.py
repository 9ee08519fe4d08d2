"""The hub's side: takes a connection over from aiohttp, challenges it, and opens it when it has proven a NodeId.

Not here: origins, proxies and TLS (hub/web.py).
"""

from __future__ import annotations

import ipaddress
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Container, Sequence
from typing import Any, Final

from aiohttp import web
from picows import WSAutoPingStrategy, WSTransport, WSUpgradeResponse, WSUpgradeResponseWithListener
from picows.picows import WSProtocol  # type: ignore[attr-defined]

from broker import _gossip_ext as ext
from broker.errors import FrameError
from broker.protocol.access.login import authenticate
from broker.protocol.codec import Message, encode
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport.base import Bounds
from broker.transport.websocket.connection import SUBPROTOCOL, WebSocketConnection, WebSockets
from broker.transport.websocket.framing import QUIET, Socket, joined

__all__ = ["Address", "WebSocketServer", "hand_over"]

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

LOGIN_SECONDS: Final = 5.0
MOST_STRANGERS, MOST_STRANGERS_OF_ONE = 64, 16
"""Connections that have not logged in: in all, and from one address. Each may hold a frame."""
MAX_REFUSED: Final = 64
"""Refused NodeIds that are remembered until they are taken. Further ones are only counted."""
RECEIVE_BYTES: Final = 262_144
"""The kernel's buffer, which bounds what one peer brings into one batch."""
UPGRADE_HEADERS: Final = ("Upgrade", "Connection", "Sec-WebSocket-Version", "Sec-WebSocket-Key")


def hand_over(request: web.Request, listener: Socket, most_bytes: int) -> web.Response:
    """From here on the connection is picows's, which answers the request. What is returned goes nowhere."""
    ready = web.WebSocketResponse(protocols=_offered(request), compress=False).can_prepare(request)
    lines = ["GET /ws HTTP/1.1", "Host: hub", *(f"{name}: {request.headers.get(name)}" for name in UPGRADE_HEADERS)]
    said = "\r\n".join([*lines, "", ""]).encode(errors="replace")
    wire, http = request.transport, request.protocol
    if not ready.ok or len(said) > 1_024 or wire is None or wire.is_closing() or http.writing_paused:
        raise web.HTTPUpgradeRequired(text="this is a WebSocket\n", headers={"Upgrade": "websocket"})
    agreed = {"Sec-WebSocket-Protocol": SUBPROTOCOL} if ready.protocol else None
    answer = WSUpgradeResponseWithListener(WSUpgradeResponse.create_101_response(agreed), listener)
    protocol = WSProtocol(
        host_port=None, ws_path=None, is_client_side=False, ws_listener_factory=lambda _: answer, logger=QUIET,
        disconnect_on_exception=True, websocket_handshake_timeout=None, enable_auto_ping=False,
        auto_ping_idle_timeout=0, auto_ping_reply_timeout=0, auto_ping_strategy=WSAutoPingStrategy.PING_WHEN_IDLE,
        enable_auto_pong=False, max_frame_size=most_bytes, extra_headers=None, read_buffer_init_size=2_048,
    )  # fmt: skip
    http.transport = None  # or it would close it
    http.connection_lost(None)
    wire.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
    wire.set_protocol(protocol)
    protocol.connection_made(wire)
    protocol.get_buffer(len(said))[: len(said)] = said
    protocol.buffer_updated(len(said))
    return web.Response()


def _offered(request: web.Request) -> list[str]:
    """Ours, or none: tools often name none."""
    if (said := request.headers.get("Sec-WebSocket-Protocol")) is None:
        return []
    if SUBPROTOCOL not in map(str.strip, said.split(",")):
        raise web.HTTPBadRequest(text=f"the subprotocol here is {SUBPROTOCOL}\n")
    return [SUBPROTOCOL]


def _household(address: Address) -> bytes:
    """Who has one address of IPv6 has its whole /64."""
    return address.packed[:8]


class _Accepted(WebSocketConnection):
    owner: WebSocketServer

    def __init__(self, owner: WebSocketServer, address: Address, hosts: Container[str]) -> None:
        super().__init__(owner, str(address))
        self.household, self._hosts, self._nonce = _household(address), hosts, secrets.token_hex(32)

    def on_ws_connected(self, transport: WSTransport) -> None:
        owner, late = self.owner, f"no login within {LOGIN_SECONDS:g} s"
        owner.strangers.add(self)
        owner.households[self.household] += 1
        self._deadline = owner.clock.call_later(LOGIN_SECONDS, self.close, CloseCode.NO_STREAM, late)
        super().on_ws_connected(transport)
        self._say("hub.challenge", {"nonce": self._nonce, "hub": owner.node_id})

    def greeted(self, message: Message) -> None:
        owner, detail = self.owner, message.detail
        login = detail.pop("login", None) if message.type == "hub.register" and isinstance(detail, dict) else None
        try:
            node_id = authenticate(login, self._nonce, self._hosts, verify=ext.verify, node_id_of=ext.node_id)
            registration = encode(message.type, detail)  # without the token, which nothing else is to see
        except ValueError as error:
            raise FrameError(f"bad login: {error}", close_code=CloseCode.NOT_ADMITTED) from None
        if (why := owner.refusal(node_id)) is not None:
            owner.remember_refused(node_id, why[0])
            self.close(*why)
            return
        self.logged_in, self._hosts = True, ()
        self._deadline.cancel()
        owner.strangers.remove(self)
        self._say("hub.welcome", {"id": node_id})
        self.ping()
        owner.opened(self, node_id, None)
        self.received(registration)

    def write(self, data: list[bytes]) -> None:
        self.write_framed(b"".join(data))

    def ended(self, code: int | None, reason: str, remote: bool) -> None:
        owner = self.owner
        self._deadline.cancel()
        owner.strangers.discard(self)
        owner.households[self.household] -= 1
        if not owner.households[self.household]:
            del owner.households[self.household]
        if not self.logged_in and code is not None and not remote:
            owner.on_refused(code)
        super().ended(code, reason, remote)

    def _say(self, type: str, detail: Any) -> None:
        self.write_framed(joined([encode(type, detail)]))


class WebSocketServer(WebSockets):
    """``on_refused`` is told the close code of each connection that was not opened."""

    def __init__(
        self, node_id: str, clock: Clock, bounds: Bounds, *, per_address: int, on_refused: Callable[[int], None]
    ) -> None:
        super().__init__(node_id, clock, bounds)
        self._per_address, self.on_refused = per_address, on_refused
        self.strangers: set[_Accepted] = set()
        self.households: Counter[bytes] = Counter()
        self._refused: dict[str, int] = {}

    def remember_refused(self, node_id: str, code: int) -> None:
        if len(self._refused) < MAX_REFUSED:
            self._refused[node_id] = code

    def take_refused(self) -> list[tuple[str, int]]:
        """Return (NodeId, close code) of the peers refused since the last call, as the extension's endpoint does."""
        refused, self._refused = self._refused, {}
        return list(refused.items())

    def accept(self, request: web.Request, address: Address, hosts: Container[str]) -> web.Response:
        """For a handler of aiohttp. ``hosts``: the names by which the client at ``address`` may know this server."""
        if (full := self._full(_household(address))) is not None:
            self.on_refused(CloseCode.LIMIT)
            raise web.HTTPTooManyRequests(text=f"{full}\n", headers={"Retry-After": "1"})
        return hand_over(request, _Accepted(self, address, hosts), self.max_frame_bytes)

    def _full(self, household: bytes) -> str | None:
        if self.households[household] >= self._per_address:
            return f"this address has {self._per_address} connections, the limit (web.connections_per_address)"
        theirs = sum(one.household == household for one in self.strangers)
        if theirs >= MOST_STRANGERS_OF_ONE or len(self.strangers) >= MOST_STRANGERS:
            return "busy: too many connections have not logged in yet; try again"
        return None

    def framed(self, frames: Sequence[bytes]) -> bytes:
        return joined(frames)

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        self.tell("dial_failed", token, "unreachable", None, "a WebSocket server dials nobody")
