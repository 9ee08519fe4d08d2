"""A topic's delivery mode: stream (from the hub to each subscriber) or gossip (among the subscribers).

`ModeSelector` makes every change of mode. The configuration or a program's request takes precedence. Otherwise
(``auto``) a topic moves to gossip for a burst (hub/gossip/bursts.py), or because all streams together exceed the hub's
budget: the most expensive topics then move until the rest fits. The thresholds are in policy.py.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Literal

from broker.protocol.gossip.policy import MIN_COST, MIN_SUBSCRIBERS, RETURN_DELAY, RETURN_DIVISOR
from broker.protocol.messages import Mode

__all__ = ["Cause", "DeliverySetting", "ModeSelector", "StreamBudget", "TopicLoad", "select_modes"]

DeliverySetting = Literal["auto", "stream", "gossip"]
Cause = Literal["request", "withdrawal", "resume", "burst", "heavy", "light", "slower", "unfit"]
"""Why a topic's mode may change:

request     a spoke asks for gossip
withdrawal  that spoke has no more need of it
resume      spokes are still in the swarm, as after a restart of the hub
burst       gossip is expected to deliver a burst sooner
heavy       the streams exceed the budget
light       the streams would fit it easily
slower      gossip has proved slower than streams
unfit       the topic can never use gossip
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamBudget:
    """The bytes and the deliveries a second that the hub may send by stream, and its estimate of its ``uplink``."""

    uplink_bytes: float
    deliveries: float
    uplink: float = math.inf
    is_outdated: bool = False
    """Whether the uplink may have become faster. Only a burst that begins on streams can find out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicLoad:
    """A topic's events and bytes a second, and the number of its subscribers that can gossip."""

    subscribers: int
    events: float
    bytes: float

    def cost(self, budget: StreamBudget) -> float:
        """Return the share of the budget that sending this topic to each subscriber would use."""
        return self.subscribers * max(self.bytes / budget.uplink_bytes, self.events / budget.deliveries)


class ModeSelector:
    """Owns one topic's delivery mode. ``setting`` is the configured one."""

    def __init__(self, setting: DeliverySetting) -> None:
        self.setting: DeliverySetting = setting
        self.mode: Mode = "gossip" if setting == "gossip" else "standby"
        self.uplink_limited = False
        """Whether a burst has moved the topic, so that it must also fit the estimated uplink to return."""
        self._cheap_since: float | None = None
        self._pins: set[int] = set()

    @property
    def gossip(self) -> bool:
        """Whether the swarm carries the topic's events."""
        return self.mode != "standby"

    def change(self, cause: Cause, peer: int | None = None) -> None:
        """Apply a cause. With ``peer``, the swarm lasts until that connection's withdrawal."""
        before = self.gossip
        peers = set() if peer is None else {peer}
        match cause:
            case "request" if self.setting != "stream":
                self._pins |= peers
                self.mode = "gossip"
            case "withdrawal":
                self._pins -= peers
            case "resume" | "burst" | "heavy" if self.setting != "stream":
                self.uplink_limited |= cause == "burst"
                self.mode = self.mode if self.gossip else "hub"
            case "light" | "slower":
                self.mode = "standby"
            case "unfit":
                self.setting = "stream"
                self.mode = "standby"
                self._pins = set()
        if self.gossip != before:
            self._cheap_since = None

    def configure(self, setting: DeliverySetting) -> None:
        """Apply a new configured mode. With "auto" the mode stays, until `evaluate` finds a cause."""
        self.setting = setting
        self._cheap_since = None
        if setting == "gossip":
            self.mode = "gossip"
            self.uplink_limited = False
        elif setting == "stream":
            self.mode = "standby"
            self.uplink_limited = False
            self._pins = set()

    def note_busy(self) -> None:
        """Postpone the topic's return to streams, because a burst is still on its way to the subscribers."""
        self._cheap_since = None

    def evaluate(self, load: TopicLoad, budget: StreamBudget, now: float, *, others: float = 0.0) -> Cause | None:
        """Return the cause for a change that the topic's load gives, if any. Call this once a second.

        Args:
            others: The share of the budget that the other topics' streams use.
        """
        if self.setting == "gossip":
            return None
        if self.setting == "stream":
            return "light" if self.gossip else None
        if self.uplink_limited and (self.gossip or not budget.is_outdated):
            budget = replace(budget, uplink_bytes=min(budget.uplink, budget.uplink_bytes))
        cost = load.cost(budget)
        if not self.gossip:
            return "heavy" if others + cost > 1.0 and cost >= MIN_COST and load.subscribers >= MIN_SUBSCRIBERS else None
        if self._pins or ((others + cost) * RETURN_DIVISOR >= 1.0 and cost * RETURN_DIVISOR >= MIN_COST):
            self._cheap_since = None
        elif self.uplink_limited and budget.is_outdated:
            return "light"
        elif self._cheap_since is None:
            self._cheap_since = now
        elif now - self._cheap_since >= RETURN_DELAY:
            return "light"
        return None


def select_modes(
    topics: Iterable[tuple[str, ModeSelector, TopicLoad]], budget: StreamBudget, now: float
) -> dict[str, Cause]:
    """Weigh all topics together, and return those whose mode must change. Call this once a second.

    The most expensive topics move to gossip first, and the cheapest return first.
    """
    by_cost = sorted(
        ((load.cost(budget), topic, selector, load) for topic, selector, load in topics), key=lambda entry: entry[:2]
    )
    spent = sum(cost for cost, _, selector, _ in by_cost if not selector.gossip)
    causes: dict[str, Cause] = {}
    for cost, topic, selector, load in reversed(by_cost):
        if not selector.gossip and (cause := selector.evaluate(load, budget, now, others=max(spent - cost, 0.0))):
            spent = spent - cost
            causes[topic] = cause
    for cost, topic, selector, load in by_cost:
        if selector.gossip and (cause := selector.evaluate(load, budget, now, others=max(spent, 0.0))):
            spent = spent + cost
            causes[topic] = cause
    return causes
