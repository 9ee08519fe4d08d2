"""Sends the ``topic.swarm`` messages that invite a connection into a topic's gossip swarm or dismiss it.

An invitation waits until the latest additions to the peer list have been sent (peers.py). Otherwise the bootstrap peers
that it names would refuse the invited spoke.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from broker.hub.cluster_state import Cluster
from broker.hub.gossip.directory import GossipDirectory
from broker.hub.sessions import Sessions
from broker.protocol.chunks import split_message
from broker.protocol.gossip.overlay import InviteToSwarm, Overlay
from broker.protocol.registration import GossipAddress

__all__ = ["Invitations"]


class InvitingSwarm(Protocol):
    """The attributes of a gossip swarm from which an invitation to join it is built, at the moment when
    that is sent."""

    @property
    def overlay(self) -> Overlay: ...
    @property
    def publishers(self) -> dict[str, None] | None: ...


class Invitations:
    """The hub's queue of messages that invite spokes and other hubs to join a topic's gossip swarm.

    Args:
        swarms: The current swarms, by topic.
        node_id: This hub's NodeId.
        address: Returns this hub's gossip address.
        message_bytes: The largest gossip message, in bytes.
        schedule_flush: Arranges for `send_pending` to be called at the end of the current batch.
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
        schedule_flush: Callable[[], None],
    ) -> None:
        self._swarms, self._sessions, self._directory, self._cluster = swarms, sessions, directory, cluster
        self._node_id, self._address, self._message_bytes = node_id, address, message_bytes
        self._schedule_flush = schedule_flush
        self._pending: dict[tuple[str, int], InviteToSwarm] = {}
        """The invitations to gossip swarms that have not been sent yet, by topic and connection."""
        self._callbacks: list[Callable[[], None]] = []

    def queue(self, topic: str, invite: InviteToSwarm) -> None:
        """Queue an invitation for a connection to join a topic's gossip swarm. It replaces any that is still queued for
        the same topic and connection."""
        self._pending[topic, invite.peer] = invite
        self._schedule_flush()

    def when_sent(self, callback: Callable[[], None]) -> None:
        """Call a function once all queued invitations to gossip swarms have been sent."""
        self._callbacks.append(callback)
        self._schedule_flush()

    def dismiss(self, topic: str, generation: int, peer: int) -> None:
        """Tell a connection to leave a topic's gossip swarm, and cancel its queued invitation."""
        self._pending.pop((topic, peer), None)
        self._sessions.send(peer, "topic.swarm", {"topic": topic, "id": None, "generation": generation})

    def cancel_all(self, topic: str) -> None:
        """Cancel the queued invitations to a topic's gossip swarm, which has closed."""
        for key in [key for key in self._pending if key[0] == topic]:
            del self._pending[key]

    def send_pending(self, now: float) -> None:
        """Send the queued invitations to join gossip swarms.

        Changes to the list of allowed gossip peers are sent first. The invitations wait while additions to that list
        are unsent.
        """
        peers = self._directory.peers
        if peers.changed:
            peers.flush(now)
        if self._pending and not peers.has_pending_additions:
            pending, self._pending = self._pending, {}
            for (topic, peer), invite in pending.items():
                swarm = self._swarms.get(topic)
                if swarm is not None and peer in swarm.overlay:
                    peers.send_peer_list(peer)
                    detail, max_bytes = self._detail(topic, swarm, invite), self._sessions.max_frame_bytes
                    for frame in split_message("topic.swarm", detail, max_bytes, cut=("bootstrap",)):
                        self._sessions.queue(peer, frame)
        while self._callbacks and not self._pending:
            self._callbacks.pop()()

    def _detail(self, topic: str, swarm: InvitingSwarm, invite: InviteToSwarm) -> dict[str, Any]:
        generation = swarm.overlay.generation
        is_managed = self._directory.is_managed(invite.peer)
        return {
            "topic": topic,
            "id": self._cluster.swarm_id(topic, generation).hex(),
            "generation": generation,
            "bootstrap": [contact for node_id in invite.bootstrap if (contact := self._contact(node_id)) is not None],
            "hubs": list(self._cluster.hubs),
            "authors": None if swarm.publishers is None else list(swarm.publishers),
            "max": self._message_bytes,
            **({"mode": swarm.overlay.mode, "reserve": invite.reserve} if is_managed else {}),
        }

    def _contact(self, node_id: str) -> dict[str, Any] | None:
        if node_id != self._node_id:
            return self._directory.peers.contact(node_id)
        if (address := self._address()) is None:
            return None
        return {"id": node_id, "addrs": list(address.addrs), "relays": list(address.relays)}
