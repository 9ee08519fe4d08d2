"""Bounds the memory of WebSockets that have not logged in yet, without letting silent ones keep others out.

All of them share one budget in bytes. Each is charged for its socket, and for every byte that it has sent. A new one is
never refused: above the budget, the address that is charged the most loses its oldest connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Any, Generic, TypeVar

__all__ = ["CountingProtocol", "PendingLogins"]

C = TypeVar("C", bound=Hashable)


class PendingLogins(Generic[C]):
    """The connections that have yet to log in, with the bytes that each is charged against ``budget``."""

    def __init__(self, budget: int) -> None:
        self._budget, self._total = budget, 0
        self._by_address: dict[bytes, dict[C, int]] = {}
        self._address_totals: dict[bytes, int] = {}

    def __len__(self) -> int:
        return sum(map(len, self._by_address.values()))

    def charge(self, address: bytes, connection: C, size: int) -> list[C]:
        """Charge ``size`` bytes to a new or known connection. Remove and return the connections that must be closed to
        stay within the budget, which may include this one."""
        charges, totals = self._by_address.setdefault(address, {}), self._address_totals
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
        self.inner, self._on_read = inner, on_read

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
