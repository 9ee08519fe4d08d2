"""The hub services that are needed to order and repair a topic's events, whichever path they take."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from broker.hub.cluster_state import Cluster
from broker.hub.sessions import Sessions
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.state import TopicState
from broker.hub.topics.topics import Topics
from broker.protocol.messages import AckMessage
from broker.protocol.topics.sequence import Sequences
from broker.runtime.clock import Clock

__all__ = ["OrderingContext", "RepairTotals"]


class Directory(Protocol):
    """Answers questions about connections and publishers. gossip/directory.py implements and describes them."""

    def can_gossip(self, peer: int) -> bool: ...

    def is_reachable(self, peer: int) -> bool: ...

    def may_publish(self, publisher: str, topic: str) -> bool: ...

    def is_banned(self, node_id: str) -> bool: ...


class RepairTotals:
    """One hub's counts of requests for missing events."""

    def __init__(self) -> None:
        self.repairs_asked = 0
        self.repairs_served = 0
        self.repairs_merged = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderingContext:
    """The hub services that swarms and replication share, with helpers for the control messages that both send."""

    send_head_to_hubs: Callable[[str, str, str, int], None]
    """Sends the newest sequence number of a topic, publisher and epoch to the other hubs, which may have missed it."""
    is_catching_up: Callable[[TopicState], bool]
    """Returns whether another hub replays a topic to this one, or may be about to."""
    sessions: Sessions
    topics: Topics
    lagging: LaggingSubscribers
    store: TopicStore
    cluster: Cluster
    directory: Directory
    totals: RepairTotals
    clock: Clock
    make_sequences: Callable[..., Sequences[Any]]

    def send_ack(self, peer: int, topic: str, epoch: str, seq: int) -> None:
        """Acknowledge a publisher's events up to ``seq``, so that it neither waits for nor resends them."""
        self.sessions.queue(peer, AckMessage(topic, epoch, seq).frame())

    def send_repair_request(self, peer: int, detail: dict[str, Any]) -> None:
        """Send a ``topic.repair`` request for missing events to a connection, and count it."""
        self.totals.repairs_asked += 1
        self.sessions.send(peer, "topic.repair", detail)
