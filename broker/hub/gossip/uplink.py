"""Tracks the hub's outgoing bandwidth (its *uplink*) and its failed moves to gossip, which guide the choice between
stream and gossip for topics in delivery mode ``auto``."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

from broker.config import TopicsConfig
from broker.hub.gossip.directory import GossipDirectory
from broker.hub.topics.state import TopicState
from broker.protocol.gossip.failures import FailedMoves
from broker.protocol.gossip.mode import MIN_SUBSCRIBERS
from broker.transport import Transport

__all__ = ["HubUplink"]

DISTANT_RTT: Final = 0.01
"""The round-trip time in seconds from which a subscriber counts as distant, that is, across a wide-area network."""
ASSUMED_UPLINK: Final = 12_500_000.0
"""The hub's assumed bandwidth to distant subscribers, in bytes a second (100 Mbit/s), until it is measured or
configured."""
MIN_UPLINK: Final = 125_000.0
"""The lowest value that is recorded for the hub's outgoing bandwidth, in bytes a second. A lower measurement indicates
a brief outage."""
PACKET_BYTES: Final = 1_400
"""The assumed size of a lost packet, in bytes."""
MEASUREMENT_LIFETIME: Final = 600.0
"""Seconds for which a measurement of the hub's outgoing bandwidth stays valid."""


class HubUplink:
    """Tracks the bandwidth of the hub's uplink: measured, configured or assumed.

    Args:
        configured: The value of ``topics.uplink_bytes``. Its default counts as not configured.
        own_addresses: Returns the hub's socket addresses, to recognise subscribers on the same machine.
    """

    def __init__(
        self,
        configured: float,
        transport: Transport,
        directory: GossipDirectory,
        own_addresses: Callable[[], Sequence[str]],
    ) -> None:
        self._configured, self._transport, self._directory = configured, transport, directory
        self._own_addresses = own_addresses
        self._measured, self._measured_until = 0.0, -math.inf
        self.failures = FailedMoves()
        """The topics for which gossip has recently been slower than streams."""

    def bandwidth(self, now: float) -> float:
        """Return the best estimate of the uplink's bandwidth, in bytes a second."""
        if self.is_measured(now):
            return min(self._measured, self._configured)
        return self._configured if self.is_known(now) else ASSUMED_UPLINK

    def is_known(self, now: float) -> bool:
        """Return whether the hub's outgoing bandwidth was measured or configured, and is not merely assumed."""
        return self.is_measured(now) or self._configured != TopicsConfig().uplink_bytes

    def is_measured(self, now: float) -> bool:
        """Return whether the hub's outgoing bandwidth was measured within the last `MEASUREMENT_LIFETIME` seconds."""
        return now < self._measured_until

    def record(self, bandwidth: float, now: float) -> None:
        """Record a measurement of the hub's outgoing bandwidth: streams to subscribers saturated it at ``bandwidth``
        bytes a second."""
        self._measured, self._measured_until = max(bandwidth, MIN_UPLINK), now + MEASUREMENT_LIFETIME

    def delivered_bytes(self, peers: Sequence[int]) -> int:
        """Estimate how many bytes these connections have delivered so far: bytes sent, less lost packets."""
        all_stats = filter(None, map(self._transport.stats, peers))
        return sum(stats.bytes_sent - stats.lost_packets * PACKET_BYTES for stats in all_stats)

    def remote_sample(self, state: TopicState) -> tuple[list[int], bool]:
        """Return a sample of a topic's live subscribers that could gossip, and whether most of them are across a
        wide-area network.

        The sample is empty if there are few such subscribers, or if most are on this machine and do not use the uplink.
        """
        capable = sorted(filter(self._directory.is_managed, {*state.fan_out_set.members(), *state.gossip_subscribers}))
        if len(capable) < MIN_SUBSCRIBERS:
            return [], False
        sample = {peer: self._transport.stats(peer) for peer in capable[:: len(capable) // MIN_SUBSCRIBERS]}
        local = ("127.", "[::1]", *(addr.rpartition(":")[0] + ":" for addr in self._own_addresses()))
        rtts = {peer: stats.rtt for peer, stats in sample.items() if stats and not stats.remote_addr.startswith(local)}
        if 2 * len(rtts) < len(sample):
            return [], False
        return list(rtts), 2 * sum(rtt >= DISTANT_RTT for rtt in rtts.values()) >= len(sample)

    def share_lines(self, peers: Sequence[int]) -> bool:
        """Return whether some of these connections are behind one public address."""
        sites = [self._directory.peers.locate(peer)[0] or peer for peer in filter(self._directory.can_gossip, peers)]
        return len(set(sites)) < len(sites)

    def may_try_gossip(self, state: TopicState, now: float, *, measured: bool = False) -> bool:
        """Return whether the hub may automatically move a topic from stream delivery to gossip.

        It may not if gossip has recently failed to help this topic. The exception is when the streams were just
        ``measured`` to be less than half as fast as gossip was then.
        """
        rate = self.failures.rate(state.topic, now)
        return rate is None or (measured and 2 * self.bandwidth(now) < rate * len(state.fan_out_set))

    def has_failed(self, topic: str, now: float) -> bool:
        """Return whether a topic is kept on streams because gossip has not helped it."""
        return self.failures.rate(topic, now) is not None
