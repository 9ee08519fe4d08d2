"""``hub.shortcut``: a spoke that keeps calling an operation may leave the hub out, while the hub has nothing to decide.

That is while one spoke alone offers the operation, the caller's scopes stay as they are, and no limit on calls is
tighter than what spokes keep by themselves. When it changes the caller is told, and its calls come here again. What it
has called meanwhile it reports (``hub.called``), for the metrics. Not here: the grant and its end (introductions.py),
and when a spoke asks (spoke/direct/shortcuts.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from broker.config import CallsConfig, HubConfig, LimitsConfig
from broker.errors import CallError, ExecutionFailed
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.spokes.introductions import Introductions
from broker.protocol.calls.table import CallTable
from broker.protocol.shortcuts import SHORTCUT, Called, ShortcutWanted

__all__ = ["Shortcuts"]

MAX_CALLEES: Final = 64
"""Of one caller; the shortcut that was renewed longest ago makes room."""
MAX_REPORTED: Final = 4_096
"""Operations that one caller may report by name; those of the oldest shortcuts make room."""
LIMITS: Final = ("calls_in_flight", "calls_in_flight_per_node", "calls_in_flight_per_peer", "max_frame_bytes")


class _Caller:
    """One connection that has had a shortcut."""

    __slots__ = ("callees", "in_flight", "reported")

    def __init__(self) -> None:
        self.callees: dict[str, frozenset[str]] = {}
        """By NodeId, what it calls there directly."""
        self.reported: dict[str, None] = {}
        self.in_flight = 0


class Shortcuts(Part):
    """It hears of changes after the call table."""

    def __init__(
        self, config: HubConfig, sessions: Sessions, calls: CallTable, introductions: Introductions, metrics: HubMetrics
    ) -> None:
        self._sessions, self._calls, self._introductions, self._metrics = sessions, calls, introductions, metrics
        usual = LimitsConfig()
        self._tight = config.calls.max_timeout < CallsConfig().max_timeout or any(
            getattr(config.limits, name) < getattr(usual, name) for name in LIMITS
        )
        self._callers: dict[int, _Caller] = {}
        self._changed = False
        self.controls = {"hub.shortcut": self._asked, "hub.called": self._called}

    @property
    def in_flight(self) -> int:
        """Calls on shortcuts, as last reported."""
        return sum(caller.in_flight for caller in self._callers.values())

    # -- how one begins

    def _asked(self, session: Session, detail: Any) -> None:
        wanted = ShortcutWanted.read(detail)
        try:
            answer = self._introductions.for_shortcut(session, self._callee(session, wanted.operation), detail)
        except CallError as error:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": wanted.ref, "refused": str(error)})
        else:
            answer.add_done_callback(partial(self._introduced, session, session.identity, wanted.ref))

    def _callee(self, session: Session, operation: str) -> Session:
        if self._tight:
            raise ExecutionFailed("this hub has limits on calls that it alone can keep")
        peer = self._calls.only_offerer(operation) if session.grant.may("call", operation) else None
        callee = None if peer is None else self._sessions.get(peer)
        if callee is None or callee is session or not self._single(session.node_id) or not self._alone(callee.node_id):
            raise ExecutionFailed("it is not offered by one other spoke alone that takes shortcuts")
        return callee

    def _introduced(self, session: Session, identity: dict[str, Any], ref: str, answer: Future[Any]) -> None:
        if self._sessions.get(session.peer) is not session:
            return
        if (error := answer.exception()) is not None or session.identity is not identity:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": ref, "refused": str(error or "other scopes")})
            return
        said, caller = answer.result(), self._callers.setdefault(session.peer, _Caller())
        operations = sorted(id for id in self._alone(said["id"]) if session.grant.may("call", id))
        if caller.callees.pop(said["id"], None) is None and len(caller.callees) >= MAX_CALLEES:
            self._narrow(session.peer, oldest := next(iter(caller.callees)), frozenset())
            del caller.callees[oldest]
        caller.callees[said["id"]] = frozenset(operations)
        caller.reported = dict.fromkeys([*operations, *caller.reported][:MAX_REPORTED])
        self._sessions.send(session.peer, "hub.shortcut", {**said, "ref": ref, "operations": operations})

    def _single(self, node_id: str) -> Session | None:
        """Its connection, if it has just one: programs that share a key cannot be told apart by who dials them."""
        sessions = self._sessions.by_node.get(node_id, {})
        return next(iter(sessions.values())) if len(sessions) == 1 else None

    def _alone(self, node_id: str) -> frozenset[str]:
        """What it alone answers, if it takes shortcuts."""
        callee = self._single(node_id)
        if callee is None or callee.closing or SHORTCUT not in callee.registration.capabilities:
            return frozenset()
        offered = (one.id for one in self._calls.offered(callee.peer) if one.kind != "subscription")
        return frozenset(id for id in offered if self._calls.only_offerer(id) == callee.peer)

    # -- how one ends

    def registered(self, session: Session) -> None:
        self._changed = True

    def access_changed(self, sessions: Sequence[Session]) -> None:
        """A grant has the scopes of before."""
        self._changed = True
        for session in sessions:
            for callee in self._callers[session.peer].callees if session.peer in self._callers else ():
                self._narrow(session.peer, callee, frozenset())

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        """Those whom it called need not wait for it to ask again."""
        self._changed = True
        caller = self._callers.pop(session.peer, None)
        for node_id in caller.callees if caller is not None else ():
            if (callee := self._single(node_id)) is not None:
                self._sessions.send(callee.peer, "hub.shortcut", {"id": session.node_id, "gone": True})

    def settle(self, now: float) -> None:
        if not self._changed:
            return
        self._changed = False
        alone: dict[str, frozenset[str]] = {}
        for peer, caller in self._callers.items():
            single = self._single(self._sessions[peer].node_id)
            for callee in caller.callees:
                if callee not in alone:
                    alone[callee] = self._alone(callee)
                self._narrow(peer, callee, alone[callee] if single else frozenset())

    def _narrow(self, peer: int, callee: str, most: frozenset[str]) -> None:
        callees = self._callers[peer].callees
        if not callees[callee] <= most:
            callees[callee] &= most
            self._sessions.send(peer, "hub.shortcut", {"id": callee, "operations": sorted(callees[callee])})

    # -- what went that way

    def _called(self, session: Session, detail: Any) -> None:
        """Believed of operations that it was given a shortcut to: it could have made such calls here too."""
        said, caller = Called.read(detail), self._callers.get(session.peer)
        if caller is None:
            return
        caller.in_flight, longest = said.open, self._calls.limits.max_timeout
        for number, us in enumerate(said.us, 1) if said.operation in caller.reported else ():
            trace = said.last if number == len(said.us) else ""
            self._metrics.call_ended(said.operation, said.code, min(us / 1e6, longest), trace)
