"""The hub's side of shortcuts: direct connections that a spoke sets up automatically for operations it calls often.

The hub allows shortcuts (``hub.shortcut``) for an operation only while the caller can do all that the hub would: it can
connect to every provider that may get a call, its scopes are unchanged, and no call limit is stricter than those that
spokes enforce themselves. The hub tells the caller when that ends or the number of providers changes, and the calls go
through the hub again.
Callers report their direct calls (``hub.called``) for the hub's metrics.

Grants are issued by introductions.py; the caller's side is spoke/direct/shortcuts.py.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final

from broker.config import CallsConfig, HubConfig, LimitsConfig
from broker.errors import CallError, ExecutionFailed
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.spokes.introductions import Introductions
from broker.protocol.calls.table import CallTable
from broker.protocol.liveness import Liveness
from broker.protocol.shortcuts import MAX_REPLICAS, SHORTCUT, CallReport, ShortcutRequest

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


@dataclass(slots=True)
class _ShortcutCaller:
    """The hub's record of a spoke that may call other spokes over automatic direct connections (shortcuts)."""

    callees: dict[str, dict[str, int]] = field(default_factory=dict)
    """The operations that the caller may call directly, each with its number of providers, by the callee's
    NodeId."""
    balances: bool = False
    """Whether the caller can spread the calls of one operation over several providers."""
    reportable: dict[str, None] = field(default_factory=dict)
    in_flight: int = 0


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
        self._sessions = sessions
        self._calls = calls
        self._introductions = introductions
        self._metrics = metrics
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
            answer = self._introductions.introduce_for_shortcut(session, self._find_callee(session, request), request)
        except CallError as error:
            self._sessions.send(session.peer, "hub.shortcut", {"ref": request.ref, "refused": str(error)})
        else:
            answer.add_done_callback(partial(self._on_introduced, session, session.identity, request))

    def _find_callee(self, session: Session, request: ShortcutRequest) -> Session:
        """Return the provider that a spoke may call directly, or raise ExecutionFailed with the reason against it."""
        if self._strict_limit is not None:
            raise ExecutionFailed(
                f"automatic direct connections are disabled: {self._strict_limit} is below its default, "
                "and only the hub can enforce it"
            )
        may_call = session.permissions.may("call", request.operation) and self._only_session(session.node_id)
        providers = self._providers(request.operation, request.balances) if may_call else {}
        if not providers or session.node_id in providers:
            raise ExecutionFailed(
                f"the operation must have 1 to {MAX_REPLICAS} providers, all of them other spokes at this hub that "
                "accept automatic direct connections"
                if request.balances
                else "the operation must have exactly one provider, another spoke at this hub that accepts automatic "
                "direct connections"
            )
        if (callee := providers.get(request.id or next(iter(providers)))) is None:
            raise ExecutionFailed(f"the spoke {request.id} gets no calls of the operation")
        return callee

    def _on_introduced(
        self, session: Session, identity: dict[str, Any], request: ShortcutRequest, answer: Future[Any]
    ) -> None:
        if self._sessions.get(session.peer) is not session:
            return
        if (error := answer.exception()) is not None or session.identity is not identity:
            reason = str(error or "the caller's scopes changed")
            self._sessions.send(session.peer, "hub.shortcut", {"ref": request.ref, "refused": reason})
            return
        introduction = answer.result()
        caller = self._callers.setdefault(session.peer, _ShortcutCaller())
        caller.balances, callee = request.balances, introduction["id"]
        offered = self._direct_operations(callee, caller.balances, self._providers)
        operations = {id: count for id, count in offered.items() if session.permissions.may("call", id)}
        if caller.callees.pop(callee, None) is None and len(caller.callees) >= MAX_CALLEES:
            self._restrict(session.peer, oldest := next(iter(caller.callees)), {})
            del caller.callees[oldest]
        caller.callees[callee] = operations
        caller.reportable = dict.fromkeys([*operations, *caller.reportable][:MAX_REPORTABLE_OPERATIONS])
        providers = list(self._providers(request.operation, caller.balances))
        reply = {**introduction, "ref": request.ref, **_describe(operations), "providers": providers}
        self._sessions.send(session.peer, "hub.shortcut", reply)

    def _only_session(self, node_id: str) -> Session | None:
        """Return the session of ``node_id`` if it has exactly one. A dial cannot choose between programs that share a
        key."""
        sessions = self._sessions.by_node.get(node_id, {})
        return next(iter(sessions.values())) if len(sessions) == 1 else None

    def _providers(self, operation: str, balances: bool) -> dict[str, Session]:
        """Return the spokes that may get the next call of ``operation``, by NodeId, if a caller may connect to all of
        them directly; otherwise none. A caller that does not balance needs an operation with a single provider."""
        peers = self._calls.local_candidates(operation)
        if len(peers) > MAX_REPLICAS or (not balances and self._calls.count_providers(operation) != 1):
            return {}
        providers = {}
        for peer in peers:
            callee = self._sessions.get(peer)
            if (
                callee is None
                or callee.closing
                or SHORTCUT not in callee.registration.capabilities
                or not self._only_session(callee.node_id)
                or self._calls.is_subscription(peer, operation)
            ):
                return {}
            providers[callee.node_id] = callee
        return providers

    def _direct_operations(
        self, node_id: str, balances: bool, providers: Callable[[str, bool], dict[str, Session]]
    ) -> dict[str, int]:
        """Return the operations that may be called directly at ``node_id``, each with its number of providers.
        ``providers`` is `_providers`, or a cached form of it."""
        callee = self._only_session(node_id)
        offered = () if callee is None else self._calls.operations_of(callee.peer)
        return {one.id: len(found) for one in offered if node_id in (found := providers(one.id, balances))}

    # Withdrawing.

    def on_providers_changed(self) -> None:
        """Check the shortcuts again, because the providers that may get calls have changed."""
        self._changed = True
        self._scheduler.schedule_flush(self)

    def on_registered(self, session: Session) -> None:
        self._changed = True

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        if session.registration.operations:
            self.on_providers_changed()

    def on_access_changed(self, change: AccessChange) -> None:
        """Withdraw the automatic direct connections of callers whose permission scopes changed, because their signed
        permissions carry the old scopes."""
        self._changed = True
        for session in change.sessions:
            if session.peer in self._callers:
                for callee in self._callers[session.peer].callees:
                    self._restrict(session.peer, callee, {})

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Tell the spokes that a disconnected caller was calling directly that it is gone, so that they do not wait for
        it to resume its calls."""
        self._changed = True
        caller = self._callers.pop(session.peer, None)
        if caller is None:
            return
        for node_id in caller.callees:
            if (callee := self._only_session(node_id)) is not None:
                self._sessions.send(callee.peer, "hub.shortcut", {"id": session.node_id, "gone": True})

    def flush(self, now: float) -> None:
        if not self._changed:
            return
        self._changed = False
        allowed = cache(partial(self._direct_operations, providers=cache(self._providers)))
        for peer, caller in self._callers.items():
            single = self._only_session(self._sessions[peer].node_id)
            for callee in caller.callees:
                self._restrict(peer, callee, allowed(callee, caller.balances) if single else {})

    def _restrict(self, peer: int, callee: str, allowed: dict[str, int]) -> None:
        """Withdraw a caller's operations at ``callee`` that are not in ``allowed``, and update the others' numbers of
        providers."""
        callees = self._callers[peer].callees
        if not callees[callee].items() <= allowed.items():
            callees[callee] = {id: allowed[id] for id in callees[callee] if id in allowed}
            self._sessions.send(peer, "hub.shortcut", {"id": callee, **_describe(callees[callee])})

    # Reports.

    def _on_call_report(self, session: Session, detail: Any) -> None:
        """Add a spoke's report of the calls that it made directly to other spokes (``hub.called``) to the hub's
        metrics.

        The report is trusted only for operations that the hub allowed this spoke to call directly, since it could have
        made those calls through the hub too.
        """
        report = CallReport.read(detail)
        caller = self._callers.get(session.peer)
        if caller is None:
            return
        caller.in_flight = report.open
        if report.operation not in caller.reportable:
            return
        longest = self._calls.limits.max_timeout
        for number, us in enumerate(report.us, 1):
            trace = report.last if number == len(report.us) else ""
            self._metrics.call_ended(report.operation, report.code, min(us / 1e6, longest), trace)


def _describe(operations: dict[str, int]) -> dict[str, Any]:
    """Return the fields of a ``hub.shortcut`` message for these operations and their numbers of providers."""
    return {"operations": sorted(operations), "replicas": {id: count for id, count in operations.items() if count > 1}}


def _strict_limit(config: HubConfig) -> str | None:
    """Return the config key of a call limit that is below its default and so disables automatic direct connections
    between spokes, or None."""
    if config.calls.max_timeout < CallsConfig().max_timeout:
        return "calls.max_timeout"
    defaults = LimitsConfig()
    strict = (name for name in HUB_ENFORCED_LIMITS if getattr(config.limits, name) < getattr(defaults, name))
    return next((f"limits.{name}" for name in strict), None)
