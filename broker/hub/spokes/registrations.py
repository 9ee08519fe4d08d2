"""``hub.register`` in the hub: what a peer says of itself is read and answered, and what it may offer is offered.

Not here: the reading of the fields and the balancing of calls (protocol/registration.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.hub.access.admission import Admission
from broker.hub.access.limits import Limits
from broker.hub.gossip.swarms import Swarms
from broker.hub.part import Part
from broker.hub.cluster.history import HISTORY
from broker.hub.session import Session
from broker.hub.sessions import MAX_SHOWN, Sessions
from broker.hub.spokes.dialling import Dialling
from broker.protocol.calls.table import HUB, CallTable
from broker.protocol.registration import MAX_ADDRS, MAX_RELAYS, Registration, parse, to_detail
from broker.protocol.reports.message import REPORTS
from broker.protocol.shortcuts import SHORTCUT
from broker.protocol.topics.patterns import MAX_PATIENCE
from broker.protocol.wire import (
    BEGIN,
    DIRECT,
    GOSSIP,
    LASTING,
    MANAGED_GOSSIP,
    PROTOCOL_VERSION,
    REALM,
    SYNC,
    CloseCode,
)
from broker.transport import Transport

__all__ = ["Registrations"]

log = logging.getLogger("broker.hub")

CAPABILITIES = ("topic.ack", "topic.repair", SYNC, BEGIN, "call.credit", "call.all", DIRECT, SHORTCUT, LASTING, REPORTS)
WITH_GOSSIP = (GOSSIP, MANAGED_GOSSIP, REALM, HISTORY)


class Registrations(Part):
    """Who is there and what they offer. ``greeted`` takes the registration of another hub, and says whether it was
    one; ``on_registered`` is told of those of spokes."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        endpoint: ext.Endpoint,
        sessions: Sessions,
        calls: CallTable,
        admission: Admission,
        limits: Limits,
        dialling: Dialling,
        swarms: Swarms,
        *,
        greeted: Callable[[Session, Any], bool],
        on_registered: Callable[[Session], None],
    ) -> None:
        self._endpoint, self._sessions, self._calls, self._admission = endpoint, sessions, calls, admission
        self._limits, self._dialling, self._swarms, self._transport = limits, dialling, swarms, transport
        self._name, self._greeted, self._on_registered = config.name or "hub", greeted, on_registered
        self._patience = min(config.topics.patience, MAX_PATIENCE)
        self.controls = {"hub.register": self.receive, "hub.error": _complaint, "hub.ping": self._ping}

    def _ping(self, session: Session, detail: Any) -> None:
        """A page cannot see the pings of its WebSocket."""
        number = detail.get("n") if isinstance(detail, dict) else None
        self._sessions.send(session.peer, "hub.pong", {"n": number if type(number) in (int, float) else None})

    def opened(self, session: Session) -> None:
        if not session.incoming:
            self.hello(session, self._dialling.secret(session.dialled))

    def receive(self, session: Session, detail: Any) -> None:
        """A peer's ``hub.register``; a later one takes the place of the earlier."""
        if isinstance(detail, dict) and type(secret := detail.get("invite")) is str:
            # If it is spent, this one is a spoke that came back.
            self._admission.redeem(session.node_id, secret)
        if self._greeted(session, detail):
            return
        session.registration = parse(detail)
        if "join" in detail:
            why = "a hub joins with an invite of the scope realm (`broker invite TICKET --scopes realm`)"
            self._sessions.close(session.peer, CloseCode.NOT_ADMITTED, why)
            return
        session.registered = True
        if session.registration.capabilities:
            self._transport.write_at_once(session.peer)  # none of upstream's kind on PyPI's iroh
        self.hello(session)
        self.offer(session)
        self._on_registered(session)

    def access_changed(self, sessions: Sequence[Session]) -> None:
        for session in sessions:
            self.offer(session)

    def hello(self, session: Session, invite: str | None = None) -> None:
        """The hub's own, once a connection. ``invite``: the secret of the ticket by which the spoke was dialled."""
        if not session.said_hello:
            session.said_hello = True
            self._say(session, invite)

    def moved(self) -> None:
        """The hub is at other addresses now: whoever has registered is told."""
        for session in self._sessions.values():
            if session.registered and not session.hub:
                self._say(session, None)

    def _say(self, session: Session, invite: str | None) -> None:
        endpoint = self._endpoint
        registration = Registration(
            operations=self._calls.offered(HUB),
            name=self._name,
            protocol=PROTOCOL_VERSION,
            capabilities=(*CAPABILITIES, *WITH_GOSSIP) if self._swarms.enabled else CAPABILITIES,
            max_frame_bytes=self._sessions.max_frame_bytes,
            patience=self._patience,
            addrs=tuple(endpoint.addrs())[:MAX_ADDRS],
            relays=tuple(endpoint.relay_urls())[:MAX_RELAYS],
            **self._swarms.registration(),
        )
        detail = to_detail(registration)
        self._sessions.send(session.peer, "hub.register", detail if invite is None else {**detail, "invite": invite})

    def offer(self, session: Session) -> None:
        """Puts on offer what it may offer of what it registered. It is told of what is left out."""
        registration, grant = session.registration, session.grant
        allowed = tuple(one for one in registration.operations if grant.may("offer", one.id))
        if len(allowed) < len(registration.operations):
            for one in registration.operations:
                if not grant.may("offer", one.id):
                    self._sessions.deny(session, "offer", one.id)
        kept = allowed[: self._limits.operations(session, [one.id for one in allowed])]
        if len(kept) < len(registration.operations):
            registration = replace(registration, operations=kept)
        self._calls.register(session.peer, session.node_id, registration.name, registration)


def _complaint(session: Session, detail: Any) -> None:
    # No more of it than is understood: whom the hub has dialled knows a secret, and may quote what it was told.
    code, message = (detail.get("code"), detail.get("message")) if isinstance(detail, dict) else (None, None)
    log.warning("%s says %s: %s", session.name, str(code)[:MAX_SHOWN], str(message)[:MAX_SHOWN])
