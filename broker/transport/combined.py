"""Combines iroh and WebSocket into the one transport that a hub uses. A connection's number shows which of the two it
belongs to."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from broker.transport import CALLS, FanOutSet, Stats, Transport
from broker.transport.websocket.connection import FIRST_NUMBER

__all__ = ["CombinedTransport"]


class _LazyPackedFrames:
    """Outgoing frames that are encoded for iroh or for WebSocket only when that transport first sends them."""

    def __init__(self, frames: Sequence[bytes]) -> None:
        self._frames = tuple(frames)
        self._packed: dict[Transport, Any] = {}

    def packed_for(self, transport: Transport) -> Any:
        if transport not in self._packed:
            self._packed[transport] = transport.pack(self._frames)
        return self._packed[transport]


class _CombinedFanOutSet:
    """A fan-out set (connections that are all sent the same frames) that may mix iroh and WebSocket connections."""

    __slots__ = ("_iroh", "_web")

    def __init__(self, iroh: FanOutSet, web: FanOutSet) -> None:
        self._iroh = iroh
        self._web = web

    def _route(self, conn: int) -> FanOutSet:
        """Return the fan-out set, of iroh or of WebSocket connections, to which the connection id ``conn`` belongs."""
        return self._iroh if conn < FIRST_NUMBER else self._web

    def add(self, conn: int) -> bool:
        return self._route(conn).add(conn)

    def remove(self, conn: int) -> bool:
        return self._route(conn).remove(conn)

    def members(self) -> list[int]:
        return self._iroh.members() + self._web.members()

    def __len__(self) -> int:
        return len(self._iroh) + len(self._web)

    def __contains__(self, conn: int, /) -> bool:
        return conn in self._route(conn)

    def send(self, frames: Sequence[bytes]) -> list[int]:
        full = self._iroh.send(frames)
        return full + self._web.send(frames) if len(self._web) else full

    def datagram(self, payload: bytes) -> tuple[int, int]:
        iroh = self._iroh.datagram(payload)
        web = self._web.datagram(payload)
        return iroh[0] + web[0], iroh[1] + web[1]


class CombinedTransport:
    """A :class:`~broker.transport.Transport` that serves both iroh and WebSocket connections. It dials only
    with iroh."""

    def __init__(self, iroh: Transport, web: Transport) -> None:
        self._iroh = iroh
        self._web = web
        self.node_id = iroh.node_id
        self.dial = iroh.dial

    def _route(self, conn: int) -> Transport:
        """Return the transport, iroh or WebSocket, to which the connection id ``conn`` belongs."""
        return self._iroh if conn < FIRST_NUMBER else self._web

    def send(self, conn: int, frames: Any, lane: int = CALLS) -> bool:
        transport = self._iroh if conn < FIRST_NUMBER else self._web
        return transport.send(conn, frames.packed_for(transport) if type(frames) is _LazyPackedFrames else frames, lane)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        return self._route(conn).send_datagram(conn, payload)

    def pack(self, frames: Sequence[bytes]) -> Any:
        return _LazyPackedFrames(frames)

    def group(self) -> FanOutSet:
        return _CombinedFanOutSet(self._iroh.group(), self._web.group())

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        self._route(conn).close_connection(conn, code, reason)

    def write_at_once(self, conn: int) -> None:
        self._route(conn).write_at_once(conn)

    def stats(self, conn: int) -> Stats | None:
        return self._route(conn).stats(conn)

    def queued(self) -> list[tuple[int, int]]:
        return self._iroh.queued() + self._web.queued()

    def silences(self) -> list[tuple[int, float]]:
        return self._iroh.silences() + self._web.silences()

    def set_awaited(self, conns: Sequence[int]) -> None:
        self._iroh.set_awaited([conn for conn in conns if self._route(conn) is self._iroh])

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        both = self._iroh, self._web
        return [
            conn for transport in both for conn in transport.admit(open=open, allow=allow, deny=deny, draining=draining)
        ]
