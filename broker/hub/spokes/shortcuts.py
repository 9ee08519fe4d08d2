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
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.spokes.introductions import Introductions
from broker.protocol.calls.table import CallTable
from broker.protocol.shortcuts import SHORTCUT, CallReport, ShortcutRequest

__all__ = ["ShortcutGrants"]

MAX_CALLEES: Final = 64
"""Of one caller; the shortcut that was renewed longest ago makes room."""
MAX_REPORTABLE_OPERATIONS: Final = 4_096
"""Operations that one caller may report by name; those of the oldest shortcuts make room."""
HUB_ENFORCED_LIMITS: Final = (
    "calls_in_flight",
    "calls_in_flight_per_node",
    "calls_in_flight_per_peer",
    "max_frame_bytes",
)


class _ShortcutCaller:
    """One connection that has had a shortcut."""

    __slots__ = ("callees", "in_flight", "reportable")

    def __init__(self) -> None:
        self.callees: dict[str, frozenset[str]] = {}
        """By NodeId, what it calls there directly."""
        self.reportable: dict[str, None] = {}
        self.in_flight = 0


class ShortcutGrants(Component):
    """It hears of changes after the call table."""

    def __init__(
        self, config: HubConfig, sessions: Sessions, calls: CallTable, introductions: Introductions, metrics: HubMetrics
    ) -> None:
        self._sessions, self._calls, self._introductions, self._metrics = sessions, calls, introductions, metrics
        usual = LimitsConfig()
        self._tight = config.calls.max_timeout < CallsConfig().max_timeout or any(
            getattr(config.limits, name) < getattr(usual, name) for name in HUB_ENFORCED_LIMITS
        )
        self._callers: dict[int, _ShortcutCaller] = {}
        self._changed = False
        self.controls = {"hub.shortcut": self._on_shortcut_request, "hub.called": self._on_call_report}

    @property
    def in_flight(self) -> int:
        """Calls on shortcuts, as last reported."""
        return sum(caller.in_flight for caller in self._callers.values())

    # -- how one begins

    def _on_shortcut_request(self, session: Session, detail: Any) -> None:
        wanted = ShortcutRequest.read(detail)
        try:
            answer = self._introductions.introduce_for_shortcut(
                session, self._find_callee(session, wanted.operation), wanted
            )
        except CallError as error:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": wanted.ref, "refused": str(error)})
        else:
            answer.add_done_callback(partial(self._on_introduced, session, session.identity, wanted.ref))

    def _find_callee(self, session: Session, operation: str) -> Session:
        if self._tight:
            raise ExecutionFailed("this hub has limits on calls that it alone can keep")
        peer = self._calls.sole_provider(operation) if session.grant.may("call", operation) else None
        callee = None if peer is None else self._sessions.get(peer)
        if (
            callee is None
            or callee is session
            or not self._only_session(session.node_id)
            or not self._exclusive_operations(callee.node_id)
        ):
            raise ExecutionFailed("it is not offered by one other spoke alone that takes shortcuts")
        return callee

    def _on_introduced(self, session: Session, identity: dict[str, Any], ref: str, answer: Future[Any]) -> None:
        if self._sessions.get(session.peer) is not session:
            return
        if (error := answer.exception()) is not None or session.identity is not identity:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": ref, "refused": str(error or "other scopes")})
            return
        said, caller = answer.result(), self._callers.setdefault(session.peer, _ShortcutCaller())
        operations = sorted(id for id in self._exclusive_operations(said["id"]) if session.grant.may("call", id))
        if caller.callees.pop(said["id"], None) is None and len(caller.callees) >= MAX_CALLEES:
            self._restrict(session.peer, oldest := next(iter(caller.callees)), frozenset())
            del caller.callees[oldest]
        caller.callees[said["id"]] = frozenset(operations)
        caller.reportable = dict.fromkeys([*operations, *caller.reportable][:MAX_REPORTABLE_OPERATIONS])
        self._sessions.send(session.peer, "hub.shortcut", {**said, "ref": ref, "operations": operations})

    def _only_session(self, node_id: str) -> Session | None:
        """Its connection, if it has just one: programs that share a key cannot be told apart by who dials them."""
        sessions = self._sessions.by_node.get(node_id, {})
        return next(iter(sessions.values())) if len(sessions) == 1 else None

    def _exclusive_operations(self, node_id: str) -> frozenset[str]:
        """What it alone answers, if it takes shortcuts."""
        callee = self._only_session(node_id)
        if callee is None or callee.closing or SHORTCUT not in callee.registration.capabilities:
            return frozenset()
        offered = (one.id for one in self._calls.operations_of(callee.peer) if one.kind != "subscription")
        return frozenset(id for id in offered if self._calls.sole_provider(id) == callee.peer)

    # -- how one ends

    def on_registered(self, session: Session) -> None:
        self._changed = True

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """A grant has the scopes of before."""
        self._changed = True
        for session in sessions:
            for callee in self._callers[session.peer].callees if session.peer in self._callers else ():
                self._restrict(session.peer, callee, frozenset())

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Those whom it called need not wait for it to ask again."""
        self._changed = True
        caller = self._callers.pop(session.peer, None)
        for node_id in caller.callees if caller is not None else ():
            if (callee := self._only_session(node_id)) is not None:
                self._sessions.send(callee.peer, "hub.shortcut", {"id": session.node_id, "gone": True})

    def flush(self, now: float) -> None:
        if not self._changed:
            return
        self._changed = False
        alone: dict[str, frozenset[str]] = {}
        for peer, caller in self._callers.items():
            single = self._only_session(self._sessions[peer].node_id)
            for callee in caller.callees:
                if callee not in alone:
                    alone[callee] = self._exclusive_operations(callee)
                self._restrict(peer, callee, alone[callee] if single else frozenset())

    def _restrict(self, peer: int, callee: str, allowed: frozenset[str]) -> None:
        callees = self._callers[peer].callees
        if not callees[callee] <= allowed:
            callees[callee] &= allowed
            self._sessions.send(peer, "hub.shortcut", {"id": callee, "operations": sorted(callees[callee])})

    # -- what went that way

    def _on_call_report(self, session: Session, detail: Any) -> None:
        """Believed of operations that it was given a shortcut to: it could have made such calls here too."""
        said, caller = CallReport.read(detail), self._callers.get(session.peer)
        if caller is None:
            return
        caller.in_flight, longest = said.open, self._calls.limits.max_timeout
        for number, us in enumerate(said.us, 1) if said.operation in caller.reportable else ():
            trace = said.last if number == len(said.us) else ""
            self._metrics.call_ended(said.operation, said.code, min(us / 1e6, longest), trace)
