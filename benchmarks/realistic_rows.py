"""The fleets and broadcasts of ``python -m benchmarks.realistic``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.fleet_rows import REALISTIC_ROWS
from benchmarks.thousand.lines import (
    HUB_DELAY_MS,
    Group,
    Line,
    Nat,
    bucket_lines,
    carrier_lines,
    equal_lines,
    grouped_lines,
    isolated_lines,
    mixed_lines,
    posing_lines,
)

__all__ = ["NETWORKS", "ROWS", "Feed", "Row", "Trickle", "branches", "homes", "shops"]

NETWORKS: dict[str, Callable[[int, int], list[Line]]] = {
    "mixed": mixed_lines,
    "carrier-grade NAT": carrier_lines,
    "isolated": isolated_lines,
    "token buckets": bucket_lines,
    "slow lines that pose as fast": posing_lines,
}


class Trickle(NamedTuple):
    """Events of 100 bytes, one on each of the numbered topics every ``interval`` seconds."""

    interval: float
    seconds: float
    topics: Sequence[int] = (0,)

    def __str__(self) -> str:
        topics = f" on {len(self.topics)} topics" if len(self.topics) > 1 else ""
        return f"a trickle every {self.interval:g} s{topics}"


class Feed(NamedTuple):
    """Steady events on the first topic. ``rate`` is in events a second."""

    rate: float
    event_bytes: int

    def __str__(self) -> str:
        return f"a feed of {self.event_bytes // 1_000} kB {self.rate:g} times a second"


class Row(NamedTuple):
    """A fleet and what is published to it: a trickle, bursts and a feed, in this order.

    Without ``lines``, they are drawn from the seed. With 0 ``kilobytes``, there is no burst.
    """

    devices: int = 100
    hub_mbit: float = 20
    kilobytes: int = 1_000
    event_bytes: int = 4_000
    payload: str = "text"
    topics: int = 1
    in_turn: bool = False
    """Whether the topics take turns with each event, instead of following each other."""
    warm_up: bool = False
    bursts: int = 1
    lines: Sequence[Line] = ()
    idle_seconds: float = 0
    """The time for which the traffic is measured before each burst."""
    network: str = "mixed"
    """The key in `NETWORKS`."""
    pause_seconds: float = 20
    """The pause after a warm-up, a burst or the earlier outages. By default, a topic returns to streams in it."""
    earlier_outages: int = 0
    """How often all devices briefly lose their network before the first burst."""
    outage_events_per_second: int = 0
    groups: Sequence[Group] = ()
    """The lines of the first devices. The others have those of ``network``."""
    has_relay: bool = False
    has_calls: bool = False
    """Whether some devices call a back end throughout."""
    trickle: Trickle | None = None
    feed: Feed | None = None
    churn: int = 0
    """So many devices lose their network in the first seconds of a burst, and as many new ones connect."""
    tick_ms: int = 4
    """The clock's step. A longer one is cheaper, but a round trip in a LAN takes two steps."""
    is_steady: bool = False
    """Whether the devices stay online, although their lines are drawn from ``network``."""
    quiet_seconds: float = 0
    """A further pause before each later burst, through which the clock hurries."""
    restarts: bool = False
    """Whether the hub restarts before each later burst."""
    has_second_hub: bool = False
    """Whether every second line's devices use another hub of the cluster, whose line is like the first's."""

    @property
    def has_outages(self) -> bool:
        """Whether devices go offline at random. With a relay they cannot, because the emulator never drops TCP."""
        return not (self.is_steady or self.lines or self.groups or self.has_relay)

    @property
    def hub_line(self) -> Line:
        return Line(0, self.hub_mbit, HUB_DELAY_MS)

    def draw_lines(self, seed: int) -> list[Line]:
        if self.lines:
            return [*self.lines]
        lines = grouped_lines(self.groups, seed)
        if others := self.devices - sum(line.devices for line in lines):
            lines += NETWORKS[self.network](others, seed)
        return lines

    def __str__(self) -> str:
        groups = f" ({'; '.join(map(str, self.groups))})" if self.groups else ""
        parts = [f"{self.devices} devices{groups}", f"{self.hub_mbit:g} Mbit/s"]
        if self.has_second_hub:
            parts.append("two hubs")
        if self.has_relay:
            parts.append("a relay")
        if self.trickle:
            parts.append(str(self.trickle))
        if self.kilobytes:
            parts.append(f"{self.kilobytes:,} kB of {self.payload} in events of {self.event_bytes // 1_000} kB")
            parts.append(f"{self.topics} topics{' in turn' * self.in_turn}" if self.topics > 1 else "1 topic")
        if self.feed:
            parts.append(str(self.feed))
        if self.churn:
            parts.append(f"{self.churn} devices come and go")
        if self.warm_up:
            parts.append("in use")
        if self.is_steady:
            parts.append("no outages")
        if self.quiet_seconds:
            parts.append(f"{self.quiet_seconds:g} quiet seconds between bursts")
        if self.restarts:
            parts.append("a restart between bursts")
        if self.network != "mixed":
            parts.append(self.network)
        if self.earlier_outages:
            outages = f"{self.earlier_outages} outages" if self.earlier_outages > 1 else "1 outage"
            parts.append(f"{self.pause_seconds:g} s after {outages} with {self.outage_events_per_second} events/s")
        return ", ".join(parts)


