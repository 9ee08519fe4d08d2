"""The thresholds of the delivery mode ``auto``, and its estimates of how long a burst takes by stream and by gossip.

Rates are in bytes a second, and times in seconds. docs/decisions/0006-gossip.md has the reasons.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from broker.protocol.gossip.topology import CHILD_BANDWIDTH, CHILDREN, HUB_CHILDREN, Width

__all__ = ["Burst", "feeds_all_sites", "hub_children", "hub_width"]

# -- which topics may use gossip

MIN_SUBSCRIBERS: Final = 8
"""The fewest subscribers that can gossip with which a topic leaves streams."""
MIN_MEMBERS: Final = HUB_CHILDREN + 2
"""The fewest members that must have joined a swarm for it to save the hub anything."""
DISTANT_RTT: Final = 0.01
"""The round trip from which a subscriber is *distant*, that is, across a wide-area network."""
STANDBY_SUBSCRIBERS: Final = 16
"""The distant subscribers from which a burst by stream can leave a standby swarm, ready for the next one."""
MAX_STANDBY: Final = 8
"""The most standby swarms that the hub forms in advance. Each costs a subscriber up to six idle connections."""
STANDBY_TIMEOUT: Final = 600.0
"""The time without a burst after which a standby swarm ends."""
BACKOFF: Final = (300.0, 3_600.0, 86_400.0)
"""The time for which the hub remembers that a topic's swarm was slower than streams once, twice, or more often."""

# -- steady traffic, as a share of the hub's budget

MIN_COST: Final = 0.01
"""The smallest share with which a topic moves to gossip, however much the other topics use."""
RETURN_DIVISOR: Final = 1.25
"""A topic leaves gossip if all streams would then use less than the budget divided by this, so that it cannot flap."""
RETURN_DELAY: Final = 10.0
"""The time for which a topic's traffic must stay that light."""

# -- the uplink

MIN_UPLINK: Final = 125_000.0
"""The lowest estimate of the uplink. A lower measurement indicates a brief outage."""
ASSUMED_UPLINK: Final = 12_500_000.0
"""The rate up to which steady traffic passes unexamined, until the uplink is found to be full."""
MEASUREMENT_LIFETIME: Final = 3_600.0
"""The time after which the hub checks again whether an uplink that was full has become faster."""
SITE_BANDWIDTH: Final = 250_000
"""The uplink that the hub needs for each large site that it feeds."""
MAX_HUB_LINKS: Final = 256
"""The most members, and the most sites, that the hub feeds in one swarm."""

# -- bursts

SMALL_BYTES: Final = 2_048
"""The bytes of a topic that never wait for a choice of mode."""
IDLE_TIME: Final = 1.0
"""The pause after which events may be the start of a burst."""
GATHERING_TIME: Final = 0.3
"""The most time for which such events wait for the rest, since a stream cannot give them back."""
GATHERING_PAUSE: Final = 0.02
"""The least pause after an event that ends this wait, unless a part of the next one has arrived."""
LOCAL_LINK_TIME: Final = 0.45
"""The time within which the members of a new swarm that share a line are expected to report their links."""
MAX_STREAM_WAIT: Final = 2.0
"""The longest that events wait for the streams to carry earlier ones."""
SWARM_RATE: Final = 500_000.0
"""The rate at which a swarm is expected to reach its members, and which a shared line is expected to have."""
LARGE_SWARM: Final = 250
"""The subscribers above which gossip beats streams through 1 Gbit/s, so a ready swarm waits for no measurement."""
HOP_TIME: Final = 0.25
"""The time by which each level of a swarm's tree is expected to delay a burst."""
FORMING_TIME: Final = 1.2
"""The time that a new swarm is expected to need, including a second attempt to pass NAT routers."""
SMALL_SWARM: Final = 16
"""The members below which `FORMING_TIME` shrinks in proportion, since one that is slow to join is less likely."""
JOIN_BYTES: Final = 4_000
"""The bytes that the hub sends to take one member into one swarm."""
FORMING_PATIENCE: Final = (1.0, 10.0)
"""The least and the most time for which a burst waits for a new swarm that makes no progress."""
FORMING_PAUSE: Final = 0.35
"""That time once four fifths of the members have joined. It is twice as long from half of them on."""
PATIENCE_SHARE: Final = 0.15
"""The share of what streams would need that the hub waits: for events, for a swarm, or before it gives one up."""
MAX_SWARM_FIRST: Final = 5.0
"""The longest that a topic's streams and repairs wait while a burst enters its swarm."""

