"""A table of parts and a loop: the transport's handler (border.py).

Each message goes to the part that takes its type, and what becomes of a connection is told to the parts that care.
After a batch those that it touched settle, and the replies cross the border together. Not here: which parts there are
(wiring.py), who gets in (access/gate.py), the hub's life (hub.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from broker.errors import FrameError
from broker.hub.access.gate import Gate
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Agenda, Part
from broker.hub.sessions import Sessions
from broker.hub.topics.messages import TopicMessages
from broker.protocol.codec import decode

__all__ = ["Router"]


class Router:
    """``parts`` are in the order in which they hear that something has happened. What none of them takes is an
    event."""

    def __init__(
        self,
        parts: Sequence[Part],
        events: TopicMessages,
        gate: Gate,
        sessions: Sessions,
        agenda: Agenda,
        metrics: HubMetrics,
    ) -> None:
        self.parts, self._events, self.gate = parts, events, gate
        self.sessions, self.agenda, self.metrics = sessions, agenda, metrics
        self._routes = {type: (part, control) for part in parts for type, control in part.controls.items()}
        self._hearers = {
            hook: [part for part in parts if getattr(type(part), hook.__name__) is not hook]
            for hook in (Part.opened, Part.registered, Part.drained, Part.gone, Part.access_changed)
        }
        for part in parts:
            agenda.touch(part)

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        self.gate.arrived(conn, node_id, incoming, token)

    def frames(self, conn: int, frames: list[bytes]) -> None:
        session = self.sessions.get(conn) or self.gate.redeemed(conn, frames[0])
        if session is None or session.closing:
            return
        routes, touched, events = self._routes, self.agenda.touched, self._events
        try:
            for frame in frames:
                message = decode(frame)
                if (route := routes.get(message.type)) is not None:
                    touched[route[0]] = None
                    route[1](session, message.detail)
                else:
                    touched[events.topics] = None
                    events.event(session, message, frame)
                if session.closing:
                    return
            if session.events:
                events.count(session)
        except FrameError as error:
            self.sessions.close(conn, error.close_code, str(error))

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (session := self.gate.left(conn, code, reason)) is not None:
            self.tell(Part.gone, session, code, reason)

    def drained(self, conn: int) -> None:
        self.sessions.drained(conn)
        self.tell(Part.drained, conn)

    def batch_done(self, size: int) -> None:
        self.metrics.batch(size)
        self.agenda.settle()

    def tell(self, hook: Callable[..., None], *args: Any) -> None:
        """Calls a method of `Part` on the parts that have their own."""
        for part in self._hearers[hook]:
            self.agenda.touch(part)
            getattr(part, hook.__name__)(*args)

    def settle(self) -> None:
        """Every part settles now, touched or not."""
        self.agenda.touched.update(dict.fromkeys(self.parts))
        self.agenda.settle()

    def stop(self) -> None:
        self.agenda.stop()
        for part in self.parts:
            part.stop()
