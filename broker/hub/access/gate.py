"""Which connections become sessions. While invites are unspent the transport lets strangers in: they are guests.

A guest's first message is ``hub.register`` with the secret of an invite; then it is admitted, and only then anything of
it is processed. Any other message, or none in time, ends it with NOT_ADMITTED. Guests are few and brief by named
bounds, since whoever can reach the hub can be one. Not here: the invites (admission.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from broker.errors import FrameError
from broker.hub.access.admission import Admission
from broker.hub.access.limits import NodeLimits
from broker.hub.access.refusals import RefusalLog
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.codec import decode
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["GUEST_TIMEOUT", "MAX_GUESTS", "Gate"]

log = logging.getLogger("broker.hub")

MAX_GUESTS: Final = 64
"""At a time. One is here for one round trip; of a flood, 64 hold 6 MiB."""
GUEST_TIMEOUT: Final = 5.0
"""For the first frame to be whole. Its header has arrived when the guest does."""

NOT_ADMITTED: Final = "not admitted: this NodeId is not on the hub's allow list, and brings no unspent invite"


class Gate(Component):
    """``on_admitted`` is told of each new session."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        admission: Admission,
        limits: NodeLimits,
        metrics: HubMetrics,
        agenda: Scheduler,
        clock: Clock,
        on_admitted: Callable[[Session], None],
    ) -> None:
        self._transport, self._sessions, self._admission, self._limits = transport, sessions, admission, limits
        self._metrics, self._agenda, self._clock = metrics, agenda, clock
        self._on_admitted = on_admitted
        self.refusals = RefusalLog(clock)
        self.guests: dict[int, tuple[str, float]] = {}
        """Each with its NodeId and the end of its time."""

    def on_opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        # The transport has asked the same sets, but they may have changed since. Whom we dial somebody here has chosen.
        if node_id in self._admission.policy.deny:
            self._transport.close_connection(conn, CloseCode.BANNED, "banned: this NodeId is on this hub's deny list")
            self.refusals.add(node_id, CloseCode.BANNED)
        elif not incoming or self._admission.policy.admitted(node_id):
            self._admit(conn, node_id, incoming, token)
        elif not self._admission.has_usable_invites:  # the last was spent while this one shook hands
            self._refuse(conn, node_id, NOT_ADMITTED)
        elif len(self.guests) >= MAX_GUESTS:
            self._metrics.record_refusal("limit")
            self._metrics.record_limit("guests")
            why = f"busy: {MAX_GUESTS} strangers with an invite, or without, are at the door; try again"
            self._transport.close_connection(conn, CloseCode.LIMIT, why)
        else:
            self.guests[conn] = node_id, self._clock.monotonic() + GUEST_TIMEOUT
            self._agenda.schedule_flush(self)

    def redeem(self, conn: int, frame: bytes) -> Session | None:
        """The session of a guest whose first frame is right. None: it has been ended, now or before."""
        if conn not in self.guests:
            return None
        node_id, _ = self.guests.pop(conn)
        try:
            type, detail, _meta = decode(frame)
        except FrameError as error:
            self._metrics.record_refusal(error.close_code)
            self._transport.close_connection(conn, error.close_code, str(error))
            return None
        invite = detail.get("invite") if type == "hub.register" and isinstance(detail, dict) else None
        if self._admission.redeem(node_id, invite):
            return self._admit(conn, node_id, True, 0)
        if invite is None:
            self._refuse(conn, node_id, NOT_ADMITTED)
        else:
            spent = "not admitted: the invite of this ticket is spent, expired or not of this hub"
            self._refuse(conn, node_id, spent, logged="its invite is spent, expired or for another hub")
        return None

    def on_closed(self, conn: int, code: int | None, reason: str) -> Session | None:
        """A connection has ended. None: it was no session."""
        self.guests.pop(conn, None)
        if (session := self._sessions.remove(conn)) is not None:
            log.info("%s (%s) is gone: %s", session.name, session.node_id[:10], reason)
            self._metrics.record_disconnect(code)
        return session

    def refresh_permissions(self, ended: list[int]) -> list[Session]:
        """The lists are others now. What has come from the connections that they ended is not read any more; the others
        have their scopes from here on. Returns those whose scopes have changed."""
        for conn in ended:
            if (gone := self._sessions.get(conn)) is not None:
                gone.closing = True
        changed: list[Session] = []
        for session in self._sessions.values():
            before, session.grant = session.grant, self._admission.permissions_of(session.node_id)
            if session.grant.scopes != before.scopes:
                session.update_identity()
                changed.append(session)
        return changed

    def tick(self, now: float) -> None:
        for conn in [conn for conn, (_, until) in self.guests.items() if until <= now]:
            node_id, _ = self.guests.pop(conn)
            self._refuse(conn, node_id, f"not admitted: no hub.register within {GUEST_TIMEOUT:g} s")

    def flush(self, now: float) -> float | None:
        return min((until for _, until in self.guests.values()), default=None)

    def _admit(self, conn: int, node_id: str, incoming: bool, token: int) -> Session | None:
        if incoming and (full := self._limits.check_connection(node_id)):
            self._metrics.record_refusal("limit")
            self._transport.close_connection(conn, CloseCode.LIMIT, full)
            return None
        session = Session(conn, node_id, incoming, self._admission.permissions_of(node_id), dial_token=token)
        session.update_identity()
        self._sessions.add(session)
        self._metrics.record_connect()
        self._on_admitted(session)
        return session

    def _refuse(self, conn: int, node_id: str, reason: str, logged: str | None = None) -> None:
        self.refusals.add(node_id, CloseCode.NOT_ADMITTED, logged)
        self._metrics.record_refusal(CloseCode.NOT_ADMITTED)
        self._transport.close_connection(conn, CloseCode.NOT_ADMITTED, reason)
