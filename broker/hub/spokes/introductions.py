"""``hub.introduce``: a spoke asks to speak to another one directly. Both are told where the other is, and the one that
asks gets a grant, which names the operations that it may call there.

The one that is to be called is told first and may refuse, so that its door is open when the other comes. Who was
introduced is remembered as long as its grant counts: when one of the two must not be here any more, or may not call
what it was granted, the other is told (``hub.introduce`` without a grant) and cuts the connection. A spoke that comes
back, also to another hub of the realm or to one that was started anew, says with whom it has connections, and these are
watched too. Not here: what a grant is (protocol/access/grants.py), and what spokes do with it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from broker.errors import AccessDenied, CallError, ExecutionFailed, ValidationFailed
from broker.hub.access.admission import Admission
from broker.hub.calls.operations import HubOperations
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.access.grants import Claims, make
from broker.protocol.calls.table import CallTable
from broker.protocol.introductions import IntroducedMessage, PeerAddresses, parse_addresses
from broker.protocol.shortcuts import ShortcutRequest
from broker.protocol.wire import DIRECT
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["GRANT_SECONDS", "Introductions"]

log = logging.getLogger("broker.hub")

GRANT_SECONDS: Final = 120.0
"""How long a grant counts: what spokes have to themselves while no hub can be reached, and for how long a ban may go
unheard by somebody who cannot be told."""
ANSWER_TIMEOUT: Final = 5.0
"""For the spoke that is to be called to say whether it will."""
MAX_PENDING: Final = 1_000
"""Introductions that wait for that word."""
MAX_GRANTS: Final = 20_000
"""Grants that count."""
MAX_REPORTED_PEERS: Final = 256
"""NodeIds that a connection names as those it speaks to. They are kept with it, and take no room from grants."""
_INPUT_SCHEMA: Final = {
    "type": "object",
    "properties": {
        "spoke": {"type": "string", "description": "name or NodeId"},
        "addrs": {"type": "array", "items": {"type": "string"}},
        "relays": {"type": "array", "items": {"type": "string"}},
    },
    "required": ["spoke"],
}


class _IntroductionRefused(Exception):
    """``reason`` is a word for the metrics."""

    def __init__(self, reason: str, error: CallError) -> None:
        super().__init__(str(error))
        self.reason, self.error = reason, error


@dataclass(slots=True)
class _PendingIntroduction:
    """Asked, and not answered yet."""

    caller: str
    callee: Session
    renewal: bool
    grant: dict[str, Any]
    answer: Future[Any]
    deadline: float


@dataclass(frozen=True, slots=True)
class _IssuedGrant:
    operations: frozenset[str]
    expires_at: float
    """Monotonic seconds."""


class Introductions(Component):
    """Spokes that speak to each other. ``sign`` signs with the hub's key."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        calls: CallTable,
        admission: Admission,
        operations: HubOperations,
        metrics: HubMetrics,
        agenda: Scheduler,
        clock: Clock,
        rng: Random,
        sign: Callable[[bytes], bytes],
    ) -> None:
        self._transport, self._sessions, self._calls, self._admission = transport, sessions, calls, admission
        self._metrics, self._agenda, self._clock, self._rng = metrics, agenda, clock, rng
        self._sign = sign
        self._pending: dict[str, _PendingIntroduction] = {}
        self._grants: dict[tuple[str, str], _IssuedGrant] = {}
        """Who was granted something here: (who calls, who is called)."""
        self.controls = {"hub.introduced": self._on_introduced}
        what = "the way to another spoke, and a grant to call it directly"
        operations.add("hub.introduce", what, self._introduce, kind="mutation", input_schema=_INPUT_SCHEMA)

    # -- an introduction

    def _introduce(self, input: Any, asker: str) -> Future[Any]:
        try:
            spoke, place = _parse_input(input)
            return self._ask_callee(asker, self._find_callee(spoke, asker), place)
        except _IntroductionRefused as no:
            self._metrics.record_grant_refusal(no.reason)
            raise no.error from None

    def introduce_for_shortcut(self, asker: Session, callee: Session, request: ShortcutRequest) -> Future[Any]:
        """The same, which no program has asked for. ``detail`` says where the asker is."""
        try:
            _, place = _parse_input({"spoke": callee.node_id, "addrs": request.addrs, "relays": request.relays})
            return self._ask_callee(asker.node_id, callee, place, shortcut=True)
        except _IntroductionRefused as no:
            self._metrics.record_grant_refusal(no.reason)
            raise no.error from None

    def _find_callee(self, spoke: str, asker: str) -> Session:
        here = [one for one in self._sessions.values() if one.registered and not one.is_hub and not one.closing]
        found = [one for one in here if spoke in (one.node_id, one.registration.name)]
        if len({one.node_id for one in found}) > 1:
            ids = ", ".join(sorted({one.node_id[:10] for one in found})[:5])
            why = f"several spokes are called {spoke[:80]!r} ({ids}, ...): name one by its NodeId"
            raise _IntroductionRefused("ambiguous", ValidationFailed(why))
        if not found:
            why = f"no spoke {spoke[:80]!r} is connected to this hub"
            raise _IntroductionRefused("not_here", ExecutionFailed(why, retryable=True))
        callee = found[-1]
        if callee.node_id == asker:
            raise _IntroductionRefused("itself", ValidationFailed("a spoke needs no introduction to itself"))
        if DIRECT not in callee.registration.capabilities:
            why = f"{callee.name} takes no introductions; calls to it go by way of the hub"
            raise _IntroductionRefused("takes_none", AccessDenied(why))
        return callee

    def _ask_callee(self, asker: str, callee: Session, place: PeerAddresses, **more: bool) -> Future[Any]:
        session = next(reversed(self._sessions.by_node[asker].values()))
        allowed = self._allowed_operations(session, callee)
        if not allowed:
            why = f"{callee.name} offers nothing that this NodeId may call"
            raise _IntroductionRefused("access", AccessDenied(why))
        if len(self._pending) >= MAX_PENDING:
            why = f"{MAX_PENDING} introductions are under way, which is the limit"
            raise _IntroductionRefused("limit", ExecutionFailed(why, retryable=True))
        renewal = (asker, callee.node_id) in self._grants
        grant = self._issue_grant(session, callee, allowed)
        ref = self._rng.randbytes(8).hex()
        answer = Future[Any]()
        self._agenda.schedule_flush(self)
        self._pending[ref] = _PendingIntroduction(
            asker, callee, renewal, grant, answer, self._clock.monotonic() + ANSWER_TIMEOUT
        )
        about = {"id": asker, "name": session.registration.name, **self._with_observed_address(session, place), **more}
        self._sessions.send(callee.peer, "hub.introduce", {"ref": ref, **about, "grant": grant, "now": self._now_ms()})
        return answer

    def _allowed_operations(self, session: Session, callee: Session) -> frozenset[str]:
        offered = self._calls.operations_of(callee.peer)
        return frozenset(one.id for one in offered if session.grant.may("call", one.id))

    def _issue_grant(self, session: Session, callee: Session, allowed: frozenset[str]) -> dict[str, Any]:
        now = self._clock.monotonic()
        if len(self._grants) >= MAX_GRANTS:
            self._grants = {key: pair for key, pair in self._grants.items() if pair.expires_at > now}
        if len(self._grants) >= MAX_GRANTS:
            why = f"{MAX_GRANTS} introductions are in force, which is the limit"
            raise _IntroductionRefused("limit", ExecutionFailed(why, retryable=True))
        self._grants[session.node_id, callee.node_id] = _IssuedGrant(allowed, now + GRANT_SECONDS)
        issued = self._now_ms()
        claims = Claims(
            caller=session.node_id,
            callee=callee.node_id,
            operations=allowed,
            scopes=tuple(session.grant.scopes),
            issued=issued,
            until=issued + int(GRANT_SECONDS * 1000),
        )
        return make(self._transport.node_id, claims, self._sign)

    def _with_observed_address(self, session: Session, place: PeerAddresses) -> dict[str, Any]:
        """Where a spoke says it is, and from where the hub sees it come: behind a NAT it does not know that itself."""
        stats = self._transport.stats(session.peer)
        addrs = list(place.addrs)
        if stats is not None and stats.path == "direct" and stats.remote_addr and stats.remote_addr not in addrs:
            addrs = [*addrs, stats.remote_addr]
        return {"addrs": addrs, "relays": list(place.relays)}

    def _on_introduced(self, session: Session, detail: Any) -> None:
        """``hub.introduced``: the one that was asked has an answer, or one that came back says who it speaks to."""
        message = IntroducedMessage.read(detail)
        if message.peers is not None:
            reported = message.peers[:MAX_REPORTED_PEERS]
            self._watch_peers(session, [one for one in reported if isinstance(one, str) and len(one) == 64])
            return
        ref = message.ref
        if ref is None or (pending := self._pending.get(ref)) is None or pending.callee is not session:
            return  # the reply is too late, or from a spoke that was not asked
        if message.refused is not None:
            text = f"{session.name} refused the introduction: {str(message.refused)[:300]}"
            self._conclude(ref, "spoke_refused", AccessDenied(text))
        else:
            self._conclude(ref, None, None, parse_addresses(message.addrs, message.relays))

    def _conclude(
        self, ref: str, reason: str | None, error: CallError | None, place: PeerAddresses | None = None
    ) -> None:
        waiting = self._pending.pop(ref)
        if error is not None or place is None:
            if not waiting.renewal:  # else the grant before it counts on, and may have to be taken back
                self._grants.pop((waiting.caller, waiting.callee.node_id), None)
            self._metrics.record_grant_refusal(reason or "malformed")
            waiting.answer.set_exception(error or ExecutionFailed("the other spoke's answer cannot be read"))
            return
        self._metrics.grants_issued += 1
        callee = waiting.callee
        about = {"id": callee.node_id, "name": callee.registration.name, **self._with_observed_address(callee, place)}
        waiting.answer.set_result({**about, "grant": waiting.grant, "now": self._now_ms()})

    def tick(self, now: float) -> None:
        for ref, waiting in [one for one in self._pending.items() if one[1].deadline <= now]:
            why = f"{waiting.callee.name} did not say in {ANSWER_TIMEOUT:g} s whether it takes the introduction"
            self._conclude(ref, "silent", ExecutionFailed(why, retryable=True))

    def flush(self, now: float) -> float | None:
        return min((waiting.deadline for waiting in self._pending.values()), default=None)

    def _now_ms(self) -> int:
        return int(self._clock.time() * 1000)

    # -- what is over

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Its connection ended. What it was asked for has no answer; what it was granted counts on."""
        for ref in [ref for ref, waiting in self._pending.items() if waiting.callee is session]:
            why = f"{session.name} went away before it answered"
            self._conclude(ref, "not_here", ExecutionFailed(why, retryable=True))

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """The lists of who may do what are others now."""
        admission, now = self._admission, self._clock.monotonic()
        left = (
            one for one in list(self._grants.items()) if one[0] in self._grants
        )  # one that is cut takes others along
        for (caller, callee), pair in left:
            if pair.expires_at <= now:
                del self._grants[caller, callee]
            elif not admission.admits(caller):
                self.revoke_node(caller, "it is not admitted any more")
            elif not admission.admits(callee):
                self.revoke_node(callee, "it is not admitted any more")
            elif not all(admission.permissions_of(caller).may("call", one) for one in pair.operations):
                self._revoke_grant(caller, callee, "what may be called there is something else now; ask again")
        for session in self._sessions.values():
            self._watch_peers(session, session.introduced)

    def revoke_node(self, node_id: str, reason: str) -> None:
        """Nobody is to speak to this NodeId directly."""
        for caller, callee in [pair for pair in self._grants if node_id in pair]:
            self._revoke_grant(caller, callee, reason)
        for session in self._sessions.values():
            if node_id in session.introduced:
                session.introduced -= {node_id}
                self._sessions.send(session.peer, "hub.introduce", {"id": node_id, "grant": None, "reason": reason})

    def _revoke_grant(self, caller: str, callee: str, reason: str) -> None:
        if self._grants.pop((caller, callee), None) is not None:
            self._metrics.grants_withdrawn += 1
            for one, other in ((caller, callee), (callee, caller)):
                for peer in self._sessions.by_node.get(one, ()):
                    self._sessions.send(peer, "hub.introduce", {"id": other, "grant": None, "reason": reason})

    def _watch_peers(self, session: Session, others: Iterable[str]) -> None:
        """Connections that were introduced by somebody else: by another hub, or before this one was started. Both ends
        name each other when they come, so each is told by its own word."""
        admitted = set()
        for other in others:
            if not self._admission.admits(other):
                why = {"id": other, "grant": None, "reason": "it is not admitted any more"}
                self._sessions.send(session.peer, "hub.introduce", why)
            else:
                admitted.add(other)
        session.introduced = frozenset(admitted)


def _parse_input(input: Any) -> tuple[str, PeerAddresses]:
    spoke = input.get("spoke") if isinstance(input, dict) else None
    place = parse_addresses(input.get("addrs"), input.get("relays")) if isinstance(input, dict) else None
    if not isinstance(spoke, str) or not spoke or place is None:
        raise _IntroductionRefused(
            "malformed", ValidationFailed("spoke is a name or a NodeId; addrs and relays are lists")
        )
    return (spoke.lower() if len(spoke) == 64 else spoke), place
