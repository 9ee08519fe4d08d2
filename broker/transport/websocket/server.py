"""The hub's WebSocket server. It takes a connection over from aiohttp, sends a login challenge, and registers the
connection once the client has proven its NodeId. hub/http/web.py checks origins, proxies and TLS before that."""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Container, Hashable, Sequence
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar, cast

from aiohttp import web
from picows import WSAutoPingStrategy, WSTransport, WSUpgradeResponse, WSUpgradeResponseWithListener
from picows.picows import WSProtocol  # type: ignore[attr-defined]

from broker import _gossip_ext as ext
from broker.errors import FrameError
from broker.protocol.access.login import authenticate
from broker.protocol.codec import Message, encode
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.runtime.system import open_file_limit
from broker.transport.base import ConnectionLimits
from broker.transport.websocket.connection import SUBPROTOCOL, WebSocketConnection, WebSocketTransport, logging_failure
from broker.transport.websocket.framing import PICOWS_LOGGER, FramedSocket, server_frames

__all__ = ["Address", "WebSocketServer", "hand_over"]

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

LOGIN_SECONDS: Final = 30.0
"""Seconds within which a new WebSocket client must log in."""
MAX_LOGIN_BYTES: Final = 64 * 1_048_576
"""The memory budget of all connections that have not logged in yet (`PendingLogins`). It is at least two frames."""
SOCKET_BYTES, TLS_SOCKET_BYTES = 16_384, 131_072
"""The bytes that a connection is charged for itself until it has logged in, without and with TLS."""
LOGIN_FILE_SHARE: Final = 4
"""Connections that have not logged in yet may use one in this many of the files that the process may open."""
MAX_REFUSED: Final = 64
"""Maximum number of refused NodeIds that are remembered until the hub collects them. Further refusals are
only counted."""
RECEIVE_BUFFER_BYTES: Final = 262_144
"""Size of a socket's receive buffer in the kernel. It limits how much input one peer can add to one batch."""
TLS_RECORD_BYTES: Final = 16_384
TCP_CORK: Final[int | None] = getattr(socket, "TCP_CORK", None)
"""The socket option that makes Linux hold back partly filled packets, or None on other systems."""
ROUND_TRIP_SECONDS: Final = 300.0
"""Seconds after which the hub measures an idle connection's round-trip time again."""
UPGRADE_HEADERS: Final = ("Upgrade", "Connection", "Sec-WebSocket-Version", "Sec-WebSocket-Key")


def hand_over(request: web.Request, listener: FramedSocket, max_bytes: int) -> web.Response:
    """Transfer an HTTP upgrade request's connection from aiohttp to picows, which answers it and then calls
    ``listener``.

    The returned response only satisfies aiohttp and is never sent. Raises an aiohttp HTTP error if the request is not a
    valid WebSocket upgrade.
    """
    handshake = web.WebSocketResponse(protocols=_select_subprotocols(request), compress=False).can_prepare(request)
    lines = ["GET /ws HTTP/1.1", "Host: hub", *(f"{name}: {request.headers.get(name)}" for name in UPGRADE_HEADERS)]
    upgrade_request = "\r\n".join([*lines, "", ""]).encode(errors="replace")
    wire = request.transport
    http = request.protocol
    if not handshake.ok or len(upgrade_request) > 1_024 or wire is None or wire.is_closing() or http.writing_paused:
        raise web.HTTPUpgradeRequired(
            text="this endpoint requires a WebSocket upgrade\n", headers={"Upgrade": "websocket"}
        )
    headers = {"Sec-WebSocket-Protocol": SUBPROTOCOL} if handshake.protocol else None
    response = WSUpgradeResponseWithListener(WSUpgradeResponse.create_101_response(headers), listener)
    protocol = WSProtocol(
        host_port=None, ws_path=None, is_client_side=False, ws_listener_factory=lambda _: response,
        logger=PICOWS_LOGGER, disconnect_on_exception=True, websocket_handshake_timeout=None, enable_auto_ping=False,
        auto_ping_idle_timeout=0, auto_ping_reply_timeout=0, auto_ping_strategy=WSAutoPingStrategy.PING_WHEN_IDLE,
        enable_auto_pong=False, max_frame_size=max_bytes, extra_headers=None, read_buffer_init_size=2_048,
    )  # fmt: skip
    http.transport = None  # otherwise aiohttp would close the socket
    http.connection_lost(None)
    wire.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    wire.set_protocol(protocol)
    protocol.connection_made(wire)
    protocol.get_buffer(len(upgrade_request))[: len(upgrade_request)] = upgrade_request
    protocol.buffer_updated(len(upgrade_request))
    return web.Response()


def _select_subprotocols(request: web.Request) -> list[str]:
    """Return the subprotocols to accept: ours, or none if the client offers none, as tools often do. Raise HTTP 400 if
    it offers only others."""
    if (header := request.headers.get("Sec-WebSocket-Protocol")) is None:
        return []
    if SUBPROTOCOL not in map(str.strip, header.split(",")):
        raise web.HTTPBadRequest(text=f"the WebSocket subprotocol must be {SUBPROTOCOL}\n")
    return [SUBPROTOCOL]


