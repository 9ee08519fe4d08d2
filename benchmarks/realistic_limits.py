"""The limits of a random draw, which say what "never worse than one copy for each device" means."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.fleet import Figure, median_of

__all__ = ["Check", "Limit", "Times", "Trial", "check_harm", "is_miss", "needs_another_seed", "stream_call_needed"]

Times = dict[str, float]
"""Seconds by the name of a percentile of the devices; infinite if they did not finish."""

MOST_TRIALS = 3
"""The seeds with which a draw may run."""
FAILED_CALLS = "failed calls"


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
        excesses = (times[name] - self.factor * baseline[name] - self.allowance for name in self.percentiles)
        return max(excesses, default=-math.inf)


class _Harm(NamedTuple):
    """A figure of the default may be ``factor`` times that of streams, plus ``allowance``."""

    name: str
    unit: str
    factor: float
    allowance: float


HARMS = {
    "failed_calls": _Harm(FAILED_CALLS, "", 0, 0),
    "slowest_call": _Harm("slowest call", " s", 2, 0.5),
    "trickle_mb_a_day": _Harm("trickle", " MB a day", 1.2, 0),
    "feed_upload_kbit": _Harm("upload", " kbit/s", 1.2, 5),
}
"""The limits beside that on time, by the key of their figure."""


class Check(NamedTuple):
    """A figure of the default beside that of streams, which is None if they did not run."""

    name: str
    unit: str
    value: float
    baseline: float | None
    excess: float


class Trial(NamedTuple):
    """The result of a draw with one seed. ``excess`` is that of the time."""

    times: Times
    baseline: Times
    excess: float
    is_calculated: bool = False
    """Whether the baseline is a lower bound, and was not run."""
    checks: Sequence[Check] = ()

    @property
    def exceeded(self) -> list[str]:
        """Each limit that was exceeded, and by how much."""
        time = [f"time {self.excess:+.2f} s"] if self.excess > 0 else []
        return [*time, *(f"{one.name} {round(one.excess, 2):+g}{one.unit}" for one in self.checks if one.excess > 0)]

    @property
    def has_failed_calls(self) -> bool:
        return any(check.name == FAILED_CALLS and check.value for check in self.checks)


def check_harm(figure: Figure, stream: Figure) -> list[Check]:
    """Compare the figures other than time. One that ``stream`` lacks counts as 0, which is the strictest."""
    return [
        Check(name, unit, figure[key], stream.get(key), figure[key] - factor * stream.get(key, 0) - allowance)
        for key, (name, unit, factor, allowance) in HARMS.items()
        if key in figure
    ]


def stream_call_needed(figure: Figure) -> float:
    """Return how slow a call beside streams must be to excuse the calls of the default. Nothing excuses a failure."""
    if figure["failed_calls"]:
        return math.inf
    harm = HARMS["slowest_call"]
    return float(max(figure["slowest_call"] - harm.allowance, 0) / harm.factor)


def is_miss(trials: Sequence[Trial]) -> bool:
    """Return whether a call failed with any seed, or the first seed and another exceeded a limit."""
    first, *others = trials
    is_repeated = bool(first.exceeded) and any(other.exceeded for other in others)
    return is_repeated or any(trial.has_failed_calls for trial in trials)


def needs_another_seed(trials: Sequence[Trial]) -> bool:
    return bool(trials[0].exceeded) and not is_miss(trials) and len(trials) < MOST_TRIALS
