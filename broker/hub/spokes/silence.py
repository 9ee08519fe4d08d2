"""Tracks the spokes that are connected but send nothing, and tells the other components.

A spoke's connection outlasts a network outage, so the hub cannot tell an outage from a dead machine until the
connection times out. Meanwhile the session goes through the stages of protocol/liveness.py, and each component decides
what a stage means for its feature. Silence does not count while the hub is overloaded.

An absent spoke is disconnected early if it has restarted, or if the hub drains.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.component import Component
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.liveness import Liveness
from broker.protocol.overload import Overload
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["SilenceWatch"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 0.25
"""Seconds between two requests to the transport for its silent connections."""
UPDATE_INTERVAL: Final = 1.0
"""Seconds between two updates of the connections that the transport probes."""
SILENT_AFTER: Final = 3.0
"""The shortest silence that the transport reports."""
RESOLUTION: Final = 1.0
"""Seconds by which the transport may understate a silence."""


class SilenceWatch(Component, Collector):
    """The hub component that sets each session's ``liveness``, and exposes ``broker_spokes_silent``.

    Args:
        overload: Knows when the hub was overloaded.
        awaited: Returns the connections whose silence must be noticed early.
        absent_after: Seconds of silence after which a spoke is absent.
        is_draining: Returns whether the hub is waiting for its work to end, in order to stop.
        on_changed: Called with a session whose liveness has changed, and its previous liveness.
    """

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        clock: Clock,
        overload: Overload,
        *,
        awaited: Callable[[], set[int]],
        absent_after: float,
        is_draining: Callable[[], bool],
        on_changed: Callable[[Session, Liveness], None],
    ) -> None:
        self._transport = transport
        self._sessions = sessions
        self._clock = clock
        self._overload = overload
        self._awaited = awaited
        self._last_awaited: set[int] = set()
        self._absent_after = absent_after
        self._is_draining = is_draining
        self._on_changed = on_changed
        self._silent: dict[int, Session] = {}
        self._next_poll = self._next_update = 0.0
        self._may_have_restarts = False
        """Whether a spoke has registered or become absent since the last search for restarted spokes."""

    def on_connected(self, session: Session) -> None:
        session.connected_at = self._clock.monotonic()

    def on_registered(self, session: Session) -> None:
        self._may_have_restarts = True
        for other in self._sessions.by_node[session.node_id].values():
            if other.liveness is Liveness.ABSENT and _follows(session, other):
                self._sessions.close_absent(other, "its NodeId has connected again")

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._silent.pop(session.peer, None)

    def on_heard(self, session: Session) -> None:
        """Record that a silent spoke has sent something."""
        del self._silent[session.peer]
        if session.liveness is Liveness.ABSENT:
            log.info("spoke %s is back after %.0f s", session.label, session.silent_for(self._clock.monotonic()))
        session.silent_since = None
        self._set(session, Liveness.RESPONSIVE)

    def tick(self, now: float) -> None:
        self._next_poll = now + POLL_INTERVAL
        if now >= self._next_update:
            self._next_update = now + UPDATE_INTERVAL
            # Probes double the cost of an idle spoke, and little is gained by them while wills are postponed.
            awaited = set() if now < self._overload.postpones_until else self._awaited()
            if awaited != self._last_awaited:
                self._last_awaited = awaited
                self._transport.set_awaited(list(awaited))
        silences = dict(self._transport.silences())
        for session in [one for one in self._silent.values() if one.peer not in silences and not one.closing]:
            if self._transport.stats(session.peer) is not None:  # otherwise its end is about to be reported
                self.on_heard(session)
        for conn, seconds in silences.items():
            if (silent := self._sessions.get(conn)) is not None and not silent.closing:
                self._on_silent(silent, seconds, now)
        if self._is_draining():
            for session in self._absent():
                self._sessions.close_absent(session, "the hub is stopping")
        elif self._may_have_restarts:
            self._may_have_restarts = False
            self._close_restarted()

    def flush(self, now: float) -> float | None:
        return max(self._next_poll, now) if self._sessions else None

    def _on_silent(self, session: Session, seconds: float, now: float) -> None:
        counted = self._overload.counted(seconds, now)
        if counted < SILENT_AFTER:
            return
        if session.silent_since is None:
            self._silent[session.peer] = session
            session.silent_since = now - seconds
        if session.liveness is Liveness.ABSENT:
            return
        if counted >= self._absent_after:
            log.info("spoke %s has sent nothing for %.0f s; its connection stays open for now", session.label, seconds)
            session.absent_since = now
            self._may_have_restarts = True
        self._set(session, Liveness.ABSENT if counted >= self._absent_after else Liveness.SILENT)

    def _set(self, session: Session, liveness: Liveness) -> None:
        before = session.liveness
        session.liveness = liveness
        if liveness is not before:
            self._on_changed(session, before)

    def _absent(self) -> list[Session]:
        return [one for one in self._silent.values() if one.liveness is Liveness.ABSENT and not one.closing]

    def _close_restarted(self) -> None:
        """Disconnect the absent spokes that have restarted, so that the callers who wait for them get an error.

        A restarted spoke has connected since it fell silent: with the same NodeId, or with the same name and
        operations. A name proves nothing if several spokes had it at the same time.
        """
        if not (absent := self._absent()):
            return
        namesakes: dict[str | None, list[Session]] = {}
        for session in self._sessions.values():
            if session.registration.name and session.registration.operations and not session.closing:
                namesakes.setdefault(session.registration.name, []).append(session)
        for old in absent:
            if any(_follows(new, old) for new in self._sessions.by_node[old.node_id].values()):
                self._sessions.close_absent(old, "its NodeId has connected again")
            elif len(pair := namesakes.get(old.registration.name, ())) == 2 and any(
                _follows(new, old) and _operations(new) == _operations(old) for new in pair
            ):
                self._sessions.close_absent(old, "a spoke with its name and operations has connected")

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "broker_spokes_silent",
            "Connected spokes whose answer is overdue, because of a network outage or because they are dead. "
            "They count in broker_spokes_connected until their connection times out.",
            value=len(self._silent),
        )


def _follows(new: Session, old: Session) -> bool:
    """Return whether a responsive spoke has connected since another one fell silent."""
    is_alive = new.registered and new.liveness is Liveness.RESPONSIVE and not new.closing
    return is_alive and old.silent_since is not None and new.connected_at > old.silent_since - RESOLUTION


def _operations(session: Session) -> set[str]:
    return {operation.id for operation in session.registration.operations}
