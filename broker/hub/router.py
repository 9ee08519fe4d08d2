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
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.sessions import Sessions
from broker.hub.topics.messages import TopicMessages
from broker.protocol.codec import decode

__all__ = ["Router"]


class Router:
    """``parts`` are in the order in which they hear that something has happened. What none of them takes is an
    event."""

    def __init__(
        self,
        components: Sequence[Component],
        events: TopicMessages,
        gate: Gate,
        sessions: Sessions,
        scheduler: Scheduler,
        metrics: HubMetrics,
    ) -> None:
        self.components, self._events, self.gate = components, events, gate
        self.sessions, self.scheduler, self.metrics = sessions, scheduler, metrics
        self._routes = {type: (part, control) for part in components for type, control in part.controls.items()}
        self._listeners = {
            hook: [part for part in components if getattr(type(part), hook.__name__) is not hook]
            for hook in (
                Component.on_connected,
                Component.on_registered,
                Component.on_drained,
                Component.on_disconnected,
                Component.on_access_changed,
            )
        }
        for part in components:
            scheduler.schedule_flush(part)

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        self.gate.on_opened(conn, node_id, incoming, token)

    def frames(self, conn: int, frames: list[bytes]) -> None:
        session = self.sessions.get(conn) or self.gate.redeem(conn, frames[0])
        if session is None or session.closing:
            return
        routes, touched, events = self._routes, self.scheduler.dirty, self._events
        try:
            for frame in frames:
                message = decode(frame)
                if (route := routes.get(message.type)) is not None:
                    touched[route[0]] = None
                    route[1](session, message.detail)
                else:
                    touched[events.topics] = None
                    events.on_event(session, message, frame)
                if session.closing:
                    return
            if session.batch_events:
                events.charge_rate_limit(session)
        except FrameError as error:
            self.sessions.close(conn, error.close_code, str(error))

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (session := self.gate.on_closed(conn, code, reason)) is not None:
            self.notify(Component.on_disconnected, session, code, reason)

    def drained(self, conn: int) -> None:
        self.sessions.on_drained(conn)
        self.notify(Component.on_drained, conn)

    def batch_done(self, size: int) -> None:
        self.metrics.record_batch(size)
        self.scheduler.flush()

    def notify(self, hook: Callable[..., None], *args: Any) -> None:
        """Calls a method of `Part` on the parts that have their own."""
        for part in self._listeners[hook]:
            self.scheduler.schedule_flush(part)
            getattr(part, hook.__name__)(*args)

    def flush_all(self) -> None:
        """Every part settles now, touched or not."""
        self.scheduler.dirty.update(dict.fromkeys(self.components))
        self.scheduler.flush()

    def stop(self) -> None:
        self.scheduler.stop()
        for part in self.components:
            part.stop()
