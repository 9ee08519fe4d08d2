"""A hub's links to the other hubs that share presence: which hubs it reaches, and what each link is still to be sent.

A hub passes on every record that is new to it. So a hub counts as reachable if it is connected to this hub or to one
that is, and one broken link in a cluster of three or more changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

__all__ = ["Peers"]


@dataclass(slots=True)
class _Link:
    hub: str
    unsent: dict[str, None]
    """The NodeIds whose current record is still to be sent. A record that changes again is sent once."""
    its_hubs: frozenset[str] | None = None
    """The hubs to which the other hub is connected; None until all its records have arrived."""
    sent_hubs: frozenset[str] | None = None


class Peers:
    """The links of the hub ``hub``, by connection id. Two hubs may briefly have more than one."""

    def __init__(self, hub: str) -> None:
        self._hub = hub
        self._links: dict[int, _Link] = {}
        self._direct: frozenset[str] = frozenset()
        self.reachable = frozenset({hub})
        """The hubs whose records reach this hub, including itself."""

    def __contains__(self, link: int) -> bool:
        return link in self._links

    def links(self) -> list[int]:
        return list(self._links)

    def open(self, link: int, hub: str, node_ids: Iterable[str]) -> None:
        """Add a link, which is to be sent the records of ``node_ids``."""
        self._links[link] = _Link(hub, dict.fromkeys(node_ids))

    def close(self, link: int) -> None:
        self._links.pop(link, None)
        self._update()

    def is_synced(self, link: int) -> bool:
        """Return whether all records that the other hub had when the link opened have arrived."""
        return self._links[link].its_hubs is not None

    def on_hubs(self, link: int, hubs: Iterable[str]) -> None:
        """Record to which hubs the hub at the other end of a link is connected."""
        self._links[link].its_hubs = frozenset(hubs)
        self._update()

    def mark_unsent(self, node_id: str) -> None:
        for link in self._links.values():
            link.unsent[node_id] = None

    def mark_known(self, node_id: str, link: int | None = None) -> None:
        """Do not send a spoke's record over one link, or over any."""
        for one in self._links.values() if link is None else (self._links[link],):
            one.unsent.pop(node_id, None)

    def take_unsent(self, link: int, limit: int) -> list[str]:
        """Return up to ``limit`` NodeIds whose records are to be sent over a link now."""
        unsent = self._links[link].unsent
        taken = list(islice(unsent, limit))
        for node_id in taken:
            del unsent[node_id]
        return taken

    def take_hubs(self, link: int) -> list[str] | None:
        """Return the list of connected hubs if it is due on a link: it has changed, and no record waits."""
        one = self._links[link]
        if one.unsent or one.sent_hubs == self._direct:
            return None
        one.sent_hubs = self._direct
        return sorted(self._direct)

    def _update(self) -> None:
        synced = [one for one in self._links.values() if one.its_hubs is not None]
        self._direct = frozenset(one.hub for one in synced)
        self.reachable = self._direct.union({self._hub}, *(one.its_hubs or () for one in synced))
