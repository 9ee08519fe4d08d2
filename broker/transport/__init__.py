"""What carries frames between hub and spokes. It decides nothing.

The extension's ``Endpoint`` is a :class:`Transport` as it stands, so iroh pays for no layer here; ``_gossip_ext.pyi``
has the small print that all of them keep. What arrives is told to a :class:`Handler`, a batch at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

from broker import _gossip_ext as ext
from broker.runtime.ffi import Handler

__all__ = ["CALLS", "TOPICS", "Group", "Handler", "Stats", "Transport"]

CALLS: Final = ext.CALLS
"""The lane of calls and control messages: it goes before the other."""
TOPICS: Final = ext.TOPICS


class Stats(Protocol):
    """A reading of one connection."""

    path: str
    remote_addr: str
    rtt: float
    bytes_sent: int
    bytes_received: int
    lost_packets: int
    frames_sent: int
    frames_received: int
    queued_bytes: int
    queued_frames: int
    inbox_bytes: int


class Group(Protocol):
    """Connections that get the same bytes. One that ends leaves by itself."""

    def add(self, conn: int) -> bool: ...
    def remove(self, conn: int) -> bool: ...
    def members(self) -> list[int]: ...
    def __len__(self) -> int: ...
    def __contains__(self, conn: int, /) -> bool: ...
    def send(self, frames: Sequence[bytes]) -> list[int]:
        """Returns the members whose lane was full: they got nothing and have left, and ``drained`` follows."""

    def datagram(self, payload: bytes) -> tuple[int, int]:
        """To how many it went, and how many were left out."""


class Transport(Protocol):
    """One identity's connections, by number."""

    @property
    def node_id(self) -> str: ...
    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = ..., timeout: float = ...
    ) -> None:
        """Ends in ``opened`` or ``dial_failed``, with ``token``."""

    def send(self, conn: int, frames: Any, lane: int = ...) -> bool:
        """A list of frames, or what :meth:`pack` made; all or none. False: full, and ``drained`` follows; or gone."""

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """Once, and it may be lost. False: no room, or gone. EventTooLarge names what the path takes."""

    def pack(self, frames: Sequence[bytes]) -> Any:
        """Frames once what is sent to one connection after the other."""

    def group(self) -> Group: ...
    def close_connection(self, conn: int, code: int, reason: str) -> None:
        """``closed`` follows."""

    def write_at_once(self, conn: int) -> None:
        """The peer takes any number of small writes: none has to wait for others."""

    def stats(self, conn: int) -> Stats | None:
        """None when the connection is gone."""

    def queued(self) -> list[tuple[int, int]]:
        """(conn, bytes that wait) of every connection that has any."""

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        """Who may connect from now on. Closes and returns the connections of the others."""
