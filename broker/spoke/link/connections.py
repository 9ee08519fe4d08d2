"""A spoke's connections other than the one to its hub, both dialled and accepted, and its sender to a hub.

Each connection has one `ConnectionHandler`, which receives all of its events.

A peer that is not admitted is sent nothing but the close reason.
Admission checks run twice: when the connection opens, with only the NodeId, and on its first message, which must be a
``hub.register``. The check for hubs runs first, then that of each component. Before any of this, the extension filters
NodeIds (``accept`` and ``open`` of its endpoint).
"""

from __future__ import annotations

import hmac
import logging
import math
import re
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from random import Random
from typing import Any, Final, Protocol

from broker.errors import FrameError
from broker.protocol.codec import decode
from broker.protocol.registration import RegistrationCredentials
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.spoke.component import Acceptor
from broker.transport import CALLS, Transport

__all__ = ["AdmissionCheck", "ConnectionHandler", "HubAdmission", "HubSender", "PeerConnections"]

log = logging.getLogger("broker.spoke")

FIRST_MESSAGE_TIMEOUT: Final = 10.0
"""Seconds that an unknown peer has, after connecting to a spoke, to send its first message, which decides whether it is
admitted."""
MAX_PENDING: Final = 8
"""Maximum number of incoming connections that wait to be admitted; each normally waits for one round trip."""
HANDSHAKE_LINGER: Final = 4.0
"""Seconds for which QUIC keeps the state of an unanswered handshake."""
MAX_BACKLOG_BYTES: Final = 8 * 1024 * 1024
"""Maximum bytes of control messages that wait for capacity in a spoke's send queue to the hub. Beyond it, the spoke
assumes that the hub is not reading, and reconnects."""

NOT_ADMITTED_REASON: Final = (
    "this NodeId is not one of the hubs that may dial this spoke, and presented neither the secret of its ticket "
    "nor another valid credential"
)
SECRET_BYTES = 20

_NODE_ID = re.compile(r"[0-9a-f]{64}")

AdmissionCheck = Callable[[str, Mapping[str, Any] | None], Acceptor | None]
"""A function that decides whether a spoke admits a connecting peer. It returns the callback that takes over the
connection, or None if it has no reason to admit the peer. It receives the NodeId and the ``hub.register`` detail, which
is None before the first message."""


class OpenConnectionHandler(Protocol):
    """The callbacks for the events of a spoke's open connection to a peer other than its hub. They arrive in order, and
    :meth:`on_closed` is the last for each connection."""

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """Handle received frames. On an accepted connection, the first is the peer's ``hub.register``."""

    def on_drained(self, conn: int) -> None:
        """Handle the notice that a send queue that was full has capacity again."""

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        """Handle the end of a connection. ``code`` is None if its network path was lost."""


class ConnectionHandler(OpenConnectionHandler, Protocol):
    """The callbacks of a handler that also dials or accepts its connections."""

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        """Handle a new connection: an accepted one if ``token`` is 0, and otherwise the result of the dial with that
        token."""

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """Handle a failed dial. ``kind`` is ``unreachable``, ``refused`` or ``closed``."""


