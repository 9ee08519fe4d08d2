"""The hub services, such as the endpoint, sessions and clock, that all of its gossip swarms share. Nothing here refers
to an individual swarm."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from broker import _gossip_ext as ext
from broker.hub.cluster_state import Cluster
from broker.hub.gossip.directory import GossipDirectory
from broker.hub.gossip.invitations import Invitations
from broker.hub.gossip.metrics import SwarmTotals
from broker.hub.gossip.uplink import HubUplink
from broker.hub.sessions import Sessions
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.topics import Topics
from broker.protocol.messages import AckMessage, HeadMessage
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.sequence import Sequences
from broker.runtime.clock import Clock

__all__ = ["SwarmContext"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmContext:
    """The hub services that every gossip swarm uses, with helpers for the control messages that a swarm sends."""

    endpoint: ext.Endpoint
    node_id: str
    heartbeat_epoch: str
    """The random id that this hub puts into the ``epoch`` field of the heartbeats that it sends into gossip swarms."""
    sessions: Sessions
    topics: Topics
    subscriptions: SubscriptionTable
    lagging: LaggingSubscribers
    store: TopicStore
    cluster: Cluster
    directory: GossipDirectory
    invitations: Invitations
    uplink: HubUplink
    totals: SwarmTotals
    clock: Clock
    rng: Random
    make_sequences: Callable[..., Sequences[Any]]

    def send_ack(self, peer: int, topic: str, epoch: str, seq: int) -> None:
        """Acknowledge a publisher's events up to ``seq``, so that it neither waits for nor resends them."""
        self.sessions.queue(peer, AckMessage(topic, epoch, seq).frame())

    def send_repair_request(self, peer: int, detail: dict[str, Any]) -> None:
        """Send a ``topic.repair`` request for missing events to a connection, and count it."""
        self.totals.repairs_asked += 1
        self.sessions.send(peer, "topic.repair", detail)

    def send_head_to_hubs(self, topic: str, publisher: str, epoch: str, seq: int) -> None:
        """Send a publisher's newest sequence number to the other hubs, which may have missed it in the gossip swarm."""
        for hub in self.sessions.hubs():
            self.sessions.queue(hub.peer, HeadMessage(topic, publisher, epoch, seq).frame())
