"""The hub's side of shortcuts: direct connections that a spoke sets up automatically for operations it calls often.

The hub allows a shortcut (``hub.shortcut``) only while it has nothing to decide: exactly one spoke in the cluster
provides the operation and is at this hub, the caller's scopes are unchanged, and no call limit is stricter than those
that spokes enforce themselves. When that changes, the hub tells the caller, whose calls go through the hub again.
Callers report their direct calls (``hub.called``) for the hub's metrics.

Grants are issued by introductions.py; the caller's side is spoke/direct/shortcuts.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from broker.config import CallsConfig, HubConfig, LimitsConfig
from broker.errors import CallError, ExecutionFailed
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.spokes.introductions import Introductions
from broker.protocol.calls.table import CallTable
from broker.protocol.shortcuts import SHORTCUT, CallReport, ShortcutRequest

__all__ = ["ShortcutGrants"]

MAX_CALLEES: Final = 64
"""Maximum number of automatic direct connections (shortcuts) from one calling spoke; the least recently renewed one is
evicted."""
MAX_REPORTABLE_OPERATIONS: Final = 4_096
"""Maximum number of operations for which the hub accepts one spoke's statistics of calls made directly to other spokes.

Beyond that, the hub forgets the operations of the spoke's oldest direct connections.
"""
HUB_ENFORCED_LIMITS: Final = (
    "calls_in_flight",
    "calls_in_flight_per_node",
    "calls_in_flight_per_peer",
    "max_frame_bytes",
)
"""The keys of ``[limits]`` that disable automatic direct connections between spokes when they are below their defaults,
since only the hub enforces them."""


class _ShortcutCaller:
    """The hub's record of a spoke that may call other spokes over automatic direct connections (shortcuts)."""

    __slots__ = ("callees", "in_flight", "reportable")

    def __init__(self) -> None:
        self.callees: dict[str, frozenset[str]] = {}
        """The operations that the caller may call directly, by the callee's NodeId."""
        self.reportable: dict[str, None] = {}
        self.in_flight = 0


