"""A ban list that hubs can change independently and still agree on (a CRDT). It holds a version for each NodeId.

Rules:
1. Banning or unbanning raises the NodeId's version by one. Odd means banned, even means not banned, and 0 is omitted.
2. In a merge the higher version wins. It comes from a hub that knew the lower one, and equal versions mean the same.
   So the result does not depend on the order, the route or the repetition of messages between hubs.
3. A lifted ban keeps its version, so that no other hub brings it back. The oldest lifted bans are forgotten first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

__all__ = ["MAX_VERSION", "Bans", "banned", "merge", "parse_versions", "set_banned", "trimmed"]

MAX_VERSION: Final = 2**53
"""Exclusive upper limit of the counter (version) of a NodeId's bans and unbans: every JSON parser reads smaller
integers exactly."""

Bans = Mapping[str, int]
"""A replicated ban list: for each NodeId, a counter (version) of its bans and unbans, where odd means banned. It is
ordered by when this hub learned of each version."""


def banned(bans: Bans) -> frozenset[str]:
    """Return the NodeIds that are currently banned."""
    return frozenset(node_id for node_id, version in bans.items() if version % 2)


def set_banned(bans: Bans, node_id: str, ban: bool) -> dict[str, int]:
    """Return a copy of ``bans`` in which a NodeId is banned or unbanned. Its version (a counter of its bans and unbans)
    rises only if that is a change."""
    version = bans.get(node_id, 0)
    if bool(version % 2) == ban:
        return dict(bans)
    rest = {one: known for one, known in bans.items() if one != node_id}
    return {**rest, node_id: version + 1}


def merge(mine: Bans, others: Bans, max_entries: int) -> dict[str, int]:
    """Merge two ban lists by taking the higher version (a counter of bans and unbans) of each NodeId.

    Raises ValueError if more than ``max_entries`` NodeIds are then banned. Lifted bans are trimmed to the same number.
    """
    found = dict(mine)
    for node_id, version in others.items():
        if version > found.get(node_id, 0):
            found.pop(node_id, None)
            found[node_id] = version
    if len(banned(found)) > max_entries:
        raise ValueError(f"more than {max_entries} NodeIds are banned")
    return trimmed(found, max_entries)


def trimmed(bans: Bans, max_entries: int) -> dict[str, int]:
    """Return a copy of ``bans`` with all current bans and only the newest ``max_entries`` lifted ones."""
    lifted = [node_id for node_id, version in bans.items() if not version % 2]
    old = set(lifted[: max(len(lifted) - max_entries, 0)])
    return {node_id: version for node_id, version in bans.items() if node_id not in old}


def parse_versions(known: Any) -> dict[str, int]:
    """Validate a ban list, which maps each NodeId to a counter of its bans and unbans, read from another hub or a file.
    Raises ValueError if it is malformed."""
    if not isinstance(known, dict) or not all(type(one) is int and 0 < one < MAX_VERSION for one in known.values()):
        raise ValueError("the versions of bans and admissions must be whole numbers from 1")
    return dict(known)
