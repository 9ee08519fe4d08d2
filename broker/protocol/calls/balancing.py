"""Load balancing for calls: which peers provide each operation, and which of them gets the next call.

An operation is available while at least one peer provides it. The provider with the fewest calls in flight is picked.
A silent provider is picked only if none is responsive, and one at another hub only if it is less busy than those here.
"""

from __future__ import annotations

from collections import OrderedDict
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
RECENT_SECONDS = 15.0
"""Seconds after its last provider has left during which an operation is expected back, as after a restart."""
MAX_RECENT = 10_000
"""Maximum number of operations that are remembered as recently provided. The oldest is forgotten first."""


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

    __slots__ = ("is_remote", "legs", "liveness", "name", "node_id", "operations")

    def __init__(self, node_id: str, name: str | None):
        self.node_id = node_id
        self.name = name
        self.operations: dict[str, Operation] = {}
        self.legs: dict[str, Any] = {}
        self.liveness = Liveness.RESPONSIVE
        self.is_remote = False
        """Whether the provider is connected to another hub of the cluster."""


P = TypeVar("P", bound=Provider)


class LoadBalancer(Generic[P]):
    """Tracks which peers provide each RPC operation, and picks the least busy one for each call. Its size is bounded by
    connections times MAX_OPERATIONS."""

    def __init__(self) -> None:
        self._by_operation: dict[str, _Providers[P]] = {}
        self._withdrawn_at: OrderedDict[str, float] = OrderedDict()

    def __contains__(self, operation: object) -> bool:
        return operation in self._by_operation

    def replace(self, peer: P, operations: Iterable[Operation], now: float = 0.0) -> None:
        """Set the operations that ``peer`` provides, replacing its previous ones."""
        offered = {operation.id: operation for operation in operations}
        for id in peer.operations.keys() - offered.keys():
            providers = self._by_operation[id]
            providers.peers.remove(peer)
            providers.is_stale = True
            if not providers.peers:
                del self._by_operation[id]
                self._withdrawn_at[id] = now
                if len(self._withdrawn_at) > MAX_RECENT:
                    self._withdrawn_at.popitem(last=False)
        for id in offered.keys() - peer.operations.keys():
            providers = self._by_operation.setdefault(id, _Providers())
            providers.peers.append(peer)
            providers.is_stale = True
            self._withdrawn_at.pop(id, None)
        peer.operations = offered

    def was_recently_provided(self, operation: str, now: float) -> bool:
        """Return whether the last provider of ``operation`` left within `RECENT_SECONDS`."""
        return (since := self._withdrawn_at.get(operation)) is not None and now - since < RECENT_SECONDS

    def set_liveness(self, peer: P, liveness: Liveness) -> None:
        """Record that ``peer`` has fallen silent, become absent, or been heard again."""
        peer.liveness = liveness
        for id in peer.operations:
            self._by_operation[id].is_stale = True

    def pick(self, operation: str) -> P | None:
        """Return the provider with the fewest calls in flight, breaking ties round-robin, or None if there is no
        provider."""
        providers = self._by_operation.get(operation)
        if providers is None:
            return None
        if providers.is_stale:
            providers.find_candidates()
        local = providers.local
        remote = providers.remote
        if not remote.peers:
            return local.peers[0] if len(local.peers) == 1 else local.take(local.least_busy())
        there = remote.least_busy()
        if local.peers and len(local.peers[here := local.least_busy()].legs) <= len(remote.peers[there].legs):
            return local.take(here)
        return remote.take(there)

    def candidates(self, operation: str) -> list[P]:
        """Return the providers among which :meth:`pick` chooses."""
        if (providers := self._by_operation.get(operation)) is None:
            return []
        if providers.is_stale:
            providers.find_candidates()
        return providers.local.peers + providers.remote.peers

    def providers_of(self, operation: str) -> list[P]:
        providers = self._by_operation.get(operation)
        return list(providers.peers) if providers is not None else []

    def rows(self, first: str = "") -> Iterator[OperationRow]:
        """Yield the operations of this hub's own providers in id order, starting at ``first``. The iterator must be
        consumed before providers change."""
        for id in sorted(id for id in self._by_operation if id >= first):
            if peers := [peer for peer in self._by_operation[id].peers if not peer.is_remote]:
                yield OperationRow(peers[0].operations[id], [(peer.node_id, peer.name) for peer in peers])


class _Rotation(Generic[P]):
    """Providers that take turns, with the round-robin position."""

    __slots__ = ("next_index", "peers")

    def __init__(self) -> None:
        self.peers: list[P] = []
        self.next_index = 0

    def least_busy(self) -> int:
        """Return the index of the next provider in turn among those with the fewest calls in flight."""
        peers = self.peers
        count = len(self.peers)
        start = self.next_index % count
        best = start
        least = len(peers[start].legs)
        for index in range(start + 1, start + min(count, MAX_SCANNED)):
            if not least:
                break
            if (load := len(peers[index % count].legs)) < least:
                best = index % count
                least = load
        return best

    def take(self, index: int) -> P:
        self.next_index = index + 1
        return self.peers[index]


class _Providers(Generic[P]):
    """The non-empty list of the providers of one operation, and those of them that may get a new call."""

    __slots__ = ("is_stale", "local", "peers", "remote")

    def __init__(self) -> None:
        self.peers: list[P] = []
        self.local: _Rotation[P] = _Rotation()
        self.remote: _Rotation[P] = _Rotation()
        self.is_stale = True
        """Whether ``local`` and ``remote`` are out of date."""

    def find_candidates(self) -> None:
        """Select the providers that may get a new call: the responsive ones, else the silent ones, else all."""
        best = min(peer.liveness for peer in self.peers)
        self.local.peers = [peer for peer in self.peers if peer.liveness is best and not peer.is_remote]
        self.remote.peers = [peer for peer in self.peers if peer.liveness is best and peer.is_remote]
        self.is_stale = False
