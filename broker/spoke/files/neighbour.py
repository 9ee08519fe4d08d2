"""A receiver's connection to one neighbour in one exchange."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from broker.errors import Closed, FrameError
from broker.protocol.codec import encode
from broker.protocol.exchange.download import WrongPiece
from broker.protocol.exchange.machine import ReceiverExchange
from broker.protocol.exchange.messages import MAX_PACKET_BYTES, Role
from broker.protocol.exchange.peer import Peer
from broker.protocol.exchange.rate import RateLimits
from broker.protocol.gossip.sites import LOCAL_ROUND_TRIP
from broker.protocol.messages import Contact
from broker.protocol.wire import CloseCode
from broker.spoke.link.link import Link

__all__ = ["Assignment", "Neighbour"]

DIAL_TIMEOUT: Final = 5.0
"""Seconds without a direct connection after which a neighbour is given up."""
DIAL_PAUSE: Final = 0.5
"""Seconds after which the other end dials too, to open its router, and after which a refused dial is repeated."""


class Assignment(NamedTuple):
    """A neighbour as the hub has assigned it, and the most pieces that it accepts in one turn."""

    contact: Contact
    role: Role
    max_run: int


class Neighbour:
    """Connects to a neighbour, and passes its packets on. ``on_failed`` is told whether it has sent a wrong piece.

    If both ends dial at the same moment, both connections stay, and each end sends on its first.
    """

    def __init__(
        self,
        link: Link,
        exchange: ReceiverExchange,
        name: list[str],
        assignment: Assignment,
        limits: RateLimits,
        hub_round_trip: float,
        on_failed: Callable[[bool], None],
    ) -> None:
        self._link = link
        self._connections = link.peer_connections
        self._now = link.clock.monotonic
        self._exchange = exchange
        self._name = name
        self._contact = assignment.contact
        self._assigned_role = assignment.role
        self.role = assignment.role
        """The assigned role, or "remote" while the neighbour is too far away for its site."""
        self._hub_round_trip = hub_round_trip
        self._max_run = assignment.max_run
        self._limits = limits
        self._on_failed = on_failed
        self._conns: list[int] = []
        self._is_closed = False
        self._peer: Peer | None = None
        self._deadline = self._now() + DIAL_TIMEOUT
        self._dial_at = self._now() + (DIAL_PAUSE if link.node_id > self._contact.id else 0)

    def tick(self, now: float) -> None:
        """Measure the connection, dial if that is due, and fail if no direct path has been confirmed in time."""
        if self._peer and self._link.transport and (stats := self._link.transport.stats(self._conns[0])):
            self._peer.round_trip = min(self._peer.round_trip, stats.rtt)
            self._peer.is_direct = stats.path == "direct"
            if self._peer.is_direct:
                self._review_role(self._peer, stats.rtt)
            if self._peer.is_direct and self._peer.was_heard:
                self._deadline = now + DIAL_TIMEOUT
        if now >= self._deadline:
            self._on_failed(False)
        elif not self._conns and now >= self._dial_at:
            self._dial_at = self._deadline  # no second dial before the first has timed out
            contact = self._contact
            with suppress(ValueError, Closed):
                self._connections.dial(self, contact.id, contact.addrs, contact.relays, timeout=DIAL_TIMEOUT)

    def _review_role(self, peer: Peer, round_trip: float) -> None:
        """Treat a parent or a child as remote if the link leaves the site's network.

        The hub knows only that both have one public address, as the branches of a company do. Beyond the round trip of
        a local network, a link counts as local only while it is quicker than that to the hub. A narrow uplink on the
        way ends that with its queue.
        """
        is_far = peer.round_trip > LOCAL_ROUND_TRIP and round_trip > self._hub_round_trip
        role = "remote" if is_far else self._assigned_role
        if role != self.role:
            self._exchange.roles.remove(self.role)
            self._exchange.roles.append(role)
            self._exchange.change_role(peer, role)
            self.role = role

    def close(self) -> None:
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        peer = self._peer
        self._peer = None
        self._dial_at = self._now() + DIAL_PAUSE
        while self._conns:
            self._connections.close(self._conns.pop(), CloseCode.NORMAL, "no longer a neighbour")
        if peer:
            self._exchange.remove(peer, self._now())

    def _send(self, packet: bytes) -> None:
        self._limits.up.spend(len(packet))
        if not self._connections.send(self._conns[0], [packet]):
            self._connections.close(self._conns[0], CloseCode.SLOW_CONSUMER, "the neighbour does not read")

    # Callbacks of the peer connections (link/connections.py).

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        if self._is_closed or len(self._conns) >= (1 if token else 2) or self._link.transport is None:
            self._connections.close(conn, CloseCode.NORMAL, "this connection is not needed")
            return
        self._conns.append(conn)
        self._link.transport.write_at_once(conn)
        self._link.set_receive_limit(conn, MAX_PACKET_BYTES)
        if token:
            self._connections.send(conn, [encode("hub.register", {"operations": [], "file": self._name})])
        if self._peer is None:
            self._peer = Peer(self._send, self.role, DIAL_TIMEOUT, self._max_run, is_direct=False)
            self._exchange.add(self._peer, self._now())
            self.tick(self._now())

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        try:
            for frame in frames:
                self._limits.down.spend(len(frame))
                if self._peer and conn in self._conns and not frame.startswith(b"{"):  # that is its hub.register
                    self._exchange.receive(self._peer, frame, self._now())
        except (FrameError, WrongPiece) as error:
            self._on_failed(isinstance(error, WrongPiece))

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn in self._conns:
            self._disconnect()

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._dial_at = self._now() + DIAL_PAUSE

    def on_drained(self, conn: int) -> None:
        """Do nothing, since a full queue closes the connection."""
