"""Decides from the samples of a soak whether memory has levelled off, and whether every event has arrived."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import NamedTuple

__all__ = ["MAX_GROWTH", "Ledger", "Trend"]

MAX_GROWTH = 0.02
"""How much the last quarter of a run may exceed the third, as a share of the third."""


class Trend(NamedTuple):
    """One measure's median, or another statistic, in the four quarters of a run. The first two are the warm-up."""

    first: float
    second: float
    third: float
    last: float

    @classmethod
    def of(cls, samples: Sequence[float], statistic: Callable[[Sequence[float]], float] = median) -> Trend:
        count = len(samples)
        return cls(*(statistic(samples[count * n // 4 : count * (n + 1) // 4]) for n in range(4)))

    @property
    def growth(self) -> float:
        return self.last / self.third - 1

    @property
    def is_level(self) -> bool:
        return self.growth <= MAX_GROWTH


class Ledger:
    """Compares the events that the hub acknowledged with those that subscribers received, by id."""

    def __init__(self) -> None:
        self.acknowledged: set[str] = set()
        self._received = Counter[str]()

    def add(self, acknowledged: Iterable[str], received: Iterable[str]) -> None:
        self.acknowledged.update(acknowledged)
        self._received.update(received)

    @property
    def lost(self) -> list[str]:
        return sorted(self.acknowledged - self._received.keys())

    @property
    def duplicated(self) -> list[str]:
        """The ids that the live subscriber received twice. Jobs are exempt: a consumer group may redeliver them."""
        return sorted(id for id, count in self._received.items() if count > 1 and not id.startswith("job "))
