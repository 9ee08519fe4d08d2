"""Checks that events which were published in turn at one hub have that order at every hub.

Two events of a topic are *in turn* if a hub acknowledged the first before the second was published at that hub.
Only what the publishers saw decides that.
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
    """Records when and at which hub each event was published and acknowledged."""

    def __init__(self) -> None:
        self._steps = count()
        self._published: dict[tuple[Key, int], tuple[str | None, int]] = {}
        self._acknowledged: dict[tuple[Key, int], int] = {}

    def on_published(self, key: Key, seq: int, hub: str | None) -> None:
        self._published[key, seq] = hub, next(self._steps)

    def on_acknowledged(self, key: Key, numbers: range, hub: str | None) -> None:
        for seq in numbers:
            if hub is not None and self._published[key, seq][0] == hub:
                self._acknowledged[key, seq] = next(self._steps)

    def check(self, who: str, events: Iterable[tuple[Key, int]]) -> int:
        """Check the order in which ``who`` has some events. Return how often another sequence took its turn."""
        latest: dict[tuple[str | None, str], tuple[Key, int]] = {}
        turns = 0
        for event in filter(self._acknowledged.__contains__, events):
            (hub, published), topic = self._published[event], event[0][0]
            before = latest.setdefault((hub, topic), event)
            if self._acknowledged[event] < self._published[before][1]:
                first, second = (f"{seq} of s{int(key[1], 16)} (epoch {key[2][:4]})" for key, seq in (before, event))
                raise Failure(f"{who}: has {topic} {first} before {second}, unlike their turns at {hub}")
            if published > self._published[before][1]:
                turns += before[0] != event[0] and self._acknowledged[before] < published
                latest[hub, topic] = event
        return turns
