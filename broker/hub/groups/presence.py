"""Publishes an event when a spoke comes online or goes offline, and the spoke's last will (as in MQTT) if it vanishes.

A spoke opts in by sending ``hub.presence``. Its NodeId is offline when the last connection that opted in has said
goodbye, or has been closed for the grace period that the spoke chose (``after``). Only in the second case is its will
published. An absent spoke counts as disconnected, and as connected again when it is heard. After its own start or
pause, the hub waits at least until every live spoke has had time to reconnect.

No will is published for a spoke that has moved to another hub of the cluster, so those hubs are asked first. Nor is one
published for a program that was restarted under a new NodeId (restarts.py). ``since="last"`` leaves out the presence of
such a program's past runs.

A hub that loses a spoke and all other hubs at the same time may itself be cut off, while the spoke has moved. It holds
the will until it can ask.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, Final

from broker.errors import TopicError
from broker.hub.access.admission import Admission
from broker.hub.component import Component, Scheduler, earliest
from broker.hub.groups.publisher import HubPublisher
from broker.hub.groups.restarts import RestartDetector, identity_of
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.topics import Topics
from broker.protocol.codec import decode, encode
from broker.protocol.groups.messages import MAX_WILL_BYTES, Presence
from broker.protocol.liveness import Liveness
from broker.protocol.messages import LENIENT, Schema
from broker.protocol.pauses import PauseDetector
from broker.protocol.reconnect import RECONNECT_TIME
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.wire import PRESENCE_PREFIX
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["PresenceTracker"]

log = logging.getLogger("broker.hub")

KIND: Final = "presence"
LAST_RUN: Final = "last_run"
"""The kind of the stored records that hold the last NodeId of each offline program, so that its restart under a new
NodeId is recognised."""
MAX_PRESENT: Final = 20_000
"""The most NodeIds whose presence the hub tracks, online or expected to reconnect: as many as there can be
connections."""
OFFLINE_AGE: Final = RetentionPolicy().age
"""Seconds for which the hub retains the event which says that a spoke is offline."""
CLUSTER_QUERY_TIMEOUT: Final = 1.0
"""Seconds for other hubs to answer that a missing spoke is connected to them."""
QUERIES_AFTER_OUTAGE: Final = 5
"""How often other hubs are asked about a spoke whose will was held, since their links take a moment to settle."""
SAME_OUTAGE: Final = 10.0
"""Seconds within which the timeouts of a spoke and of another hub count as one outage."""
MAX_WILL_HOLD: Final = 120.0
"""Seconds for which a hub that is cut off from the other hubs holds a will, if it still hears any spoke."""
CHECK_INTERVAL: Final = 0.1
"""Seconds between checks for traffic from a spoke that may be dead, because the same program has connected under a new
NodeId."""
NO_CAPACITY: Final = "presence and will are refused: the hub tracks too many spokes, or its store is full"
TIMED_OUT: Final = "idle timeout"
"""The start of the close reason that all transports give for a connection that timed out."""


@dataclass(frozen=True)
class _HubPresenceMessage(Schema):
    """The message with which hubs find out whether a disconnected spoke has moved to another hub of the cluster.

    The question has the spoke's NodeId in ``missed``. A hub to which it is connected answers with the NodeId in
    ``here``.
    """

    TYPE = "hub.presence"
    missed: Annotated[str | None, LENIENT] = None
    here: Annotated[str | None, LENIENT] = None


@dataclass(slots=True)
class _PresenceState:
    """The presence record of a spoke that is online or expected to reconnect: its name, last-will event and
    connections."""

    name: str
    after: float
    will: str | None
    identity: str | None
    connections: set[int] = field(default_factory=set)
    timed_out_at: float | None = None
    queries_left: int = 1
    """How many more times the other hubs are asked whether the spoke has moved."""


class PresenceTracker(Component):
    """The hub component that publishes ``hub.presence.NODEID`` events, and the wills of spokes that disappear."""

    def __init__(
        self,
        topics: Topics,
        publisher: HubPublisher,
        transport: Transport,
        sessions: Sessions,
        admission: Admission,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._store, self._publisher, self._sessions, self._admission = topics.store, publisher, sessions, admission
        self._topics, self._transport, self._clock = topics, transport, clock
        self._present: dict[str, _PresenceState] = {}
        self._announced: dict[int, Presence] = {}
        """The ``hub.presence`` message of each connection, to apply again when an absent spoke is heard, or when it
        gains the permission for its will."""
        self._disconnected: dict[str, float] = {}
        """The time at which each disconnected spoke will be declared offline."""
        self._pauses, self._no_expiry_until = PauseDetector(), -math.inf
        self._hub_timed_out_at = -math.inf
        self._restarts = RestartDetector()
        self._watched: dict[str, list[tuple[int, float]]] = {}
        """The connected spokes that may be dead, because the same program has connected again under a new NodeId.

        Each maps to its connection statistics at that moment. A change in those shows that the spoke is alive.
        """
        self._last_runs: dict[str, str] = self._store.records(LAST_RUN)
        for node_id, (name, after, will) in self._store.records(KIND).items():
            identity = _identity(node_id, name, will)
            self._present[node_id] = _PresenceState(name, after, will, identity)
            self._disconnected[node_id] = clock.monotonic() + max(after, RECONNECT_TIME)
            if identity is not None:
                self._restarts.add(identity, node_id, first_seen=False)
        for state in topics.matching([f"{PRESENCE_PREFIX}*"]):
            self._update_expiry(state.topic)
        self.controls = {"hub.presence": self._on_presence}
        if self._disconnected:
            scheduler.schedule_flush(self)

    def _on_presence(self, session: Session, detail: Any) -> None:
        if session.is_hub:
            self._on_hub_message(session, detail)
        elif (presence := Presence.read(detail)).online:
            self._set_online(session, presence)
        else:
            self._announced.pop(session.peer, None)
            if self._remove_connection(session):
                self._on_alive(session.node_id)
                self._set_offline(session.node_id, will=False)

    def _set_online(self, session: Session, presence: Presence) -> None:
        node_id, before = session.node_id, self._present.get(session.node_id)
        if before is None and (len(self._present) >= MAX_PRESENT or self._store.full):
            self._sessions.send_error(session.peer, "LIMIT", NO_CAPACITY, None)
            return
        will = presence.will if presence.will is not None and self._check_will(session, presence.will) else None
        self._announced[session.peer] = presence
        connections = {session.peer, *(before.connections if before else ())}
        identity = _identity(node_id, session.name, will)
        if before is not None:
            self._on_alive(node_id)
            if before.identity not in (None, identity):
                self._restarts.remove(before.identity, node_id, disconnected=self._disconnected)
        self._present[node_id] = _PresenceState(session.name, presence.after, will, identity, connections)
        self._disconnected.pop(node_id, None)
        self._store.put(KIND, node_id, [session.name, presence.after, will])
        if identity is not None:
            first_seen = before is None and PRESENCE_PREFIX + node_id not in self._topics.by_name
            self._replace_past_run(identity, node_id, first_seen=first_seen)
        if before is None:
            session.batch_events += 1  # the presence event counts against the spoke's publish rate
            self._publish_presence(node_id, session.name, online=True)

    def _replace_past_run(self, identity: str, node_id: str, *, first_seen: bool) -> None:
        """Retire the previous NodeId of a program that may have restarted as ``node_id``.

        The previous NodeId is declared offline, and its last will is not published. If it is still connected, it
        must become absent first.
        """
        if (offline := self._last_runs.pop(identity, None)) is not None:
            self._store.put(LAST_RUN, identity, None)
            if first_seen:
                self._hide(offline)
        previous = self._restarts.add(identity, node_id, first_seen=first_seen)
        if previous in self._disconnected:
            self._set_offline(previous, will=False)
        elif previous is not None:
            self._watched[previous] = self._readings(previous)
            for peer in self._present[previous].connections:
                self._sessions.send(peer, "hub.pong", {"n": None})  # spokes ignore it, and QUIC acknowledges it

    def _readings(self, node_id: str) -> list[tuple[int, float]]:
        """Return connection statistics that change whenever a spoke sends anything. A WebSocket pong changes only the
        round-trip time."""
        stats = map(self._transport.stats, sorted(self._present[node_id].connections))
        return [(one.bytes_received, one.rtt) for one in stats if one is not None]

    def _on_alive(self, node_id: str) -> None:
        self._watched.pop(node_id, None)
        if (identity := self._present[node_id].identity) is not None:
            self._restarts.on_alive(identity, node_id)

    def _has_successor(self, node_id: str) -> bool:
        identity = self._present[node_id].identity
        return identity is not None and self._restarts.has_successor(identity, node_id)

    def _check_will(self, session: Session, will: str) -> bool:
        topic, detail, _ = decode(will.encode())
        try:
            check_topic(topic)
            if len(encode(topic, detail)) > MAX_WILL_BYTES:
                raise TopicError(f"it exceeds the limit of {MAX_WILL_BYTES} bytes", code="LIMIT")
            if not session.permissions.may("publish", topic):
                self._sessions.record_denial(session, "publish", topic)
                raise TopicError(session.permissions.denial("publish", topic), code="ACCESS_DENIED")
        except TopicError as error:
            self._sessions.send_error(session.peer, error.code, f"the will is refused: {error}", None)
            return False
        return True

    def _on_hub_message(self, session: Session, detail: Any) -> None:
        message = _HubPresenceMessage.read_leniently(detail)
        if message.missed in self._present and message.missed not in self._disconnected:
            self._sessions.send(session.peer, "hub.presence", {"here": message.missed})
        elif message.here is not None and message.here in self._disconnected:
            self._set_offline(message.here, will=False)

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        if session.liveness is Liveness.ABSENT:
            self._on_lost(session, timed_out=True)
        elif before is Liveness.ABSENT and (presence := self._announced.get(session.peer)) is not None:
            self._set_online(session, presence)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._announced.pop(session.peer, None)
        timed_out = code is None and reason.startswith(TIMED_OUT)
        if timed_out and session.is_hub:
            self._hub_timed_out_at = self._clock.monotonic()
        self._on_lost(session, timed_out=timed_out)
        if session.incoming and session.node_id in self._disconnected and not self._admission.admits(session.node_id):
            self._present[session.node_id].will = None  # a NodeId that is no longer admitted publishes nothing

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """Check again the wills that were refused."""
        for session in sessions:
            presence, state = self._announced.get(session.peer), self._present.get(session.node_id)
            if presence and state and session.peer in state.connections and presence.will and state.will is None:
                self._set_online(session, presence)

    def _on_lost(self, session: Session, *, timed_out: bool) -> None:
        """Start the grace period of a spoke whose last connection has ended or become absent."""
        if not self._remove_connection(session):
            return
        node_id = session.node_id
        self._watched.pop(node_id, None)
        if timed_out:
            self._present[node_id].timed_out_at = self._clock.monotonic()
        else:
            self._on_alive(node_id)  # a connection that did not time out was alive at its end
        if self._has_successor(node_id):
            self._set_offline(node_id, will=False)
        else:
            self._disconnected[node_id] = self._clock.monotonic() + self._present[node_id].after

    def _remove_connection(self, session: Session) -> bool:
        """Stop counting a connection towards its spoke's presence, and return whether it was the last one."""
        state = self._present.get(session.node_id)
        if state is None or session.peer not in state.connections:
            return False
        state.connections.remove(session.peer)
        return not state.connections

    def tick(self, now: float) -> None:
        for node_id, before in list(self._watched.items()):
            if self._readings(node_id) not in (before, []):  # empty: the disconnect is about to be reported
                self._on_alive(node_id)
        self._check_pause(now)
        overdue = [node_id for node_id, due in self._disconnected.items() if max(due, self._no_expiry_until) <= now]
        if not overdue:
            return
        hubs = self._sessions.hubs()
        may_be_cut_off = not hubs and (now < self._hub_timed_out_at + MAX_WILL_HOLD or not self._hears_anyone())
        for node_id in overdue:
            state = self._present[node_id]
            if may_be_cut_off and self._was_lost_with_hubs(state):
                state.queries_left = QUERIES_AFTER_OUTAGE
            elif hubs and state.queries_left:
                state.queries_left -= 1
                for hub in hubs:
                    self._sessions.send(hub.peer, "hub.presence", {"missed": node_id})
            else:
                self._set_offline(node_id, will=True)
                continue
            self._disconnected[node_id] = now + CLUSTER_QUERY_TIMEOUT

    def _hears_anyone(self) -> bool:
        return any(one.registered and one.liveness is Liveness.RESPONSIVE for one in self._sessions.values())

    def _was_lost_with_hubs(self, state: _PresenceState) -> bool:
        return state.timed_out_at is not None and abs(state.timed_out_at - self._hub_timed_out_at) <= SAME_OUTAGE

    def flush(self, now: float) -> float | None:
        self._check_pause(now)
        return earliest(
            max(min(self._disconnected.values()), self._no_expiry_until) if self._disconnected else None,
            now + CHECK_INTERVAL if self._watched else None,
            self._pauses.next_check(needed=bool(self._present)),
        )

    def _check_pause(self, now: float) -> None:
        if pause := self._pauses.check(now, self._clock.time()):
            log.warning("the hub was paused for %.0f s: it publishes no will for %.0f s", pause, RECONNECT_TIME)
            self._no_expiry_until = now + RECONNECT_TIME

    def _set_offline(self, node_id: str, *, will: bool) -> None:
        state = self._present.pop(node_id)
        self._disconnected.pop(node_id, None)
        self._store.put(KIND, node_id, None)
        if will and state.will is not None and node_id not in self._admission.policy.deny:
            topic, detail, _ = decode(state.will.encode())
            if self._admission.permissions_of(node_id).may("publish", topic):
                self._publish(topic, detail, will=node_id)
        self._publish_presence(node_id, state.name, online=False)
        if state.identity is None:
            return
        if self._restarts.has_successor(state.identity, node_id):
            self._hide(node_id)
        elif not self._restarts.is_fleet(state.identity):
            self._remember_last_run(state.identity, node_id)
        self._restarts.remove(state.identity, node_id, disconnected=self._disconnected)

    def _remember_last_run(self, identity: str, node_id: str) -> None:
        if len(self._last_runs) >= MAX_PRESENT:  # the oldest stays visible until its retention policy removes it
            oldest = next(iter(self._last_runs))
            del self._last_runs[oldest]
            self._store.put(LAST_RUN, oldest, None)
        self._last_runs[identity] = node_id
        self._store.put(LAST_RUN, identity, node_id)

    def _hide(self, node_id: str) -> None:
        """Expire the stored "offline" event of a NodeId whose program has restarted under a new one.

        Subscribers that ask for each topic's latest event (``since="last"``) then no longer get it. Live subscribers
        and replays still do.
        """
        self._store.when_stored(partial(self._clear_if_offline, PRESENCE_PREFIX + node_id))

    def _clear_if_offline(self, topic: str) -> None:
        if self._is_offline(topic) and (stored := self._store.topics.get(topic)) is not None:
            stored.expires = self._store.now()
            self._store.mark_changed(stored)

    def _publish_presence(self, node_id: str, name: str, *, online: bool) -> None:
        """Publish an event which says that a spoke is online or offline.

        If the hub is at its topic limit, this may evict the presence topic of an offline spoke. It never evicts a
        user's topic, because a spoke needs no permission to announce its presence.
        """
        if self._publisher.ensure_capacity(PRESENCE_PREFIX + node_id, self._is_offline):
            self._publish(PRESENCE_PREFIX + node_id, {"id": node_id, "name": name, "online": online})
            self._update_expiry(PRESENCE_PREFIX + node_id)

    def _update_expiry(self, topic: str) -> None:
        """Let a presence topic's last event age out only while its spoke is offline, unless a rule says otherwise."""
        retention = self._store.retention
        if (stored := self._store.topics.get(topic)) is not None and not retention.policies.has_own_rule(topic):
            stored.policy = stored.policy._replace(age=OFFLINE_AGE if self._is_offline(topic) else 0)
            retention.review(stored)

    def _is_offline(self, topic: str) -> bool:
        return topic.startswith(PRESENCE_PREFIX) and topic.removeprefix(PRESENCE_PREFIX) not in self._present

    def _publish(self, topic: str, detail: Any, **meta: Any) -> None:
        at = round(self._clock.time() * 1000)
        self._publisher.publish(topic, lambda own: encode(topic, detail, {**own, "ts": at, **meta}))


def _identity(node_id: str, name: str, will: str | None) -> str | None:
    """Return a digest of a spoke's name and last will, by which its program is recognised after a restart.

    A ``name`` that is just the start of the NodeId is the placeholder for an unnamed spoke, and is ignored.
    """
    return identity_of(None if name == node_id[:10] else name, will)
