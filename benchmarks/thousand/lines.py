"""The access lines of a fleet: equal ones, or a seeded mix as on the internet. ../methods.md has the assumptions."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple, TypeVar

from broker.lab.wan import FIRST_SPOKE

__all__ = [
    "HUB_DELAY_MS",
    "MOBILE",
    "OUTAGE_SECONDS",
    "Bucket",
    "Group",
    "Line",
    "Nat",
    "bucket_lines",
    "carrier_lines",
    "churn",
    "equal_lines",
    "grouped_lines",
    "isolated_lines",
    "mixed_lines",
    "outages",
    "posing_lines",
]

T = TypeVar("T")


class Nat(IntEnum):
    """How a router chooses the public port. Every router admits only replies. The values are those of lockstep.c."""

    NONE = 0
    KEEPS_PORT = 1
    CHANGES_PORT = 2
    SYMMETRIC = 3


class Bucket(NamedTuple):
    """A token bucket in each direction: an idle line passes so many kB at its peak rates, which are in Mbit/s."""

    kilobytes: float = 0
    peak_down: float = 0
    peak_up: float = 0


class Line(NamedTuple):
    """One connection to the internet. Rates are in Mbit/s, and ``delay`` (to the core) and ``queue`` in ms."""

    down: float
    up: float
    delay: float
    queue: float = 100
    loss: float = 0.0
    nat: Nat = Nat.NONE
    devices: int = 1
    is_isolated: bool = False
    """Whether its devices cannot reach each other. Like ``carrier``, only the emulated clock's network has this."""
    carrier: int = 0
    """For a single device behind carrier-grade NAT, the number of the public address that it shares, from 1."""
    is_branch: bool = False
    """Whether that address is a company's, whose branches reach each other over their lines, as with MPLS or a VPN."""
    bucket: Bucket = Bucket()
    """Only the emulated clock's network has this too."""


class Group(NamedTuple):
    """Lines that differ only in their delay, which is drawn from `GROUP_DELAYS`."""

    number: int
    line: Line

    def __str__(self) -> str:
        line = self.line
        if line.is_branch:
            owners = f"{self.number} branches"
        elif line.devices > 1:
            owners = f"{self.number} x {line.devices}"
        else:
            owners = str(self.number)
        return f"{owners} on {line.down:g}/{line.up:g} Mbit/s with a queue of {line.queue:g} ms"


CABLE = Line(150, 15, 8, 150)
ADSL = Line(10, 1, 16, 600)
MOBILE = Line(25, 6, 22, 400)
TECHNOLOGIES = {
    Line(300, 100, 4, 30): 30,  # fibre
    CABLE: 27,
    Line(40, 8, 12, 200): 15,  # VDSL
    ADSL: 8,
    MOBILE: 20,
}
"""The typical lines, each with its share in per cent, like the next three tables."""
LOSSES = {0.0: 75, 0.002: 17, 0.007: 5, 0.012: 2, 0.02: 1}
MOBILE_ROUTERS = {Nat.CHANGES_PORT: 60, Nat.SYMMETRIC: 40}
FIXED_ROUTERS = {Nat.KEEPS_PORT: 85, Nat.NONE: 10, Nat.SYMMETRIC: 5}
BUCKETS = {CABLE: Bucket(40, 1_000, 100), MOBILE: Bucket(30, 150, 50)}
POSER_BUCKET = Bucket(64, 1_000, 1_000)
POSER_DELAY_MS = 2
"""Less than that of any other mixed line, just as a poser's peak rates are higher than any other's."""
CARRIER_ADDRESSES = 3
OFFICE = Line(300, 100, 4, 30, nat=Nat.KEEPS_PORT, is_isolated=True)
HUB_DELAY_MS = 2
SHARE_IN_SITES = 0.2
SITE_SIZES = (3, 8)
RATE_FACTORS = (0.6, 1.4)
EXTRA_DELAYS = (2, 20)
GROUP_DELAYS = (10, 30)
SECONDS_BETWEEN_OUTAGES = 1_800
OUTAGE_SECONDS = (20, 60)
CHURN_STARTS = (0.2, 3)
CHURN_SECONDS = (1, 3, 8, 60)


def equal_lines(devices: int, down: float, up: float) -> list[Line]:
    """Return lines with public addresses and the delays of broker/lab/wan.py."""
    return [Line(down, up, 10 + 2 * (7 * host % 16)) for host in range(FIRST_SPOKE, FIRST_SPOKE + devices)]


def mixed_lines(devices: int, seed: int, in_sites: float = SHARE_IN_SITES) -> list[Line]:
    """Draw a fleet's lines. With an odd seed, a line's delay says nothing about its speed."""
    return [line for _, line in _draw_mix(devices, seed, in_sites)]


