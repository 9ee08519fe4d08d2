"""Load balancing by the caller, over its automatic direct connections to the providers of an operation."""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Mapping

from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.peers import DirectPeer

__all__ = ["Replicas", "find_complete_routes"]


class Replicas:
    """The direct connections to all providers of one operation, with the round-robin position."""

    __slots__ = ("_next_index", "_turns", "links")

    def __init__(self, links: list[DirectLink]) -> None:
        self.links, self._next_index = links, 0
        followed = [(link, (index + 1) % len(links)) for index, link in enumerate(links)]
        self._turns = [followed[start:] + followed[:start] for start in range(len(links))]
        """For each position, the connections in the order of their turns, each with the position that follows it."""

    def pick(self) -> DirectLink:
        """Return the connection with the fewest calls in flight, breaking ties round-robin as the hub does."""
        best, least = self.links[0], sys.maxsize
        for link, following in self._turns[self._next_index]:
            if (load := len(link.in_flight)) < least:
                best, least, self._next_index = link, load, following
                if not load:
                    break
        return best


def find_complete_routes(
    peers: Iterable[DirectPeer], balanced: Container[str], previous: Mapping[str, Replicas]
) -> dict[str, Replicas]:
    """Return the routes of the operations that have an active shortcut to each of their providers.

    Any other operation is left to the hub, so that the providers without a shortcut get their share. So is one with
    several providers that is not in ``balanced``. Unchanged routes are taken from ``previous``, with their turns.
    """
    found: dict[str, list[tuple[DirectLink, int]]] = {}
    for peer in peers:
        if peer.link is not None and peer.link.report is not None:
            for operation in peer.shortcut_active.intersection(peer.operations):
                found.setdefault(operation, []).append((peer.link, peer.replicas.get(operation, 1)))
    routes = {}
    for operation, rows in found.items():
        # The hub reports a change in one message for each provider, so the numbers can disagree for a moment.
        if all(count == len(rows) for _, count in rows) and (len(rows) == 1 or operation in balanced):
            links, old = [link for link, _ in rows], previous.get(operation)
            routes[operation] = old if old is not None and old.links == links else Replicas(links)
    return routes
