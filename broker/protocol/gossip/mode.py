"""Which way the events of one topic take: stream, from the hub to each subscriber, or gossip, among the subscribers.

What the config or an author has settled is settled. Otherwise (``auto``) topics go by stream while that is cheap for
the hub, all of them together: when their streams cost more than the hub's uplink or processor budget the dearest go by
gossip, until the rest is within it. Between there and back stands a third of the budget for ten seconds, so that a
topic at the border does not go back and forth. Not here: the move itself (overlay.py).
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
"""Below it a swarm saves nothing: an author in it sends to five neighbours itself."""
MIN_COST: Final = 0.01
"""Part of the budget below which a topic is not worth a swarm, whatever the others cost."""
RETURN_DIVISOR: Final = 3.0
"""A topic goes back to the stream when its stream and the others' cost less than this part of the budget."""
RETURN_DELAY: Final = 10.0
"""Seconds for which it must."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamBudget:
    """What streams of all topics may cost the hub."""

    uplink_bytes: float
    """Bytes a second."""
    deliveries: float
    """Events a second, counted once for each subscriber."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicLoad:
    """What a topic has at the moment."""

    subscribers: int
    """Those that could gossip, or do."""
    events: float
    """A second."""
    bytes: float
    """A second."""

    def cost(self, budget: StreamBudget) -> float:
        """What streams would cost, as a part of the budget."""
        return self.subscribers * max(self.bytes / budget.uplink_bytes, self.events / budget.deliveries)


class ModeSelector:
    """One topic's. ``choice`` is the config's; ``gossip`` what it is now; ``switches`` only grows."""

    __slots__ = (
        "_budget",
        "_cheap_since",
        "_configured_budget",
        "_pins",
        "_requested",
        "_sharing_hubs",
        "gossip",
        "setting",
        "switches",
    )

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
        """What the topic's swarm carries. Publishers are members where the config, a program or another hub has asked
        for gossip; where ``auto`` has chosen it they send one copy, to the hub."""
        if not self.gossip:
            return "standby"
        return "gossip" if self._requested or self.setting == "gossip" else "hub"

    @property
    def uplink_limited(self) -> bool:
        """Whether the topic was moved because of the hub's uplink (`narrow`)."""
        return self._budget is not self._configured_budget

    def pin(self, peer: int) -> bool:
        """A spoke asks for gossip on this topic. False: the config says stream."""
        if self.setting == "stream":
            return False
        self._pins.add(peer)
        self._requested = True
        self._switch(True)
        return True

    def unpin(self, peer: int) -> None:
        """It is gone, or has gone back to the stream."""
        self._pins.discard(peer)
        self._sharing_hubs.discard(peer)

    def share_with_hub(self, peer: int | None) -> None:
        """Another hub of the realm has the topic too: while it is here there is a swarm, whatever the config says of
        spokes. None: no other hub is connected just now."""
        if peer is not None:
            self._sharing_hubs.add(peer)
        self._requested = True
        self._switch(True)

    def start_gossip(self) -> None:
        """The swarm is there already: a hub that was restarted finds its spokes in it."""
        if self.setting != "stream":
            self._switch(True)

    def limit_uplink(self, bandwidth: float) -> None:
        """Its streams have filled a line of so many bytes a second: it is by gossip until they would fit."""
        self._budget = replace(
            self._configured_budget, uplink_bytes=min(bandwidth, self._configured_budget.uplink_bytes)
        )
        self.start_gossip()

    def note_busy(self) -> None:
        """A burst is on its way to the members: the topic is not quiet, however little is published."""
        self._cheap_since = None

    def return_to_stream(self) -> None:
        """Gossip has not helped: the topic goes by stream again."""
        self._switch(False)

    def disable_gossip(self) -> None:
        """No swarm can carry it: from now on it goes by stream, whatever it costs and whoever asks."""
        self.setting = "stream"
        self._pins.clear()
        self._switch(False)

    def evaluate(self, load: TopicLoad, now: float, *, others: float = 0.0) -> bool:
        """Once a second. True when the way is another one from now on. ``others``: what the streams of the other topics
        cost, as a part of the budget."""
        if self._sharing_hubs or self.setting == "gossip":
            return False
        if self.setting == "stream":
            return self._switch(False)
        cost = load.cost(self._budget)
        if not self.gossip:
            dear = others + cost > 1.0 and cost >= MIN_COST
            return self._switch(dear and load.subscribers >= MIN_SUBSCRIBERS)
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
    """Once a second, all topics together: those whose way is another one from now on. The dearest leave the stream
    first, and the cheapest come back first."""
    by_cost = sorted(
        ((load.cost(budget), topic, carrier, load) for topic, carrier, load in topics), key=lambda one: one[:2]
    )
    spent = sum(cost for cost, _, carrier, _ in by_cost if not carrier.gossip)
    moved: list[str] = []
    for cost, topic, carrier, load in [one for one in reversed(by_cost) if not one[2].gossip]:
        if carrier.evaluate(load, now, others=max(spent - cost, 0.0)):
            spent -= cost
            moved.append(topic)
    for cost, topic, carrier, load in [one for one in by_cost if one[2].gossip and one[1] not in moved]:
        if carrier.evaluate(load, now, others=max(spent, 0.0)):
            spent += cost
            moved.append(topic)
    return moved
