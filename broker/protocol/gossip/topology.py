"""Decides who is whose neighbour in a gossip swarm: a tree below the hub, and a chain of spare links across it.

A *site* is the members behind one public address. A member's parent is the first of these that has room:

1. a member of its site, so that the site's line carries one copy;
2. a member with a public address, if its own router changes ports and so may admit no other;
3. the hub, which feeds as many members and large sites as its uplink allows;
4. the member that is nearest to the hub, preferably one with a fast uplink, a good rank, a line of its own and no
   public address.

A member's *strain* is how many times its site's uplink would have to double to carry one more child at
`CHILD_BANDWIDTH`. An unknown uplink has none.

Members that share an address but not a network are sites of their own, and *strangers* to the others at that address.
A stranger is the last choice as a parent.

When a member is removed, the best leaf takes its place. The chain links each member with the one placed before it,
which is on the same level of another branch, and it passes through each site once. It keeps the swarm connected without
the hub. Only a change of the hub's width visits all members.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from broker.protocol.messages import Place

__all__ = [
    "CHILDREN",
    "CHILD_BANDWIDTH",
    "FAST_UPLINK",
    "HUB_CHILDREN",
    "LARGE_SITE",
    "MANY_CHILDREN",
    "MAX_CHILDREN",
    "Node",
    "Sample",
    "Topology",
    "Width",
]

HUB_CHILDREN: Final = 3
"""The fewest members that the hub feeds, unless one of them has a fast uplink. Each costs the hub's uplink a copy."""
CHILDREN: Final = 3
"""The most children of a member, and the most that all members of a site have at other sites, without a fast uplink."""
MANY_CHILDREN: Final = 6
"""The children from which a member with a fast uplink gets more only if the other possible parents are slow."""
MAX_CHILDREN: Final = 10
"""The most children of a member with a fast uplink. With its other links, that is all that the extension allows."""
CHILD_BANDWIDTH: Final = 1_000_000
"""The bytes a second that the hub's or a member's uplink should have for each child."""
FAST_UPLINK: Final = CHILDREN * CHILD_BANDWIDTH
"""The uplink from which a member can forward in the hub's place."""
SLOW_STRAIN: Final = 2.0
"""The strain above which a parent would be slow."""
LARGE_SITE: Final = 4
"""The number of members from which a site is large, unless the hub's `Width` is ample for smaller ones too."""
PENALTY_LEVELS: Final = 3
"""The levels that a possible parent counts as deeper for each rank, for each unit of strain, and for sharing its
line. A strict preference would arrange a minority of good members in one long path."""
HEIR_CANDIDATES: Final = 24
"""The number of members among which a leaf is sought to take a place. Over half of all members are leaves."""
MAX_SKIPPED_STRANGERS: Final = 64
"""The most strangers that the search for a parent passes over, so that it never visits all members."""

Sample = Callable[[Sequence[Any], int], list[Any]]
"""A function like ``random.sample``."""
_Key = tuple[float, int, int, str]


class Width(NamedTuple):
    """The most lone members and the most large sites that the hub feeds itself, and the size of a large site."""

    children: int
    sites: int
    site_size: int = LARGE_SITE


@dataclass(slots=True, eq=False)
class Node:
    """A member as the topology sees it. Members with a lower ``rank`` become parents first."""

    id: str
    site: str
    rank: int = 0
    round_trip: float = 0.0
    is_public: bool = False
    changes_ports: bool = False
    address: str | None = None
    """The public address, if it is known."""
    uplink: float | None = None
    """The bytes a second that its line could send when it was placed, if that was known."""
    number: int = 0
    """The position in the chain, which the members of a site share."""
    parent: Node | None = field(default=None, repr=False)
    children: list[Node] = field(default_factory=list, repr=False)

    def ancestors(self) -> Iterator[Node]:
        """Yield the member's parent, that one's parent, and so on up to the hub."""
        node = self
        while node.parent is not None:
            node = node.parent
            yield node

    def is_stranger_to(self, other: Node) -> bool:
        """Return whether two members share a public address, but cannot be expected to reach each other."""
        return bool(self.address) and self.address == other.address and self.site != other.site


@dataclass(slots=True)
class _Site:
    number: int
    size: int = 0
    uploads: int = 0
    """The number of children at other sites."""
    uplink: float | None = None
    parents: list[_Key] = field(default_factory=list)