class ShortcutGrants(Component):
    """The hub component that allows and withdraws shortcuts: automatic direct connections for calls between spokes.

    It reads from the call routing table who provides each operation, so that table must be notified of a change first.
    """

    def __init__(
        self,
        config: HubConfig,
        sessions: Sessions,
        calls: CallTable,
        introductions: Introductions,
        metrics: HubMetrics,
        scheduler: Scheduler,
    ) -> None:
        self._scheduler = scheduler
        self._sessions, self._calls, self._introductions, self._metrics = sessions, calls, introductions, metrics
        self._strict_limit = _strict_limit(config)
        self._callers: dict[int, _ShortcutCaller] = {}
        self._changed = False
        self.controls = {"hub.shortcut": self._on_shortcut_request, "hub.called": self._on_call_report}

    @property
    def in_flight(self) -> int:
        """The number of calls in flight on automatic direct connections between spokes, according to the callers'
        latest reports."""
        return sum(caller.in_flight for caller in self._callers.values())

    # Granting.

    def _on_shortcut_request(self, session: Session, detail: Any) -> None:
        request = ShortcutRequest.read(detail)
        try:
            answer = self._introductions.introduce_for_shortcut(
                session, self._find_callee(session, request.operation), request
            )
        except CallError as error:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": request.ref, "refused": str(error)})
        else:
            answer.add_done_callback(partial(self._on_introduced, session, session.identity, request.ref))

    def _find_callee(self, session: Session, operation: str) -> Session:
        if self._strict_limit is not None:
            raise ExecutionFailed(
                f"automatic direct connections are disabled: {self._strict_limit} is below its default, "
                "and only the hub can enforce it"
            )
        peer = self._calls.sole_provider(operation) if session.permissions.may("call", operation) else None
        callee = None if peer is None else self._sessions.get(peer)
        if (
            callee is None
            or callee is session
            or not self._only_session(session.node_id)
            or not self._exclusive_operations(callee.node_id)
        ):
            raise ExecutionFailed(
                "the operation must have exactly one provider, another spoke at this hub that accepts automatic direct "
                "connections"
            )
        return callee

    def _on_introduced(self, session: Session, identity: dict[str, Any], ref: str, answer: Future[Any]) -> None:
        if self._sessions.get(session.peer) is not session:
            return
        if (error := answer.exception()) is not None or session.identity is not identity:
            self._sessions.send(
                session.peer, "hub.shortcut", {"ref": ref, "refused": str(error or "the caller's scopes changed")}
            )
            return
        introduction, caller = answer.result(), self._callers.setdefault(session.peer, _ShortcutCaller())
        operations = sorted(
            id for id in self._exclusive_operations(introduction["id"]) if session.permissions.may("call", id)
        )
        if caller.callees.pop(introduction["id"], None) is None and len(caller.callees) >= MAX_CALLEES:
            self._restrict(session.peer, oldest := next(iter(caller.callees)), frozenset())
            del caller.callees[oldest]
        caller.callees[introduction["id"]] = frozenset(operations)
        caller.reportable = dict.fromkeys([*operations, *caller.reportable][:MAX_REPORTABLE_OPERATIONS])
        self._sessions.send(session.peer, "hub.shortcut", {**introduction, "ref": ref, "operations": operations})

    def _only_session(self, node_id: str) -> Session | None:
        """Return the session of ``node_id`` if it has exactly one. A dial cannot choose between programs that share a
        key."""
        sessions = self._sessions.by_node.get(node_id, {})
        return next(iter(sessions.values())) if len(sessions) == 1 else None

    def _exclusive_operations(self, node_id: str) -> frozenset[str]:
        """Return the non-streaming operations that only ``node_id`` provides, or none if it does not accept automatic
        direct connections."""
        callee = self._only_session(node_id)
        if callee is None or callee.closing or SHORTCUT not in callee.registration.capabilities:
            return frozenset()
        offered = (one.id for one in self._calls.operations_of(callee.peer) if one.kind != "subscription")
        return frozenset(id for id in offered if self._calls.sole_provider(id) == callee.peer)

    # Withdrawing.

    def on_providers_changed(self) -> None:
        """Check the shortcuts again, because the providers at other hubs have changed."""
        self._changed = True
        self._scheduler.schedule_flush(self)

    def on_registered(self, session: Session) -> None:
        self._changed = True

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """Withdraw the automatic direct connections of callers whose permission scopes changed, because their signed
        permissions carry the old scopes."""
        self._changed = True
        for session in sessions:
            for callee in self._callers[session.peer].callees if session.peer in self._callers else ():
                self._restrict(session.peer, callee, frozenset())

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Tell the spokes that a disconnected caller was calling directly that it is gone, so that they do not wait for
        it to resume its calls."""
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

    # Reports.

    def _on_call_report(self, session: Session, detail: Any) -> None:
        """Add a spoke's report of the calls that it made directly to other spokes (``hub.called``) to the hub's
        metrics.

        The report is trusted only for operations that the hub allowed this spoke to call directly, since it could have
        made those calls through the hub too.
        """
        report, caller = CallReport.read(detail), self._callers.get(session.peer)
        if caller is None:
            return
        caller.in_flight, longest = report.open, self._calls.limits.max_timeout
        for number, us in enumerate(report.us, 1) if report.operation in caller.reportable else ():
            trace = report.last if number == len(report.us) else ""
            self._metrics.call_ended(report.operation, report.code, min(us / 1e6, longest), trace)


def _strict_limit(config: HubConfig) -> str | None:
    """Return the config key of a call limit that is below its default and so disables automatic direct connections
    between spokes, or None."""
    if config.calls.max_timeout < CallsConfig().max_timeout:
        return "calls.max_timeout"
    defaults = LimitsConfig()
    strict = (name for name in HUB_ENFORCED_LIMITS if getattr(config.limits, name) < getattr(defaults, name))
    return next((f"limits.{name}" for name in strict), None)
