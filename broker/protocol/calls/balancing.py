"""Who offers what, and which of them a call is for.

An operation is on offer while at least one peer offers it. Of several, the one with the least to do is picked. Not
here: what is asked of them (table.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Generic, NamedTuple, TypeVar

from broker.protocol.registration import Operation

__all__ = ["LoadBalancer", "OperationRow", "Provider"]

MAX_SCANNED = 32
"""Offering peers compared for one call. Exact up to there; beyond, the least busy of the next 32 in turn, so that a
call costs the same however many offer it."""


class OperationRow(NamedTuple):
    """One operation in a listing, as the first that offers it describes it, and (node id, name) of all that do."""

    operation: Operation
    spokes: list[tuple[str, str | None]]


class Provider:
    """A connected peer as balancing sees it: what it offers and, by id, what it has to do (``legs``)."""

    __slots__ = ("legs", "name", "node_id", "operations")

    def __init__(self, node_id: str, name: str | None):
        self.node_id, self.name = node_id, name
        self.operations: dict[str, Operation] = {}
        self.legs: dict[str, Any] = {}


P = TypeVar("P", bound=Provider)


class LoadBalancer(Generic[P]):
    """Who offers what now. Bounded by connections times MAX_OPERATIONS."""

    def __init__(self) -> None:
        self._by_operation: dict[str, _Providers[P]] = {}

    def __contains__(self, operation: object) -> bool:
        return operation in self._by_operation

    def replace(self, peer: P, operations: Iterable[Operation]) -> None:
        """From now on the peer offers these and nothing else."""
        offered = {operation.id: operation for operation in operations}
        for id in peer.operations.keys() - offered.keys():
            offer = self._by_operation[id]
            offer.peers.remove(peer)
            if not offer.peers:
                del self._by_operation[id]
        for id in offered.keys() - peer.operations.keys():
            self._by_operation.setdefault(id, _Providers()).peers.append(peer)
        peer.operations = offered

    def pick(self, operation: str) -> P | None:
        """The offering peer with the least to do; among equals, the next in turn. None when nobody offers it."""
        offer = self._by_operation.get(operation)
        if offer is None:
            return None
        peers = offer.peers
        count = len(peers)
        if count == 1:
            return peers[0]
        start = offer.next_index % count
        best, least = start, len(peers[start].legs)
        for index in range(start + 1, start + min(count, MAX_SCANNED)):
            if not least:
                break
            if (load := len(peers[index % count].legs)) < least:
                best, least = index % count, load
        offer.next_index = best + 1
        return peers[best]

    def providers_of(self, operation: str) -> list[P]:
        offer = self._by_operation.get(operation)
        return list(offer.peers) if offer is not None else []

    def rows(self, first: str = "") -> Iterator[OperationRow]:
        """Sorted by operation id, from ``first`` on. They are read before anything changes."""
        for id in sorted(id for id in self._by_operation if id >= first):
            peers = self._by_operation[id].peers
            yield OperationRow(peers[0].operations[id], [(peer.node_id, peer.name) for peer in peers])


class _Providers(Generic[P]):
    """The peers that offer one operation: never none."""

    __slots__ = ("next_index", "peers")

    def __init__(self) -> None:
        self.peers: list[P] = []
        self.next_index = 0
