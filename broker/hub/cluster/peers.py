"""Reports whether each other hub of the cluster is connected: as a metric, and in the log with the reason."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.cluster_state import Cluster
from broker.hub.sessions import Sessions
from broker.runtime.clock import Clock

__all__ = ["PeerStatus"]

log = logging.getLogger("broker.hub")

WARN_AFTER: Final = 5.0
"""Seconds for which another hub may be disconnected without a warning, as it is while it joins or restarts."""
WARNING_INTERVAL: Final = 60.0
"""Minimum seconds between warnings about one unreachable hub. A further one is logged only if the reason changes."""


@dataclass(slots=True)
class _Outage:
    warn_at: float
    reason: str | None = None
    """The reason in the latest warning, or None before the first."""


class PeerStatus(Collector):
    """The state of this hub's connections to the other hubs. ``expected`` returns the NodeIds of those that should be
    connected."""

    def __init__(self, cluster: Cluster, sessions: Sessions, clock: Clock, expected: Callable[[], list[str]]) -> None:
        self._cluster, self._sessions, self._clock, self._expected = cluster, sessions, clock, expected
        self._outages: dict[str, _Outage] = {}

    def on_connected(self, node_id: str) -> None:
        """Log that another hub has connected, at the same level as its outage."""
        outage = self._outages.pop(node_id, None)
        if outage is not None and outage.reason is not None:
            log.warning("hub %s of this cluster is reachable again", self._describe(node_id))
        else:
            log.info("connected to hub %s of this cluster", node_id[:10])

    def on_disconnected(self, node_id: str) -> None:
        """Note the start of an outage, unless another connection to that hub is open."""
        if node_id not in self._connected():
            self._outages.setdefault(node_id, _Outage(self._clock.monotonic() + WARN_AFTER))

    def forget(self, node_id: str) -> None:
        """Drop what is known of a hub that has left the cluster."""
        self._outages.pop(node_id, None)

    def on_dial_failed(self, node_id: str, reason: str) -> None:
        """Warn that another hub is unreachable, if it has been for some time."""
        if node_id in self._connected() or node_id not in self._expected():
            return
        self.on_disconnected(node_id)
        outage, now = self._outages[node_id], self._clock.monotonic()
        if now >= outage.warn_at and reason != outage.reason:
            outage.warn_at, outage.reason = now + WARNING_INTERVAL, reason
            log.warning("hub %s of this cluster is unreachable, still trying: %s", self._describe(node_id), reason)

    def expected_names(self) -> dict[str, str | None]:
        """Return the names, by NodeId, of the other hubs that should be connected."""
        return {node_id: self._cluster.names.get(node_id) for node_id in self._expected()}

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(
            "broker_cluster_peer_up",
            "1 if this hub is connected to another hub of its cluster, otherwise 0. The label is that hub's name, or "
            "the start of its NodeId if it has none.",
            labels=("peer",),
        )
        connected, names = self._connected(), self._cluster.names
        uses = Counter(names.values())
        for node_id in self._expected():
            name = names.get(node_id)
            family.add_metric((name if name and uses[name] == 1 else self._describe(node_id),), node_id in connected)
        yield family

    def _connected(self) -> set[str]:
        by_node = self._sessions.by_node
        return {hub for hub in self._cluster.others if any(one.is_hub for one in by_node.get(hub, {}).values())}

    def _describe(self, node_id: str) -> str:
        name = self._cluster.names.get(node_id)
        return f"{name} ({node_id[:10]})" if name else node_id[:10]