def _address_key(address: Address) -> bytes:
    """Return the key under which a client's connections are counted: its IPv4 address, or its IPv6 /64, since one host
    usually controls a whole /64."""
    return address.packed[:8]


C = TypeVar("C", bound=Hashable)


class PendingLogins(Generic[C]):
    """The connections that have yet to log in, with the bytes that each is charged against ``budget``.

    Each is charged for its socket, and for every byte that it has sent. A new one is never refused, so silent ones
    cannot keep others out: above the budget, the address that is charged the most loses its oldest connection.
    """

    def __init__(self, budget: int) -> None:
        self._budget = budget
        self._total = 0
        self._by_address: dict[bytes, dict[C, int]] = {}
        self._address_totals: dict[bytes, int] = {}

    def __len__(self) -> int:
        return sum(map(len, self._by_address.values()))

    def charge(self, address: bytes, connection: C, size: int) -> list[C]:
        """Charge ``size`` bytes to a new or known connection. Remove and return the connections that must be closed to
        stay within the budget, which may include this one."""
        charges = self._by_address.setdefault(address, {})
        totals = self._address_totals
        charges[connection] = charges.get(connection, 0) + size
        totals[address] = totals.get(address, 0) + size
        self._total += size
        evicted = []
        while self._total > self._budget:
            heaviest = max(totals, key=totals.__getitem__)
            evicted.append(next(iter(self._by_address[heaviest])))
            self.discard(heaviest, evicted[-1])
        return evicted

    def discard(self, address: bytes, connection: C) -> None:
        """Release the charge of a connection that has logged in or ended, if it has one."""
        charges = self._by_address.get(address, {})
        if (size := charges.pop(connection, None)) is None:
            return
        self._total -= size
        self._address_totals[address] -= size
        if not charges:
            del self._by_address[address], self._address_totals[address]


class CountingProtocol(asyncio.BufferedProtocol):
    """Passes a socket's callbacks on to ``inner``, and then calls ``on_read`` with the size of each read. picows itself
    reports nothing until a frame is complete."""

    def __init__(self, inner: asyncio.BufferedProtocol, on_read: Callable[[int], None]) -> None:
        self.inner = inner
        self._on_read = on_read

    def get_buffer(self, sizehint: int) -> Any:
        return self.inner.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        self.inner.buffer_updated(nbytes)
        self._on_read(nbytes)

    def connection_lost(self, exc: Exception | None) -> None:
        self.inner.connection_lost(exc)

    def pause_writing(self) -> None:
        self.inner.pause_writing()

    def resume_writing(self) -> None:
        self.inner.resume_writing()


