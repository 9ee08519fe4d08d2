"""Sends the ``topic.swarm`` messages that invite a connection into a topic's gossip swarm or dismiss it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from broker.hub.cluster_state import Cluster
from broker.hub.gossip.directory import GossipDirectory
from broker.hub.sessions import Sessions
from broker.protocol.chunks import split_message
from broker.protocol.gossip.overlay import AllowPeers, Invite, Overlay
from broker.protocol.registration import GossipAddress

__all__ = ["Invitations"]


class InvitingSwarm(Protocol):
    """The attributes of a gossip swarm from which an invitation to it is built."""

    @property
    def overlay(self) -> Overlay: ...
    @property
    def publishers(self) -> dict[str, None] | None: ...


class Invitations:
    """Invites spokes and other hubs to gossip swarms, and tells the spokes who may link with them.

    Args:
        swarms: The current swarms, by topic.
        node_id: This hub's NodeId.
        address: Returns this hub's gossip address.
        message_bytes: The largest gossip message, in bytes.
    """

    def __init__(
        self,
        swarms: Mapping[str, InvitingSwarm],
        sessions: Sessions,
        directory: GossipDirectory,
        cluster: Cluster,
        *,
        node_id: str,
        address: Callable[[], GossipAddress | None],
        message_bytes: int,
    ) -> None:
        self._swarms, self._sessions, self._directory, self._cluster = swarms, sessions, directory, cluster
        self._node_id, self._address, self._message_bytes = node_id, address, message_bytes

    def allow(self, effect: AllowPeers) -> None:
        """Tell a spoke of NodeIds that may gossip with it."""
        needed = (one for swarm in self._swarms.values() for one in swarm.overlay.acquaintances(effect.peer))
        self._directory.peers.allow(effect.peer, effect.node_ids, needed)

    def dismiss(self, topic: str, generation: int, peer: int) -> None:
        """Tell a connection to leave a topic's gossip swarm."""
        self._sessions.send(peer, "topic.swarm", {"topic": topic, "id": None, "generation": generation})

    def send(self, topic: str, invite: Invite) -> None:
        """Invite a connection to a topic's gossip swarm."""
        swarm, version = self._swarms[topic], self._directory.peers.version(invite.peer)
        generation = swarm.overlay.generation
        detail = {
            "topic": topic,
            "id": self._cluster.swarm_id(topic, generation).hex(),
            "generation": generation,
            "bootstrap": [contact for node_id in invite.bootstrap if (contact := self._contact(node_id)) is not None],
            "hubs": list(self._cluster.hubs),
            "authors": None if swarm.publishers is None else list(swarm.publishers),
            "max": self._message_bytes,
            **({"mode": swarm.overlay.mode, "reserve": invite.reserve} if version > 1 else {}),
            **({"place": invite.place and vars(invite.place), "patience": invite.patience} if version > 2 else {}),
        }
        for frame in split_message("topic.swarm", detail, self._sessions.max_frame_bytes, cut=("bootstrap",)):
            self._sessions.queue(invite.peer, frame)

    def _contact(self, node_id: str) -> dict[str, Any] | None:
        if node_id != self._node_id:
            return self._directory.peers.contact(node_id)
        if (address := self._address()) is None:
            return None
        return {"id": node_id, "addrs": list(address.addrs), "relays": list(address.relays)}
