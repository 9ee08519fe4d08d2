"""Keeps a hub's subscribers in the shared log, and takes over those of hubs that have left.

A hub has one record for each subscriber, under the key ``HUB NODE_ID``, and one for itself, with an empty NodeId.
Receipts need an answer from every hub that has records. A takeover moves some in each commit, and the hub's own last.
It does no harm if two hubs take over, or if the hub was only cut off: it writes its records again, and receipts merge
the copies.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final, Literal, Protocol, TypeVar

from pydantic_core import ValidationError

from broker.hub.cluster_state import Cluster
from broker.hub.reports.roster import DAMAGE_ADVICE, Subscriber
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.topic_store import StoreListener
from broker.protocol.reports.coverage import Standing
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.positions import Received
from broker.protocol.schema import validator
from broker.runtime.clock import Clock

__all__ = ["SharedRoster", "SubscriberRecord"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

KIND: Final = "subscribers"
TAKEOVER_DELAY: Final = 10.0
"""Seconds from the loss of a hub to the takeover, in which subscribers that it had not stored yet reach other hubs."""
TAKEOVER_STAGGER: Final = 0.5
"""Seconds that each hub leaves to the one with the next lower NodeId, so that usually only one takes over."""
TAKEN_PER_COMMIT: Final = 250
"""The most subscribers that one commit takes over, so that neither the hub nor Redis stands still."""
STALE_AFTER: Final = 2.0
"""Seconds without news of the log in which a hub may have joined unnoticed (membership.INTRODUCTION_TIMEOUT)."""


@dataclass(frozen=True, slots=True)
class SubscriberRecord:
    """One NodeId's present and ended subscriptions at a hub, its last reported events, and its coverage by topic."""

    subscriptions: tuple[Subscriber, ...]
    received: tuple[Received, ...]
    standings: dict[str, Standing] = field(default_factory=dict)
    files: tuple[FileReceipt, ...] = ()


@dataclass(frozen=True, slots=True)
class _HubRecord:
    name: str | None = None
    state: Literal["running", "stopped", "unstored"] = "running"
    """A hub is ``unstored`` while its subscribers are not in this log: it has yet to make its first commit, or has
    not run since the move of a store here. The other hubs, or the move, then write this record."""
    left_at: float | None = None
    """The store's time at which an ``unstored`` hub left."""


class _Owner(Protocol):
    def export(self, node_id: str, unix_now: float) -> SubscriberRecord | None: ...
    def adopt(self, node_id: str, record: SubscriberRecord, unix_now: float) -> None: ...
    def on_damaged(self) -> None: ...