def bucket_lines(devices: int, seed: int) -> list[Line]:
    """Draw the same lines as `mixed_lines`, and give the cable and mobile ones a token bucket."""
    return [line._replace(bucket=BUCKETS.get(typical, Bucket())) for typical, line in _draw_mix(devices, seed)]


def posing_lines(devices: int, seed: int) -> list[Line]:
    """Draw the same lines as `mixed_lines`, but let the slowest seem the nearest, and the fastest to a short probe."""
    return [
        line._replace(delay=POSER_DELAY_MS, loss=0, bucket=POSER_BUCKET) if typical is ADSL else line
        for typical, line in _draw_mix(devices, seed)
    ]


def _draw_mix(devices: int, seed: int, in_sites: float = SHARE_IN_SITES) -> list[tuple[Line, Line]]:
    """Return each line's key in `TECHNOLOGIES`, and the line."""
    rng, sizes = random.Random(seed), list[int]()
    while sum(sizes) + SITE_SIZES[0] <= in_sites * devices:
        sizes.append(rng.randint(*SITE_SIZES))
    sizes += [1] * (devices - sum(sizes))
    typical = _deal(TECHNOLOGIES, len(sizes), rng)
    delays = [line.delay for line in (rng.sample(typical, len(typical)) if seed % 2 else typical)]
    mobile = _deal(MOBILE_ROUTERS, typical.count(MOBILE), rng)
    fixed = _deal(FIXED_ROUTERS, len(typical) - len(mobile), rng)
    lines = []
    for line, size, delay, loss in zip(typical, sizes, delays, _deal(LOSSES, len(sizes), rng), strict=True):
        nat = (mobile if line is MOBILE else fixed).pop()
        nat = Nat.KEEPS_PORT if size > 1 and nat is Nat.NONE else nat
        lines.append(_vary(line._replace(delay=delay, loss=loss, nat=nat, devices=size), rng))
    return list(zip(typical, lines, strict=True))


def carrier_lines(devices: int, seed: int) -> list[Line]:
    """Draw a mobile line for each device, behind a few public addresses of their carriers."""
    rng = random.Random(seed)
    routers = _deal(MOBILE_ROUTERS, CARRIER_ADDRESSES, rng)
    typical = [MOBILE._replace(nat=nat, carrier=number) for number, nat in enumerate(routers, 1)]
    return [_vary(typical[device % len(typical)], rng) for device in range(devices)]


def isolated_lines(devices: int, seed: int) -> list[Line]:
    """Draw sites on fibre whose devices cannot reach each other, as on Wi-Fi with client isolation."""
    rng = random.Random(seed)
    lines = []
    while devices:
        size = min(rng.randint(*SITE_SIZES), devices)
        lines.append(_vary(OFFICE._replace(devices=size), rng))
        devices -= size
    return lines


def grouped_lines(groups: Sequence[Group], seed: int) -> list[Line]:
    """Draw the lines of some groups."""
    rng = random.Random(f"groups {seed}")
    return [group.line._replace(delay=rng.uniform(*GROUP_DELAYS)) for group in groups for _ in range(group.number)]


def _vary(line: Line, rng: random.Random) -> Line:
    factor = rng.uniform(*RATE_FACTORS)
    return line._replace(down=factor * line.down, up=factor * line.up, delay=line.delay + rng.uniform(*EXTRA_DELAYS))


def outages(devices: int, seed: int) -> Iterator[tuple[float, float, int]]:
    """Yield the start and end of each outage in seconds, and the index of its device, in order of their starts."""
    rng, start = random.Random(f"outages {seed}"), 0.0
    while True:
        start += rng.expovariate(devices / SECONDS_BETWEEN_OUTAGES)
        yield start, start + rng.uniform(*OUTAGE_SECONDS), rng.randrange(devices)


def churn(devices: int, leaving: int, seed: int) -> list[tuple[float, float, int]]:
    """Return outages like those of `outages`, which begin in the first seconds of a burst."""
    rng = random.Random(f"churn {seed}")
    starts = sorted(rng.uniform(*CHURN_STARTS) for _ in range(leaving))
    indices = rng.sample(range(devices), leaving)
    return [(start, start + rng.choice(CHURN_SECONDS), index) for start, index in zip(starts, indices, strict=True)]


def _deal(shares: Mapping[T, int], count: int, rng: random.Random) -> list[T]:
    """Return ``count`` keys in random order, as nearly as possible in their shares."""
    bounds, offset = list(itertools.accumulate(shares.values())), rng.random()
    marks = ((index + offset) * bounds[-1] / count for index in range(count))
    dealt = [next(key for key, bound in zip(shares, bounds, strict=True) if mark < bound) for mark in marks]
    return rng.sample(dealt, count)
