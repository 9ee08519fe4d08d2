"""Checks that events which were published in turn have that order in a cluster's log, at whichever hubs they entered.

Two events are *in turn* if the first was acknowledged before the second was published.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from typing import TYPE_CHECKING

from tests.sim.world import Failure

if TYPE_CHECKING:
    from tests.sim.checker import Key

__all__ = ["OrderChecker"]


class OrderChecker:
    """Records when each event was published and acknowledged."""

    def __init__(self) -> None:
        self._steps = count()
        self._published: dict[tuple[Key, int], int] = {}
        self._acknowledged: dict[tuple[Key, int], int] = {}

    def on_published(self, key: Key, seq: int) -> None:
        self._published[key, seq] = next(self._steps)

    def on_acknowledged(self, key: Key, numbers: range) -> None:
        for seq in numbers:
            self._acknowledged[key, seq] = next(self._steps)

    def check(self, who: str, events: Iterable[tuple[Key, int]]) -> int:
        """Check the order in which ``who`` has some events. Return how many pairs of two sequences were in turn."""
        latest: dict[Key, int] = {}
        turns = 0
        for event in filter(self._acknowledged.__contains__, events):
            for other in latest.items():
                if other[0] == event[0]:
                    continue
                if self._acknowledged[event] < self._published[other]:
                    raise Failure(f"{who}: has {_describe(*other)} before {_describe(*event)}, unlike their turns")
                turns += self._acknowledged[other] < self._published[event]
            latest[event[0]] = event[1]
        return turns


def _describe(key: Key, seq: int) -> str:
    return f"{key[0]} {seq} of s{int(key[1], 16)} (epoch {key[2][:4]})"
