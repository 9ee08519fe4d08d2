"""Iroh and WebSocket as one transport, which is what a hub holds. A connection's number says whose it is."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from broker.transport import CALLS, Group, Stats, Transport
from broker.transport.websocket.connection import FIRST_NUMBER

__all__ = ["Both"]


class _Packs:
    """Frames as each transport packs them, when it first needs them."""

    def __init__(self, frames: Sequence[bytes]) -> None:
        self._frames = tuple(frames)
        self._packed: dict[Transport, Any] = {}

    def by(self, transport: Transport) -> Any:
        if transport not in self._packed:
            self._packed[transport] = transport.pack(self._frames)
        return self._packed[transport]


class _Groups:
    __slots__ = ("_iroh", "_web")

    def __init__(self, iroh: Group, web: Group) -> None:
        self._iroh, self._web = iroh, web

    def _of(self, conn: int) -> Group:
        return self._iroh if conn < FIRST_NUMBER else self._web

    def add(self, conn: int) -> bool:
        return self._of(conn).add(conn)

    def remove(self, conn: int) -> bool:
        return self._of(conn).remove(conn)

    def members(self) -> list[int]:
        return self._iroh.members() + self._web.members()

    def __len__(self) -> int:
        return len(self._iroh) + len(self._web)

    def __contains__(self, conn: int, /) -> bool:
        return conn in self._of(conn)

    def send(self, frames: Sequence[bytes]) -> list[int]:
        full = self._iroh.send(frames)
        return full + self._web.send(frames) if len(self._web) else full

    def datagram(self, payload: bytes) -> tuple[int, int]:
        iroh, web = self._iroh.datagram(payload), self._web.datagram(payload)
        return iroh[0] + web[0], iroh[1] + web[1]


class Both:
    """A :class:`~broker.transport.Transport`. It dials by iroh."""

    def __init__(self, iroh: Transport, web: Transport) -> None:
        self._iroh, self._web = iroh, web
        self.node_id, self.dial = iroh.node_id, iroh.dial

    def _of(self, conn: int) -> Transport:
        return self._iroh if conn < FIRST_NUMBER else self._web

    def send(self, conn: int, frames: Any, lane: int = CALLS) -> bool:
        one = self._iroh if conn < FIRST_NUMBER else self._web
        return one.send(conn, frames.by(one) if type(frames) is _Packs else frames, lane)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        return self._of(conn).send_datagram(conn, payload)

    def pack(self, frames: Sequence[bytes]) -> Any:
        return _Packs(frames)

    def group(self) -> Group:
        return _Groups(self._iroh.group(), self._web.group())

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        self._of(conn).close_connection(conn, code, reason)

    def write_at_once(self, conn: int) -> None:
        self._of(conn).write_at_once(conn)

    def stats(self, conn: int) -> Stats | None:
        return self._of(conn).stats(conn)

    def queued(self) -> list[tuple[int, int]]:
        return self._iroh.queued() + self._web.queued()

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        both = self._iroh, self._web
        return [conn for one in both for conn in one.admit(open=open, allow=allow, deny=deny, draining=draining)]
