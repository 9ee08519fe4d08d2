"""The interface of transports, which carry frames between a hub and its spokes and make no routing decisions.

The Rust extension's ``Endpoint`` implements :class:`Transport` directly, so iroh needs no adapter. ``_gossip_ext.pyi``
documents the exact behaviour that every transport must match. A transport passes what it receives to a
:class:`Handler`, in batches.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

from broker import _gossip_ext as ext
from broker.runtime.ffi import Handler

__all__ = ["CALLS", "TOPICS", "FanOutSet", "Handler", "Stats", "Transport"]

CALLS: Final = ext.CALLS
"""The lane (a connection's send queue) for calls and control messages. It has priority over the TOPICS lane."""
TOPICS: Final = ext.TOPICS
"""The lane (a connection's send queue) for events."""


class Stats(Protocol):
    """A snapshot of one connection's network path, round-trip time in seconds, traffic counters and queue sizes."""

    path: str
    remote_addr: str
    rtt: float
    bytes_sent: int
    bytes_received: int
    lost_packets: int
    acknowledged_bytes: int
    unacknowledged_bytes: int
    frames_sent: int
    frames_received: int
    queued_bytes: int
    queued_frames: int
    inbox_bytes: int
    partial_bytes: int


class FanOutSet(Protocol):
    """A set of connections that are all sent the same frames. A connection is removed automatically when it closes."""

    def add(self, conn: int) -> bool: ...
    def remove(self, conn: int) -> bool: ...
    def members(self) -> list[int]: ...
    def __len__(self) -> int: ...
    def __contains__(self, conn: int, /) -> bool: ...
    def send(self, frames: Sequence[bytes]) -> list[int]:
        """Queue frames for every member connection of this fan-out set, and return the members whose send queue (lane)
        was full.

        Those members get none of the frames and are removed from the set. The handler's ``drained`` is called for each
        when its lane has capacity again.
        """

    def datagram(self, payload: bytes) -> tuple[int, int]:
        """Send a datagram to every member connection of this fan-out set, and return the numbers of members to which it
        was and was not sent."""


class Transport(Protocol):
    """Opens, accepts and sends on the connections of one NodeId. Each connection is identified by a number,
    ``conn``."""

    @property
    def node_id(self) -> str: ...
    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = ..., timeout: float = ...
    ) -> None:
        """Start connecting to a peer. The outcome is passed to the handler's ``opened`` or ``dial_failed``, together
        with ``token``."""

    def send(self, conn: int, frames: Any, lane: int = ...) -> bool:
        """Queue a list of frames, or the result of :meth:`pack`, on one send queue (lane) of a connection: either all
        frames or none.

        Returns False if the connection is closed or the lane is full. In the latter case, the handler's ``drained`` is
        called when the lane has capacity again.
        """

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """Send a datagram once, without a delivery guarantee. Return False if the buffer is full or the connection is
        closed, and raise EventTooLarge if it exceeds the network path's limit."""

    def pack(self, frames: Sequence[bytes]) -> Any:
        """Encode frames once, so that :meth:`send` can queue the result on many connections."""

    def group(self) -> FanOutSet:
        """Create an empty set of connections that are all sent the same frames (a fan-out set)."""

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        """Start closing a connection with a close code and reason. The handler's ``closed`` is called when it has
        ended."""

    def write_at_once(self, conn: int) -> None:
        """Stop delaying small writes on a connection to combine them, because its peer can handle any
        number of them."""

    def stats(self, conn: int) -> Stats | None:
        """Return a connection's statistics, or None if it is closed."""

    def queued(self) -> list[tuple[int, int]]:
        """Return (connection number, queued bytes) for every connection that has unsent data."""

    def silences(self) -> list[tuple[int, float]]:
        """Return (connection number, seconds of silence) for every connection whose answer is overdue, and that is kept
        open in case its network returns."""

    def set_awaited(self, conns: Sequence[int]) -> None:
        """Probe these connections whenever they are quiet, and no others, so that their silence is noticed early."""

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        """Set which NodeIds may connect. Close the connections of peers that are no longer admitted, and return their
        numbers."""
