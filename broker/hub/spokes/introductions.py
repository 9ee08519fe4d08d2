"""The hub's side of ``hub.introduce``, with which a spoke asks for a direct connection to another spoke.

Each spoke is sent the other's addresses, and the caller receives a signed grant (protocol/access/grants.py) that lists
the operations it may call. The callee is asked first, so that it can refuse, and so that it admits the caller by the
time that one dials.

The hub remembers each grant until it expires. If either spoke is no longer admitted, or the caller may no longer call
the granted operations, the spokes are sent a ``hub.introduce`` with a null grant and close the connection. A spoke that
reconnects, also to a restarted hub or another hub of the cluster, reports its direct peers, and the hub watches their
admission too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from broker.errors import AccessDenied, CallError, ExecutionFailed, ValidationFailed
from broker.hub.access.admission import Admission
from broker.hub.calls.operations import HubOperations
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.access.grants import Claims, make
from broker.protocol.access.policy import Permissions
from broker.protocol.calls.table import CallTable
from broker.protocol.introductions import IntroducedMessage, PeerAddresses, parse_addresses
from broker.protocol.shortcuts import ShortcutRequest
from broker.protocol.wire import DIRECT
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["GRANT_SECONDS", "Introductions"]


GRANT_SECONDS: Final = 120.0
"""Lifetime in seconds of a grant: the hub's signed permission for one spoke to call another directly. It limits both
how long direct calls work without a hub, and how long a spoke that no hub can reach keeps serving a banned caller."""
ANSWER_TIMEOUT: Final = 5.0
"""Seconds that a spoke has to accept or refuse another spoke's request for a direct connection."""
MAX_PENDING: Final = 1_000
"""Maximum number of requests for a direct connection between spokes that wait for the callee's reply."""
MAX_GRANTS: Final = 20_000
"""Maximum number of unexpired grants (signed permissions for direct calls between spokes) that the hub tracks."""
MAX_REPORTED_PEERS: Final = 256
"""Maximum number of directly connected spokes that a spoke may report when it reconnects to the hub. They are stored
with its session and do not count towards `MAX_GRANTS`."""
_INPUT_SCHEMA: Final = {
    "type": "object",
    "properties": {
        "spoke": {"type": "string", "description": "name or NodeId"},
        "addrs": {"type": "array", "items": {"type": "string"}},
        "relays": {"type": "array", "items": {"type": "string"}},
    },
    "required": ["spoke"],
}


@dataclass(slots=True)
class _PendingIntroduction:
    """A spoke's request for a direct connection, which the hub has passed to the callee and which waits for
    its reply."""

    caller: str
    callee: Session
    renewal: bool
    grant: dict[str, Any]
    answer: Future[Any]
    deadline: float


@dataclass(frozen=True, slots=True)
class _IssuedGrant:
    operations: frozenset[str]
    scopes: frozenset[str]
    expires_at: float
    """The monotonic time at which the caller's permission to call the other spoke directly expires."""

    def is_covered_by(self, caller: Permissions) -> bool:
        """Return whether the caller still has all the scopes and may still call all the operations of this grant."""
        return self.scopes.issubset(caller.scopes) and all(caller.may("call", one) for one in self.operations)


