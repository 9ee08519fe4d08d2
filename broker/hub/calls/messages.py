"""Routes RPC messages: passes each ``call.*`` message to the call table, the state machine that tracks calls in flight,
and sends the messages that it returns.

The routing decisions are in protocol/calls/table.py, and the hub's own operations in operations.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any

from broker.hub.access.limits import NodeLimits
from broker.hub.calls.starting import StartingCalls
from broker.hub.component import AccessChange, Component, ControlHandler, earliest
from broker.hub.log_limit import LimitedLog
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.calls.answering import CallRefused
from broker.protocol.calls.table import HUB, MAX_QUOTED_LENGTH, CallEnded, CallTable, Effect, SendHubError, SendToPeer
from broker.protocol.codec import decode, encode, encode_again, request_id_of
from broker.protocol.files import FileList
from broker.protocol.liveness import Liveness
from broker.protocol.registration import Registration
from broker.protocol.reports.message import RECEIPTS
from broker.protocol.wire import PROBE_REQUEST
from broker.runtime.clock import Clock

__all__ = ["CallRouter"]

SPOKE_IS_FULL = "the receiving spoke has a full queue: it reads more slowly than it is sent messages"
LINK_IS_FULL = "the connection between the caller's hub and the provider's hub has a full queue"
MAX_ERROR_BYTES_ON_FULL_LINK = 1_024
"""Size above which a ``call.error`` loses its text on a congested link to another hub, so that it cannot overflow the
link's queue and close it."""


