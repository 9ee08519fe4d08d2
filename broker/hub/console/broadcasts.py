"""The rows from which the console draws a broadcast: each subscriber's status, site and assigned link.

The statuses are those of the coverage metrics (reports/coverage.py). watch.py streams the rows. All watchers
share them, so they have no device's error.
"""

from __future__ import annotations

from functools import cached_property
from hashlib import blake2b
from itertools import chain
from random import Random
from typing import Any

import orjson

from broker.errors import AccessDenied, TopicError, ValidationFailed
from broker.hub.access.admission import Admission
from broker.hub.cluster_queries import KeyedRows, Row
from broker.hub.component import Component
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.reports.coverage import Coverage
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.liveness import Liveness
from broker.protocol.reports.coverage import Broadcast
from broker.protocol.reports.departures import MAX_DEPARTURES
from broker.protocol.topics.patterns import check_topic
from broker.runtime.clock import Clock

__all__ = ["Broadcasts"]


class Broadcasts(Component):
    """The hub component that lists this hub's part of each broadcast, and decides who may see it."""

    def __init__(
        self,
        sessions: Sessions,
        coverage: Coverage,
        swarms: SwarmManager,
        admission: Admission,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._coverage = coverage
        self._swarms = swarms
        self._admission = admission
        self._clock = clock
        self._sessions = sessions
        self._directory = swarms.directory
        self._rng = rng
        self._last_sites: dict[str, str] = {}
        """The site at which each spoke last fell silent, because a dead device has neither a place nor an address."""

    @cached_property
    def _salt(self) -> bytes:
        return self._rng.randbytes(16)

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        if before is Liveness.RESPONSIVE and (site := self._site(session.peer)):
            self._last_sites.pop(session.node_id, None)
            self._last_sites[session.node_id] = site
            if len(self._last_sites) > MAX_DEPARTURES:  # receipts have forgotten the oldest too, and counted it
                del self._last_sites[next(iter(self._last_sites))]

    def _site(self, peer: int) -> str | None:
        peers = self._directory.peers
        return peers.locate(peer).site if peer in peers.sessions else None

    def check(self, caller: str, topic: Any) -> str:
        """Return ``topic`` if it is a topic whose receipts the caller may read, and raise a CallError otherwise."""
        if not isinstance(topic, str):
            raise ValidationFailed("the list broadcast needs a topic")
        try:
            check_topic(topic)
        except TopicError as error:
            raise ValidationFailed(str(error)) from None
        if not self._admission.permissions_of(caller).may("publish", topic):
            raise AccessDenied(f"who has an event of {topic!r} is shown only to administrators and its publishers")
        return topic

    def visible(self, caller: str, rows: dict[str, bytes]) -> dict[str, bytes]:
        """Return the encoded rows of the topics whose receipts the caller may read."""
        permissions = self._admission.permissions_of(caller)
        return {key: row for key, row in rows.items() if permissions.may("publish", orjson.loads(row)["topic"])}

    def summaries(self) -> KeyedRows:
        """Return a row for each broadcast topic, with the number of subscribers in each status, state and step."""

        def summary(topic: str, one: Broadcast) -> Row:
            steps = +one.step_counts if one.has_file else {}
            return {"topic": topic, "counts": +one.counts, "states": one.states, "steps": steps}

        return [(topic, summary(topic, one)) for topic, one in sorted(self._coverage.topics().items())]

    def missing(self) -> KeyedRows:
        """Return a row for each subscriber that the metrics name as failed, missing, gone or shut down."""
        topics = self._coverage.topics()
        rows = dict[str, Row]()
        for one in chain(self._coverage.failed(), *self._coverage.named()):
            step = topics[one.topic].steps.get(one.node_id)
            rows[f"{one.node_id[:16]} {one.topic}"] = one._asdict() | {"step": step}
        return sorted(rows.items())

    def spokes(self, topic: str) -> KeyedRows:
        """Return a row for each subscriber of a topic, and for each other member of its swarm.

        Missing subscribers have the first keys, so that a truncated list keeps them.
        """
        subscribers = self._coverage.subscribers(topic)
        now = self._clock.time()
        steps = self._coverage.topics().get(topic, Broadcast()).steps
        swarm = self._swarms.by_topic.get(topic)
        places = swarm.overlay.places if swarm else {}
        state = self._swarms.topics.by_name.get(topic)
        rows = dict[str, Row]()
        for node_id in subscribers.keys() | places.keys():
            place = places.get(node_id)
            peer = self._directory.newest_connection(node_id)
            if peer is None:
                name = node_id[:10]
                carrier = None
                site = self._last_sites.get(node_id)
            else:
                by_gossip = state and peer in state.gossip_subscribers
                name = self._sessions[peer].name
                carrier = "gossip" if by_gossip else "stream"
                site = place.site if place else self._site(peer)
            if (receipt := subscribers.get(node_id)) is None:
                receipt = {"name": name, "status": None, "missing_for": None}
                carrier = "gossip" if swarm and swarm.membership.active else None
            since = None if receipt["missing_for"] is None else round(now - receipt["missing_for"])
            rows[f"{since is None:d} {node_id[:16]} {self._swarms.cluster.hub[:10]}"] = {
                "node_id": node_id,
                "name": receipt["name"],
                "status": receipt["status"],
                "step": steps.get(node_id),
                "since": since,
                "carrier": carrier,
                "parent": place and place.parent and place.parent.id,
                # A site is a public address, which no other list reveals.
                "site": blake2b(site.encode(), key=self._salt, digest_size=5).hexdigest() if site else None,
            }
        return sorted(rows.items())
