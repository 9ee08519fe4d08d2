"""Load balancing for calls: which peers provide each operation, and which of them gets the next call.

An operation is available while at least one peer provides it. The provider with the fewest calls in flight is picked.
A silent provider is picked only if none is responsive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Generic, NamedTuple, TypeVar

from broker.protocol.liveness import Liveness
from broker.protocol.registration import Operation

__all__ = ["LoadBalancer", "OperationRow", "Provider"]

MAX_SCANNED = 32
"""Maximum number of an operation's providers whose load is compared when one call is routed.

With more, the least busy of the next 32 in round-robin order is picked, so that the cost of a call does not grow with
the number of providers.
"""


class OperationRow(NamedTuple):
    """An available RPC operation, with the (NodeId, name) of every spoke that provides it.

    The description in ``operation`` is that of the first provider.
    """

    operation: Operation
    spokes: list[tuple[str, str | None]]


class Provider:
    """A connected peer that can serve RPC calls, as the load balancer sees it.

    ``legs`` holds the requests that it is working on, by id.
    """

    __slots__ = ("legs", "liveness", "name", "node_id", "operations")

    def __init__(self, node_id: str, name: str | None):
        self.node_id, self.name = node_id, name
        self.operations: dict[str, Operation] = {}
        self.legs: dict[str, Any] = {}
        self.liveness = Liveness.RESPONSIVE


P = TypeVar("P", bound=Provider)


class LoadBalancer(Generic[P]):
    """Tracks which peers provide each RPC operation, and picks the least busy one for each call. Its size is bounded by
    connections times MAX_OPERATIONS."""

    def __init__(self) -> None:
        self._by_operation: dict[str, _Providers[P]] = {}

    def __contains__(self, operation: object) -> bool:
        return operation in self._by_operation

    def replace(self, peer: P, operations: Iterable[Operation]) -> None:
        """Set the operations that ``peer`` provides, replacing its previous ones."""
        offered = {operation.id: operation for operation in operations}
        for id in peer.operations.keys() - offered.keys():
            providers = self._by_operation[id]
            providers.peers.remove(peer)
            providers.candidates = []
            if not providers.peers:
                del self._by_operation[id]
        for id in offered.keys() - peer.operations.keys():
            providers = self._by_operation.setdefault(id, _Providers())
            providers.peers.append(peer)
            providers.candidates = []
        peer.operations = offered

    def set_liveness(self, peer: P, liveness: Liveness) -> None:
        """Record that ``peer`` has fallen silent, become absent, or been heard again."""
        peer.liveness = liveness
        for id in peer.operations:
            self._by_operation[id].candidates = []

    def pick(self, operation: str) -> P | None:
        """Return the provider with the fewest calls in flight, breaking ties round-robin, or None if there is no
        provider."""
        providers = self._by_operation.get(operation)
        if providers is None:
            return None
        peers = providers.candidates or providers.find_candidates()
        count = len(peers)
        if count == 1:
            return peers[0]
        start = providers.next_index % count
        best, least = start, len(peers[start].legs)
        for index in range(start + 1, start + min(count, MAX_SCANNED)):
            if not least:
                break
            if (load := len(peers[index % count].legs)) < least:
                best, least = index % count, load
        providers.next_index = best + 1
        return peers[best]

    def providers_of(self, operation: str) -> list[P]:
        providers = self._by_operation.get(operation)
        return list(providers.peers) if providers is not None else []

    def rows(self, first: str = "") -> Iterator[OperationRow]:
        """Yield the operations in id order, starting at ``first``. The iterator must be consumed before providers
        change."""
        for id in sorted(id for id in self._by_operation if id >= first):
            peers = self._by_operation[id].peers
            yield OperationRow(peers[0].operations[id], [(peer.node_id, peer.name) for peer in peers])


class _Providers(Generic[P]):
    """The non-empty list of the providers of one operation, with the round-robin position."""

    __slots__ = ("candidates", "next_index", "peers")

    def __init__(self) -> None:
        self.peers: list[P] = []
        self.candidates: list[P] = []
        """The cached result of `find_candidates`; empty if that is out of date."""
        self.next_index = 0

    def find_candidates(self) -> list[P]:
        """Return the providers that may get a new call: the responsive ones, else the silent ones, else all."""
        best = min(peer.liveness for peer in self.peers)
        self.candidates = [peer for peer in self.peers if peer.liveness is best]
        return self.candidates
