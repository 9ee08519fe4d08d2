"""Tells a hub's spokes to move to the cluster's other hubs before an orderly stop (``hub.leaving``).

The other hubs get the message too, so that they send no spokes here if they stop at the same time. They also
answer a ping before this hub stops, which shows that they have stopped sending calls to the providers that have left.
"""

from __future__ import annotations

from typing import Any

from broker.hub.component import Component, Scheduler
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.liveness import Liveness
from broker.protocol.messages import LeavingMessage, PongMessage
from broker.protocol.wire import LEAVING

__all__ = ["LeavingNotice"]


class LeavingNotice(Component):
    """The hub component that announces an orderly stop, and tracks which spokes are still moving."""

    def __init__(self, sessions: Sessions, scheduler: Scheduler) -> None:
        self._sessions, self._scheduler = sessions, scheduler
        self.controls = {LEAVING: self._on_message, PongMessage.TYPE: self._on_pong}
        self._is_leaving = False
        self._notified: set[int] = set()
        """The connections that were sent the notice."""
        self._unavailable: set[int] = set()
        """The connections of the spokes that cannot move, and of the hubs that are stopping too."""
        self._pinged: set[int] = set()
        """The connections of the hubs that have not answered the latest ping."""
        self._pings = 0

    def begin(self) -> None:
        """Announce the stop to all peers that understand it, including the spokes that connect later."""
        self._is_leaving = True
        self._scheduler.schedule_flush(self)
        hubs = self._destinations()
        for session in self._sessions.values():
            self._notify(session, hubs)

    @property
    def has_moving_spokes(self) -> bool:
        """Whether a spoke that was told to move is still connected, and may yet do so."""
        sessions = map(self._sessions.get, self._notified - self._unavailable)
        return any(one and not one.is_hub and one.liveness is Liveness.RESPONSIVE for one in sessions)

    def ping_hubs(self) -> None:
        """Ask the hubs that have had the notice to confirm that they have handled all that was sent to them."""
        self._pings += 1
        self._pinged = set(filter(self._sessions.is_hub, self._notified))
        for peer in self._pinged:
            self._sessions.send(peer, "hub.ping", {"n": self._pings})
        self._sessions.flush()

    @property
    def awaits_hubs(self) -> bool:
        """Whether a hub has not answered `ping_hubs`, and may yet do so."""
        return any(one and one.liveness is Liveness.RESPONSIVE for one in map(self._sessions.get, self._pinged))

    def _on_pong(self, session: Session, detail: Any) -> None:
        if PongMessage.read_leniently(detail).n == self._pings:
            self._pinged.discard(session.peer)

    def stopping_hubs(self) -> set[str]:
        """Return the NodeIds of the other hubs that have announced their stop."""
        return {one.node_id for one in map(self._sessions.get, self._unavailable) if one and one.is_hub}

    def on_registered(self, session: Session) -> None:
        if self._is_leaving and session.peer not in self._notified:
            self._notify(session, self._destinations())

    def _notify(self, session: Session, hubs: list[str]) -> None:
        if hubs and session.peer not in self._notified and LEAVING in session.registration.capabilities:
            self._notified.add(session.peer)
            self._sessions.send(session.peer, LEAVING, {"hubs": hubs})

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._notified.discard(session.peer)
        self._unavailable.discard(session.peer)

    def _on_message(self, session: Session, detail: Any) -> None:
        LeavingMessage.read(detail)
        self._unavailable.add(session.peer)

    def _destinations(self) -> list[str]:
        """Return the NodeIds of the hubs that can take this hub's spokes."""
        return [
            hub.node_id
            for hub in self._sessions.hubs()
            if hub.peer not in self._unavailable
            and hub.liveness is Liveness.RESPONSIVE
            and LEAVING in hub.registration.capabilities
        ]