# -- members that lag, measured from when half of the swarm had the same events

LATE_DELAY: Final = 0.75
"""The lag, beyond the delay of its reports, from which a member is late."""
MAX_LAG: Final = 3.0
"""The lag from which a late member loses its parent or its place, even if the uplink has no room for its stream."""
TRAIL_FACTOR: Final = 3
"""How many times the others' time a member may lag instead, while it holds nobody up."""
SWITCH_TIME: Final = 1.5
"""The time that a member must gain by moving to its stream."""
MAX_SILENCE: Final = 5.0
"""The time after which events that most members lack have stopped spreading."""
MAX_PAUSE: Final = 15.0
"""The same time for events that no member has, since all may have paused."""
MAX_STALL: Final = 60.0
"""The most time that is added to these two because the streams would need it."""
MIN_RATE: Final = 25_000.0
"""The slowest line that these times allow for."""
MARGIN: Final = 1.5
"""How many times as fast as a running swarm the streams must be for its topic to return to them."""


def hub_children(uplink: float) -> int:
    """Return the number of members that a hub with this uplink feeds itself, if one of them is known to be fast."""
    return max(int(min(uplink / CHILD_BANDWIDTH, MAX_HUB_LINKS)), 1)


def feeds_all_sites(uplink: float, subscribers: int) -> bool:
    """Return whether a hub with this uplink feeds every site, because its streams would beat a slow member's uplink."""
    return uplink > subscribers * MIN_RATE


def hub_width(proven: float, hoped_for: float, subscribers: int) -> Width:
    """Return whom a hub feeds itself, given what its uplink has carried and what it may well carry."""
    if feeds_all_sites(proven, subscribers):
        return Width(hub_children(proven), MAX_HUB_LINKS, site_size=2)
    sites = max(int(min(hoped_for / SITE_BANDWIDTH, MAX_HUB_LINKS)), HUB_CHILDREN)
    return Width(hub_children(proven), sites)


class Burst(NamedTuple):
    """The events that reach the hub together, on any number of topics. Sizes are after compression.

    Attributes:
        size: The bytes of one copy.
        stream_size: The bytes of all copies by stream.
        sharing: The number of spokes that share a typical subscriber's line.
        joins: The subscribers of each topic that has no swarm yet, added up.
        slowest_share: The rate at which streams would reach the spokes of the slowest shop, however few they are.
    """

    size: float
    stream_size: float
    subscribers: int
    sharing: int = 1
    joins: int = 0
    swarm_rate: float = SWARM_RATE
    slowest_share: float = math.inf

    def stream_time(self, uplink: float) -> float:
        """Estimate the seconds that the burst takes by stream."""
        shared_line = self.sharing * self.size / SWARM_RATE if self.sharing > 1 else 0.0
        return max(self.stream_size / uplink, shared_line, self.size / self.slowest_share)

    def gossip_time(self, uplink: float) -> float:
        """Estimate the seconds that the burst takes by gossip."""
        children = min(max(hub_children(uplink), HUB_CHILDREN), self.subscribers)
        levels = 1 + math.log(self.subscribers / children, CHILDREN)
        forming = FORMING_TIME * min(self.joins / SMALL_SWARM, 1) + self.invitation_time(uplink)
        return forming + levels * HOP_TIME + self.size * max(children / uplink, 1 / self.swarm_rate)

    def invitation_time(self, uplink: float) -> float:
        """Estimate the seconds that the hub's uplink needs to take the members into the burst's new swarms."""
        return self.joins * JOIN_BYTES / uplink

    def is_faster_by_gossip(self, uplink: float) -> bool:
        return self.gossip_time(uplink) < self.stream_time(uplink)

    def may_gain_by_gossip(self, uplink: float) -> bool:
        """Return whether gossip would be faster if the burst went on for long enough."""
        return (
            self.sharing > 1 or self.slowest_share < math.inf or self.stream_size * self.swarm_rate > self.size * uplink
        )

    def gathering_pause(self, uplink: float) -> float:
        """Return the seconds for which the burst waits for its next event: the more its copies cost, the longer."""
        return max(GATHERING_PAUSE, PATIENCE_SHARE * self.stream_size / uplink)

    def forming_patience(self, uplink: float) -> float:
        """Return the seconds for which the burst waits for a new swarm that makes no progress."""
        least, most = FORMING_PATIENCE
        return min(least + PATIENCE_SHARE * self.stream_time(uplink), most)
