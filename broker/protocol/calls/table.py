"""The hub's call table: a state machine that routes calls to providers and tracks each one until it ends.

A *call* is a caller's request, under the caller's request id. A *leg* is the request that the hub forwards to one
provider for it, under an id that the hub chooses. An ordinary call has one leg; a scatter-gather call (``all``, also
named roll-call) has one for each provider. The inputs are the peers' messages (``on_requested`` and the other ``on_``
methods), disconnects (``on_disconnected``) and time (``tick``).

Invariants:

1. An accepted call ends exactly once: with one CallEnded, and one final message to the caller (``call.responded`` for a
   call, ``call.completed`` for a stream or scatter-gather call, else ``call.error``) unless it aborted or disconnected.
2. A response is accepted only from the leg's provider, under the leg's id. Legs are stored per provider, so a guessed
   or foreign id matches nothing. Such messages are ignored and counted in ``stray``.
3. No leg outlives its call. A leg that ends other than by its own response is sent ``call.aborted``, and its child
   calls (whose ``parentRequestId`` is the leg's id) are aborted to any depth. Children of an answered leg continue.
4. The hub sets ``identity``; a value that a peer sent is never read.
5. A request id that is still in use is rejected with a ``hub.error``, and the first call continues. A ``call.error``
   under that id would be mistaken for the end of the first call.
6. ``timeoutMs`` overrides ``deadline``. Without either, a call gets the default timeout, and a stream lives as long as
   both of its ends.
7. A stream's window is the caller's ``credit``. If the caller sends none, the hub gives the provider credit itself, and
   the caller's bounded send queue is the limit (see ``on_undeliverable``).
8. A call waits for a silent provider, which may have run it. A scatter-gather call lists an absent one as missing.
9. A leg to a provider at another hub (remote.py) goes over the link to that hub, and names the provider in ``to``.
   There the link is the caller, and the call goes to that provider or is returned, but never to a third hub. Only a
   returned call, which has not run, is sent to another provider.
10. A call with a ``target`` (targets.py) goes to that spoke or fails. If it is returned, it follows the spoke to its
    new hub. The caller's hub finds the spoke, so the provider's hub need not know the field.

This project extends ``call.requested`` with ``timeoutMs``, ``all``, ``credit``, ``again``, ``headers``, ``target`` and
``stream`` (true: items until ``call.completed``, even from a query; false: only the first response, even from a
subscription; absent: the operation's kind decides).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from broker.errors import FrameError
from broker.protocol.access.policy import Action
from broker.protocol.calls.answering import (
    ERROR_CODES,
    CallRefused,
    error_detail,
    parse_credit,
    parse_headers,
    parse_request,
    parse_timeout,
)
from broker.protocol.calls.balancing import LoadBalancer, OperationRow
from broker.protocol.calls.caller import MAX_WINDOW
from broker.protocol.calls.records import (
    HUB,
    CallEnded,
    CallPeer,
    Effect,
    Leg,
    Peer,
    RoutedCall,
    SendHubError,
    SendToPeer,
    TargetedCall,
)
from broker.protocol.calls.remote import OffersMessage, RemoteProviders
from broker.protocol.calls.targets import Targets
from broker.protocol.codec import request_id_of
from broker.protocol.liveness import Liveness
from broker.protocol.registration import MAX_OPERATION_ID, Operation, Registration
from broker.protocol.timeouts import Deadlines
from broker.protocol.wire import CloseCode

__all__ = [
    "HUB",
    "CallEnded",
    "CallLimits",
    "CallTable",
    "Effect",
    "OperationRow",
    "Peer",
    "SendHubError",
    "SendToPeer",
]

MAX_REMEMBERED_ABORTS = 4_096
"""The number of recently aborted RPC requests that the hub remembers.

A handler may still make a nested call after its request was aborted, and the hub rejects that call. The number is more
than one batch of messages can hold.
"""
MAX_CODE_LENGTH = 64
"""Maximum characters of a provider's error code that the hub forwards to the caller; a longer one becomes
UNKNOWN_ERROR."""
MAX_REASON_LENGTH = 1_024
"""Maximum characters of the reason in a ``call.aborted`` that the hub forwards."""
MAX_QUOTED_LENGTH = 80
"""Maximum characters of a peer's text that are quoted in one of the hub's error messages."""
MAX_RETURNS = 3
"""How often a call that another hub has returned is sent to a further provider before it fails."""
TIMEOUT_RESOLUTION = 0.002
"""Seconds by which a call can time out earlier at the provider's hub, because ``timeoutMs`` is rounded down."""