class CallRouter(Component):
    """The hub component that routes all calls. ``on_local_call`` receives the messages for the hub's own operations,
    and ``on_forwarded`` the requests that other hubs address to this hub's providers. ``restarted_alone``
    means that the hub has run before and is in no cluster."""

    def __init__(
        self,
        sessions: Sessions,
        table: CallTable,
        limits: NodeLimits,
        metrics: HubMetrics,
        clock: Clock,
        *,
        on_local_call: Callable[[str, dict[str, Any]], None],
        on_forwarded: ControlHandler,
        restarted_alone: bool,
    ) -> None:
        self._sessions = sessions
        self.table = table
        self._limits = limits
        self._metrics = metrics
        self._clock = clock
        self._on_local_call = on_local_call
        self._on_forwarded = on_forwarded
        self._link_limits: dict[int, int] = {}
        """The frame limit of each link that carries calls to and from another hub, by connection id."""
        self._starting = StartingCalls(table, clock.monotonic(), restarted_alone=restarted_alone)
        self._not_offered = LimitedLog(
            "more than %d operations were called that no spoke offers; no more are logged for %d s", logging.INFO
        )
        self.controls = {
            "call.requested": self._on_requested,
            "call.responded": self._handler_for(table.on_responded),
            "call.completed": self._handler_for(table.on_completed),
            "call.aborted": self._on_aborted,
            "call.error": self._handler_for(table.on_error),
            "call.credit": self._handler_for(table.on_credit),
        }

    def add_link(self, session: Session) -> None:
        """Accept forwarded calls on a connection to another hub, and respect that hub's frame limit."""
        self._link_limits[session.peer] = self._sessions.link_frame_limit(session)

    def frame_limit(self, peer: int) -> int:
        """Return the size in bytes of the largest frame that may be sent to a peer."""
        return self._link_limits.get(peer, self._sessions.max_frame_bytes)

    def _on_requested(self, session: Session, detail: Any) -> None:
        if session.peer in self._link_limits and type(detail) is dict and "to" in detail:
            self._on_forwarded(session, detail)
        elif (now := self._clock.monotonic()) >= self._starting.ends_at or not self._starting.hold(
            session, detail, now
        ):
            self._route(session, detail, now)

    def _on_aborted(self, session: Session, detail: Any) -> None:
        now = self._clock.monotonic()
        if not self._abort_held(session, request_id_of(detail, "call.aborted"), now):
            self.perform(self.table.on_aborted(session.peer, detail, now))

    def _abort_held(self, session: Session, request_id: str, now: float) -> bool:
        """Count as aborted a call that waits for the other hubs, without answering it. Return whether there was one."""
        if (request := self._starting.take(session.peer, request_id, now)) is None:
            return False
        refused = CallRefused("ABORTED", "the caller gave up")
        effects = self.table.on_requested(session.peer, session.identity, request, now, 0.0, refused)
        self.perform([one for one in effects if type(one) is CallEnded])
        return True

    def _route(self, session: Session, detail: Any, now: float) -> None:
        now_ms = self._clock.time() * 1e3
        grant = session.permissions
        refused = self._limits.check_call(session)
        denied_probe = False
        if not grant.everything:
            operation = detail.get("operationId") if type(detail) is dict else None
            # Receipts and files check the rights to the topic instead.
            if type(operation) is str and not (operation in (RECEIPTS, FileList.TYPE) or grant.may("call", operation)):
                refused = CallRefused("ACCESS_DENIED", grant.denial("call", operation))
                # The library sends probes whatever the scopes are, so a denied one is no failure of the program's.
                if not (denied_probe := PROBE_REQUEST.items() <= detail.items()):
                    self._sessions.record_denial(session, "call", operation)
        if refused is None and now < self._starting.ends_at:
            refused = self._starting.refusal(detail)
        effects = self.table.on_requested(session.peer, session.identity, detail, now, now_ms, refused)
        self.perform([one for one in effects if type(one) is not CallEnded] if denied_probe else effects)

    def record_denial(self, node_id: str, operation: str) -> None:
        """Count and log that one of the hub's own operations refused a caller."""
        if connections := self._sessions.by_node.get(node_id):
            self._sessions.record_denial(next(iter(connections.values())), "call", operation)

    def _handler_for(self, table_method: Callable[[int, Any, float], list[Effect]]) -> ControlHandler:
        now = self._clock.monotonic
        return lambda session, detail: self.perform(table_method(session.peer, detail, now()))

    def on_connected(self, session: Session) -> None:
        self.table.register(session.peer, session.node_id, None, Registration())

    def on_registered(self, session: Session) -> None:
        for operation in session.registration.operations:
            if session.permissions.may("offer", operation.id):
                self._metrics.expect_operation(operation.id)

    def on_access_changed(self, change: AccessChange) -> None:
        for session in change.sessions:
            self.perform(self.table.end_streams(session.peer, session.permissions.check, self._clock.monotonic()))

    def tick(self, now: float) -> None:
        self.perform(self.table.tick(now))

    def flush(self, now: float) -> float | None:
        if self._starting.next_deadline() is None:
            return self.table.next_deadline()
        for session, request_id in self._starting.due(now):
            if session.closing:
                self._abort_held(session, request_id, now)
            elif (request := self._starting.take(session.peer, request_id, now)) is not None:
                self._route(session, request, now)
        return earliest(self.table.next_deadline(), self._starting.next_deadline())

    def awaited(self) -> Iterable[int]:
        return self.table.busy_providers()

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        self.perform(self.table.on_liveness_changed(session.peer, session.liveness, self._clock.monotonic()))

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        now = self._clock.monotonic()
        for request_id in self._starting.held_for(session.peer):
            self._abort_held(session, request_id, now)
        self.perform(self.table.on_disconnected(session.peer, now))
        self._link_limits.pop(session.peer, None)

    def perform(self, effects: list[Effect]) -> None:
        """Carry out the actions that the call routing table has returned: send messages and errors, and record ended
        calls in the metrics."""
        failed: tuple[int, str] | None = None
        for effect in effects:
            if type(effect) is SendToPeer:
                if effect.peer == HUB:
                    self._on_local_call(effect.type, effect.detail)
                elif effect.type != "call.completed" or failed != (effect.peer, effect.detail["requestId"]):
                    sent = self._send(effect) or "from" in effect.detail
                    failed = None if sent else (effect.peer, effect.detail["requestId"])
            elif type(effect) is CallEnded and effect.caller not in self._link_limits:  # the caller's hub counts it
                code = "EXECUTION_ERROR" if failed and failed == (effect.caller, effect.request_id) else effect.code
                # a stream's duration is not a latency
                seconds = None if effect.kind == "subscription" else effect.seconds
                self._metrics.call_ended(effect.operation, code, seconds, effect.request_id)
                if code == "OPERATION_NOT_FOUND" and effect.answerer is None:
                    self._log_not_offered(effect)
            elif type(effect) is SendHubError:
                self._sessions.send_error(effect.peer, effect.code, effect.message, effect.about)

    def _log_not_offered(self, call: CallEnded) -> None:
        """Log the name of an operation that nobody offers, which the metrics may show only as ``other``."""
        if (session := self._sessions.get(call.caller)) is not None and not self.table.count_providers(call.operation):
            name = call.operation[:MAX_QUOTED_LENGTH]
            now = self._clock.monotonic()
            self._not_offered.warn(now, name, "%s called %r, which no connected spoke offers", session.label, name)

    def _send(self, effect: SendToPeer) -> bool:
        """Queue an RPC message for a peer, and return False if it is too large or the peer's queue is congested.

        The table of calls in flight is told of such a failure. A message can exceed the frame limit because the hub
        adds fields to what the sender wrote.
        """
        frame = encode_again(effect.type, effect.detail)
        max_bytes = self._link_limits.get(effect.peer, self._sessions.max_frame_bytes)
        if len(frame) > max_bytes:
            reason = f"{effect.type} has {len(frame)} bytes, but the frame limit is {max_bytes}"
            if effect.type not in ("call.error", "call.completed"):
                self.perform(self.table.on_undeliverable(effect, reason, self._clock.monotonic(), retryable=False))
                return False
            code = effect.detail.get("code", "EXECUTION_ERROR")
            error = {"requestId": effect.detail["requestId"], "code": code, "message": reason}
            frame = encode("call.error", error)
        elif self._sessions.backlog and self._sessions.is_congested(effect.peer, len(frame)):
            is_link = effect.peer in self._link_limits
            if effect.type in ("call.requested", "call.responded"):
                reason = LINK_IS_FULL if is_link else SPOKE_IS_FULL
                self.perform(self.table.on_undeliverable(effect, reason, self._clock.monotonic()))
                return False
            if is_link and effect.type == "call.error" and len(frame) > MAX_ERROR_BYTES_ON_FULL_LINK:
                error = {"requestId": effect.detail["requestId"], "code": effect.detail["code"]}
                frame = encode("call.error", {**error, "message": f"the error's text was dropped: {LINK_IS_FULL}"})
        self._sessions.queue(effect.peer, frame)
        return True

    def end_slow_streams(self, peer: int, frames: list[bytes]) -> list[bytes]:
        """Fail the streaming calls whose caller, ``peer``, reads their responses too slowly.

        ``frames`` did not fit into the caller's send queue. Each stream with a response among them is failed, and the
        other frames are returned to wait for capacity. On a link to another hub all frames wait, because they belong
        to many callers.
        """
        if peer in self._link_limits:
            return frames
        remaining: list[bytes] = []
        ended: set[str] = set()
        for frame in frames:
            type, detail, _ = decode(frame)
            if type == "call.responded" and "from" not in detail:
                request_id = detail["requestId"]
                if request_id not in ended and self.table.has_call(peer, request_id):
                    ended.add(request_id)
                    reason = "the caller does not read this stream as fast as it comes, and gives no credit"
                    self.perform(
                        self.table.on_undeliverable(SendToPeer(peer, type, detail), reason, self._clock.monotonic())
                    )
                if request_id in ended:
                    continue
            remaining.append(frame)
        return remaining
