"""Holds back the calls that a hub of a cluster gets before it has learned the other hubs' providers.

A hub accepts spokes as soon as it starts, which can be before it has connected to the other hubs. A call would then
fail although its provider is running, a scatter-gather call would miss providers, and an ambiguous name could look
unique. After the restart of a single hub, a caller can reconnect before its provider; that call fails at once, but as
retryable.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from broker.hub.session import Session
from broker.protocol.calls.answering import CallRefused
from broker.protocol.calls.balancing import RECENT_SECONDS
from broker.protocol.calls.table import MAX_QUOTED_LENGTH, CallTable
from broker.protocol.codec import encode_again, request_id_of

__all__ = ["StartingCalls"]

HOLD_SECONDS: Final = 3.0
"""Seconds after a hub's start until which calls may wait for the other hubs."""
MAX_HELD_CALLS: Final = 4_096
MAX_HELD_BYTES: Final = 8 * 1024 * 1024
"""Maximum total size of the requests that are held. Further calls are routed without waiting."""


class _Held(NamedTuple):
    session: Session
    request: dict[str, Any]
    since: float
    until: float


class StartingCalls:
    """The calls that wait for the other hubs, at a hub that started at ``now``."""

    def __init__(self, table: CallTable, now: float, *, restarted_alone: bool) -> None:
        self._table = table
        self._started = now
        self._restarted_alone = restarted_alone
        self.ends_at = now + RECENT_SECONDS
        """The monotonic time from which this object has no effect on new calls."""
        self._held: dict[tuple[int, str], _Held] = {}
        self._bytes = 0

    def hold(self, session: Session, request: Any, now: float) -> bool:
        """Hold a ``call.requested`` if it should wait, for at most half its timeout, and return whether it does."""
        key = (session.peer, request_id_of(request, "call.requested"))
        until = self._started + HOLD_SECONDS
        if now >= until or key in self._held or not self._needs_other_hubs(request):
            return False
        if (timeout := request.get("timeoutMs")) is not None:
            if type(timeout) not in (int, float) or timeout <= 0:
                return False
            until = min(until, now + timeout / 2_000)
        size = len(encode_again("call.requested", request))
        if len(self._held) >= MAX_HELD_CALLS or self._bytes + size > MAX_HELD_BYTES:
            return False
        self._bytes += size
        self._held[key] = _Held(session, request, now, until)
        return True

    def take(self, peer: int, request_id: str, now: float) -> dict[str, Any] | None:
        """Stop holding a request and return it, with its timeout reduced by the wait. Return None if it is not held."""
        if (held := self._held.pop((peer, request_id), None)) is None:
            return None
        if (timeout := held.request.get("timeoutMs")) is not None:
            held.request["timeoutMs"] = timeout - (now - held.since) * 1_000
        return held.request

    def held_for(self, peer: int) -> list[str]:
        """Return the request ids of a caller's held calls."""
        return [id for caller, id in self._held if caller == peer]

    def due(self, now: float) -> list[tuple[Session, str]]:
        """Return the callers and request ids of the calls that need not or may not wait longer, oldest first."""
        return [
            (held.session, id)
            for (_, id), held in self._held.items()
            if now >= held.until or not self._needs_other_hubs(held.request)
        ]

    def next_deadline(self) -> float | None:
        return min(held.until for held in self._held.values()) if self._held else None

    def refusal(self, request: Any) -> CallRefused | None:
        """Return a retryable refusal if the operation's providers may be about to reconnect, or be at a hub that is not
        connected yet."""
        if type(request) is not dict or request.get("all") or "again" in request or "target" in request:
            return None
        if not self._lacks_providers(request):
            return None
        if self._table.unreachable_hubs():
            reason = "this hub has just started and not reached all other hubs"
        elif self._restarted_alone:
            reason = "this hub has just restarted, and its spokes may still be reconnecting"
        else:
            return None
        message = f"no connected spoke offers {request['operationId'][:MAX_QUOTED_LENGTH]}, but {reason}"
        return CallRefused("OPERATION_NOT_FOUND", message, {"retryable": True})

    def _needs_other_hubs(self, request: dict[str, Any]) -> bool:
        return self._lacks_providers(request) and bool(self._table.unreachable_hubs())

    def _lacks_providers(self, request: dict[str, Any]) -> bool:
        operation = request.get("operationId")
        if type(operation) is not str or operation.startswith("hub."):
            return False
        return request.get("all") is True or "target" in request or not self._table.count_providers(operation)