_RETRYABLE: Final = {"retryable": True}


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLimits:
    """The hub's limits on the RPC calls that it routes. Times are in seconds, and windows count responses."""

    in_flight_per_peer: int = 1_024
    """Maximum calls in flight from one caller, and maximum requests in flight to one provider. The hub itself and
    the links to other hubs are limited only by ``in_flight``."""
    in_flight: int = 100_000
    """Maximum number of requests that the hub has in flight to all providers together; each takes about 1 kB."""
    default_timeout: float = 30.0
    max_timeout: float = 3_600.0
    window: int = 256
    max_window: int = MAX_WINDOW
    slack: int = 256
    """Number of responses by which a provider may exceed a streaming call's flow control window before the hub ends the
    call.

    It lets providers without credit support send short streams.
    """

    def check_capacity(self, caller: CallPeer, spokes: list[CallPeer], legs: int) -> None:
        """Raise a retryable CallRefused if one more call to ``spokes`` would exceed a limit on calls in flight.

        ``legs`` is the number of requests that the hub has in flight to all providers.
        """
        limit = self.in_flight_per_peer
        if len(caller.calls) >= limit and caller.peer != HUB and not caller.is_link:
            raise CallRefused(
                "EXECUTION_ERROR", f"{limit} calls of yours are in flight, which is the limit", _RETRYABLE
            )
        if legs + len(spokes) > self.in_flight:
            raise CallRefused("EXECUTION_ERROR", "the hub has reached its limit of calls in flight", _RETRYABLE)
        # A scatter-gather call goes to every provider regardless of its load; only the total above limits it.
        if len(spokes) == 1 and len(spokes[0].legs) >= limit and spokes[0].peer != HUB:
            raise CallRefused(
                "EXECUTION_ERROR",
                "every provider that this call can go to has reached its limit of calls in flight",
                _RETRYABLE,
            )


