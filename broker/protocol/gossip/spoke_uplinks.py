"""Keeps a hub's figures for the bytes a second that each spoke's line can send (its *uplink*).

A spoke's own figure is a hint: a shaper can fool its measurement, and it can lie. So the hub also watches what each
parent passes on in a burst (`ParentWatch`). A parent that falls far short gets a *limit*, which outranks its reports.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypeVar

from broker.protocol.gossip.policy import LATE_DELAY
from broker.protocol.gossip.progress import CHECKPOINT_BYTES

__all__ = ["Family", "ParentWatch", "SpokeUplinks"]

MAX_SPOKES: Final = 50_000
"""The most NodeIds whose figures, and whose limits, are remembered."""
MAX_RATE: Final = 10_000_000
"""The highest figure that counts. Among the spokes that report it, a round trip decides, which they cannot choose."""
LIMIT_LIFETIMES: Final = (15.0, 600.0, 86_400.0, 7 * 86_400.0)
"""Seconds for which a spoke's successive limits hold. The first may well be due to an outage or a busy processor."""
FORGIVEN_AFTER: Final = 2 * 86_400.0
"""Seconds after the end of a limit from which the next counts as the first."""
MIN_LEAD: Final = 2 * CHECKPOINT_BYTES
"""The bytes that all its children must lack for a parent to be watched. Reports are not more precise."""
START_ROUND_TRIPS: Final = 10
"""The round trips that new links get to pass on a checkpoint, because they start slowly."""
SLOW_RATE: Final = 150_000
"""The bytes a second for each child below which a parent falls far short."""

T = TypeVar("T")


class _Limit(NamedTuple):
    """The most that is believed of a spoke until a time. ``step`` is the index in `LIMIT_LIFETIMES`."""

    rate: float
    until: float
    step: int


_NO_LIMIT: Final = _Limit(0.0, -math.inf, 0)


class SpokeUplinks:
    """The figures and limits by NodeId. They outlast connections, so a spoke that restarts is not measured again."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._reported: dict[str, float] = {}
        self._limits: dict[str, _Limit] = {}

    def on_report(self, node_id: str, rate: float) -> None:
        _remember(self._reported, node_id, min(rate, MAX_RATE))

    def limit(self, node_id: str, rate: float) -> None:
        """Believe no higher figure for a NodeId from now on."""
        now = self._monotonic()
        _, until, step = self._limits.get(node_id, _NO_LIMIT)
        if now >= until:
            step = 0 if now > until + FORGIVEN_AFTER else min(step + 1, len(LIMIT_LIFETIMES) - 1)
            until = now + LIMIT_LIFETIMES[step]
        _remember(self._limits, node_id, _Limit(rate, until, step))

    def of(self, node_id: str) -> float | None:
        """Return a NodeId's uplink, or None if nothing is known of it."""
        rate = self._reported.get(node_id)
        limit, until, _ = self._limits.get(node_id, _NO_LIMIT)
        return min(rate or limit, limit) if self._monotonic() < until else rate


def _remember(table: dict[str, T], node_id: str, value: T) -> None:
    table.pop(node_id, None)
    if len(table) >= MAX_SPOKES:
        del table[next(iter(table))]
    table[node_id] = value


class Family(NamedTuple):
    """A parent in a swarm. Progress is in bytes of the swarm's events.

    Attributes:
        available: What the parent has had, or could have had from its source. A parent whose uplink is full cannot
            acknowledge packets either, and so stops receiving.
        children: The progress of its children at other sites.
    """

    peer: int
    round_trip: float
    available: int
    children: Sequence[int]


class _Lead(NamedTuple):
    """When a parent was found to have events to pass on, up to where, and the progress of its fastest child then."""

    since: float
    available: int
    child: int


class ParentWatch:
    """Finds the parents of one swarm that have had events to pass on for a while, and whose children all got little.

    An only child proves nothing, since its own line may be the limit.
    """

    def __init__(self) -> None:
        self._leads: dict[int, _Lead] = {}

    def check(self, families: Iterable[Family], now: float) -> dict[int, float]:
        """Return the connections of such parents, each with the most bytes a second that it can have sent."""
        before = self._leads
        self._leads = {}
        rates = {}
        for peer, round_trip, available, children in families:
            if len(children) < 2:
                continue
            fastest = max(children)
            lead = before.get(peer)
            if lead is None or fastest + CHECKPOINT_BYTES >= lead.available:  # a child has caught up with that lead
                if available >= fastest + MIN_LEAD:
                    self._leads[peer] = _Lead(now, available, fastest)
            elif now < lead.since + max(LATE_DELAY, START_ROUND_TRIPS * round_trip):
                self._leads[peer] = lead
            else:
                # The fastest child may have left, and a part of the next checkpoint may have arrived.
                passed_on = max(fastest - lead.child, 0) + CHECKPOINT_BYTES
                if (rate := passed_on / (now - lead.since)) < SLOW_RATE:
                    rates[peer] = len(children) * rate
        return rates
