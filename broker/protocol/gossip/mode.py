"""Chooses each topic's delivery mode: stream (from the hub to each subscriber) or gossip (among the subscribers).

The configuration or a program's request takes precedence. Otherwise (``auto``) topics use streams while all of them
together fit the hub's uplink and CPU budget. Above the budget, the most expensive topics move to gossip until the rest
fits. A topic moves back only after the cost has stayed below a third of the budget for ten seconds, so that it does not
flap. The move itself is in overlay.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, Literal

from broker.protocol.messages import Mode

__all__ = [
    "MIN_COST",
    "MIN_SUBSCRIBERS",
    "DeliverySetting",
    "ModeSelector",
    "StreamBudget",
    "TopicLoad",
    "select_modes",
]

DeliverySetting = Literal["auto", "stream", "gossip"]

MIN_SUBSCRIBERS: Final = 8
"""The fewest subscribers that a topic needs before the hub automatically moves it to gossip.

Below that it saves nothing, since a sender in a swarm serves up to five neighbours itself.
"""
MIN_COST: Final = 0.01
"""The smallest share of the hub's sending capacity that a topic must use before the hub moves it to gossip.

The capacity is a `StreamBudget`. The limit applies however much the other topics use.
"""
RETURN_DIVISOR: Final = 3.0
"""The hysteresis factor that keeps a topic from flapping between gossip and delivery by the hub.

A topic leaves gossip when the hub's total load would then be below its sending capacity (`StreamBudget`) divided by
this.
"""
RETURN_DELAY: Final = 10.0
"""Seconds for which a gossip topic's traffic must stay low before the hub delivers it by stream again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamBudget:
    """The load that the hub may take on by sending each subscriber its own copy of events, before it moves topics to
    gossip."""

    uplink_bytes: float
    """The bytes a second that the hub may send to subscribers before it moves topics to gossip."""
    deliveries: float
    """The events a second that the hub may send, counted once for each subscriber, before it moves topics to gossip."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicLoad:
    """A topic's current traffic and number of subscribers."""

    subscribers: int
    """The number of the topic's subscribers that support gossip, whether or not they use it now."""
    events: float
    """The number of events published on the topic each second."""
    bytes: float
    """The number of bytes published on the topic each second."""

    def cost(self, budget: StreamBudget) -> float:
        """Return the fraction of the hub's delivery budget that sending this topic to each subscriber separately would
        use."""
        return self.subscribers * max(self.bytes / budget.uplink_bytes, self.events / budget.deliveries)


