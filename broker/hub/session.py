"""What the hub knows of one connection. Values only; the router changes them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from broker.protocol.access.policy import Permissions
from broker.protocol.chunks import ChunkAssembler
from broker.protocol.registration import Registration

__all__ = ["Session"]


@dataclass(slots=True)
class Session:
    """One connection of a spoke. A NodeId may have several."""

    peer: int
    node_id: str
    incoming: bool
    grant: Permissions
    """What it may do."""
    dial_token: int = 0
    """The token of the hub's own attempt; 0 if it came by itself."""
    registration: Registration = field(default_factory=Registration)
    registered: bool = False
    hello_received: bool = False
    identity: dict[str, Any] = field(default_factory=dict)
    """What handlers see of this caller; stamped on each of its calls."""
    assigned_sequences: dict[str, tuple[str, int]] = field(default_factory=dict)
    """(epoch, last seq) per topic that the hub gives to an author that sends no meta: the last MAX_NUMBERED topics."""
    batch_events: int = 0
    """Events of the batch that is being read."""
    is_hub: bool = False
    """It is another hub of this realm, and believed what it says of others' events."""
    cluster_chunks: ChunkAssembler | None = None
    """Parts of the other hub's ``hub.realm``, until the last is there."""
    batch_chunks: str = ""
    """Parts of its ``topic.batch``, until the last is there."""
    introduced: frozenset[str] = frozenset()
    """NodeIds that it said it has connections with: they were introduced by another hub, or by an earlier one."""
    closing: bool = False
    """The hub has ended it; what still comes from it is not read."""
    shares_key: bool = False
    """The log has been told that another program has its NodeId."""
    times_queue_full: int = 0
    """Times the fan-out found its queue full."""
    dropped: int = 0
    """Events it was to get and that are named lost."""
    reported_lost: int = 0
    """Events that it reports as lost. They include those of ``dropped``."""
    reported_dropped: int = 0
    """Events that it reports as discarded from its own queue."""

    def update_identity(self) -> None:
        """Its calls carry its scopes from now on. A new value: calls that are under way keep theirs."""
        self.identity = {"id": self.node_id, "scopes": list(self.grant.scopes), "resources": {}}

    @property
    def name(self) -> str:
        return self.registration.name or self.node_id[:10]
