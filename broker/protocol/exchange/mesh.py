"""Assigns the neighbours in one exchange.

The receivers of a site form a tree, so that its line carries one copy. Its root is linked with random receivers at
other sites. Two receivers that both have the file are not linked.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from broker.protocol.exchange.messages import Role

MIN_LINKS, MAX_LINKS = 5, 10
"""The links that a root is given, and the most that other roots may bring it to."""
RANDOM_LINKS: Final = 2
"""The links that do not prefer roots with few. Otherwise slow lines, which join last, would only have each other."""
LINKS_AFTER_FAILURE: Final = 3
"""The most links for a receiver with a failed link, since handshakes may be what fills its uplink."""
CANDIDATES: Final = 24
MAX_FAILURES = 12
"""The failed links after which a receiver gets no further neighbour."""
MAX_LOCAL_FAILURES = 2
"""The failed links after which a receiver gets no further parent."""


@dataclass(slots=True, eq=False)
class Node:
    """A receiver that uploads. Its ``site`` is "" if it counts as alone."""

    id: str
    site: str
    is_whole: bool
    rate: float = math.inf
    """The receiver's limit, in bytes a second."""
    links: dict[Node, Role] = field(default_factory=dict, repr=False)
    avoided: set[str] = field(default_factory=set)
    is_unreachable: bool = False
    """Whether it has failed to link with its parent, or with all that a root is given. It then needs a relay."""
    retryable: set[str] = field(default_factory=set)
    """Those of ``avoided`` that failed before then, and so get one more attempt."""

    @property
    def parent(self) -> Node | None:
        return next((other for other, role in self.links.items() if role == "parent"), None)

    def has_room(self, links: int) -> bool:
        return len(self.links) < (LINKS_AFTER_FAILURE if self.avoided else links)

    def may_link(self, other: Node) -> bool:
        may_retry = self.is_unreachable and other.id in self.retryable
        is_avoided = (other.id in self.avoided and not may_retry) or len(other.avoided) >= MAX_FAILURES
        return not (is_avoided or other is self or other in self.links)


class Mesh:
    """The links between receivers. ``tell`` is called for each end of a new link, and with None for one that ends."""

    def __init__(self, tell: Callable[[Node, Node, Role | None], None], random: Callable[[], float]) -> None:
        self._tell = tell
        self._random = random
        self._sites: dict[str, dict[Node, None]] = {}
        """The nodes of each site that have room for a child."""
        self._unsettled: dict[Node, None] = {}
        self._roots: list[Node] = []
        self._places: dict[Node, int] = {}
        """The index of each node in ``_roots``, for a removal in constant time."""

    def add(self, node: Node) -> None:
        self._unsettled[node] = None

    def remove(self, node: Node) -> None:
        for other in list(node.links):
            self._unlink(node, other)
        self._unsettled.pop(node, None)
        self._unlist(node)
        if node in self._places:
            last = self._roots[self._places[node]] = self._roots[-1]
            self._places[last] = self._places[node]
            del self._roots[-1], self._places[node]

    def finish(self, node: Node) -> None:
        """Take note that a receiver has all pieces."""
        node.is_whole = True
        for other in [other for other in node.links if other.is_whole]:
            self._unlink(node, other)

    def give_up(self, node: Node, neighbour: str, *, is_wrong: bool = False) -> bool:
        """End a link that has failed or has brought a wrong piece, and return whether it existed."""
        other = next((other for other in node.links if other.id == neighbour), None)
        if other is not None:
            self._avoid(node, other, is_wrong=is_wrong)
            self._avoid(other, node, is_wrong=is_wrong)
            self._unlink(node, other)
        return other is not None

    def _avoid(self, node: Node, other: Node, *, is_wrong: bool) -> None:
        node.avoided.add(other.id)
        if is_wrong or node.is_unreachable:
            return
        node.retryable.add(other.id)
        first_links = min(MIN_LINKS, len(self._roots) - 1)
        has_failed_all = node in self._places and len(node.avoided) >= first_links
        node.is_unreachable = node.parent is other or has_failed_all

    def settle(self) -> None:
        """Find neighbours for the receivers that are new or have lost one."""
        nodes = sorted(self._unsettled, key=lambda one: (not one.is_whole, -one.rate))
        self._unsettled = {}
        for node in nodes:
            if not (node in self._places or node.parent or self._find_parent(node)):
                self._places[node] = len(self._roots)
                self._roots.append(node)
            self._list_if_free(node)
        for node in nodes:
            if node in self._places and not node.is_whole and len(node.avoided) < MAX_FAILURES:
                self._find_remotes(node)

    def _find_parent(self, node: Node) -> bool:
        if node.is_whole or len(node.avoided) >= MAX_LOCAL_FAILURES:
            return False
        for other in self._sites.get(node.site, ()):
            is_fast_enough = other.rate >= node.rate
            if is_fast_enough and node.may_link(other) and _root_of(other) is not node:
                self._link(node, other, "parent", "child")
                self._list_if_free(other)
                return True
        return False

    def _list_if_free(self, node: Node) -> None:
        # A root also uploads to other sites, and a limited rate suffices for only one child.
        max_children = 1 if node in self._places or node.rate < math.inf else 2
        if node.site and list(node.links.values()).count("child") < max_children:
            self._sites.setdefault(node.site, {})[node] = None
        else:
            self._unlist(node)

    def _unlist(self, node: Node) -> None:
        if node in self._sites.get(node.site, ()):
            del self._sites[node.site][node]
            if not self._sites[node.site]:
                del self._sites[node.site]

    def _find_remotes(self, node: Node) -> None:
        drawn = [self._roots[int(self._random() * len(self._roots))] for _ in range(CANDIDATES)]
        for other in drawn[:RANDOM_LINKS] + sorted(drawn, key=lambda one: len(one.links)):
            is_remote = not node.site or other.site != node.site
            if node.has_room(MIN_LINKS) and other.has_room(MAX_LINKS) and is_remote and node.may_link(other):
                self._link(node, other, "remote", "remote")

    def _link(self, node: Node, other: Node, role: Role, own_role: Role) -> None:
        node.links[other] = role
        other.links[node] = own_role
        node.retryable.discard(other.id)
        other.retryable.discard(node.id)
        self._tell(node, other, role)
        self._tell(other, node, own_role)

    def _unlink(self, first: Node, second: Node) -> None:
        for node, other in (first, second), (second, first):
            del node.links[other]
            self._list_if_free(node)
            self._unsettled[node] = None
            self._tell(node, other, None)


def _root_of(node: Node) -> Node:
    while parent := node.parent:
        node = parent
    return node