class CallTable:
    """The hub's RPC router: a state machine that forwards calls to providers and tracks each one until it ends.

    ``leg_prefix`` starts every leg id. It must differ from those of earlier runs, so that a response from before a
    restart matches nothing. ``stray`` counts messages about unknown calls: late responses, races with an abort, and
    guesses. ``other_hubs`` returns the names, by NodeId, of the cluster's hubs that should be connected.
    """

    def __init__(
        self,
        limits: CallLimits | None = None,
        *,
        leg_prefix: str = "h",
        other_hubs: Callable[[], Mapping[str, str | None]] = dict,
        targets: Targets | None = None,
    ):
        self.limits = limits or CallLimits()
        self.stray = 0
        self._prefix = leg_prefix
        self._peers: dict[Peer, CallPeer] = {HUB: CallPeer(HUB, "hub", "hub")}
        self._balancer: LoadBalancer[CallPeer] = LoadBalancer()
        self._targets = targets or Targets()
        self._remote = RemoteProviders(self._balancer, self._targets, other_hubs)
        self._deadlines: Deadlines[RoutedCall] = Deadlines()
        self._aborted: dict[str, None] = {}
        self._legs_made = 0
        self.legs = 0
        """The number of unfinished requests that the hub has forwarded to providers, over all calls."""
        self._calls = 0

    def __len__(self) -> int:
        """Return the number of calls in flight."""
        return self._calls

    def in_flight(self, peer: Peer) -> int:
        """Return the number of unfinished requests that the hub has forwarded to this provider, which is the load that
        balancing compares."""
        spoke = self._peers.get(peer)
        return len(spoke.legs) if spoke else 0

    def busy_providers(self) -> list[Peer]:
        """Return the peers that have unfinished requests."""
        return [peer for peer, one in self._peers.items() if one.legs and peer != HUB] if self.legs else []

    def outgoing_legs(self, peer: Peer) -> int:
        """Return the number of unfinished requests that the hub has forwarded to providers for this peer's calls.

        A scatter-gather call has one for each provider.
        """
        spoke = self._peers.get(peer)
        return spoke.outgoing_legs if spoke else 0

    def has_call(self, peer: Peer, request_id: str) -> bool:
        """Return whether this peer has a call in flight under ``request_id``."""
        spoke = self._peers.get(peer)
        return spoke is not None and request_id in spoke.calls

    # Providers

    def register(
        self, peer: Peer, node_id: str, name: str | None, registration: Registration, now: float = 0.0
    ) -> None:
        """Add a peer as a caller and provider, or replace the operations that it provides. Calls in flight are not
        affected."""
        spoke = self._peers.get(peer)
        if spoke is None:
            spoke = self._peers[peer] = CallPeer(peer, node_id, name)
        self._targets.remove(spoke)
        spoke.node_id = node_id
        spoke.name = name
        self._balancer.replace(spoke, registration.operations, now)
        if peer != HUB:
            self._targets.add(spoke)

    def operations_of(self, peer: Peer) -> tuple[Operation, ...]:
        spoke = self._peers.get(peer)
        return tuple(spoke.operations.values()) if spoke else ()

    def connections_of(self, node_id: str) -> tuple[CallPeer, ...]:
        """Return a spoke's connections to all hubs of the cluster."""
        return self._targets.connections_of(node_id)

    def is_subscription(self, peer: Peer, operation: str) -> bool:
        """Return whether an operation that this peer provides is a streaming one."""
        return self._peers[peer].operations[operation].kind == "subscription"

    def count_providers(self, operation: str) -> int:
        """Return the number of providers of ``operation`` in the cluster."""
        return len(self._balancer.providers_of(operation))

    def local_candidates(self, operation: str) -> list[Peer]:
        """Return the providers that may get the next call of ``operation``, or none if one is at another hub."""
        spokes = self._balancer.candidates(operation)
        return [] if any(spoke.is_remote for spoke in spokes) else [spoke.peer for spoke in spokes]

    def liveness_of_providers(self, operation: str) -> list[Liveness]:
        """Return the liveness of each provider of ``operation``, in the order of its `OperationRow`."""
        return [spoke.liveness for spoke in self._balancer.providers_of(operation) if not spoke.is_remote]

    def operations(self) -> list[OperationRow]:
        """Return the operations of this hub's own providers, sorted by id."""
        return list(self._balancer.rows())

    def operations_from(self, first: str) -> Iterator[OperationRow]:
        """Yield the available operations from the id ``first`` on. The iterator must be consumed before the table
        changes."""
        return self._balancer.rows(first)

    # Other hubs

    def add_link(self, peer: Peer, name: str | None, *, is_preferred: bool) -> None:
        """Treat a registered peer as the link to another hub. ``is_preferred`` chooses between two connections to
        that hub."""
        self._peers[peer].name = name
        self._remote.add_link(self._peers[peer], is_preferred=is_preferred)

    def on_offers(self, link: Peer, offers: OffersMessage, now: float) -> list[Effect]:
        """Handle another hub's ``hub.offers``. That hub itself ends the ordinary calls of a provider that is gone."""
        effects: list[Effect] = []
        if (lost := self._remote.on_offers(link, offers, now)) is not None:
            self._skip_in_roll_calls(lost, now, effects, abort=not offers.gone)
        return effects

    def unreachable_hubs(self) -> list[str]:
        """Return the NodeIds of the hubs whose providers cannot be called."""
        return [hub.node_id for hub in self._remote.unreachable_hubs()]

    def can_deliver(self, request: dict[str, Any]) -> bool:
        """Return whether the spoke to which another hub has addressed a request still provides the operation, with the
        kind that the other hub assumed."""
        to = request["to"]
        id = request.get("operationId")
        spoke = self._peers.get(to) if type(to) is int and to != HUB else None
        operation = spoke.operations.get(id) if spoke is not None and type(id) is str else None
        return operation is not None and (operation.kind == "subscription") == ("credit" in request)

    def on_returned(self, link: Peer, request: Any, now: float) -> list[Effect]:
        """Handle ``call.returned``, a request that another hub could not deliver: send it to another provider."""
        effects: list[Effect] = []
        if (leg := self._find_leg(link, request, "call.returned")) is None:
            return effects
        call = leg.call
        if call.missing is not None:
            self._remove_roll_call_leg(leg, now, effects)
            return effects
        call.returns += 1
        if "again" in request or call.returns > MAX_RETURNS:
            spoke = None
        elif isinstance(call, TargetedCall):
            spoke = self._targets.find_again(leg.spoke.node_id, call.operation)
        else:
            spoke = self._balancer.pick(call.operation)
        if (
            spoke is None
            or spoke.operations[call.operation].kind != call.kind
            or len(spoke.legs) >= self.limits.in_flight_per_peer
        ):
            message = f"{leg.spoke.name or leg.spoke.node_id} no longer offers {call.operation}"
            self._fail_leg(leg, "EXECUTION_ERROR", message, _RETRYABLE, now, effects)
            return effects
        call.remove_leg(leg)
        self.legs -= 1
        request.pop("to", None)
        if "credit" in request:
            request["credit"] = leg.credit
        if call.due is not None:
            request["timeoutMs"] = max(int((call.due - now) * 1000), 1)
        return [self._add_leg(call, spoke, request, leg.credit)]

    # Messages from callers

    def on_requested(
        self,
        peer: Peer,
        identity: dict[str, Any],
        detail: Any,
        now: float,
        now_ms: float,
        refused: CallRefused | None = None,
        to: Peer | None = None,
    ) -> list[Effect]:
        """Handle ``call.requested``: forward it to one provider or to all, or reply with an error.

        If ``refused`` is given, the hub's access or limit checks have rejected the call, and that error is the reply.
        ``to`` is the provider that another hub has chosen, for a request that `can_deliver` has accepted.
        """
        request_id = request_id_of(detail, "call.requested")
        caller = self._peers.get(peer)
        if caller is None:
            raise FrameError("call.requested before hub.register", close_code=CloseCode.BAD_MESSAGE)
        if request_id in caller.calls:
            message = f"requestId {request_id!r} belongs to a call that has not ended"
            return [SendHubError(peer, "VALIDATION_ERROR", message, "call.requested")]
        try:
            if refused is not None:
                raise refused
            return self._accept(caller, request_id, identity, detail, now, now_ms, to)
        except CallRefused as refusal:
            operation = detail.get("operationId")
            named = operation[:MAX_OPERATION_ID] if isinstance(operation, str) else ""
            ended = CallEnded(named, None, refusal.code, 0.0, peer, None, request_id)
            error = error_detail(request_id, refusal.code, refusal.message, refusal.details)
            return [SendToPeer(peer, "call.error", error), ended]

    def on_aborted(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """Handle ``call.aborted``: a caller cancels its call, or a provider gives up a request and the caller receives
        ABORTED."""
        request_id = request_id_of(detail, "call.aborted")
        reason = detail.get("reason")
        if not isinstance(reason, str) or len(reason) > MAX_REASON_LENGTH:
            reason = "aborted"
        effects: list[Effect] = []
        spoke = self._peers.get(peer)
        if spoke is not None and (call := spoke.calls.get(request_id)) is not None:
            self._abort(self._remove(call, "ABORTED", now, effects), reason, now, effects)
        elif spoke is not None and (leg := spoke.legs.get(request_id)) is not None:
            self._fail_leg(leg, "ABORTED", reason, None, now, effects)
        else:
            self.stray += 1
        return effects

    def on_credit(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """Handle a caller's ``call.credit``, which allows more stream items: forward it to the provider, up to the
        maximum window."""
        request_id = request_id_of(detail, "call.credit")
        spoke = self._peers.get(peer)
        call = spoke.calls.get(request_id) if spoke else None
        effects: list[Effect] = []
        if call is None:
            self.stray += 1
        elif type(more := detail.get("n")) is not int or more < 1:
            self._fail(call, "VALIDATION_ERROR", "call.credit: n must be a positive integer", None, now, effects)
        elif call.windowed:
            call.auto_window = 0
            (leg,) = call.legs.values()
            leg.grant_credit(min(more, self.limits.max_window - leg.credit), effects)
        return effects

    # Messages from providers

    def on_responded(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """Handle ``call.responded``: the result of a call, one item of a stream, or one response to a scatter-gather
        call."""
        leg = self._find_leg(peer, detail, "call.responded")
        if leg is None:
            return []
        call = leg.call
        output = detail.get("output")
        effects: list[Effect] = []
        if call.missing is not None:
            self._forward_roll_call_answer(leg, {"output": output}, now, effects)
            return effects
        caller = call.caller.peer
        request_id = call.request_id
        effects.append(SendToPeer(caller, "call.responded", {"requestId": request_id, "output": output}))
        if call.windowed:
            self._count_item(leg, now, effects)
            return effects
        if call.streaming:
            effects.append(SendToPeer(caller, "call.completed", {"requestId": request_id}))
        if call.kind == "subscription":
            self._abort(self._remove(call, "OK", now, effects), "the caller took one answer", now, effects)
        else:
            self._remove(call, "OK", now, effects)
        return effects

    def on_completed(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """Handle ``call.completed``, which ends a stream. A call that expected a response fails instead."""
        leg = self._find_leg(peer, detail, "call.completed")
        effects: list[Effect] = []
        if leg is None:
            return effects
        if leg.call.streaming:
            effects.append(SendToPeer(leg.call.caller.peer, "call.completed", {"requestId": leg.call.request_id}))
            self._remove(leg.call, "OK", now, effects)
        else:
            self._fail_leg(leg, "EXECUTION_ERROR", "the operation ended without an answer", None, now, effects)
        return effects

    def on_error(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """Handle ``call.error``: forward it with its code, even an unknown one. A malformed code becomes
        UNKNOWN_ERROR."""
        leg = self._find_leg(peer, detail, "call.error")
        effects: list[Effect] = []
        if leg is None:
            return effects
        code = detail.get("code")
        message = detail.get("message")
        call = leg.call
        if code == "TIMEOUT" and leg.spoke.is_remote and call.due is not None and now > call.due - TIMEOUT_RESOLUTION:
            return effects  # `tick` ends the call, and lists the provider as missing from a scatter-gather call
        if not isinstance(code, str) or not 0 < len(code) <= MAX_CODE_LENGTH:
            code = "UNKNOWN_ERROR"
        if not isinstance(message, str):
            message = "the operation failed without a message"
        self._fail_leg(leg, code, message, detail.get("details"), now, effects)
        return effects

    # Disconnects, deadlines and undeliverable messages

    def on_disconnected(self, peer: Peer, now: float) -> list[Effect]:
        """Remove a disconnected peer: abort the calls that it made, and fail the requests that it was working on."""
        spoke = self._peers.pop(peer, None)
        effects: list[Effect] = []
        if spoke is None:
            return effects
        spoke.live = False
        self._balancer.replace(spoke, (), now)
        self._targets.remove(spoke)
        if peer == HUB:
            self._peers[HUB] = CallPeer(HUB, spoke.node_id, spoke.name)
        while spoke.calls:
            call = next(iter(spoke.calls.values()))
            self._abort(self._remove(call, "ABORTED", now, effects), "the caller disconnected", now, effects)
        if spoke.is_link:
            self._remote.remove_link(spoke, now)
            self._fail_link(spoke, now, effects)
        message = f"{spoke.name or spoke.node_id} disconnected before it answered"
        while spoke.legs:
            leg = next(iter(spoke.legs.values()))
            if (missing := leg.call.missing) is not None:
                missing.append(spoke)
                self._remove_roll_call_leg(leg, now, effects)
            else:
                self._fail_leg(leg, "EXECUTION_ERROR", message, {"retryable": True}, now, effects)
        return effects

    def end_streams(self, peer: Peer, denial: Callable[[Action, str], str | None], now: float) -> list[Effect]:
        """Fail the streaming calls that a peer may no longer make or answer, which could otherwise run for ever.

        ``denial`` returns why an action on an operation is denied, or None if it is allowed.
        """
        effects: list[Effect] = []
        if (spoke := self._peers.get(peer)) is not None and not spoke.is_link:
            for call in list(spoke.calls.values()):
                if call.live and call.streaming and (reason := denial("call", call.operation)):
                    self._fail(call, "ACCESS_DENIED", reason, None, now, effects)
            for call in [leg.call for leg in spoke.legs.values()]:
                if call.live and call.streaming and denial("offer", call.operation):
                    reason = f"{spoke.name or spoke.node_id} may no longer offer {call.operation}"
                    self._fail(call, "EXECUTION_ERROR", reason, {"retryable": True}, now, effects)
        return effects

    def on_liveness_changed(self, peer: Peer, liveness: Liveness, now: float) -> list[Effect]:
        """Record that a peer has fallen silent, become absent, or been heard again. Scatter-gather calls stop waiting
        for an absent one, and all calls over an absent link fail."""
        effects: list[Effect] = []
        if (spoke := self._peers.get(peer)) is None:
            return effects
        self._balancer.set_liveness(spoke, liveness)
        if spoke.is_link:
            self._remote.select_link(spoke.node_id, now)
        if liveness is Liveness.ABSENT and spoke.is_link:
            self._fail_link(spoke, now, effects)
        elif liveness is Liveness.ABSENT:
            self._skip_in_roll_calls(spoke, now, effects, abort=True)
        return effects

    def _skip_in_roll_calls(self, spoke: CallPeer, now: float, effects: list[Effect], *, abort: bool) -> None:
        """List a provider as missing from the scatter-gather calls that wait for it."""
        for leg in list(spoke.legs.values()):
            if (missing := leg.call.missing) is not None and leg.id in spoke.legs:
                missing.append(spoke)
                self._remove_roll_call_leg(leg, now, effects)
                if abort:
                    self._abort({leg.id: leg}, "the hub heard nothing from this spoke", now, effects)

    def _fail_link(self, link: CallPeer, now: float, effects: list[Effect]) -> None:
        """Fail the calls in both directions over a link that is closed or absent."""
        while link.calls:
            call = next(iter(link.calls.values()))
            self._fail(call, "EXECUTION_ERROR", "the hubs lost contact with each other", _RETRYABLE, now, effects)
        message = f"the provider's hub {link.name or link.node_id[:10]} became unreachable; the call may have run"
        for leg in list(link.legs.values()):
            if leg.id not in link.legs:
                continue
            if (missing := leg.call.missing) is None:
                self._fail(leg.call, "EXECUTION_ERROR", message, _RETRYABLE, now, effects)
                continue
            missing += [leg.spoke] if link in missing else [link, leg.spoke]
            self._remove_roll_call_leg(leg, now, effects)
            self._abort({leg.id: leg}, message, now, effects)

    def tick(self, now: float) -> list[Effect]:
        """End the calls whose deadline has passed: with TIMEOUT, or for a scatter-gather call with the missing
        providers."""
        effects: list[Effect] = []
        for call in self._deadlines.pop_due(now):
            if call.missing is not None:
                self._end_roll_call(call, "TIMEOUT", now, effects)
            else:
                message = f"{call.operation}: no answer within {now - call.started:.3g} s"
                self._fail(call, "TIMEOUT", message, None, now, effects)
        return effects

    def next_deadline(self) -> float | None:
        return self._deadlines.next_due()

    def on_undeliverable(self, send: SendToPeer, reason: str, now: float, *, retryable: bool = True) -> list[Effect]:
        """Fail the call, or the request to one provider, whose message ``send`` did not fit the peer's send queue or a
        frame.

        The returned effects must be carried out before those that followed ``send``.
        """
        effects: list[Effect] = []
        spoke = self._peers.get(send.peer)
        if spoke is None:
            return effects
        request_id = send.detail["requestId"]
        details = {"retryable": retryable}
        error = {"code": "EXECUTION_ERROR", "message": reason, "details": details}
        if send.type == "call.requested" and (leg := spoke.legs.get(request_id)) is not None:
            self._fail_leg(leg, "EXECUTION_ERROR", reason, details, now, effects)
        elif send.type == "call.responded" and "from" in send.detail and send.detail.get("error") != error:
            answer = {"requestId": request_id, "error": error, "from": send.detail["from"]}
            effects.append(SendToPeer(send.peer, "call.responded", answer))
        elif send.type == "call.responded" and (call := spoke.calls.get(request_id)) is not None:
            self._fail(call, "EXECUTION_ERROR", reason, details, now, effects)
        elif send.type == "call.responded":
            effects.append(
                SendToPeer(send.peer, "call.error", error_detail(request_id, "EXECUTION_ERROR", reason, details))
            )
        return effects

    # Starting a call

    def _accept(
        self,
        caller: CallPeer,
        request_id: str,
        identity: dict[str, Any],
        detail: dict[str, Any],
        now: float,
        now_ms: float,
        to: Peer | None,
    ) -> list[Effect]:
        operation, is_roll_call, stream, again = parse_request(detail)
        picked: CallPeer | None
        if has_target := "target" in detail:
            picked = self._targets.find(caller.peer, detail, knows_all_hubs=not self._remote.unreachable_hubs())
        else:
            picked = None if is_roll_call or again or to else self._balancer.pick(operation)
        unreachable = self._remote.unreachable_hubs() if is_roll_call and not operation.startswith("hub.") else None
        if picked is not None:
            spokes = [picked]
        elif to:
            spokes = [self._peers[to]]
        elif unreachable and operation not in self._balancer:
            spokes = []
        else:
            spokes = self._select_providers(operation, again, now)
        kind = spokes[0].operations[operation].kind if spokes else "query"
        record = TargetedCall if has_target else RoutedCall
        call = record(caller, request_id, operation, kind, now, is_roll_call, stream)
        if unreachable:
            call.missing = unreachable
        request = {"requestId": "", "operationId": operation, "input": detail.get("input"), "identity": identity}
        window = 0
        if kind == "subscription":
            window = request["credit"] = self._initial_window(call, detail)
        if again is not None:
            request["again"] = again
        if "headers" in detail and (headers := parse_headers(detail)):
            request["headers"] = headers
        timeout = parse_timeout(detail, now_ms, self.limits.max_timeout)
        if timeout is None and not call.streaming and not to:
            timeout = self.limits.default_timeout
        parent = self._find_parent(caller, detail["parentRequestId"]) if "parentRequestId" in detail else None
        self.limits.check_capacity(caller, spokes, self.legs)

        # The call is accepted; nothing below can refuse it.
        caller.calls[request_id] = call
        self._calls += 1
        if parent is not None:
            parent.add_child(call)
        if timeout is not None:
            call.due = now + timeout
            self._deadlines.add(call.due, call, self._calls)
            request["timeoutMs"] = int(timeout * 1000) or 1
            request["deadline"] = int(now_ms + timeout * 1000)
        effects: list[Effect] = []
        for spoke in spokes:
            if call.missing is not None and spoke.liveness is Liveness.ABSENT:
                call.missing.append(spoke)
                continue
            effects.append(self._add_leg(call, spoke, request.copy() if is_roll_call else request, window))
        if not call.legs:
            self._end_roll_call(call, "OK" if spokes else "OPERATION_NOT_FOUND", now, effects)
        return effects

    def _add_leg(self, call: RoutedCall, spoke: CallPeer, request: dict[str, Any], window: int) -> SendToPeer:
        """Record a request to one provider, address ``request`` to it, and return the message to send."""
        self._legs_made += 1
        self.legs += 1
        call.caller.outgoing_legs += 1
        id = request["requestId"] = f"{self._prefix}{self._legs_made}"
        leg = call.legs[id] = spoke.legs[id] = Leg(id, call, spoke, window)
        if spoke.link is not None:
            spoke.link.legs[id] = leg
            request["to"] = spoke.number
        return SendToPeer(spoke.peer, "call.requested", request)

    def _select_providers(self, operation: str, again: dict[str, Any] | None, now: float) -> list[CallPeer]:
        """Return the spokes to which a scatter-gather call or a resumed call is forwarded, or raise CallRefused if
        there are none.

        A caller resumes a call (``again``) after losing its direct connection. That call goes only to its original
        callee, because no other spoke knows whether it has run.
        """
        offering = self._balancer.providers_of(operation)
        if any(one.liveness is not Liveness.RESPONSIVE for one in offering):
            # A spoke that has failed over is still listed, as silent, by the hub that it has left.
            heard_at = {one.node_id: one.link for one in offering if one.liveness is Liveness.RESPONSIVE}
            offering = [
                one
                for one in offering
                if one.liveness is Liveness.RESPONSIVE or heard_at.get(one.node_id, one.link) is one.link
            ]
        if again is not None:
            if original := [one for one in offering if one.node_id == again["id"]]:
                return original[-1:]
            message = f"the spoke that received {operation[:MAX_QUOTED_LENGTH]} is not connected; the call may have run"
            raise CallRefused("EXECUTION_ERROR", message, _RETRYABLE)
        if not offering:
            details = _RETRYABLE if self._balancer.was_recently_provided(operation, now) else None
            message = f"no connected spoke offers {operation[:MAX_QUOTED_LENGTH]}"
            raise CallRefused("OPERATION_NOT_FOUND", message, details)
        if spokes := [spoke for spoke in offering if spoke.operations[operation].kind != "subscription"]:
            return spokes
        raise CallRefused(
            "VALIDATION_ERROR", f"{operation} is a subscription, which a roll-call cannot call; use a stream"
        )

    def _initial_window(self, call: RoutedCall, detail: dict[str, Any]) -> int:
        """Return how many responses the provider of a call may send at first (its initial credit).

        Set the call's ``auto_window`` if the hub has to give further credit.
        """
        credit = parse_credit(detail)
        if not call.streaming:
            return 1
        if credit is None:
            call.auto_window = credit = self.limits.window
        return min(credit, self.limits.max_window)

    def _find_parent(self, caller: CallPeer, id: Any) -> Leg | None:
        """Return the forwarded request ``id`` that ``caller`` was handling when it made a nested call, if any.

        Raise CallRefused if that request was recently aborted.
        """
        if id is None:
            return None
        if not isinstance(id, str):
            raise CallRefused("VALIDATION_ERROR", "parentRequestId must be a string")
        if id in self._aborted:
            raise CallRefused("ABORTED", "the parent call was aborted")
        return caller.legs.get(id)

    # Continuing and ending a call

    def _find_leg(self, peer: Peer, detail: Any, type: str) -> Leg | None:
        """Return the forwarded request that a provider's response answers, or count the message as stray and return
        None."""
        request_id = request_id_of(detail, type)
        spoke = self._peers.get(peer)
        leg = spoke.legs.get(request_id) if spoke is not None else None
        if leg is None:
            self.stray += 1
        return leg

    def _count_item(self, leg: Leg, now: float, effects: list[Effect]) -> None:
        """Charge one forwarded stream item to its provider's flow control credit, and end the call if the provider is
        too far over it."""
        call = leg.call
        leg.credit -= 1
        if call.auto_window and leg.credit <= call.auto_window // 2:
            leg.grant_credit(call.auto_window - leg.credit, effects)
        elif leg.credit < -self.limits.slack:
            message = f"the spoke sent {self.limits.slack} responses more than it had credit for"
            self._fail(call, "EXECUTION_ERROR", message, None, now, effects)

    def _fail(self, call: RoutedCall, code: str, message: str, details: Any, now: float, effects: list[Effect]) -> None:
        """End a call on the hub's initiative: send the caller an error, and abort the requests to its providers."""
        effects.append(
            SendToPeer(call.caller.peer, "call.error", error_detail(call.request_id, code, message, details))
        )
        self._abort(self._remove(call, code, now, effects), message, now, effects)

    def _fail_leg(self, leg: Leg, code: str, message: str, details: Any, now: float, effects: list[Effect]) -> None:
        """Report to the caller that the request to one provider has failed, and remove that request without sending an
        abort."""
        call = leg.call
        error = error_detail(call.request_id, code, message, details)
        if call.missing is not None:
            del error["requestId"]
            self._forward_roll_call_answer(leg, {"error": error}, now, effects)
        else:
            effects.append(SendToPeer(call.caller.peer, "call.error", error))
            self._remove(call, code if code in ERROR_CODES else "UNKNOWN_ERROR", now, effects)

    def _forward_roll_call_answer(self, leg: Leg, answer: dict[str, Any], now: float, effects: list[Effect]) -> None:
        call = leg.call
        answer = {"requestId": call.request_id, **answer, "from": leg.spoke.to_json()}
        effects.append(SendToPeer(call.caller.peer, "call.responded", answer))
        self._remove_roll_call_leg(leg, now, effects)

    def _remove_roll_call_leg(self, leg: Leg, now: float, effects: list[Effect]) -> None:
        """Remove the request to one provider from a scatter-gather call, and end the call if it was the last."""
        call = leg.call
        call.remove_leg(leg)
        self.legs -= 1
        if not call.legs:
            self._end_roll_call(call, "OK", now, effects)

    def _end_roll_call(self, call: RoutedCall, code: str, now: float, effects: list[Effect]) -> None:
        detail = {"requestId": call.request_id, "missing": call.missing_responders()}
        effects.append(SendToPeer(call.caller.peer, "call.completed", detail))
        self._abort(self._remove(call, code, now, effects), "no answer by the deadline", now, effects)

    def _remove(self, call: RoutedCall, code: str, now: float, effects: list[Effect]) -> dict[str, Leg]:
        """Remove a call from the table, append CallEnded, and return its requests to providers (its legs).

        The legs must be aborted unless their own response ended the call, in which case their child calls continue.
        """
        caller = call.caller
        request_id = call.request_id
        answerer = None
        call.live = False
        del caller.calls[request_id]
        self._calls -= 1
        if (parent := call.parent) is not None and parent.children is not None:
            del parent.children[call]
            call.parent = None
        legs, call.legs = call.legs, {}  # breaks the reference cycle, so no garbage collection is needed
        for leg in legs.values():
            del leg.spoke.legs[leg.id]
            if leg.spoke.link is not None:
                del leg.spoke.link.legs[leg.id]
            self.legs -= 1
            caller.outgoing_legs -= 1
            answerer = leg.spoke.peer if call.missing is None else None
        effects.append(
            CallEnded(call.operation, call.kind, code, now - call.started, caller.peer, answerer, request_id)
        )
        return legs

    def _abort(self, legs: dict[str, Leg], reason: str, now: float, effects: list[Effect]) -> None:
        """Send ``call.aborted`` to the providers of these removed requests, and abort the nested calls that they made,
        to any depth.

        It iterates instead of recursing, because a chain of calls can be as long as the table.
        """
        ending = list(legs.values())
        for leg in ending:
            if (leg.spoke.link or leg.spoke).live:
                effects.append(SendToPeer(leg.spoke.peer, "call.aborted", {"requestId": leg.id, "reason": reason}))
                self._aborted[leg.id] = None
                if len(self._aborted) > MAX_REMEMBERED_ABORTS:
                    del self._aborted[next(iter(self._aborted))]
            for child in list(leg.children or ()):
                if child.caller.live:
                    error = error_detail(child.request_id, "ABORTED", "the parent call was aborted", None)
                    effects.append(SendToPeer(child.caller.peer, "call.error", error))
                ending += self._remove(child, "ABORTED", now, effects).values()
