"""What hubs of one realm tell each other: generations, and who is admitted and banned. Events travel by gossip: a hub
is a member of every swarm of every other (gossip/).

Each hub holds a connection to every other one. Of two between the same hubs the one that the smaller NodeId dialled
stays. ``hub.realm`` is told when a hub comes and whenever something has changed, and whoever learns something new from
it tells the others: so it ends. Not here: how a hub gets the realm's secret (joining.py), and calls, which stay with
the hub that they were made at.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.errors import FrameError, TicketError
from broker.hub.access.admission import Admission
from broker.hub.cluster.history import HISTORY, HistoryExchange
from broker.hub.cluster_state import MAX_OVERRIDES, Cluster, parse_address
from broker.hub.component import Component
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.spokes.dialling import Dialler
from broker.hub.spokes.registrations import Registrations
from broker.protocol.access.policy import MAX_ENTRIES
from broker.protocol.chunks import MORE, ChunkAssembler, split_message
from broker.protocol.registration import parse
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CLUSTER_CAPABILITY, CLUSTER_SCOPE, CloseCode

__all__ = ["MAX_STATE_ENTRIES", "ClusterLinks"]

log = logging.getLogger("broker.hub")

CHUNKED_FIELDS: Final = ("kept", "hubs", "admitted", "admissions", "banned", "bans")
"""Of ``hub.realm``: what may come in parts."""
MAX_STATE_ENTRIES: Final = MAX_OVERRIDES + 6 * MAX_ENTRIES
"""Entries of another hub's ``hub.realm`` that are held until its last part is there."""
HUB_CAPABILITY: Final = "call.all"
"""Every hub announces this, and no spoke does. A hub announces ``realm/1`` only if gossip is enabled."""


