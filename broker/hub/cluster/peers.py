"""Reports the cluster's members and whether each is connected: as metrics, in /readyz, and in the log with the
reason."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.cluster.departures import Departures
from broker.hub.cluster_state import Cluster
from broker.hub.sessions import Sessions
from broker.monitoring.exposition import CounterTable, GaugeTable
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


class _Peer(NamedTuple):
    node_id: str
    name: str | None
    state: str


class PeerStatus(Collector):
    """The state of this hub's connections to the other hubs. ``expected`` returns the NodeIds of those that should be
    connected."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: Sessions,
        clock: Clock,
        expected: Callable[[], list[str]],
        is_retired: Callable[[str], bool],
    ) -> None:
        self._is_retired = is_retired
        self._cluster = cluster
        self._sessions = sessions
        self._clock = clock
        self._expected = expected
        self._outages: dict[str, _Outage] = {}
        self._departures = Departures()
        self.has_lease = True
        """False while a hub on Redis cannot renew its membership."""
        self.joined_at: float | None = None
        """The Unix time at which the hub joined by ``cluster.secret``; None for other hubs."""

    def on_leases(self, leased: Set[str], released: Iterable[str], lease_seconds: float) -> None:
        """Record which other hubs have a lease in Redis, and which have ended theirs to stop in order."""
        self._departures.on_leases(leased, self._cluster.names, self._clock.monotonic(), lease_seconds)
        for node_id in released:
            self._departures.set_stopping(node_id, True)

    def on_loading(self, hubs: Iterable[str]) -> None:
        """Put off the warnings about hubs that have a lease, and accept no connection until they have loaded."""
        for node_id in hubs:
            if node_id in self._outages:
                self._outages[node_id].warn_at = self._clock.monotonic() + WARN_AFTER

    def on_connected(self, node_id: str) -> None:
        """Log that another hub has connected, at the same level as its outage."""
        self._departures.set_stopping(node_id, False)
        outage = self._outages.pop(node_id, None)
        if outage is not None and outage.reason is not None:
            log.warning("hub %s of this cluster is reachable again", self._describe(node_id))
        else:
            log.info("connected to hub %s of this cluster", node_id[:10])

    def on_disconnected(self, node_id: str, *, stopped: bool = False) -> None:
        """Note the start of an outage, unless another connection to that hub is open. ``stopped`` means that the hub
        closed the connection to stop in order, which it cannot tell Redis while that is away."""
        if stopped:
            self._departures.set_stopping(node_id, True)
        if node_id not in self._connected():
            self._outages.setdefault(node_id, _Outage(self._clock.monotonic() + WARN_AFTER))

    def forget(self, node_id: str) -> None:
        """Record that a hub has left the cluster."""
        self._outages.pop(node_id, None)
        if self._departures.on_departed(node_id, self._clock.monotonic()):
            log.warning("hub %s is lost: its lease has ended without an orderly stop", node_id[:10])

    def on_dial_failed(self, node_id: str, reason: str) -> None:
        """Warn that another hub is unreachable, if it has been for some time."""
        if node_id in self._connected() or node_id not in self._expected():
            return
        self.on_disconnected(node_id)
        outage = self._outages[node_id]
        now = self._clock.monotonic()
        if now >= outage.warn_at and reason != outage.reason:
            outage.warn_at = now + WARNING_INTERVAL
            outage.reason = reason
            log.warning("hub %s of this cluster is unreachable, still trying: %s", self._describe(node_id), reason)

    def expected_names(self) -> dict[str, str | None]:
        """Return the names, by NodeId, of the other hubs that should be connected."""
        return {node_id: self._cluster.names.get(node_id) for node_id in self._expected()}

    def readiness_details(self) -> dict[str, Any]:
        """Return the cluster's state for the body of /readyz, or nothing for a hub without Redis.

        It does not affect readiness: a hub that is cut off still serves its own spokes, and an outage of Redis would
        take all hubs out of a load balancer together.
        """
        hubs = self._count_hubs(self._peers())
        if not self._cluster.shares_store:
            return {}
        problems = {
            "no_lease": not self.has_lease,
            "isolated": hubs["connected"] == 1 and hubs["unreachable"] > 0,
            "hubs_missing": hubs["unreachable"] + hubs["lost"] > 0,
        }
        return {"cluster": {"hubs": hubs, "problems": [name for name, applies in problems.items() if applies]}}

    def collect(self) -> Iterable[Metric]:
        peers = self._peers()
        up = GaugeMetricFamily(
            "broker_cluster_peer_up",
            "1 if this hub is connected to another hub of its cluster, otherwise 0. The label is that hub's name, or "
            "the start of its NodeId if it has none.",
            labels=("peer",),
        )
        uses = Counter(peer.name for peer in peers)
        for node_id, name, state in peers:
            up.add_metric((name if name and uses[name] == 1 else _describe(node_id, name),), state == "connected")
        yield up
        yield GaugeTable(
            "broker_cluster_members",
            "Hubs of the cluster as this hub sees them, by state: connected (including itself), unreachable, or lost "
            "(gone from a cluster on Redis without an orderly stop, and not replaced).",
            ("state",),
            [((state,), count) for state, count in self._count_hubs(peers).items()],
        )
        yield from self._redis_families()

    def _redis_families(self) -> Iterable[Metric]:
        departures = self._departures
        now = self._clock.monotonic()
        yield CounterTable(
            "broker_cluster_departures",
            "Other hubs that have left a cluster on Redis, by reason: stopped (cleanly) or lost.",
            ("reason",),
            [((reason,), count) for reason, count in departures.counts.items()],
        )
        lease = GaugeMetricFamily(
            "broker_cluster_lease_held",
            "1 if the hub's last renewal of its membership in Redis succeeded, otherwise 0. Absent without Redis.",
        )
        if self._cluster.shares_store:
            lease.add_metric((), self.has_lease)
        yield lease
        joined = GaugeMetricFamily(
            "broker_cluster_joined_timestamp_seconds",
            "Unix time at which a hub with cluster.secret joined its cluster. The label is the start of its NodeId.",
            labels=("member",),
        )
        if self.joined_at is not None:
            joined.add_metric((self._cluster.hub[:10],), self.joined_at)
        yield joined
        stopped = GaugeMetricFamily(
            "broker_cluster_peer_stopped_seconds",
            "Time since another hub left a cluster on Redis in order, for 15 minutes. The label is the start of its "
            "NodeId.",
            labels=("member",),
        )
        for node_id, departure in departures.stopped.items():
            stopped.add_metric((node_id[:10],), now - departure.at)
        yield stopped

    def _peers(self) -> list[_Peer]:
        """Return the other hubs that should be connected, including lost ones."""
        self._departures.expire(self._clock.monotonic())
        connected = self._connected()
        cluster = self._cluster
        members = [
            _Peer(hub, cluster.names.get(hub), "connected" if hub in connected else "unreachable")
            for hub in self._expected()
        ]
        lost = {hub: one for hub, one in self._departures.lost.items() if not self._is_retired(hub)}
        return members + [_Peer(hub, one.name, "lost") for hub, one in lost.items() if hub not in cluster.others]

    @staticmethod
    def _count_hubs(peers: list[_Peer]) -> dict[str, int]:
        counts = Counter(["connected", *(peer.state for peer in peers)])
        return {state: counts[state] for state in ("connected", "unreachable", "lost")}

    def _connected(self) -> set[str]:
        by_node = self._sessions.by_node
        return {hub for hub in self._cluster.others if any(one.is_hub for one in by_node.get(hub, {}).values())}

    def _describe(self, node_id: str) -> str:
        return _describe(node_id, self._cluster.names.get(node_id))


def _describe(node_id: str, name: str | None) -> str:
    return f"{name} ({node_id[:10]})" if name else node_id[:10]