class PeerConnections:
    """The dispatcher of events from a spoke's non-hub connections to their handlers. ``transport`` returns the current
    transport, and ``admit`` decides on incoming connections."""

    def __init__(
        self, transport: Callable[[], Transport | None], admit: AdmissionCheck, clock: Clock, rng: Random
    ) -> None:
        self._transport = transport
        self.admit = admit
        self._clock = clock
        self._rng = rng
        self._pending: dict[int, str] = {}
        """The NodeId of each incoming connection whose first message will decide whether it is admitted."""
        self._handlers: dict[int, OpenConnectionHandler] = {}
        self._dials: dict[int, ConnectionHandler] = {}
        self._failed_at = -math.inf

    @property
    def has_unanswered_dials(self) -> bool:
        """Whether a dial to a peer is in progress, or failed so recently that QUIC may still keep its handshake.
        Closing the endpoint would wait for such a dial."""
        return bool(self._dials) or self._clock.monotonic() < self._failed_at + HANDSHAKE_LINGER

    # Used by handlers.

    def dial(
        self,
        handler: ConnectionHandler,
        node_id: str,
        addrs: Sequence[str],
        relays: Sequence[str] = (),
        *,
        timeout: float,
    ) -> int:
        """Dial a peer, and return the token that ``handler`` later receives in ``on_opened`` or ``on_dial_failed``.

        Without ``addrs``, the addresses learnt earlier are used. Raise ValueError for a malformed address, and Closed
        if the transport is closed.
        """
        transport = self._transport()
        assert transport is not None
        token = self._rng.getrandbits(62) | 1
        transport.dial(token, node_id, list(addrs), list(relays), timeout=timeout)
        self._dials[token] = handler
        return token

    def expect(self, handler: ConnectionHandler) -> int:
        """Return a token for a dial that ``handler`` makes itself, and whose result it then receives."""
        token = self._rng.getrandbits(62) | 1
        self._dials[token] = handler
        return token

    def forget_dial(self, token: int) -> None:
        self._dials.pop(token, None)

    def attach(self, conn: int, handler: OpenConnectionHandler) -> None:
        """Pass the further events of an open connection to ``handler``."""
        self._handlers[conn] = handler

    def detach(self, conn: int) -> None:
        """Stop passing a connection's events to its handler."""
        self._handlers.pop(conn, None)

    def acceptor_for(self, handler: ConnectionHandler) -> Callable[[int, str], None]:
        """Return a callback that hands an admitted incoming connection over to ``handler``."""

        def accept(conn: int, node_id: str) -> None:
            self._handlers[conn] = handler
            handler.on_opened(conn, node_id, 0)

        return accept

    def send(self, conn: int, frames: list[bytes], lane: int = CALLS) -> bool:
        """Send frames on a connection to a peer, through its send queue ``lane`` (calls or topics). Return False if
        that queue is full or the connection is gone."""
        transport = self._transport()
        return transport is not None and transport.send(conn, frames, lane)

    def close(self, conn: int, code: int, reason: str) -> None:
        if (transport := self._transport()) is not None:
            transport.close_connection(conn, code, reason)

    # Events forwarded by the link.

    def on_incoming(self, conn: int, node_id: str) -> None:
        """Accept an incoming connection if its NodeId alone admits it, or else hold it until its first
        message arrives."""
        (self.admit(node_id, None) or self.await_registration)(conn, node_id)

    def await_registration(self, conn: int, node_id: str) -> None:
        """Hold an incoming connection until its first message arrives."""
        if len(self._pending) < MAX_PENDING:
            self._pending[conn] = node_id
            self._clock.call_later(FIRST_MESSAGE_TIMEOUT, self._close_if_pending, conn)
        else:
            self.close(conn, CloseCode.LIMIT, "too many connections are waiting for admission; try again")

    def on_dialled(self, conn: int, node_id: str, token: int) -> bool:
        """Pass a newly opened outgoing connection to the handler that dialled it. Return False if ``token`` does not
        belong to one of these dials."""
        if (handler := self._dials.pop(token, None)) is None:
            return False
        self._handlers[conn] = handler
        handler.on_opened(conn, node_id, token)
        return True

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """Pass received frames to their connection's handler. If the connection is not admitted yet, its first frame
        decides whether it is accepted, as a peer or as the hub, or closed."""
        if conn in self._pending:
            node_id = self._pending.pop(conn)
            registration = _read_registration(frames[0])
            if registration is None or (accept := self.admit(node_id, registration)) is None:
                self.close(conn, CloseCode.NOT_ADMITTED, f"not admitted: {NOT_ADMITTED_REASON}")
            else:
                accept(conn, node_id)
        if (handler := self._handlers.get(conn)) is not None:
            handler.on_frames(conn, frames)

    def on_drained(self, conn: int) -> None:
        if (handler := self._handlers.get(conn)) is not None:
            handler.on_drained(conn)

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self._pending.pop(conn, None)
        if (handler := self._handlers.pop(conn, None)) is not None:
            handler.on_closed(conn, code, reason, remote)

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        if (handler := self._dials.pop(token, None)) is not None:
            self._failed_at = self._clock.monotonic()
            handler.on_dial_failed(token, kind, code, message)

    def on_endpoint_closing(self, reason: str) -> None:
        """End all dials and connections, because their endpoint is being replaced and will report nothing more."""
        for token in list(self._dials):
            self.on_dial_failed(token, "closed", None, reason)
        for conn in list(self._handlers):
            self.on_closed(conn, None, reason, False)
        self._pending.clear()

    def _close_if_pending(self, conn: int) -> None:
        if self._pending.pop(conn, None) is not None:
            self.close(conn, CloseCode.NOT_ADMITTED, f"not admitted: {NOT_ADMITTED_REASON}")


def _read_registration(frame: bytes) -> Mapping[str, Any] | None:
    """Return the detail of a peer's first frame, or None if that is not a ``hub.register``."""
    try:
        type, detail, _ = decode(frame)
    except FrameError:
        return None
    return detail if type == "hub.register" and isinstance(detail, dict) else None


class HubAdmission:
    """The admission check for a hub that dials this spoke: its NodeId is in ``hubs``, or it presents the secret of the
    spoke's ticket.

    The secret is derived from the spoke's key, so the ticket stays valid across restarts. The constructor raises
    ValueError for a malformed NodeId.
    """

    def __init__(self, identity: bytes, hubs: tuple[str, ...], accept: Acceptor) -> None:
        self.secret = blake2b(key=identity, digest_size=SECRET_BYTES, person=b"spoke-ticket").hexdigest()
        self._hubs = frozenset(node_id.lower() for node_id in hubs)
        if wrong := [node_id for node_id in self._hubs if not _NODE_ID.fullmatch(node_id)]:
            raise ValueError(f"SpokeOptions.hubs: {wrong[0][:80]!r} is not a NodeId, which is 64 hex digits")
        self._accept = accept

    def __call__(self, node_id: str, registration: Mapping[str, Any] | None) -> Acceptor | None:
        if registration is None:
            return self._accept if node_id in self._hubs else None
        if (invite := RegistrationCredentials.read_leniently(registration).invite) is None:
            return None
        valid = hmac.compare_digest(invite.encode("utf-8", "replace"), self.secret.encode())
        return self._accept if valid else None


class HubSender:
    """The priority lane of one connection to a hub, with the control messages that wait for capacity in it."""

    def __init__(self, connections: PeerConnections, conn: int) -> None:
        self._connections = connections
        self.conn = conn
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    def try_send(self, frame: bytes) -> bool:
        """Send a frame, or return False if the send queue is full or the connection is gone."""
        return self._connections.send(self.conn, [frame])

    def send_or_queue(self, frame: bytes) -> None:
        """Send a frame, or queue it in order until the send queue has capacity."""
        if not self._backlog and self.try_send(frame):
            return
        self._backlog.append(frame)
        self._backlog_bytes += len(frame)
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            log.warning("the hub does not read what this spoke sends; connecting again")
            self._connections.close(self.conn, CloseCode.SLOW_CONSUMER, "the hub does not read")

    def send_backlog(self) -> None:
        """Send the queued frames, as far as the send queue has capacity."""
        while self._backlog and self.try_send(self._backlog[0]):
            self._backlog_bytes -= len(self._backlog.popleft())
