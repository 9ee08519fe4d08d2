"""Decides, for presence tracking, whether a spoke with a new NodeId is a restart of a known program or a second device.
Both arrive with a NodeId that the hub has not seen.

Spokes have the same identity if they have the same name and will topic; spokes without a name, if they have the same
will. A new NodeId replaces the previous one of its identity, unless two of them were alive at the same time: then they
are a fleet, and none replaces another. presence.py watches for signs of life and acts on a replacement.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from hashlib import blake2b

import orjson

from broker.protocol.codec import decode
from broker.protocol.presence.records import PresenceRecord

__all__ = ["RestartDetector", "identity_of"]


def identity_of(record: PresenceRecord) -> str | None:
    """Return a digest of a spoke's name and last will, by which its program is recognised after a restart under a new
    NodeId; None if it has neither.

    A name that is just the start of the NodeId is the placeholder for an unnamed spoke, and is ignored.
    """
    name = None if record.name == record.node_id[:10] else record.name
    will = record.will
    if name is None and will is None:
        return None
    about = decode(will.encode()).type if name is not None and will is not None else will
    return blake2b(orjson.dumps([name, about]), digest_size=16).hexdigest()


@dataclass(slots=True)
class _Runs:
    """The NodeIds, oldest first, that may be successive restarts of one program and are online or expected to
    reconnect."""

    node_ids: dict[str, None] = field(default_factory=dict)
    succeeded: set[str] = field(default_factory=set)
    """The NodeIds that have sent nothing since a newer NodeId of the same program connected."""
    is_fleet: bool = False

    def mark_as_fleet(self) -> None:
        self.is_fleet = True
        self.succeeded.clear()


class RestartDetector:
    """Decides whether a spoke with a new NodeId is a restart of an earlier one or another device, by grouping the
    spokes that have the same name and last will."""

    def __init__(self) -> None:
        self._runs: dict[str, _Runs] = {}
        self.identities: dict[str, str] = {}
        """The digest by which the program of each online spoke is recognised after a restart, if it has one."""

    def add(self, identity: str, node_id: str, *, first_seen: bool) -> str | None:
        """Start tracking an online spoke. If it may be a restart of the same program, return the earlier NodeId, which
        it replaces if that turns out to be dead."""
        runs = self._runs.setdefault(identity, _Runs())
        self.identities[node_id] = identity
        previous = next(reversed(runs.node_ids), None)
        runs.node_ids[node_id] = None
        if previous is None or runs.is_fleet:
            return None
        if not first_seen:  # a known NodeId has a persistent key, so it is not a new run of another one
            runs.mark_as_fleet()
            return None
        runs.succeeded.add(previous)
        return previous

    def newest(self, identity: str) -> str | None:
        """Return the online NodeId that was the last to arrive with an ``identity`` (name and last will), if any."""
        runs = self._runs.get(identity)
        return None if runs is None else next(reversed(runs.node_ids))

    def on_alive(self, node_id: str) -> None:
        """Record that a spoke is still alive, and so has not been restarted.

        If a newer NodeId has the same name and last will, the two now count as separate devices.
        """
        if self.has_successor(node_id):
            self._runs[self.identities[node_id]].mark_as_fleet()

    def has_successor(self, node_id: str) -> bool:
        """Return whether a spoke is presumed to have restarted under a newer NodeId, because it has sent nothing since
        that one connected."""
        return node_id in self.identities and node_id in self._runs[self.identities[node_id]].succeeded

    def is_fleet(self, identity: str) -> bool:
        """Return whether several spokes with the same name and last will were alive at the same time, and so are
        separate devices rather than restarts."""
        return self._runs[identity].is_fleet

    def remove(self, node_id: str, *, disconnected: Container[str]) -> None:
        """Stop tracking a spoke for restart detection.

        Spokes with the same name and last will that were alive together count as separate devices, not
        as restarts. That ends when only one of them is left and it is connected.
        """
        identity = self.identities.pop(node_id)
        runs = self._runs[identity]
        del runs.node_ids[node_id]
        runs.succeeded.discard(node_id)
        if not runs.node_ids:
            del self._runs[identity]
        elif len(runs.node_ids) == 1 and next(iter(runs.node_ids)) not in disconnected:
            runs.is_fleet = False
