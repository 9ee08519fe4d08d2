"""Collects the spokes' reports of their uplinks, and asks for a measurement where one is missing and may be needed.

A measurement costs a spoke up to 36 kB of padding (*trains*), so the hub asks only those that could become parents in a
swarm. It asks before the first burst, because a train is timed well only while the hub and the line are idle.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any, Final

from broker.hub.component import Component, Scheduler, earliest
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.protocol.gossip.policy import DISTANT_RTT, MIN_SUBSCRIBERS, hub_children
from broker.protocol.gossip.sites import TRAIN_INTERVAL
from broker.protocol.messages import UplinkMessage
from broker.protocol.wire import UPLINK_REPORTS

__all__ = ["Trains"]

REQUEST_INTERVAL: Final = 0.0125
"""Seconds between two requests. Trains that meet in the hub's downlink would measure that instead."""
BUSY_INTERVAL: Final = 0.25
"""Seconds after which a hub that was too busy looks again."""
MAX_TURNS: Final = 4
"""The most times that a connection is considered after it has subscribed."""
MAX_LATENESS: Final = 0.02
"""Seconds by which the hub's timer may be late, before the hub counts as too busy to acknowledge a train promptly."""
REPORT_INTERVAL: Final = 1.0
REPORT_BURST: Final = 8
"""A connection's reports take effect once in that many seconds, after this many at once. Each can rearrange a swarm."""


class Trains(Component):
    """Asks the subscribers of popular patterns for trains, one at a time, and passes their figures to the swarms."""

    def __init__(self, swarms: SwarmManager, scheduler: Scheduler, metrics: HubMetrics) -> None:
        self._swarms = swarms
        self._scheduler = scheduler
        self._context = swarms.context
        self._peers = swarms.directory.peers
        self.controls = {UplinkMessage.TYPE: self._on_report}
        self._waiting: dict[int, int] = {}
        """The connections that wait for their turn, each with the number of turns that it has left."""
        self._deferred: dict[int, tuple[float, int]] = {}
        """The connections that get a further turn if they still lack a figure: its time, and their turns left."""
        self._due = -math.inf
        self._metrics = metrics
        self._paid_until: dict[int, float] = {}
        """The time by which each connection has earned the reports that have taken effect."""
        self._held: dict[int, float] = {}
        """The newest rate of each connection that has reported too often."""
        self._release_at = -math.inf

    def on_subscribe(self, session: Session, patterns: Sequence[str]) -> None:
        """Queue the subscribers of those patterns whose bursts would probably go by gossip."""
        subscriptions = self._context.subscriptions
        now = self._context.clock.monotonic()
        for pattern in patterns:
            count = subscriptions.count_peers(pattern)
            if count < MIN_SUBSCRIBERS or self._swarms.setting_for(pattern) == "stream":
                continue
            if count <= hub_children(self._swarms.uplink.bandwidth(now)):  # the hub would feed them all itself
                continue
            newcomers = subscriptions.peers_of(pattern) if count == MIN_SUBSCRIBERS else [session.peer]
            for peer in newcomers:
                self._queue(peer, MAX_TURNS, now)

    def retune(self) -> Iterator[int]:
        for peer in list(self._peers.sessions):
            if (session := self._peers.sessions.get(peer)) is not None:
                self.on_subscribe(session, self._context.subscriptions.patterns(peer))
            yield 1

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._waiting.pop(session.peer, None)
        self._deferred.pop(session.peer, None)
        self._paid_until.pop(session.peer, None)
        self._held.pop(session.peer, None)

    def flush(self, now: float) -> float | None:
        turn = self._due if self._waiting else next((due for due, _ in self._deferred.values()), None)
        return earliest(turn, self._release_at if self._held else None)

    def tick(self, now: float) -> None:
        if now >= self._release_at:
            while self._held:
                self._apply(*self._held.popitem(), now)
        for peer, (_, turns) in list(takewhile(lambda entry: entry[1][0] <= now, self._deferred.items())):
            del self._deferred[peer]
            self._queue(peer, turns, now)
        if now < self._due:
            return
        uplink = self._swarms.uplink
        if now > self._due + MAX_LATENESS or (uplink.is_known(now) and uplink.is_busy(now)):
            self._due = now + BUSY_INTERVAL
            return
        while self._waiting:
            peer = next(iter(self._waiting))
            if self._take_turn(peer, self._waiting.pop(peer), now):
                self._due = now + REQUEST_INTERVAL
                return

    def _queue(self, peer: int, turns: int, now: float) -> None:
        if peer not in self._deferred and self._lacks_figure(peer):
            if not self._waiting:
                self._due = max(self._due, now)
            self._waiting.setdefault(peer, turns)
            self._scheduler.schedule_flush(self)

    def _take_turn(self, peer: int, turns: int, now: float) -> bool:
        """Ask a connection for trains if it could become a parent, and return whether it was asked."""
        if not self._lacks_figure(peer):
            return False
        location = self._peers.locate(peer)
        if location.changes_ports:  # mostly a mobile network, whose traffic is paid for
            return False
        if turns > 1:  # a new connection may still use a relay, and a train may be lost
            self._deferred[peer] = now + TRAIN_INTERVAL, turns - 1
        if not (location.site and self._peers.sites.claim_train(peer, now)):
            return False
        self._context.sessions.send(peer, UplinkMessage.TYPE, {})
        return True

    def _lacks_figure(self, peer: int) -> bool:
        session = self._peers.sessions.get(peer)
        if session is None or UPLINK_REPORTS not in session.registration.capabilities or session.is_hub:
            return False
        return self._peers.round_trip(peer) >= DISTANT_RTT and self._peers.uplink_of(peer) is None

    def _on_report(self, session: Session, detail: Any) -> None:
        """Handle ``hub.uplink``: a spoke's estimate of its uplink."""
        rate = UplinkMessage.read(detail).rate
        if not rate or session.peer not in self._peers.sessions:
            return
        now = self._context.clock.monotonic()
        if session.peer in self._held:
            self._metrics.record_limit("uplink_reports")
        elif self._paid_until.get(session.peer, now) <= now + (REPORT_BURST - 1) * REPORT_INTERVAL:
            self._apply(session.peer, rate, now)
            return
        elif not self._held:
            self._release_at = now + REPORT_INTERVAL
        self._held[session.peer] = rate

    def _apply(self, peer: int, rate: float, now: float) -> None:
        if (session := self._peers.sessions.get(peer)) is not None:
            paid_until = max(self._paid_until.get(peer, now), now) + REPORT_INTERVAL
            self._paid_until[peer] = min(paid_until, now + REPORT_BURST * REPORT_INTERVAL)
            self._peers.uplinks.on_report(session.node_id, rate)
            self._context.on_uplink_changed(peer)