class Topology:
    """The assigned links of one gossip swarm. ``changed`` collects the NodeIds whose places may have changed.

    Args:
        is_linked: Returns whether a member has shown that it can link with other spokes.
    """

    def __init__(self, hub: str, width: Width, sample: Sample, is_linked: Callable[[str], bool]) -> None:
        self.hub = Node(hub, "")
        self._sample = sample
        self._is_linked = is_linked
        self._max_children, self._max_sites, self._large_site = width
        self._fed = max(width.children, HUB_CHILDREN)
        """The number of lone members for which the hub's children were last chosen."""
        self._may_have_slow_parents = False
        self.nodes: dict[str, Node] = {}
        self.changed: dict[str, None] = {}
        self._sites = {"": _Site(0)}
        self._alone = 0
        """The number of sites with one member."""
        self._chain: list[tuple[int, str]] = []
        self._parents: list[_Key] = []
        """A heap of the members that had room for a child. Its entries are checked when they are taken."""
        self._public_parents: list[_Key] = []

    def place(self, node_id: str) -> Place:
        """Return a member's neighbours."""
        node = self.nodes[node_id]
        parent = (node.parent or self.hub).id
        children = tuple(child.id for child in node.children)
        spares = tuple(other for other in self._beside(node) if other not in (node_id, parent, *children))
        return Place(node.number, parent, children, spares)

    def shares_site(self, node_id: str) -> bool:
        """Return whether a member has a place, and others are behind its public address."""
        return node_id in self.nodes and self._sites[self.nodes[node_id].site].size > 1

    def site_members(self, node_id: str) -> Iterator[str]:
        """Return the NodeIds at a member's site, including its own."""
        node = self.nodes[node_id]
        start = bisect_left(self._chain, (node.number, ""))
        return (self._chain[index][1] for index in range(start, start + self._sites[node.site].size))

    def is_gateway(self, node_id: str) -> bool:
        """Return whether events enter a site of several members through this one."""
        return self.shares_site(node_id) and self._gateway(self.nodes[node_id]) is self.nodes[node_id]

    def can_feed_site(self, node_id: str) -> bool:
        """Return whether events enter a site through a member, and the hub could take the place of its parent.

        The hub's width is no limit here, because the site's streams would cost it more.
        """
        return self.is_gateway(node_id) and self.nodes[node_id].parent not in (None, self.hub)

    def feed_site(self, node_id: str) -> None:
        """Make the hub the parent of a member for which `can_feed_site` holds."""
        self._move(self.nodes[node_id], self.hub)

    def sample(self, count: int) -> list[str]:
        """Draw up to ``count`` members at random."""
        return [node_id for _, node_id in self._sample(self._chain, min(count, len(self._chain)))]

    def add(self, node: Node, *, avoid: str | None = None) -> None:
        """Give a member a place as a leaf, if possible not below the NodeId ``avoid``."""
        self._enter(node, self._chain[-1][0] + 1 if self._chain else 1)
        self._attach(node, avoid)
        gateway = self._gateway(node)
        if not self._is_served(gateway) and self._is_large(node) and self._hub_has_room(node) and avoid is None:
            self._move(gateway, self.hub)

    def set_width(self, width: Width) -> None:
        """Let the hub feed more or fewer members, if its uplink has proved very different, or those of its children."""
        before = Width(self._max_children, self._max_sites, self._large_site)
        if not all(old / 2 < new < 2 * old for old, new in zip(before, width, strict=True)):
            self._max_children, self._max_sites, self._large_site = width
        elif self._fed == self._most_lone_children():
            return
        self._fed = self._most_lone_children()
        alone = [child for child in self.hub.children if not self._is_large(child)]
        alone.sort(key=lambda child: not self._is_fast_alone(child))
        large = [child for child in self.hub.children if self._is_large(child) and not child.changes_ports]
        surplus = alone[self._fed :] + large[self._max_sites :]
        for node in surplus:  # all first, so that none becomes the parent of another before it has its own
            self._move(node, None)
        for node in surplus:
            self._attach(node)
        below = deque(self.hub.children)
        while below:
            below += (node := below.popleft()).children
            # A hub with room for few copies keeps them for the sites that no member can serve.
            is_served = self._is_served(node) if self._fed < HUB_CHILDREN else node.parent is self.hub
            if not is_served and self._gateway(node) is node and self._hub_has_room(node):
                self._move(node, self.hub)

    def widen(self, lacks_events: Callable[[str], bool], most: int) -> None:
        """Double the hub's children until the next `set_width`, with the highest members that lack events.

        Without a fast child, the hub would end up feeding everybody in every burst. Such a swarm must fail instead.
        """
        if len(self.hub.children) >= HUB_CHILDREN and not any(map(self._is_fast_alone, self.hub.children)):
            return
        wanted = min(max(2 * len(self.hub.children), HUB_CHILDREN), most)
        below = deque(self.hub.children)
        while below and len(self.hub.children) < wanted:
            node = below.popleft()
            if node.parent is not self.hub and self._gateway(node) is node and lacks_events(node.id):
                self._move(node, self.hub)
                self._fed += 1
            else:
                below += node.children

    def set_uplink(self, node_id: str, uplink: float) -> None:
        """Note what a member's line can send, which may be too little for its children."""
        node = self.nodes[node_id]
        self._sites[node.site].uplink = uplink
        self._offer(node)
        self._relieve(node)
        self._may_have_slow_parents = True

    def relieve_slow_parents(self) -> None:
        """Give the children of all slow parents to faster members, if those may have room by now."""
        if self._may_have_slow_parents:
            self._may_have_slow_parents = False
            for node in [node for node in self.nodes.values() if node.children]:
                self._relieve(node)

    def _relieve(self, node: Node) -> None:
        """Let members that are known to be twice as fast feed the children of one that has too many.

        One of unknown speed may be no better, and each change costs a slow line handshakes.
        """
        is_hard_to_replace = node.is_public and any(child.changes_ports for child in node.children)
        if not self._sites[node.site].uploads or self._strain(node, 0) <= (SLOW_STRAIN if is_hard_to_replace else 1):
            return
        least = 2 * self.uplink(node.id)
        gateway = self._gateway(node)
        heir = self._lone_heir(gateway)
        if heir is not None and self.uplink(heir.id) >= least:
            self._relieve_site(gateway, heir)
            return
        for child in [child for child in node.children if child.site != node.site and not child.changes_ports]:
            parent = self._best(self._parents, child, node.id)
            if parent is None or self.uplink(parent.id) < least or self._strain(parent) > SLOW_STRAIN:
                return
            if node not in parent.ancestors():
                self._move(child, parent)

    def uplink(self, node_id: str) -> float:
        """Return what a member's line can send, or 0 if that is unknown."""
        return self._sites[self.nodes[node_id].site].uplink or 0.0

    def _relieve_site(self, gateway: Node, heir: Node) -> None:
        """Give an heir the place of a site, which keeps its inner links and becomes a leaf."""
        parent = gateway.parent
        members = [gateway]
        orphans = []
        for member in members:
            members += [child for child in member.children if child.site == gateway.site]
            orphans += [child for child in member.children if child.site != gateway.site and child is not heir]
        for node in (*orphans, gateway):
            self._move(node, None)
        self._move(heir, parent)
        self._place_orphans(orphans, heir)
        self._attach(gateway)

    def restore(self, claims: Iterable[tuple[Node, Place]]) -> None:
        """Give members the places that an earlier hub gave them, as far as their claims obey the rules."""
        children: dict[str, list[Node]] = {}
        ordered = sorted(claims, key=lambda claim: claim[1].number)
        for number, (node, place) in enumerate(ordered, 1):
            self._enter(node, number)
            children.setdefault(place.parent, []).append(node)
        for top in (self.hub, *(node for node, _ in ordered)):
            if top is not self.hub and top.parent is None:
                self._attach(top)
            waiting = deque([top])
            while waiting:
                parent = waiting.popleft()
                for node in children.pop(parent.id, ()):
                    has_room = self._hub_has_room(node) if parent is self.hub else self._has_room(parent, node)
                    if node.parent is None and has_room:
                        self._move(node, parent)
                        waiting.append(node)

    def remove(self, node_id: str) -> None:
        """Take a member out, and give its place to a leaf: one of its site, if there are others."""
        node = self.nodes.pop(node_id)
        self._may_have_slow_parents = True
        site = self._sites[node.site]
        self._unchain(node)
        heir = None
        if node.children and (mates := site.size - 1):
            start = bisect_left(self._chain, (node.number, ""))
            drawn = self._sample(range(start, start + mates), min(mates, HEIR_CANDIDATES))
            heir = self._best_heir(node, (self.nodes[self._chain[index][1]] for index in drawn))
            if heir is not None and heir.children:
                self._hand_over(heir, self._lone_heir(heir))
        elif node.children and (heir := self._lone_heir(node)) is not None:
            self._unchain(heir)
            heir.number = self._sites[heir.site].number = node.number
            self._chain_in(heir)
        self._hand_over(node, heir)
        self._resize(site, -1)
        if not site.size:
            del self._sites[node.site]
        for last in [one for one in self.hub.children if one.site == node.site and site.size == 1 and not one.children]:
            self._move(last, None)  # the hub may have fed it for the sake of its site
            self._attach(last)

    def _hand_over(self, node: Node, heir: Node | None) -> None:
        """Detach a member. Its children go to its heir, or else further down, with all that is below them."""
        parent = node.parent
        orphans = [child for child in node.children if child is not heir]
        for member in (*orphans, node):
            self._move(member, None)
        if heir is not None:
            self._move(heir, parent)
        self._place_orphans(sorted(orphans, key=lambda orphan: orphan.site != node.site), heir)

    def _place_orphans(self, orphans: Iterable[Node], heir: Node | None) -> None:
        for orphan in orphans:
            if heir is not None and self._may_adopt(heir, orphan):
                self._move(orphan, heir)
            else:
                self._attach(orphan)

    def _may_adopt(self, heir: Node, orphan: Node) -> bool:
        is_reachable = (heir.is_public or not orphan.changes_ports) and not heir.is_stranger_to(orphan)
        return is_reachable and self._has_room(heir, orphan)

    def _lone_heir(self, node: Node) -> Node | None:
        alone = (self.nodes[other] for other in self.sample(HEIR_CANDIDATES) if not self.shares_site(other))
        leaves = (other for other in alone if not other.children)
        return self._best_heir(node, (leaf for leaf in leaves if not leaf.is_stranger_to(node.parent or self.hub)))

    def _best_heir(self, node: Node, candidates: Iterable[Node]) -> Node | None:
        """Return the candidate that best replaces a member, among those without children at their own site."""

        def order(one: Node) -> tuple[float, ...]:
            """Prefer members known to link, then those with few children. The last in the chain wins a tie."""
            rank = one.rank + self._strain(one, CHILDREN)
            line = -self.uplink(one.id), one.round_trip
            return not self._is_linked(one.id), len(one.children), rank, *line, -one.number

        return min(
            (one for one in candidates if all(child.site != one.site for child in one.children)),
            key=order,
            default=None,
        )

    # -- the chain

    def _enter(self, node: Node, number: int) -> None:
        site = self._sites.setdefault(node.site, _Site(number))
        site.uplink = node.uplink or site.uplink
        self._resize(site, 1)
        self.nodes[node.id] = node
        node.number = site.number
        self._chain_in(node)

    def _resize(self, site: _Site, change: int) -> None:
        self._alone += (site.size + change == 1) - (site.size == 1)
        site.size += change

    def _beside(self, node: Node) -> list[str]:
        """Return a member's NodeId between those of its neighbours in the chain."""
        index = bisect_left(self._chain, (node.number, node.id))
        return [node_id for _, node_id in self._chain[max(index - 1, 0) : index + 2]]

    def _chain_in(self, node: Node) -> None:
        insort(self._chain, (node.number, node.id))
        self.changed |= dict.fromkeys(self._beside(node))

    def _unchain(self, node: Node) -> None:
        self.changed |= dict.fromkeys(self._beside(node))
        del self._chain[bisect_left(self._chain, (node.number, node.id))]

    # -- the tree

    def _is_large(self, node: Node) -> bool:
        """Return whether a member's site is one for the hub to feed: a large one, unless lone members can do that."""
        is_large = self._sites[node.site].size >= self._large_site
        return is_large and (node.changes_ports or 2 * self._alone <= len(self.nodes))

    def _is_served(self, gateway: Node) -> bool:
        """Return whether the hub feeds a site, or a member with a public address feeds one that needs it."""
        source = gateway.parent or self.hub
        return source is self.hub or (gateway.changes_ports and source.is_public)

    def _hub_has_room(self, node: Node) -> bool:
        is_large = self._is_large(node)
        alike = sum(self._is_large(child) == is_large for child in self.hub.children)
        most_lone = self._most_lone_children()
        is_full = len(self.hub.children) >= self._max_sites + most_lone  # sites change size in their places
        return not is_full and alike < (self._max_sites if is_large else most_lone)

    def _most_lone_children(self) -> int:
        """Return how many lone members the hub feeds. It relies on fewer than `HUB_CHILDREN` only if one is fast."""
        if self._max_children >= HUB_CHILDREN or any(map(self._is_fast_alone, self.hub.children)):
            return self._max_children
        return HUB_CHILDREN

    def _is_fast_alone(self, node: Node) -> bool:
        site = self._sites[node.site]
        return site.size == 1 and (site.uplink or 0) >= FAST_UPLINK

    def _has_room(self, parent: Node, child: Node) -> bool:
        site = self._sites[parent.site]
        most = MAX_CHILDREN if self._is_fast_alone(parent) else CHILDREN  # a shared line has other work
        has_uplink = parent.site == child.site or site.uploads < most
        return has_uplink and len(parent.children) < most

    def _strain(self, node: Node, more_children: int = 1) -> float:
        site = self._sites[node.site]
        needed = CHILD_BANDWIDTH * (site.uploads + more_children)
        return max(math.log2(needed / site.uplink), 0.0) if site.uplink else 0.0

    @staticmethod
    def _gateway(node: Node) -> Node:
        """Return the member through which events enter a member's site."""
        while node.parent is not None and node.parent.site == node.site:
            node = node.parent
        return node

    def _attach(self, node: Node, avoid: str | None = None) -> None:
        parent = self._best(self._sites[node.site].parents, node, avoid, node.site)
        mates = (self.nodes[other] for other in self._beside(node) if other != avoid and not node.children)
        full = next((mate for mate in mates if mate.site == node.site and mate.children and self._key(mate)), None)
        if parent is None and full is not None:  # the newcomer takes over one of its children
            self._move(full.children[-1], node)
            parent = full
        if parent is None and node.changes_ports:
            parent = self._best(self._public_parents, node, avoid)
            if parent is not None and self._strain(parent) > SLOW_STRAIN:  # most such routers admit others too
                parent = None
        if parent is None and not (self._hub_has_room(node) and avoid != self.hub.id):
            parent = self._best(self._parents, node, avoid)
        self._move(node, parent or self.hub)

    def _move(self, node: Node, parent: Node | None) -> None:
        before = node.parent
        node.parent = parent
        if before is not None:
            before.children.remove(node)
            self._sites[before.site].uploads -= before.site != node.site
        if parent is not None:
            parent.children.append(node)
            self._sites[parent.site].uploads += parent.site != node.site
        for member in filter(None, (before, parent, node)):
            self.changed[member.id] = None
            if member is not parent and member.id in self.nodes:
                self._offer(member)

    def _key(self, node: Node) -> _Key | None:
        """Return a member's order among the possible parents, or None while it has no path to the hub."""
        site = self._sites[node.site]
        usual = min(max((site.uplink or 0) // CHILD_BANDWIDTH, CHILDREN), MANY_CHILDREN)
        strain = max(self._strain(node), SLOW_STRAIN if site.uploads >= usual and site.uplink else 0)
        depth = PENALTY_LEVELS * (node.rank + node.is_public + (site.size > 1) + strain)
        above = node
        while above.parent is not None:
            depth = depth + 1
            above = above.parent
        return (depth, len(node.children), node.number, node.id) if above is self.hub else None

    def _offer(self, node: Node) -> None:
        """List a member as a possible parent, with the lowest key, which `_best` corrects."""
        site = self._sites[node.site]
        heaps = [(self._parents, len(self.nodes)), (site.parents, site.size)]
        for heap, size in heaps + [(self._public_parents, len(self.nodes))] * node.is_public:
            heapq.heappush(heap, (0, 0, 0, node.id))
            if len(heap) > 2 * size:
                heap[:] = sorted({key[-1]: key for key in sorted(heap, reverse=True) if key[-1] in self.nodes}.values())

    def _best(self, heap: list[_Key], child: Node, avoid: str | None, site: str | None = None) -> Node | None:
        """Return the first member in a heap of possible parents that can take ``child``."""
        found = None
        skipped: list[_Key] = []
        strangers: list[_Key] = []
        while heap and found is None and len(strangers) < MAX_SKIPPED_STRANGERS:
            node = self.nodes.get(heap[0][-1])
            if node is None or not self._has_room(node, child) or site not in (None, node.site):
                heapq.heappop(heap)
            elif node.id == avoid or (key := self._key(node)) is None:
                skipped.append(heapq.heappop(heap))
            elif key != heap[0]:
                heapq.heapreplace(heap, key)
            elif node.is_stranger_to(child):
                strangers.append(heapq.heappop(heap))
            else:
                found = node
        for key in (*skipped, *strangers):
            heapq.heappush(heap, key)
        if found is None and strangers:
            return self.nodes[strangers[0][-1]]
        return found