def shops(number: int, devices: int, down: float, up: float, queue: float) -> Group:
    """Return lines that are each shared by some devices behind a router."""
    return Group(number, Line(down, up, 0, queue, nat=Nat.KEEPS_PORT, devices=devices))


def homes(number: int, down: float, up: float, queue: float, nat: Nat = Nat.KEEPS_PORT) -> Group:
    """Return lines with one device each."""
    return Group(number, Line(down, up, 0, queue, nat=nat))


def branches(number: int, down: float, up: float, queue: float) -> Group:
    """Return lines with one device each, which reach each other and share their company's public address."""
    return Group(number, Line(down, up, 0, queue, nat=Nat.KEEPS_PORT, carrier=1, is_branch=True))


def _like_brokers(name: str) -> Row:
    """Return the fleet and the payload of a row that ``brokers`` runs in real time, with two later bursts."""
    real = REALISTIC_ROWS[name]
    kilobytes = real.events * real.size // 1_000
    return Row(real.subscribers, real.hub_mbit, kilobytes, real.size, bursts=3, is_steady=True)


WITH_CALLS = Row(hub_mbit=1_000, has_calls=True, tick_ms=8)
SLOW_HUB = _like_brokers("slow-hub")
STEADY_HUNDRED = Row(is_steady=True)
QUIET_SECONDS = 660
"""A minute longer than the hub keeps a standby swarm."""

ROWS = {
    "slow-hub": SLOW_HUB,
    "slow-hub-quiet": SLOW_HUB._replace(bursts=2, quiet_seconds=QUIET_SECONDS),
    "slow-hub-restart": SLOW_HUB._replace(bursts=2, restarts=True),
    "slow-hub-buckets": SLOW_HUB._replace(network="token buckets"),
    "slow-hub-posers": SLOW_HUB._replace(network="slow lines that pose as fast"),
    "two-hubs": SLOW_HUB._replace(has_second_hub=True),
    "fast-hub": _like_brokers("fast-hub"),
    "hundred": Row(),
    "hundred-no-outages": STEADY_HUNDRED,
    "hundred-buckets": STEADY_HUNDRED._replace(network="token buckets"),
    "six-hundred": Row(600),
    "six-hundred-in-use": Row(600, warm_up=True),
    "one-topic": Row(40),
    "twelve-topics": Row(40, topics=12),
    "200-mbit": Row(hub_mbit=200, bursts=2),
    "1-gbit": Row(hub_mbit=1_000, bursts=2),
    "catalogue": Row(40, 1_000, payload="json"),
    "slow-lines": Row(32, 6, 2_000, 2_000_000, "file", lines=equal_lines(32, 10, 2)),
    "firmware": Row(24, 20, 3_000, 3_000_000, "file"),
    "standby": Row(40, topics=8, bursts=2, idle_seconds=180),
    "lossy-lines": Row(5, 1_000, 4_000, lines=[Line(25, 6, 38, 400, loss=0.01)] * 5),
    "slow-shop": WITH_CALLS._replace(
        devices=16,
        groups=[shops(1, 8, 0.512, 0.512, 300), homes(8, 50, 10, 300)],
        has_relay=True,
        trickle=Trickle(3, 20),
        kilobytes=0,
    ),
    "mobile-trickle": WITH_CALLS._replace(
        devices=16,
        groups=[homes(10, 25, 6, 400, Nat.CHANGES_PORT), homes(6, 25, 6, 400, Nat.SYMMETRIC)],
        has_relay=True,
        trickle=Trickle(10, 60),
        kilobytes=0,
        tick_ms=16,
    ),
    "branches": WITH_CALLS._replace(
        devices=12,
        groups=[branches(12, 10, 0.5, 1_000)],
        kilobytes=3_000,
        event_bytes=3_000_000,
        payload="file",
    ),
    "small-shops": WITH_CALLS._replace(
        devices=30,
        groups=[shops(10, 3, 10, 0.5, 1_000)],
        trickle=Trickle(3, 5, topics=[1]),
        kilobytes=500,
    ),
    "feed": WITH_CALLS._replace(
        devices=16,
        groups=[homes(8, 10, 0.5, 1_000), homes(8, 50, 10, 100)],
        hub_mbit=8,
        kilobytes=200,
        feed=Feed(8, 4_000),
    ),
    "sixty-shops": WITH_CALLS._replace(devices=180, groups=[shops(60, 3, 10, 0.5, 1_000)], kilobytes=500),
    "rollout": WITH_CALLS._replace(
        devices=100,
        groups=[shops(1, 6, 8, 0.4, 1_500), shops(3, 5, 10, 0.5, 1_000), shops(2, 4, 2, 0.256, 1_000)],
        hub_mbit=100,
        has_relay=True,
        kilobytes=20_000,
        event_bytes=20_000_000,
        payload="file",
    ),
}
