"""The fleets and broadcasts of ``python -m benchmarks.realistic``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.thousand.lines import Line, carrier_lines, equal_lines, isolated_lines, mixed_lines

__all__ = ["NETWORKS", "ROWS", "Row"]

NETWORKS: dict[str, Callable[[int, int], list[Line]]] = {
    "mixed": mixed_lines,
    "carrier-grade NAT": carrier_lines,
    "isolated": isolated_lines,
}


class Row(NamedTuple):
    """A fleet and its broadcast. Without ``lines``, they are drawn from the seed, and devices have outages."""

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
    """The time for which the traffic is measured between the warm-up and the burst."""
    network: str = "mixed"
    """The key in `NETWORKS`."""
    pause_seconds: float = 20
    """The pause after a warm-up, a burst or the earlier outages. By default, a topic returns to streams in it."""
    earlier_outages: int = 0
    """How often all devices briefly lose their network before the first burst."""
    outage_events_per_second: int = 0

    def __str__(self) -> str:
        topics = f"{self.topics} topics{' in turn' * self.in_turn}" if self.topics > 1 else "1 topic"
        payload = f"{self.kilobytes:,} kB of {self.payload} in events of {self.event_bytes // 1_000} kB"
        parts = [f"{self.devices} devices", f"{self.hub_mbit:g} Mbit/s", payload, topics]
        if self.warm_up:
            parts.append("in use")
        if self.network != "mixed":
            parts.append(self.network)
        if self.earlier_outages:
            outages = f"{self.earlier_outages} outages" if self.earlier_outages > 1 else "1 outage"
            parts.append(f"{self.pause_seconds:g} s after {outages} with {self.outage_events_per_second} events/s")
        return ", ".join(parts)


ROWS = {
    "hundred": Row(),
    "six-hundred": Row(600),
    "six-hundred-in-use": Row(600, warm_up=True),
    "one-topic": Row(40),
    "twelve-topics": Row(40, topics=12),
    "200-mbit": Row(hub_mbit=200, bursts=2),
    "1-gbit": Row(hub_mbit=1_000, bursts=2),
    "catalogue": Row(40, 1_000, payload="json"),
    "slow-lines": Row(32, 6, 2_000, 2_000_000, "file", lines=equal_lines(32, 10, 2)),
    "firmware": Row(24, 20, 3_000, 3_000_000, "file"),
    "standby": Row(40, topics=8, warm_up=True, idle_seconds=180),
    "lossy-lines": Row(5, 1_000, 4_000, lines=[Line(25, 6, 38, 400, loss=0.01)] * 5),
}
