"""The hub services, such as the endpoint, sessions and clock, that all of its gossip swarms share. Nothing here refers
to an individual swarm."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.hub.cluster_state import Cluster
from broker.hub.gossip.directory import GossipDirectory
from broker.hub.gossip.uplink import HubUplink
from broker.hub.sessions import Sessions
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.topics import Topics
from broker.protocol.messages import AckMessage
from broker.protocol.registration import GossipAddress
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.sequence import Sequences
from broker.runtime.clock import Clock

__all__ = ["SwarmContext", "SwarmTotals"]

GAUGE_COUNTERS: Final = ("neighbours", "queued_events", "kept_bytes", "chunk_bytes")
"""The keys of a gossip swarm's ``counters()`` that are gauges, not totals, and so are discarded when the
swarm closes."""


class SwarmTotals:
    """One hub's gossip counters, including the final counts of swarms that it has left."""

    def __init__(self) -> None:
        self.repairs_asked = self.repairs_served = self.repairs_merged = 0
        self.left_out = self.contradicted = 0
        self.left_behind = 0
        """Number of times that publishers stopped waiting for a slow gossip swarm member, because it had delayed them
        for the maximum time allowed."""
        self.demoted = 0
        """Number of gossip swarm members that were moved to stream delivery because they lagged."""
        self.failed_moves = 0
        """Topics that were moved back to stream delivery because gossip did not help."""
        self.switches = {"gossip": 0, "stream": 0}
        self.joins = {"hub": 0, "member": 0}
        """Number of gossip swarm joins, by who joined: this hub or a member. A member that has joined no longer
        receives the topic by stream."""
        self.closed: dict[str, int] = {}
        """The sums of the extension's counters for the swarms that the hub has left."""

    def add(self, counters: Mapping[str, int]) -> None:
        """Add the final counters of a gossip swarm that the hub is leaving, so that the totals never decrease."""
        for name, count in counters.items():
            if name not in GAUGE_COUNTERS:
                self.closed[name] = self.closed.get(name, 0) + count


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmContext:
    """The hub services that every gossip swarm uses."""

    endpoint: ext.Endpoint
    node_id: str
    heartbeat_epoch: str
    """The random id that this hub puts into the ``epoch`` field of the heartbeats that it sends into gossip swarms."""
    address: Callable[[], GossipAddress | None]
    """Returns this hub's gossip address."""
    message_bytes: int
    """The largest gossip message, in bytes."""
    acquaintances: Callable[[int], Iterable[str]]
    """Yields the NodeIds that may link with a connection in any swarm."""
    on_uplink_changed: Callable[[int], None]
    """Tells all swarms that the figure for a connection's uplink has changed."""
    subscriptions: SubscriptionTable
    directory: GossipDirectory
    uplink: HubUplink
    totals: SwarmTotals
    rng: Random
    sessions: Sessions
    topics: Topics
    lagging: LaggingSubscribers
    store: TopicStore
    cluster: Cluster
    clock: Clock
    make_sequences: Callable[..., Sequences[Any]]

    def send_ack(self, peer: int, topic: str, epoch: str, seq: int) -> None:
        """Acknowledge a publisher's events up to ``seq``, so that it neither waits for nor resends them."""
        self.sessions.queue(peer, AckMessage(topic, epoch, seq).frame())

    def send_repair_request(self, peer: int, detail: dict[str, Any]) -> None:
        """Send a ``topic.repair`` request for missing events to a connection, and count it."""
        self.totals.repairs_asked += 1
        self.sessions.send(peer, "topic.repair", detail)