class ModeSelector:
    """Decides whether one topic is delivered by stream (from the hub to each subscriber) or by gossip.

    ``setting`` is the configured mode, ``gossip`` is the current decision, and ``switches`` counts its changes.
    """

    def __init__(self, setting: DeliverySetting, budget: StreamBudget) -> None:
        self.setting: DeliverySetting = setting
        self._budget = self._configured_budget = budget
        self.gossip = setting == "gossip"
        self.switches = 0
        self._cheap_since: float | None = None
        self._pins: set[int] = set()
        self._sharing_hubs: set[int] = set()
        self._requested = False

    @property
    def mode(self) -> Mode:
        """The source of events in the topic's gossip swarm: nobody, the publishers or the hub.

        It is "standby" while streams deliver the topic. It is "gossip", with publishers as members, if the
        configuration, a program or another hub asked for gossip. It is "hub" if ``auto`` chose gossip: publishers then
        send one copy to the hub, which feeds the swarm.
        """
        if not self.gossip:
            return "standby"
        return "gossip" if self._requested or self.setting == "gossip" else "hub"

    @property
    def uplink_limited(self) -> bool:
        """Whether the topic moved to gossip because the hub's outgoing bandwidth was saturated (see `limit_uplink`)."""
        return self._budget is not self._configured_budget

    @property
    def is_pinned(self) -> bool:
        """Whether this hub's configuration or one of its spokes asks for gossip."""
        return self.setting == "gossip" or bool(self._pins)

    def pin(self, peer: int) -> bool:
        """Keep the topic on gossip because a spoke asks for it. Return False if the topic is configured for streams."""
        if self.setting == "stream":
            return False
        self._pins.add(peer)
        self._requested = True
        self._switch(True)
        return True

    def unpin(self, peer: int) -> None:
        """Withdraw a connection's request to keep the topic on gossip, because it has closed or returned to stream
        delivery."""
        self._pins.discard(peer)
        self._sharing_hubs.discard(peer)

    def share_with_hub(self, peer: int | None) -> None:
        """Switch the topic to gossip because another hub of the cluster shares it, whatever is configured for spokes.

        Args:
            peer: The connection of a hub that needs the swarm, which then lasts until `unpin`; or None.
        """
        if peer is not None:
            self._sharing_hubs.add(peer)
        self._requested = True
        self._switch(True)

    def start_gossip(self) -> None:
        """Switch the topic to gossip unless the topic is configured for streams, for example when a restarted hub finds
        its spokes still in the swarm."""
        if self.setting != "stream":
            self._switch(True)

    def limit_uplink(self, bandwidth: float) -> None:
        """Switch the topic to gossip because the hub's outgoing link is saturated at ``bandwidth`` bytes a second.

        The topic stays on gossip until a copy for each subscriber would fit that bandwidth.
        """
        self._budget = replace(
            self._configured_budget, uplink_bytes=min(bandwidth, self._configured_budget.uplink_bytes)
        )
        self.start_gossip()

    def note_busy(self) -> None:
        """Postpone the topic's return from gossip to stream delivery, because a burst is still on its way to the
        subscribers."""
        self._cheap_since = None

    def return_to_stream(self) -> None:
        """Switch the topic back to stream delivery by the hub, because gossip has not helped."""
        self._switch(False)

    def disable_gossip(self) -> None:
        """Switch the topic to stream delivery by the hub for good, whatever that costs and whoever asks for gossip."""
        self.setting = "stream"
        self._pins.clear()
        self._switch(False)

    def evaluate(self, load: TopicLoad, now: float, *, others: float = 0.0) -> bool:
        """Decide again between stream and gossip delivery for the topic, and return whether the choice has changed.
        Call this once a second.

        Args:
            others: The fraction of the budget that the other topics' streams use.
        """
        if self._sharing_hubs or self.setting == "gossip":
            return False
        if self.setting == "stream":
            return self._switch(False)
        cost = load.cost(self._budget)
        if not self.gossip:
            expensive = others + cost > 1.0 and cost >= MIN_COST
            return self._switch(expensive and load.subscribers >= MIN_SUBSCRIBERS)
        if self._pins or ((others + cost) * RETURN_DIVISOR >= 1.0 and cost * RETURN_DIVISOR >= MIN_COST):
            self._cheap_since = None
        elif self._cheap_since is None:
            self._cheap_since = now
        elif now - self._cheap_since >= RETURN_DELAY:
            return self._switch(False)
        return False

    def _switch(self, gossip: bool) -> bool:
        if gossip == self.gossip:
            return False
        self.gossip, self._cheap_since = gossip, None
        self._requested &= gossip
        self.switches += 1
        return True


def select_modes(topics: Iterable[tuple[str, ModeSelector, TopicLoad]], budget: StreamBudget, now: float) -> list[str]:
    """Decide again between stream and gossip delivery for all topics together, and return the topics whose mode has
    changed.

    The most expensive topics move to gossip first, and the cheapest return first. Call this once a second.
    """
    by_cost = sorted(
        ((load.cost(budget), topic, selector, load) for topic, selector, load in topics), key=lambda entry: entry[:2]
    )
    spent = sum(cost for cost, _, selector, _ in by_cost if not selector.gossip)
    moved: list[str] = []
    for cost, topic, selector, load in [entry for entry in reversed(by_cost) if not entry[2].gossip]:
        if selector.evaluate(load, now, others=max(spent - cost, 0.0)):
            spent -= cost
            moved.append(topic)
    for cost, topic, selector, load in [entry for entry in by_cost if entry[2].gossip and entry[1] not in moved]:
        if selector.evaluate(load, now, others=max(spent, 0.0)):
            spent += cost
            moved.append(topic)
    return moved
