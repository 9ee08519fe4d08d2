"""The scenarios of the fleet benchmark: what is published, and on which network."""

from __future__ import annotations

from typing import NamedTuple

__all__ = [
    "BASIC_ROWS",
    "BURST",
    "FLEET_ROWS",
    "NETWORK_ROWS",
    "REALISTIC_ROWS",
    "ROWS",
    "SLOW_UP_MBIT",
    "Scenario",
    "warm_up_bytes",
]

SLOW_UP_MBIT = 0.5


class Scenario(NamedTuple):
    """The events and the network of one row. A rate of 0 is unlimited."""

    events: int
    size: int
    subscribers: int = 100
    rate: float = 0
    """Events per second."""
    topics: int = 1
    warm_up: bool = True
    hubs: int = 1
    hub_mbit: float = 20
    up_mbit: float = 20
    down_mbit: float = 100
    firewalled: float = 0.0
    """The share of subscribers that only the hub can reach."""
    slow: float = 0.0
    """The share of subscribers whose uplink has SLOW_UP_MBIT."""
    site_size: int = 0
    """The number of subscribers that share a NAT router and its line. With 0, each has a public address."""
    kill_interval: float = 0.0
    """Seconds after which another subscriber vanishes, while events are published."""

    def scaled(self, scale: float) -> Scenario:
        if self.events == 1:  # it cannot grow: both brokers limit an event to 1 MiB
            return self._replace(size=round(self.size * min(scale, 1)))
        return self._replace(events=max(2, round(self.events * scale)))


BURST = Scenario(250, 4_000)
SHOPS = Scenario(1, 450_000, 24, warm_up=False, hub_mbit=100, up_mbit=1, down_mbit=5, site_size=6)
SMALL_EVENTS = Scenario(320, 200, 14, rate=16, topics=16, warm_up=False, hub_mbit=0)

BASIC_ROWS = {
    "burst": BURST,
    "cold": BURST._replace(warm_up=False),
    "large": Scenario(1, 900_000),
    "mixed": BURST._replace(firewalled=0.2),
    "walled": BURST._replace(firewalled=1.0),
}
"""The rows that have the same links. They have a second burst, and are compared with NATS."""
NETWORK_ROWS = {
    "homes": Scenario(1, 600_000, 24, warm_up=False, hub_mbit=6, site_size=1),
    "shops": SHOPS,
    "shops-warm": SHOPS._replace(warm_up=True),
    "one-hub": SMALL_EVENTS,
    "two-hubs": SMALL_EVENTS._replace(hubs=2),
    "churn": Scenario(360, 4_000, 24, rate=15, hub_mbit=8, kill_interval=4),
    "slow": Scenario(1, 900_000, 24, hub_mbit=8, slow=1 / 3),
    "asymmetric": Scenario(1_000, 4_000, 20, hub_mbit=0, up_mbit=1, down_mbit=4),
}
"""The rows that each have a network of their own. They are compared with streams."""
REALISTIC_ROWS = {
    "slow-hub": Scenario(25, 20_000, 30, warm_up=False, hub_mbit=5),
    "fast-hub": Scenario(25, 20_000, 30, warm_up=False, hub_mbit=100),
}
"""The rows of ``brokers``. Their subscribers have the lines of the realistic fleet, which each round draws anew."""
FLEET_ROWS = BASIC_ROWS | NETWORK_ROWS
ROWS = FLEET_ROWS | REALISTIC_ROWS


def warm_up_bytes(subscribers: int, topics: int = 1) -> int:
    """Return the size of an event on each topic that leaves a standby swarm. Its copies must add up to a burst."""
    return max(min(8_000_000 // subscribers, 100_000) // topics, 8_000)