class SharedRoster(StoreListener):
    """The stored copy of a hub's subscribers. With ``has_secret``, other hubs can join without asking this one."""

    def __init__(
        self, name: str | None, store: SharedStore, cluster: Cluster, clock: Clock, *, has_secret: bool
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._clock = clock
        self._has_secret = has_secret
        self._own = _HubRecord(name)
        self._stored: dict[str, set[str]] = {}
        """The NodeIds that have a record, by hub."""
        self._changed: set[str] = set()
        self._missing_since: dict[str, float] = {}
        self._current_at = self._commit_at = clock.monotonic()
        previous = self._read(cluster.hub, "", _HubRecord)
        self.has_crashed = previous is not None and previous.state == "running"
        self._put(cluster.hub, "", self._own)

    def attach(self, owner: _Owner) -> None:
        """Give the owner of the list what this hub's previous run stored, and follow the log from now on."""
        self._owner = owner
        self.on_updated((), [(KIND, key) for key in self._store.record_keys(KIND)])
        for node_id in self._stored[self._cluster.hub] - {""}:
            record = self._adopt(self._cluster.hub, node_id)
            current = owner.export(node_id, self._store.now())
            if record and current and _content(record) == _content(current):
                self._changed.discard(node_id)
        self._changed.discard("")
        self._store.add_listener(self)

    def note_change(self, node_id: str, *, is_known: bool) -> None:
        """Have the next commit write a subscriber's record. ``is_known`` is false once the hub has forgotten it."""
        if is_known or node_id in self._stored.get(self._cluster.hub, ()):
            self._changed.add(node_id)
            self._store.schedule_commit()
        else:  # bounds the set while Redis is away
            self._changed.discard(node_id)

    def close(self) -> None:
        """Record that this hub's records are final, so that another hub takes them over without delay."""
        self._own = replace(self._own, state="stopped")
        self._put(self._cluster.hub, "", self._own)

    def on_hub_registered(self, hub: str, name: str | None) -> None:
        """Write a record for a hub that has none, so that it is missed when it leaves."""

        def check() -> None:
            if hub not in self._stored or self._hub(hub).state == "unstored":
                self._put(hub, "", _HubRecord(name, "unstored"))

        self._store.when_stored(check)

    def required_hubs(self, max_offline: float, retired: Collection[str]) -> dict[str, str | None]:
        """Return the names, by NodeId, of the other hubs with subscribers. This hub is included if it cannot tell."""
        hubs = {hub: self._hub(hub) for hub in self._stored if hub != self._cluster.hub}
        oldest = self._store.now() - max(max_offline, TAKEOVER_DELAY)
        if self._is_stale and (self._has_secret or self._cluster.has_other_hubs):
            hubs[self._cluster.hub] = self._own
        return {
            hub: one.name
            for hub, one in hubs.items()
            if one.state != "unstored" or (hub not in retired and (one.left_at is None or one.left_at > oldest))
        }

    @property
    def _is_stale(self) -> bool:
        return self._clock.monotonic() - self._current_at > STALE_AFTER

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        for hub, _, node_id in (key.partition(" ") for kind, key in records if kind == KIND):
            self._index(hub, node_id)
            if hub == self._cluster.hub:
                self._changed.add(node_id)

    def on_commit_starting(self) -> None:
        now = self._clock.monotonic()
        own = self._cluster.hub
        others = self._cluster.others
        if not self._store.failure:
            self._current_at = self._commit_at
        self._commit_at = now
        missing = () if self._is_stale else self._stored.keys() - others.keys() - {own}
        self._missing_since = {hub: self._missing_since.get(hub, now) for hub in missing}
        for hub, since in self._missing_since.items():
            self._on_missing(hub, now - since - TAKEOVER_STAGGER * sum(other < own for other in others))
        while self._changed:
            node_id = self._changed.pop()
            self._put(own, node_id, self._owner.export(node_id, self._store.now()) if node_id else self._own)

    def _on_missing(self, hub: str, seconds: float) -> None:
        record = self._hub(hub)
        if record.state != "unstored":
            if seconds >= (0 if record.state == "stopped" else TAKEOVER_DELAY):
                self._take_over(hub)
        elif record.left_at is None:
            log.warning(
                "hub %s has left without storing its subscribers, so receipts are partial until it returns. "
                "If it will not return, ban that NodeId to give up its subscribers",
                hub,
            )
            self._put(hub, "", replace(record, left_at=self._store.now()))

    def _take_over(self, hub: str) -> None:
        for node_id in list(islice(filter(None, self._stored[hub]), TAKEN_PER_COMMIT)):
            self._adopt(hub, node_id)
            self._put(hub, node_id, None)
        if self._stored.get(hub) == {""}:
            self._put(hub, "", None)

    def _adopt(self, hub: str, node_id: str) -> SubscriberRecord | None:
        if (record := self._read(hub, node_id, SubscriberRecord)) is not None:
            self._owner.adopt(node_id, record, self._store.now())
        else:
            log.error("the record of the subscriber %.10s in the store is damaged. %s", node_id, DAMAGE_ADVICE)
            self._owner.on_damaged()
        return record

    def _hub(self, hub: str) -> _HubRecord:
        return self._read(hub, "", _HubRecord) or _HubRecord()

    def _read(self, hub: str, node_id: str, schema: Callable[..., T]) -> T | None:
        try:
            record: T = validator(schema).validate_json(self._store.record((KIND, f"{hub} {node_id}")) or b"")
        except ValidationError:
            return None
        return record

    def _put(self, hub: str, node_id: str, record: SubscriberRecord | _HubRecord | None) -> None:
        self._store.put(KIND, f"{hub} {node_id}", record)
        self._index(hub, node_id)

    def _index(self, hub: str, node_id: str) -> None:
        nodes = self._stored.setdefault(hub, set())
        (nodes.add if self._store.record((KIND, f"{hub} {node_id}")) else nodes.discard)(node_id)
        if not nodes:
            del self._stored[hub]


def _content(record: SubscriberRecord) -> object:
    """Return what a record says, without the orders and the exact times that change whenever it is loaded."""
    subscriptions = {
        (one.name, pattern, one.offline_since is None, one.visit)
        for one in record.subscriptions
        for pattern in one.patterns
    }
    return subscriptions, dict(record.received), record.standings, record.files
