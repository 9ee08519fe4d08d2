"""The connections of a spoke beside the one to its hub: those that it dials, and those that are let in.
Each has a host, who alone is told what comes.

Not here: why anybody is let in (incoming.py), the hub's own connection (link.py), and what hosts do with theirs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, Protocol

from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.spoke.link.incoming import PendingConnections
from broker.transport import CALLS, Transport

__all__ = ["ConnectionHandler", "PeerConnections"]

FIRST_MESSAGE_TIMEOUT: Final = 10.0
"""Seconds for a stranger to say why it comes."""
HANDSHAKE_LINGER: Final = 4.0
"""Seconds for which QUIC keeps a handshake that had no answer."""

NOT_ADMITTED_REASON: Final = (
    "this NodeId is not one of the hubs that may dial this spoke, and brings no secret of its ticket nor anything else "
    "that would let it in"
)


class ConnectionHandler(Protocol):
    """Who deals with a connection. Calls are in the order of arrival; :meth:`closed` is the last of each connection."""

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        """It was let in (token 0), or what was dialled with this token is there."""

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """What it says; of one that was let in, the ``hub.register`` first."""

    def on_drained(self, conn: int) -> None:
        """A lane that refused a send has room again."""

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        """It has ended. ``code`` is None when its path died."""

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """A dial came to nothing: ``unreachable``, ``refused`` or ``closed``."""


class PeerConnections:
    """``transport`` gives the transport of the moment."""

    def __init__(
        self, transport: Callable[[], Transport | None], incoming: PendingConnections, clock: Clock, rng: Random
    ) -> None:
        self._transport, self.incoming, self._clock, self._rng = transport, incoming, clock, rng
        self._handlers: dict[int, ConnectionHandler] = {}
        self._dials: dict[int, ConnectionHandler] = {}
        self._failed_at = -math.inf

    @property
    def has_unanswered_dials(self) -> bool:
        """Whether a goodbye would wait for somebody who was dialled and has not answered."""
        return bool(self._dials) or self._clock.monotonic() < self._failed_at + HANDSHAKE_LINGER

    # What hosts do.

    def dial(
        self,
        handler: ConnectionHandler,
        node_id: str,
        addrs: Sequence[str],
        relays: Sequence[str] = (),
        *,
        timeout: float,
    ) -> int:
        """Returns the token of what follows, ``opened`` or ``dial_failed``. Without addresses those count that were
        learnt. ValueError for malformed ones; Closed after the transport was closed."""
        transport = self._transport()
        assert transport is not None
        token = self._rng.getrandbits(62) | 1
        transport.dial(token, node_id, list(addrs), list(relays), timeout=timeout)
        self._dials[token] = handler
        return token

    def acceptor_for(self, handler: ConnectionHandler) -> Callable[[int, str], None]:
        """What a reason to let somebody in answers for this host."""

        def take(conn: int, node_id: str) -> None:
            self._handlers[conn] = handler
            handler.on_opened(conn, node_id, 0)

        return take

    def send(self, conn: int, frames: list[bytes], lane: int = CALLS) -> bool:
        """False: its lane is full, or it is gone."""
        transport = self._transport()
        return transport is not None and transport.send(conn, frames, lane)

    def close(self, conn: int, code: int, reason: str) -> None:
        if (transport := self._transport()) is not None:
            transport.close_connection(conn, code, reason)

    # What the link passes on.

    def on_incoming(self, conn: int, node_id: str) -> None:
        """An incoming connection."""
        if (take := self.incoming.admit(node_id, None)) is not None:
            take(conn, node_id)
        elif self.incoming.add(conn, node_id):
            self._clock.call_later(FIRST_MESSAGE_TIMEOUT, self._close_if_pending, conn)
        else:
            self.close(conn, CloseCode.LIMIT, "too many strangers at the door; try again")

    def on_dialled(self, conn: int, node_id: str, token: int) -> bool:
        """False: nobody here has dialled this."""
        if (host := self._dials.pop(token, None)) is None:
            return False
        self._handlers[conn] = host
        host.on_opened(conn, node_id, token)
        return True

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """A stranger's first frame may find it a host, or make it the hub."""
        if conn in self.incoming:
            node_id, take = self.incoming.on_first_frame(conn, frames[0])
            if take is None:
                self.close(conn, CloseCode.NOT_ADMITTED, f"not admitted: {NOT_ADMITTED_REASON}")
            else:
                take(conn, node_id)
        if (host := self._handlers.get(conn)) is not None:
            host.on_frames(conn, frames)

    def on_drained(self, conn: int) -> None:
        if (host := self._handlers.get(conn)) is not None:
            host.on_drained(conn)

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self.incoming.remove(conn)
        if (host := self._handlers.pop(conn, None)) is not None:
            host.on_closed(conn, code, reason, remote)

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        if (host := self._dials.pop(token, None)) is not None:
            self._failed_at = self._clock.monotonic()
            host.on_dial_failed(token, kind, code, message)

    def _close_if_pending(self, conn: int) -> None:
        if self.incoming.remove(conn) is not None:
            self.close(conn, CloseCode.NOT_ADMITTED, f"not admitted: {NOT_ADMITTED_REASON}")