class ClusterLinks(Component):
    """The realm's other hubs. ``on_change`` is told when there are others than before; ``alone`` says why no
    further hub may come, if none may."""

    def __init__(
        self,
        endpoint: ext.Endpoint,
        sessions: Sessions,
        cluster: Cluster,
        admission: Admission,
        dialling: Dialler,
        registrations: Registrations,
        swarms: SwarmManager,
        *,
        relays: tuple[str, ...],
        on_change: Callable[[], None],
        join_refusal: Callable[[], str],
    ) -> None:
        self._endpoint, self._sessions, self._cluster, self._admission = endpoint, sessions, cluster, admission
        self._dialling, self._registrations, self._swarms = dialling, registrations, swarms
        self._relays, self._on_change, self._join_refusal = relays, on_change, join_refusal
        self._dialled: set[str] = set()
        self._history = HistoryExchange(sessions, swarms)
        self.controls = {"hub.realm": self._on_state, HISTORY: self._history.on_message}

    def start(self) -> None:
        """The hubs that were there when this one last ran."""
        self._admission.trust_hubs(self._cluster.others)
        self._dial_others()

    # -- who is a hub

    def is_hub(self, node_id: str) -> bool:
        return node_id in self._cluster.others or CLUSTER_SCOPE in self._admission.permissions_of(node_id).scopes

    @property
    def own_ticket(self) -> Ticket:
        """Where this hub is."""
        return Ticket(self._cluster.hub, tuple(self._endpoint.addrs()), self._relays)

    def on_register(self, session: Session, detail: Any) -> bool:
        """A peer has said ``hub.register``. Whether it is another hub: its NodeId is a hub's, and it says so itself."""
        if not self.is_hub(session.node_id) or not isinstance(detail, dict):
            return False
        registration = parse(detail, from_hub=True)
        if CLUSTER_CAPABILITY not in registration.capabilities:
            if session.node_id in self._cluster.others and HUB_CAPABILITY in registration.capabilities:
                self._swarms.topics.missing.add_hub(session.node_id, "no_gossip")
                why = "hubs of a cluster connect to each other only if both have gossip.enabled = true"
                self._dialling.slow_down(session.node_id, True)
                self._sessions.close(session.peer, CloseCode.NORMAL, why)  # add_hub has warned, once
                return True
            return False  # a program that has the hub's key
        if session.node_id not in self._cluster.others and (why := self._join_refusal()):
            raise FrameError(why, close_code=CloseCode.NOT_ADMITTED)
        session.registration, session.registered, session.is_hub = registration, True, True
        self._dialling.on_registered(session)
        self._dialling.slow_down(session.node_id, not self._swarms.enabled)
        if (place := parse_address(detail.get("join"))) is not None:
            self._learn(place)
            self._send_state(session, secret=True)
        elif not self._close_duplicate(session):
            self._welcome(session)
        return True

    def _welcome(self, session: Session) -> None:
        self._registrations.send_registration_once(session)
        gossip = session.registration.gossip
        if gossip is not None:
            self._learn(Ticket(session.node_id, gossip.addrs, gossip.relays))
        self._swarms.members.on_registered(session)
        self._send_state(session)
        self._swarms.on_hub_connected(session)
        self._history.on_hub_connected(session)
        log.info("hub %s of this realm is here", session.node_id[:10])

    def _close_duplicate(self, session: Session) -> bool:
        """Two hubs may have dialled each other at once: the one with the smaller NodeId ends the connection that the
        other one made."""
        mine = self._cluster.hub < session.node_id
        others = [one for one in self._sessions.by_node[session.node_id].values() if one is not session and one.is_hub]
        if not mine or not others:
            return False
        theirs = next((one for one in (session, *others) if one.incoming), None)
        if theirs is not None:
            self._sessions.close(theirs.peer, CloseCode.NORMAL, "there is another connection between these hubs")
        return theirs is session

    def _learn(self, place: Ticket) -> None:
        if (place.addrs or place.relays) and self._cluster.add(place):
            self._apply_change()

    def _dial_others(self) -> None:
        """There is a connection to every other hub, or one is on its way."""
        for node_id, place in self._cluster.others.items():
            if not self._swarms.enabled:
                self._swarms.topics.missing.add_hub(node_id, "no_gossip")
                self._dialling.slow_down(node_id, True)
            if node_id not in self._dialled and node_id not in self._sessions.by_node:
                self._dialled.add(node_id)
                self._dialling.add_target(place)

    # -- what is told

    def _send_state(self, session: Session, *, secret: bool = False) -> None:
        detail = {**self._cluster.to_message(self.own_ticket, secret=secret), **self._admission.shared_state()}
        most = self._sessions.max_frame_bytes
        for frame in split_message("hub.realm", detail, most, cut=CHUNKED_FIELDS, first=MORE):
            self._sessions.queue(session.peer, frame)

    def on_registered(self, session: Session) -> None:
        """Where the other hubs are, for when this one is away."""
        if self._cluster.others:
            hubs = [one.place() for one in self._cluster.others.values()]
            self._sessions.send(session.peer, "hub.realm", {"hubs": hubs})

    def broadcast_state(self) -> None:
        """Something was decided here: the others are told."""
        for session in self._sessions.hubs():
            self._send_state(session)

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        if not self._cluster.adopting:
            self.broadcast_state()

    def _on_state(self, session: Session, detail: Any) -> None:
        if not session.is_hub or not isinstance(detail, dict):
            self._sessions.send_error(session.peer, "ACCESS_DENIED", "hub.realm is for hubs of this realm", None)
            return
        realm, admission = self._cluster, self._admission
        realm.adopting = True
        session.cluster_chunks = session.cluster_chunks or ChunkAssembler(MAX_STATE_ENTRIES)
        try:
            if (detail := session.cluster_chunks.add(detail)) is None:
                return
            news = realm.merge(detail)
            news = admission.merge(detail) or news
        except (ValueError, LookupError, TypeError, AttributeError, TicketError) as error:
            raise FrameError(f"hub.realm: {error}", close_code=CloseCode.BAD_MESSAGE) from None
        finally:
            realm.adopting = False
        if news:
            self._apply_change()

    def _apply_change(self) -> None:
        """What follows from something new, wherever it came from."""
        self._admission.trust_hubs(self._cluster.others)
        self._swarms.members.adopt_generations(frozenset(self._admission.policy.deny))
        self._dial_others()
        self.broadcast_state()
        try:
            self._on_change()
        except OSError as error:
            log.error("the ticket file does not name the realm's hubs: %s", error.strerror)
        for session in self._sessions.values():
            if session.registered and not session.is_hub:
                self.on_registered(session)
