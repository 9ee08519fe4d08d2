"""The plan of an experiment (``broker lab run``): its fleet, load, network and expectations, and how they are written.

Everything here is pure. experiment.py carries a plan out, and experiment_result.py judges the outcome.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

from broker.errors import UsageError
from broker.lab.wan import MAX_SPOKE_HOSTS
from broker.protocol.topics.publication import MAX_EVENT_BYTES

__all__ = ["BANDWIDTH", "BYTES", "CARRIERS", "FIGURES", "MAX_SIZE", "SHARE", "TIME", "Expectation", "Plan", "Quantity"]

CARRIERS: Final = ("stream", "gossip", "auto")
UNLIMITED: Final = "unlimited"
MAX_SIZE: Final = MAX_EVENT_BYTES - 1024
"""The most bytes of padding in an event. The rest of the frame limit is for its envelope, number and time."""
MAX_DELIVERIES: Final = 2_000_000
"""The most events times nodes in one run. Each delivery is recorded, and a process reports its own in one message."""
MAX_SECONDS: Final = 3_600.0
MAX_DELAY_SECONDS: Final = 1.0
MAX_RATE: Final = 100_000.0
PROCESS_MEMORY_BYTES: Final = 55_000_000
NODE_MEMORY_BYTES: Final = 2_000_000
DELIVERY_MEMORY_BYTES: Final = 500


@dataclass(frozen=True, slots=True)
class Quantity:
    """A kind of value that is written as a number and a unit, such as ``20ms``.

    Attributes:
        units: What each unit is worth in the base unit, smallest first. The unit "" allows a bare number.
        example: Valid values, for error messages.
    """

    units: Mapping[str, float]
    example: str

    def parse(self, name: str, text: str, low: float = 0, high: float = math.inf) -> float:
        """Return the value of ``text`` in the base unit. Raises UsageError, in which ``name`` is the subject."""
        match = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,15})?|\.[0-9]{1,15}) ?(\S*)", text.strip())
        if match is None or (match[2] not in self.units and (match[2] or float(match[1]))):  # 0 needs no unit
            raise UsageError(f"{name} must be {self.example}; got {text!r:.80}")
        value = round(float(match[1]) * self.units.get(match[2], 0), 12)
        if not low <= value <= high:
            limits = f"at least {self.format(low)}" if value < low else f"at most {self.format(high, digits=7)}"
            raise UsageError(f"{name} must be {limits}; got {text!r}")
        return value

    def format(self, value: float, digits: int = 3) -> str:
        """Write a value, rounded to ``digits`` significant digits, in the largest unit that is a power of ten and not
        larger than the value."""
        value = float(f"{value:.{digits}g}")
        units = [unit for unit, worth in self.units.items() if unit and f"{worth:e}".startswith("1.000000")]
        unit = next((unit for unit in reversed(units) if self.units[unit] <= value), units[0])
        return f"{value / self.units[unit]:.10g}{unit}"


TIME: Final = Quantity({"ms": 0.001, "s": 1, "m": 60}, "a time with a unit, such as 20ms, 1.5s or 2m")
PERIOD: Final = Quantity({**TIME.units, "": 1}, "a time such as 10s or 2m")
BYTES: Final = Quantity(
    {"": 1, "B": 1, "KB": 1e3, "kB": 1e3, "KiB": 2**10, "MB": 1e6, "MiB": 2**20, "GB": 1e9, "GiB": 2**30},
    "a number of bytes, such as 1000, 4kB or 0.5MB",
)
BANDWIDTH: Final = Quantity(
    {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}, f"bits per second, such as 500kbit, 5mbit or 1gbit, or {UNLIMITED}"
)
SHARE: Final = Quantity({"%": 0.01}, "a percentage such as 1% or 0.5%")
FREQUENCY: Final = Quantity({"": 1, "/s": 1}, "a number of events per second, such as 100 or 0.5")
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
        if (quantity := FIGURES.get(figure := figure.replace("_", "-"))) is None:
            raise UsageError(f"--expect has the unknown figure {match[2]!r:.80}; use one of {', '.join(FIGURES)}")
        return cls(text, carrier, figure, quantity.parse(f"the limit of --expect {figure}", limit), operator == "<=")

    def holds(self, value: float) -> bool:
        return value <= self.limit if self.inclusive else value < self.limit


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of an experiment, which are the same for each carrier. The fields are the options of
    ``broker lab run``: times in seconds, uplinks in bit/s (None is unlimited), and shares from 0 to 1."""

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
            hub_uplink=_parse_uplink("--hub-uplink", hub_uplink),
            node_uplink=_parse_uplink("--node-uplink", node_uplink),
            delay=TIME.parse("--delay", delay, 0, MAX_DELAY_SECONDS),
            loss=SHARE.parse("--loss", loss, 0, 1),
            nat=SHARE.parse("--nat", nat, 0, 1),
            carriers=tuple(dict.fromkeys(_split(carriers))),
            expectations=tuple(map(Expectation.parse, _split(expectations))),
        )
        plan._check()
        return plan

    def _check(self) -> None:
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
        return math.ceil(round(self.nat * self.nodes, 6))

    def memory_bytes(self, processes: int) -> int:
        """Estimate the least memory that a run in this many Python processes needs. Buffered events come on top."""
        per_node = NODE_MEMORY_BYTES + self.size + self.events * DELIVERY_MEMORY_BYTES
        return processes * PROCESS_MEMORY_BYTES + self.nodes * per_node

    def describe(self) -> str:
        """Return the load and the network as two lines of text."""
        hub, node = (BANDWIDTH.format(one, 7) if one else UNLIMITED for one in (self.hub_uplink, self.node_uplink))
        return (
            f"nodes {self.nodes} ({self.nodes_behind_nat} behind NAT), "
            f"events {self.events:,} of {BYTES.format(self.size, 7)} at {self.rate:g}/s\n"
            f"hub uplink {hub}, node uplink {node}, "
            f"one-way delay {TIME.format(self.delay, 7)}, packet loss {SHARE.format(self.loss, 7)}"
        )


def _parse_uplink(name: str, text: str) -> float | None:
    return None if text.lower() == UNLIMITED else BANDWIDTH.parse(name, text.lower(), 1e3, 100e9)


def _split(values: list[str]) -> list[str]:
    """Return the items of a repeatable option whose values are comma-separated lists."""
    return [item.strip() for value in values for item in value.split(",")]
