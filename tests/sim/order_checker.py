"""Checks that events which were published in turn at one hub have that order at every hub.

Two events of a topic are *in turn* if a hub acknowledged the first before the second was published at that hub.
Each exemption is a row of the table of orders in docs/reference/guarantees.md.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from itertools import count
from math import inf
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
        self._accepted: set[tuple[Key, int, str]] = set()
        self._denied: set[tuple[Key, int]] = set()
        self._forgotten: dict[tuple[Key, int], list[tuple[int, float]]] = {}
        """The steps between which a restarted hub lacked an event that it had acknowledged."""

    def on_published(self, key: Key, seq: int, hub: str | None) -> None:
        self._published[key, seq] = hub, next(self._steps)

    def on_accepted(self, key: Key, seq: int, hub: str) -> None:
        self._accepted.add((key, seq, hub))
        if (spans := self._forgotten.get((key, seq))) and self._published[key, seq][0] == hub:
            spans[:] = [(start, min(end, next(self._steps))) for start, end in spans]

    def on_hub_started(self, hub: str, stored: Container[tuple[Key, int]]) -> None:
        """Record what a hub has lost in a restart. Until it has such an event again, its publishers may overtake it."""
        for event in self._acknowledged:
            if self._published[event][0] == hub and event not in stored:
                self._forgotten.setdefault(event, []).append((next(self._steps), inf))

    def on_acknowledged(self, key: Key, numbers: range, hub: str | None) -> None:
        """Record the end of some events' turns. An event is exempt if it still waits at the hub behind a gap."""
        for seq in numbers:
            if (key, seq, hub) in self._accepted and self._published[key, seq][0] == hub:
                self._acknowledged[key, seq] = next(self._steps)

    def on_resent(self, key: Key, numbers: range) -> None:
        """Exempt acknowledged events that their publisher sends again, because its new hub lacks them."""
        for seq in numbers:
            self._acknowledged.pop((key, seq), None)

    def on_retried(self, key: Key, numbers: range, hub: str | None) -> None:
        """Exempt unacknowledged events that their publisher sends to another hub, whichever hub acknowledges them."""
        for seq in numbers:
            first_hub, step = self._published[key, seq]
            if first_hub != hub:
                self._published[key, seq] = None, step

    def on_denied(self, key: Key, numbers: range) -> None:
        """Record that one of three hubs told another that it lacks events. These need no order among themselves."""
        self._denied.update((key, seq) for seq in numbers)

    def check(self, who: str, events: Iterable[tuple[Key, int]], heard_by: Mapping[tuple[Key, int], set[str]]) -> int:
        """Check the order in which ``who`` has some events. Return how many pairs of two sequences were in turn.

        ``heard_by`` has the hubs that an event reached by gossip. At another hub than its publisher's, it may overtake.
        """
        latest: dict[tuple[str | None, str], dict[tuple[Key, bool], int]] = {}
        turns = 0
        for event in filter(self._acknowledged.__contains__, events):
            (key, seq), (hub, published), is_denied = event, self._published[event], event in self._denied
            earlier = latest.setdefault((hub, key[0]), {})
            for (other, was_denied), number in earlier.items():
                if other == key or (is_denied and was_denied) or self._was_forgotten(event, (other, number)):
                    continue
                if self._acknowledged[event] < self._published[other, number][1]:
                    pair = f"{_describe(other, number)} before {_describe(key, seq)}"
                    raise Failure(f"{who}: has {key[0]} {pair}, unlike their turns at {hub}")
                turns += self._acknowledged[other, number] < published
            if heard_by.get(event, set()) <= {hub}:
                earlier[key, is_denied] = seq
        return turns

    def _was_forgotten(self, event: tuple[Key, int], other: tuple[Key, int]) -> bool:
        """Return whether the hub lacked ``event`` during the turn of ``other``."""
        spans = self._forgotten.get(event, ())
        return any(start < self._acknowledged[other] and self._published[other][1] < end for start, end in spans)


def _describe(key: Key, seq: int) -> str:
    return f"{seq} of s{int(key[1], 16)} (epoch {key[2][:4]})"