class _ServerConnection(WebSocketConnection):
    """The hub's end of a WebSocket. It challenges the client and verifies its login."""

    owner: WebSocketServer

    def __init__(self, owner: WebSocketServer, address: Address, hosts: Container[str]) -> None:
        super().__init__(owner, str(address))
        self.address_key = _address_key(address)
        self._hosts = hosts
        self._nonce = secrets.token_hex(32)
        self._frames_at_ping = 0
        self._round_trip_due = 0.0

    @logging_failure()
    def on_ws_connected(self, transport: WSTransport) -> None:
        owner = self.owner
        timeout_reason = f"no login within {LOGIN_SECONDS:g} s"
        owner.connections_by_address[self.address_key] += 1
        self._deadline = owner.clock.call_later(LOGIN_SECONDS, self.close, CloseCode.NO_STREAM, timeout_reason)
        super().on_ws_connected(transport)
        self._send_message("hub.challenge", {"nonce": self._nonce, "hub": owner.node_id})
        wire = transport.underlying_transport
        wire.set_protocol(CountingProtocol(cast(asyncio.BufferedProtocol, wire.get_protocol()), self._charge))
        self._charge(owner.socket_bytes(tls=wire.get_extra_info("sslcontext") is not None))

    def _charge(self, size: int) -> None:
        """Charge bytes to the budget of pending logins, and end the connections that no longer fit into it."""
        if not self.logged_in:
            for evicted in self.owner.pending_logins.charge(self.address_key, self, size):
                evicted.close(CloseCode.LIMIT, "busy: too many connections have not logged in yet; try again")
                evicted.abort()  # until the peer answered, it could send more

    def on_login_message(self, message: Message) -> None:
        owner = self.owner
        detail = message.detail
        login = detail.pop("login", None) if message.type == "hub.register" and isinstance(detail, dict) else None
        try:
            node_id = authenticate(login, self._nonce, self._hosts, verify=ext.verify, node_id_of=ext.node_id)
            registration = encode(message.type, detail)  # without the login, so that no other code sees a token
        except ValueError as error:
            raise FrameError(f"bad login: {error}", close_code=CloseCode.NOT_ADMITTED) from None
        if (refusal := owner.check_admission(node_id)) is not None:
            owner.remember_refused(node_id, refusal[0])
            self.close(*refusal)
            return
        self.logged_in = True
        self._hosts = ()
        self._deadline.cancel()
        owner.pending_logins.discard(self.address_key, self)
        wire = self.ws.underlying_transport
        wire.set_protocol(cast(CountingProtocol, wire.get_protocol()).inner)
        self._send_message("hub.welcome", {"id": node_id})
        self.ping()
        owner.register(self, node_id, None)
        self.on_frame(registration)

    def ping(self) -> None:
        super().ping()
        self._frames_at_ping = self._frames()
        self._round_trip_due = self.owner.clock.monotonic() + ROUND_TRIP_SECONDS

    def may_skip_ping(self) -> bool:
        # After any message we ping too. Receipts and presence read the new round-trip time, and a client whose own
        # pings wait behind an upload needs ours.
        is_idle = self._frames() == self._frames_at_ping
        return is_idle and self.owner.clock.monotonic() < self._round_trip_due

    def _frames(self) -> int:
        return self.stats.frames_sent + self.stats.frames_received

    def write(self, data: list[bytes]) -> None:
        joined = b"".join(data)
        if len(joined) <= TLS_RECORD_BYTES:
            self.write_framed(joined)
            return
        # Each TLS record is a separate write to the socket. The kernel needs less CPU time if it sends them together.
        self._cork_tls(True)
        self.write_framed(joined)
        self._cork_tls(False)

    def _cork_tls(self, corked: bool) -> None:
        wire = self.ws.underlying_transport
        if TCP_CORK is None or wire.is_closing() or wire.get_extra_info("sslcontext") is None:
            return
        with suppress(OSError):  # not every kernel has the option
            wire.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, TCP_CORK, corked)

    def on_closed(self, code: int | None, reason: str, remote: bool) -> None:
        owner = self.owner
        self._deadline.cancel()
        owner.pending_logins.discard(self.address_key, self)
        owner.connections_by_address[self.address_key] -= 1
        if not owner.connections_by_address[self.address_key]:
            del owner.connections_by_address[self.address_key]
        if not self.logged_in and code is not None and not remote:
            owner.on_refused(code)
        super().on_closed(code, reason, remote)

    def _send_message(self, type: str, detail: Any) -> None:
        self.write_framed(server_frames([encode(type, detail)]))


class WebSocketServer(WebSocketTransport):
    """A transport that accepts WebSocket connections from spokes and browsers.

    ``per_address`` limits the connections from one address. ``on_refused`` is called with the close code of each
    connection that is refused before its login is complete.
    """

    def __init__(
        self,
        node_id: str,
        clock: Clock,
        bounds: ConnectionLimits,
        *,
        per_address: int,
        on_refused: Callable[[int], None],
    ) -> None:
        super().__init__(node_id, clock, bounds)
        self._per_address = per_address
        self.on_refused = on_refused
        self._login_bytes = max(MAX_LOGIN_BYTES, 2 * bounds.max_frame_bytes)
        self.pending_logins = PendingLogins[_ServerConnection](self._login_bytes)
        self.connections_by_address: Counter[bytes] = Counter()
        self._refused: dict[str, int] = {}

    def remember_refused(self, node_id: str, code: int) -> None:
        if len(self._refused) < MAX_REFUSED:
            self._refused[node_id] = code

    def take_refused(self) -> list[tuple[str, int]]:
        """Return (NodeId, close code) of the peers refused since the last call, as the extension's endpoint does."""
        refused = self._refused
        self._refused = {}
        return list(refused.items())

    def socket_bytes(self, *, tls: bool) -> int:
        """Return the charge for a socket that has not logged in. It is higher where open files are scarcer than
        memory."""
        by_files = self._login_bytes * LOGIN_FILE_SHARE // open_file_limit()
        return max(TLS_SOCKET_BYTES if tls else SOCKET_BYTES, by_files)

    def is_full_for(self, address: Address) -> bool:
        """Return whether `accept` would now refuse a client at ``address`` because of a limit."""
        return self.connections_by_address[_address_key(address)] >= self._per_address

    def accept(self, request: web.Request, address: Address, hosts: Container[str]) -> web.Response:
        """Upgrade an aiohttp request from the client at ``address`` to a WebSocket, or raise HTTP 429 if that address
        is at its limit of connections. ``hosts`` are the host names that the client's login may be signed for."""
        if self.is_full_for(address):
            self.on_refused(CloseCode.LIMIT)
            text = f"this address has {self._per_address} connections, which is the limit (web.connections_per_address)"
            raise web.HTTPTooManyRequests(text=f"{text}\n", headers={"Retry-After": "1"})
        return hand_over(request, _ServerConnection(self, address, hosts), self.max_frame_bytes)

    def encode_frames(self, frames: Sequence[bytes]) -> bytes:
        return server_frames(frames)

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        self.post("dial_failed", token, "unreachable", None, "a WebSocket server cannot open connections")