class Introductions(Component):
    """The hub component that sets up direct connections between spokes: it exchanges their addresses, and issues and
    revokes signed permissions to call (grants). ``sign`` signs with the hub's key."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        calls: CallTable,
        admission: Admission,
        operations: HubOperations,
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
        rng: Random,
        sign: Callable[[bytes], bytes],
    ) -> None:
        self._transport = transport
        self._sessions = sessions
        self._calls = calls
        self._admission = admission
        self._metrics = metrics
        self._scheduler = scheduler
        self._clock = clock
        self._rng = rng
        self._sign = sign
        self._pending: dict[str, _PendingIntroduction] = {}
        self._grants: dict[tuple[str, str], _IssuedGrant] = {}
        """The permissions for direct calls between spokes that the hub has issued, by the NodeIds of
        (caller, callee)."""
        self.controls = {"hub.introduced": self._on_introduced}
        description = "Get another spoke's addresses and a grant to call it directly"
        operations.add("hub.introduce", description, self._introduce, kind="mutation", input_schema=_INPUT_SCHEMA)

    # Introductions.

    def _introduce(self, input: Any, caller: str) -> Future[Any]:
        spoke, addresses = self._parse_input(input)
        return self._ask_callee(caller, self._find_callee(spoke, caller), addresses)

    def introduce_for_shortcut(self, caller: Session, callee: Session, request: ShortcutRequest) -> Future[Any]:
        """Ask the callee to accept an automatic direct connection from the caller. Return a future for what the caller
        needs to connect: the callee's addresses and a signed permission to call it."""
        _, addresses = self._parse_input({"spoke": callee.node_id, "addrs": request.addrs, "relays": request.relays})
        return self._ask_callee(caller.node_id, callee, addresses, shortcut=True)

    def _count_refusal(self, reason: str, error: CallError) -> CallError:
        """Count a refused request under the metric label ``reason``, and return the error for its caller."""
        self._metrics.record_grant_refusal(reason)
        return error

    def _parse_input(self, input: Any) -> tuple[str, PeerAddresses]:
        spoke = input.get("spoke") if isinstance(input, dict) else None
        addresses = parse_addresses(input.get("addrs"), input.get("relays")) if isinstance(input, dict) else None
        if not isinstance(spoke, str) or not spoke or addresses is None:
            reason = "spoke must be a name or a NodeId; addrs and relays must be lists of strings"
            raise self._count_refusal("malformed", ValidationFailed(reason))
        return (spoke.lower() if len(spoke) == 64 else spoke), addresses

    def _find_callee(self, spoke: str, caller: str) -> Session:
        here = [one for one in self._sessions.values() if one.registered and not one.is_hub and not one.closing]
        holder = self._admission.holder_of(spoke)
        found = [
            one for one in here if (holder or spoke) == one.node_id or (not holder and spoke == one.registration.name)
        ]
        # A spoke that has restarted may still have its dead connection.
        found = [one for one in found if one.silent_since is None] or found
        if len({one.node_id for one in found}) > 1:
            ids = ", ".join(sorted({one.node_id[:10] for one in found})[:5])
            reason = f"several spokes are called {spoke[:80]!r} ({ids}, ...): name one by its NodeId"
            raise self._count_refusal("ambiguous", ValidationFailed(reason))
        if not found:
            reason = f"no spoke {spoke[:80]!r} is connected to this hub"
            raise self._count_refusal("not_here", ExecutionFailed(reason, retryable=True))
        callee = found[-1]
        if callee.node_id == caller:
            raise self._count_refusal("itself", ValidationFailed("a spoke cannot connect directly to itself"))
        offers_elsewhere = any(one.is_remote and one.operations for one in self._calls.connections_of(callee.node_id))
        if offers_elsewhere and not callee.registration.operations:  # a denial would end the caller's renewals
            reason = f"{callee.name} is moving between hubs"
            raise self._count_refusal("not_here", ExecutionFailed(reason, retryable=True))
        if DIRECT not in callee.registration.capabilities:
            reason = f"{callee.name} does not accept direct connections; calls to it go through the hub"
            raise self._count_refusal("takes_none", AccessDenied(reason))
        return callee

    def _ask_callee(self, caller: str, callee: Session, addresses: PeerAddresses, **more: bool) -> Future[Any]:
        session = next(reversed(self._sessions.by_node[caller].values()))
        allowed = self._allowed_operations(session, callee)
        if not allowed:
            reason = f"{callee.name} offers nothing that this NodeId may call"
            raise self._count_refusal("access", AccessDenied(reason))
        if len(self._pending) >= MAX_PENDING:
            reason = f"{MAX_PENDING} introductions are pending, which is the limit"
            raise self._count_refusal("limit", ExecutionFailed(reason, retryable=True))
        renewal = (caller, callee.node_id) in self._grants
        grant = self._issue_grant(session, callee, allowed)
        ref = self._rng.randbytes(8).hex()
        answer = Future[Any]()
        self._scheduler.schedule_flush(self)
        self._pending[ref] = _PendingIntroduction(
            caller, callee, renewal, grant, answer, self._clock.monotonic() + ANSWER_TIMEOUT
        )
        about = self._describe(session, addresses) | more
        self._sessions.send(callee.peer, "hub.introduce", {"ref": ref, **about, "grant": grant, "now": self._now_ms()})
        return answer

    def _allowed_operations(self, session: Session, callee: Session) -> frozenset[str]:
        offered = self._calls.operations_of(callee.peer)
        return frozenset(one.id for one in offered if session.permissions.may("call", one.id))

    def _issue_grant(self, session: Session, callee: Session, allowed: frozenset[str]) -> dict[str, Any]:
        now = self._clock.monotonic()
        if len(self._grants) >= MAX_GRANTS:
            self._grants = {key: pair for key, pair in self._grants.items() if pair.expires_at > now}
        if len(self._grants) >= MAX_GRANTS:
            reason = f"{MAX_GRANTS} grants for direct calls are active, which is the limit"
            raise self._count_refusal("limit", ExecutionFailed(reason, retryable=True))
        self._grants[session.node_id, callee.node_id] = _IssuedGrant(
            allowed, frozenset(session.permissions.scopes), now + GRANT_SECONDS
        )
        issued = self._now_ms()
        claims = Claims(
            caller=session.node_id,
            callee=callee.node_id,
            operations=allowed,
            scopes=tuple(session.permissions.scopes),
            issued=issued,
            until=issued + int(GRANT_SECONDS * 1000),
        )
        return make(self._transport.node_id, claims, self._sign)

    def _describe(self, session: Session, addresses: PeerAddresses) -> dict[str, Any]:
        """Return a spoke's NodeId, name and addresses, with the one that the hub sees, which may be that of a NAT."""
        stats = self._transport.stats(session.peer)
        addrs = list(addresses.addrs)
        if stats is not None and stats.path == "direct" and stats.remote_addr and stats.remote_addr not in addrs:
            addrs = [*addrs, stats.remote_addr]
        name = session.registration.name
        return {"id": session.node_id, "name": name, "addrs": addrs, "relays": list(addresses.relays)}

    def _on_introduced(self, session: Session, detail: Any) -> None:
        """Handle ``hub.introduced``: a spoke's reply to a request for a direct connection, or a reconnected spoke's
        list of the spokes it is directly connected to."""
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
        self, ref: str, reason: str | None, error: CallError | None, addresses: PeerAddresses | None = None
    ) -> None:
        pending = self._pending.pop(ref)
        if error is not None or addresses is None:
            # after a refused renewal the previous grant is still valid, and may have to be revoked
            if not pending.renewal:
                self._grants.pop((pending.caller, pending.callee.node_id), None)
            self._metrics.record_grant_refusal(reason or "malformed")
            pending.answer.set_exception(error or ExecutionFailed("the other spoke replied with malformed addresses"))
            return
        self._metrics.grants_issued += 1
        about = self._describe(pending.callee, addresses)
        pending.answer.set_result({**about, "grant": pending.grant, "now": self._now_ms()})

    def tick(self, now: float) -> None:
        for ref, pending in [one for one in self._pending.items() if one[1].deadline <= now]:
            reason = f"{pending.callee.name} did not reply to the introduction within {ANSWER_TIMEOUT:g} s"
            self._conclude(ref, "silent", ExecutionFailed(reason, retryable=True))

    def flush(self, now: float) -> float | None:
        return min((pending.deadline for pending in self._pending.values()), default=None)

    def _now_ms(self) -> int:
        return int(self._clock.time() * 1000)

    # Revocation.

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Fail the requests for direct connections that wait for the disconnected spoke's reply. Its existing
        permissions for direct calls stay valid."""
        for ref in [ref for ref, pending in self._pending.items() if pending.callee is session]:
            message = f"{session.name} disconnected before it answered"
            self._conclude(ref, "not_here", ExecutionFailed(message, retryable=True))

    def on_access_changed(self, change: AccessChange) -> None:
        """Revoke the permissions for direct calls between spokes, and end the direct connections, that the changed
        access rules no longer allow."""
        admission = self._admission
        now = self._clock.monotonic()
        if (affected := change.affected) is not None and not affected:
            return
        # Evaluated lazily, because revoking a node also removes its other grants.
        left = (one for one in list(self._grants.items()) if one[0] in self._grants)
        for (caller, callee), pair in left:
            if pair.expires_at <= now:
                del self._grants[caller, callee]
            elif not admission.admits(caller):
                self.revoke_node(caller, "it is not admitted any more")
            elif not admission.admits(callee):
                self.revoke_node(callee, "it is not admitted any more")
            elif not pair.is_covered_by(admission.permissions_of(caller)):
                self._revoke_grant(caller, callee, "the caller's permissions have changed; request a new introduction")
            elif not all(admission.permissions_of(callee).may("offer", one) for one in pair.operations):
                self._revoke_grant(caller, callee, "the callee's permissions have changed; request a new introduction")
        if affected is None or not all(map(admission.admits, affected)):
            for session in [one for one in self._sessions.values() if one.introduced]:
                self._watch_peers(session, session.introduced)
        for session in change.sessions:
            self._revoke_unknown_grants(session)

    def _revoke_unknown_grants(self, session: Session) -> None:
        """End a spoke's direct connections that another hub, or an earlier run of this one, has set up. What their
        grants allow is not known here."""
        own = session.node_id
        reason = "permissions have changed; request a new introduction"
        for other in session.introduced:
            if (own, other) not in self._grants and (other, own) not in self._grants:
                session.introduced -= {other}
                self._send_revocation(own, other, reason)

    def revoke_node(self, node_id: str, reason: str) -> None:
        """Revoke all permissions for direct calls from or to ``node_id``, and tell the spokes that are directly
        connected to it to disconnect."""
        for caller, callee in [pair for pair in self._grants if node_id in pair]:
            self._revoke_grant(caller, callee, reason)
        for session in self._sessions.values():
            if node_id in session.introduced:
                session.introduced -= {node_id}
                self._revoke_at(session.peer, node_id, reason)

    def _revoke_grant(self, caller: str, callee: str, reason: str) -> None:
        if self._grants.pop((caller, callee), None) is not None:
            self._metrics.grants_withdrawn += 1
            self._send_revocation(caller, callee, reason)

    def _send_revocation(self, first: str, second: str, reason: str) -> None:
        for one, other in ((first, second), (second, first)):
            for peer in self._sessions.by_node.get(one, ()):
                self._revoke_at(peer, other, reason)

    def _revoke_at(self, peer: int, other: str, reason: str) -> None:
        self._sessions.send(peer, "hub.introduce", {"id": other, "grant": None, "reason": reason})

    def _watch_peers(self, session: Session, others: Iterable[str]) -> None:
        """Record which spokes a spoke is directly connected to, and tell it to disconnect from those that the hub does
        not admit.

        This covers introductions made by another hub or before a restart. Both ends report each other when they
        reconnect, so only the reporting spoke is told.
        """
        admitted = set()
        for other in others:
            if not self._admission.admits(other):
                self._revoke_at(session.peer, other, "it is not admitted any more")
            else:
                admitted.add(other)
        session.introduced = frozenset(admitted)
