"""Measures the bytes that the hub sends into each topic's swarm, and reports the topics for which gossip saves no
bandwidth, or could not take a burst."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from broker.hub.component import Component
from broker.hub.gossip.bursts import BurstChooser
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.sessions import Sessions
from broker.hub.topics.state import TopicState
from broker.monitoring.exposition import GaugeTable
from broker.protocol.reports.message import REPORTS
from broker.protocol.reports.savings import Problem, Totals, diagnose
from broker.runtime.clock import Clock

__all__ = ["LOG_INTERVAL", "WINDOW", "GossipSavings"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 2.0
"""Seconds between readings of how many bytes the hub has sent into each gossip swarm. What a swarm sends after its last
reading is not counted."""
WINDOW: Final = 30.0
"""Seconds over which the hub evaluates whether gossip saves it bandwidth on a topic. A warning takes two bad windows in
a row, because reports lag behind events."""
LOG_INTERVAL: Final = 600.0
"""The minimum seconds between log warnings about ineffective gossip."""
MAX_LOGGED_TOPICS: Final = 5
EXPLANATIONS: Final[dict[Problem, str]] = {
    "serves_nobody": "no subscriber is served by gossip",
    "saves_nothing": "the hub sends more into the swarm than gossip delivers",
}


@dataclass(slots=True)
class _Meter:
    """The byte counts of one gossip topic, and whether gossip was found to be ineffective for it."""

    state: TopicState
    window_start: Totals
    sent: int = 0
    sent_by_handle: dict[int, int] = field(default_factory=dict)
    suspect: bool = False
    problem: Problem | None = None


class GossipSavings(Component, Collector):
    """Measures whether gossip saves the hub any bytes on each topic."""

    def __init__(self, sessions: Sessions, swarms: SwarmManager, bursts: BurstChooser, clock: Clock) -> None:
        self._sessions = sessions
        self._swarms = swarms
        self._bursts = bursts
        self._meters: dict[str, _Meter] = {}
        now = clock.monotonic()
        self._poll_at = now + POLL_INTERVAL
        self._evaluate_at = now + WINDOW
        self._log_at = now

    def flush(self, now: float) -> float:
        return self._poll_at

    def tick(self, now: float) -> None:
        self._poll_at = now + POLL_INTERVAL
        self._poll()
        if now >= self._evaluate_at:
            self._evaluate_at = now + WINDOW
            for meter in self._meters.values():
                self._evaluate(meter)
            self._warn(now)

    def _poll(self) -> None:
        known = self._meters
        self._meters = {}
        for topic, swarm in self._swarms.by_topic.items():
            meter = known.get(topic)
            state = swarm.state
            if meter is None or meter.state is not state:
                meter = _Meter(state, Totals(state.published_bytes, state.gossip_bytes, 0))
            self._meters[topic] = meter
            readings = {handle.id: handle.counters().get("sent_bytes", 0) for handle in swarm.handles.values()}
            grown = sum(sent - meter.sent_by_handle.get(handle, 0) for handle, sent in readings.items())
            meter.sent_by_handle = readings
            meter.sent += grown
            state.counters.totals.swarm_bytes += grown

    def _evaluate(self, meter: _Meter) -> None:
        state = meter.state
        before = meter.window_start
        after = meter.window_start = Totals(state.published_bytes, state.gossip_bytes, meter.sent)
        problem = None
        if state.ingress.name == "gossip":
            members = [self._sessions[peer] for peer in state.gossip_subscribers if peer in self._sessions]
            unreported = sum(REPORTS not in member.registration.capabilities for member in members)
            problem = diagnose(before, after, by_gossip=len(members), unreported=unreported)
        meter.problem = problem if meter.suspect else None
        meter.suspect = problem is not None

    def _warn(self, now: float) -> None:
        found = [f"{topic} ({EXPLANATIONS[meter.problem]})" for topic, meter in self._meters.items() if meter.problem]
        if found and now >= self._log_at:
            self._log_at = now + LOG_INTERVAL
            log.warning(
                "gossip does not pay off for %d of the topics that use it: %s. Check that subscribers can reach each "
                'other over UDP, or set the topic to "stream" in topics.carriers',
                len(found),
                ", ".join(found[:MAX_LOGGED_TOPICS]),
            )

    def collect(self) -> Iterator[Metric]:
        self._poll()
        problems: dict[TopicState, Problem] = dict.fromkeys(self._bursts.unserved, "serves_nobody")
        problems |= {one.state: one.problem for one in self._meters.values() if one.problem}
        counts = Counter((state.counters.totals.label, problem) for state, problem in problems.items())
        yield GaugeTable(
            "broker_gossip_ineffective",
            "Topics whose gossip has served nobody or saved nothing for a minute, or could not take the last burst.",
            ("topic", "reason"),
            list(counts.items()),
        )
