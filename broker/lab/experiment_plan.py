"""The plan of an experiment (``broker lab run``): its fleet, load, network and expectations, and how they are written.

Everything here is pure. experiment.py carries a plan out, and experiment_result.py judges the outcome.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Final, Self

from broker.errors import UsageError
from broker.lab import quantity
from broker.lab.quantity import BYTES, FREQUENCY, PERIOD, SHARE, TIME, format_bandwidth, parse_bandwidth
from broker.lab.wan import MAX_SPOKE_HOSTS
from broker.protocol.topics.publication import MAX_EVENT_BYTES

__all__ = ["CARRIERS", "FIGURES", "MAX_SIZE", "Expectation", "Plan"]

CARRIERS: Final = ("stream", "gossip", "auto")
MAX_SIZE: Final = MAX_EVENT_BYTES - 1024
"""The most bytes of padding in an event. The rest of the frame limit is for its envelope, number and time."""
MAX_DELIVERIES: Final = 2_000_000
"""The most events times nodes in one run. Each delivery is recorded, and a process reports its own in one message."""
MAX_SECONDS: Final = 3_600.0
MAX_RATE: Final = 100_000.0
PROCESS_MEMORY_BYTES: Final = 55_000_000
NODE_MEMORY_BYTES: Final = 2_000_000
DELIVERY_MEMORY_BYTES: Final = 500
FIGURES: Final = {"p50": TIME, "p99": TIME, "max": TIME, "hub-bytes": BYTES}
"""The figures that an expectation can limit, and how the limit of each is written."""


@dataclass(frozen=True, slots=True)
class Expectation:
    """An upper limit on one figure of an experiment's result, for one carrier or, if ``carrier`` is None, for all."""

    text: str
    carrier: str | None
    figure: str
    limit: float
    inclusive: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``[CARRIER:]FIGURE<LIMIT``, or the same with ``<=``. Raises UsageError."""
        match = re.fullmatch(r"(?:(\w+):)? *([\w-]+) *(<=?)(.+)", text := text.strip())
        if match is None:
            raise UsageError(
                f"--expect must be a limit such as 'p99<2s' or 'gossip:hub-bytes<5MB', in quotes; got {text!r:.80}"
            )
        carrier, figure, operator, limit = match.groups()
        if (kind := FIGURES.get(figure := figure.replace("_", "-"))) is None:
            raise UsageError(f"--expect has the unknown figure {match[2]!r:.80}; use one of {', '.join(FIGURES)}")
        return cls(text, carrier, figure, kind.parse(f"the limit of --expect {figure}", limit), operator == "<=")

    def holds(self, value: float) -> bool:
        return value <= self.limit if self.inclusive else value < self.limit


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of an experiment, which are the same for each carrier. The fields are the options of
    ``broker lab run``: times in seconds, links in bit/s (None is unlimited), and shares from 0 to 1."""

    nodes: int
    rate: float
    size: int
    duration: float
    wait: float
    hub_uplink: float | None
    node_uplink: float | None
    delay: float
    loss: float
    nat: float
    sites: int
    site_uplink: float | None
    site_downlink: float | None
    carriers: tuple[str, ...]
    expectations: tuple[Expectation, ...]

    @classmethod
    def parse(
        cls,
        *,
        nodes: int,
        rate: str,
        size: str,
        duration: str,
        wait: str,
        hub_uplink: str,
        node_uplink: str,
        delay: str,
        loss: str,
        nat: str,
        sites: int,
        site_uplink: str,
        site_downlink: str,
        carriers: list[str],
        expectations: list[str],
    ) -> Self:
        """Build a plan from the text of the options. Raises UsageError, which names the option at fault."""
        if not 1 <= nodes <= MAX_SPOKE_HOSTS:
            raise UsageError(f"--nodes must be from 1 to {MAX_SPOKE_HOSTS}, the emulated network's size; got {nodes}")
        plan = cls(
            nodes=nodes,
            rate=FREQUENCY.parse("--rate", rate, 0.001, MAX_RATE),
            size=round(BYTES.parse("--size", size, 0, MAX_SIZE)),
            duration=PERIOD.parse("--duration", duration, 0.001, MAX_SECONDS),
            wait=PERIOD.parse("--wait", wait, 0, MAX_SECONDS),
            hub_uplink=parse_bandwidth("--hub-uplink", hub_uplink),
            node_uplink=parse_bandwidth("--node-uplink", node_uplink),
            delay=quantity.parse_delay("--delay", delay),
            loss=quantity.parse_share("--loss", loss),
            nat=quantity.parse_share("--nat", nat),
            sites=sites,
            site_uplink=parse_bandwidth("--site-uplink", site_uplink),
            site_downlink=parse_bandwidth("--site-downlink", site_downlink),
            carriers=tuple(dict.fromkeys(_split(carriers))),
            expectations=tuple(map(Expectation.parse, _split(expectations))),
        )
        plan._check()
        return plan

    def _check(self) -> None:
        if not 0 <= self.sites <= self.nodes:
            raise UsageError(f"--sites must be from 0 to the number of nodes, {self.nodes}; got {self.sites}")
        if not self.sites and (self.site_uplink or self.site_downlink):
            raise UsageError("--site-uplink and --site-downlink limit the lines of sites; add --sites N")
        if self.sites and self.node_uplink:
            raise UsageError(
                "with --sites the nodes have no uplinks of their own; use --site-uplink, not --node-uplink"
            )
        if self.sites and self.nat:
            raise UsageError("with --sites every node is behind its site's NAT router; leave out --nat")
        for carrier in self.carriers:
            if carrier not in CARRIERS:
                raise UsageError(f"--carrier must be one or more of {', '.join(CARRIERS)}; got {carrier!r:.80}")
        for one in self.expectations:
            if one.carrier not in (None, *self.carriers):
                raise UsageError(
                    f"--expect {one.text!r:.80} names a carrier that does not run; these do: {', '.join(self.carriers)}"
                )
        if self.deliveries > MAX_DELIVERIES:
            raise UsageError(
                f"{self.events:,} events to {self.nodes} nodes are {self.deliveries:,} deliveries, and a run can "
                f"record {MAX_DELIVERIES:,}; lower --rate, --duration or --nodes"
            )

    @property
    def events(self) -> int:
        """The number of events that are published for each carrier; the first is due immediately."""
        return max(1, math.ceil(round(self.rate * self.duration, 6)))

    @property
    def deliveries(self) -> int:
        return self.events * self.nodes

    @property
    def nodes_behind_nat(self) -> int:
        """The number of nodes behind NAT, rounded up so that a share above 0 has an effect."""
        return self.nodes if self.sites else math.ceil(round(self.nat * self.nodes, 6))

    def memory_bytes(self, processes: int) -> int:
        """Estimate the least memory that a run in this many Python processes needs. Buffered events come on top."""
        per_node = NODE_MEMORY_BYTES + self.size + self.events * DELIVERY_MEMORY_BYTES
        return processes * PROCESS_MEMORY_BYTES + self.nodes * per_node

    def describe(self) -> str:
        """Return the load and the network as two lines of text."""
        lines = f"node uplink {format_bandwidth(self.node_uplink)}"
        if self.sites:
            up, down = map(format_bandwidth, (self.site_uplink, self.site_downlink))
            lines = f"sites {self.sites} (uplink {up}, downlink {down})"
        return (
            f"nodes {self.nodes} ({self.nodes_behind_nat} behind NAT), "
            f"events {self.events:,} of {BYTES.format(self.size, 7)} at {self.rate:g}/s\n"
            f"hub uplink {format_bandwidth(self.hub_uplink)}, {lines}, "
            f"one-way delay {TIME.format(self.delay, 7)}, packet loss {SHARE.format(self.loss, 7)}"
        )


def _split(values: list[str]) -> list[str]:
    """Return the items of a repeatable option whose values are comma-separated lists."""
    return [item.strip() for value in values for item in value.split(",")]
