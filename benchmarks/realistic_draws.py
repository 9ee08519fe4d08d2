"""The random combinations of ``python -m benchmarks.realistic --draw``, and the time that each may take."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from benchmarks.fleet import Figure, median_of
from benchmarks.realistic_rows import Row
from broker.lab.wan import BYTES_PER_MBIT

__all__ = ["Draw", "Limit", "Times", "Trial", "draw", "least_stream_times"]

Times = dict[str, float]
"""Seconds by the name of a percentile of the devices; infinite if they did not finish."""

SHARES = {"p50": 0.5, "p90": 0.9}
LEAST_TEXT_RATIO = 0.75
"""No compression makes random base64 smaller than this."""


class Limit(NamedTuple):
    """The default may take ``factor`` times as long as its baseline, plus ``allowance`` seconds."""

    factor: float
    allowance: float
    percentiles: Sequence[str] = ("p50",)

    def times(self, bursts: Sequence[Figure]) -> Times:
        """Return the times of a run's only burst, or the medians of those after the first."""
        medians = {name: median_of(bursts[1:] or bursts, name) for name in self.percentiles}
        return {name: math.inf if seconds is None else seconds for name, seconds in medians.items()}

    def excess(self, times: Times, baseline: Times) -> float:
        """Return the most seconds by which a percentile is above the limit."""
        if math.inf in times.values():
            return math.inf
        return max(times[name] - self.factor * baseline[name] - self.allowance for name in self.percentiles)


LARGE_BURST = Limit(1.2, 1.5, ("p50", "p90"))
SMALL_BURSTS = Limit(1, 0.05)
AFTER_OUTAGES = Limit(1.5, 0)


class Draw(NamedTuple):
    row: Row
    limit: Limit


class Trial(NamedTuple):
    """The result of a draw with one seed."""

    times: Times
    baseline: Times
    excess: float
    is_calculated: bool = False
    """Whether the baseline is a lower bound, and was not run."""


def draw(seed: int) -> Draw:
    """Draw a combination. Consecutive seeds take turns among the kinds, so that a few draws cover them all."""
    behind_carrier = partial(_shared_addresses, network="carrier-grade NAT")
    isolated = partial(_shared_addresses, network="isolated")
    kinds = (_large_burst, _large_burst, behind_carrier, isolated, _after_outages, _small_bursts)
    return kinds[seed % len(kinds)](random.Random(seed))


def least_stream_times(row: Row) -> Times:
    """Return the times that the hub's uplink needs for a burst by stream, if it serves one device after another."""
    ratio = LEAST_TEXT_RATIO if row.payload == "text" else 0
    seconds = row.devices * row.kilobytes * 1_000 * ratio / (row.hub_mbit * BYTES_PER_MBIT)
    return {name: share * seconds for name, share in SHARES.items()}


def _large_burst(rng: random.Random) -> Draw:
    kilobytes = rng.choice((100, 300, 1_000, 2_000))
    event_bytes, payload = rng.choice(((1_000, "text"), (4_000, "text"), (4_000, "json"), (100_000, "text")))
    row = Row(
        kilobytes=kilobytes,
        event_bytes=event_bytes,
        payload=payload,
        topics=min(rng.choice((1, 1, 3, 12)), kilobytes * 1_000 // event_bytes),
        devices=round(10 * 15 ** rng.random()),
        hub_mbit=rng.choice((5, 20, 50, 100, 200, 500, 1_000)),
        in_turn=rng.random() < 0.5,
        warm_up=rng.random() < 0.3,
    )
    return Draw(row, LARGE_BURST)


def _shared_addresses(rng: random.Random, network: str) -> Draw:
    row = Row(
        devices=rng.randint(16, 40),
        hub_mbit=rng.choice((10, 200, 500, 1_000)),
        kilobytes=rng.choice((500, 1_000)),
        warm_up=rng.random() < 0.3,
        network=network,
    )
    return Draw(row, LARGE_BURST)


def _after_outages(rng: random.Random) -> Draw:
    """Draw a small fleet with a fast hub, whose uplink cannot hide a slow connection."""
    row = Row(
        devices=rng.randint(5, 12),
        hub_mbit=1_000,
        earlier_outages=rng.randint(1, 2),
        outage_events_per_second=rng.choice((0, 0, 1, 10)),
        pause_seconds=rng.choice((5, 15, 30)),
    )
    return Draw(row, AFTER_OUTAGES)


def _small_bursts(rng: random.Random) -> Draw:
    events, kilobytes_each = rng.choice(((5, 1), (3, 3), (2, 6), (4, 4)))
    row = Row(
        devices=rng.randint(30, 80),
        hub_mbit=rng.choice((100, 500, 1_000)),
        kilobytes=events * kilobytes_each,
        event_bytes=kilobytes_each * 1_000,
        topics=rng.choice((1, 1, 2)),
        bursts=4,
        pause_seconds=1,
    )
    return Draw(row, SMALL_BURSTS)
