"""The hub's call table: who offers what, which calls are open, and how each of them ends.

Theory of operation: a *call* is what a caller asked under its own requestId; a *leg* is what the hub asked one spoke to
do for it, under an id that the hub chose. An ordinary call has one leg, a roll-call (``all``) one for each spoke that
offers the operation.
Three things drive the table: messages of peers (:meth:`~CallTable.requested` and its sisters), departures
(:meth:`~CallTable.gone`) and time (:meth:`~CallTable.tick`).

Rules:

1. A call that was accepted ends exactly once: one Ended, and one terminal message to the caller (``call.responded`` for
   a call, ``call.completed`` for a stream or roll-call, else ``call.error``), unless the caller gave up or has gone.
2. An answer counts only from the spoke that was asked, under the id it was asked with: legs are kept by spoke, so a
   guessed or foreign id finds nothing. What finds nothing is ignored and counted in ``stray``.
3. No leg outlives its call. A leg that ends other than by its own answer is told ``call.aborted``, and so are, to any
   depth, the calls made under it (``parentRequestId`` is the id of a leg). Calls under a leg that answered go on.
4. ``identity`` is stamped; what a peer wrote there is never read.
5. A requestId that is still in use is not taken again: an answer under it would be read as the end of the first call.
   The caller gets a Complain (``hub.error``) and the first call goes on.
6. ``timeoutMs`` wins over ``deadline``. Without either, a call has the default and a stream has none: it lives as long
   as both its ends.
7. A stream's window is the caller's ``credit``. A caller that sends none does not know credit: the hub then credits the
   spoke itself, and the caller's bounded queue is the limit (see :meth:`~CallTable.undeliverable`).

Keys of ours in ``call.requested``: ``timeoutMs``, ``all``, ``credit``, ``again``, and ``stream`` (true: items until
call.completed, also from a query; false: the first answer only, also from a subscription; absent: by the kind).

Not here: what the hub's own operations do (it is the peer ``HUB`` like any other), access policy, a spoke's side.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from broker.errors import FrameError
from broker.protocol.calls.answering import (
    ERROR_CODES,
    CallRefused,
    error_detail,
    parse_credit,
    parse_request,
    parse_timeout,
)
from broker.protocol.calls.balancing import LoadBalancer, OperationRow, Provider
from broker.protocol.calls.caller import MAX_WINDOW
from broker.protocol.codec import request_id_of
from broker.protocol.deadlines import Deadlines
from broker.protocol.registration import MAX_OPERATION_ID, Kind, Operation, Registration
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
"""Aborted legs whose late children are refused: more than one batch of messages can hold on their way."""
MAX_CODE_LENGTH = 64
"""Characters of an error code that is passed on; a longer one becomes UNKNOWN_ERROR."""
MAX_REASON_LENGTH = 1_024
"""Characters of a reason that is passed on."""
MAX_QUOTED_LENGTH = 80
"""Characters of a peer's own text in a message of ours."""

Peer: TypeAlias = int
HUB: Final[Peer] = 0
"""The hub itself, as a caller and as the spoke that offers ``hub.*``."""

_RETRYABLE: Final = {"retryable": True}


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLimits:
    """Bounds of one table. Times are seconds, windows count responses."""

    in_flight_per_peer: int = 1_024
    """Calls of one caller, and legs of one spoke; the hub itself is bounded by ``in_flight`` alone."""
    in_flight: int = 100_000
    """Legs in all: about 1 kB each."""
    default_timeout: float = 30.0
    max_timeout: float = 3_600.0
    window: int = 256
    max_window: int = MAX_WINDOW
    slack: int = 256
    """Responses beyond the window before a stream is ended: room for a spoke that knows no credit and little to say."""

    def check_capacity(self, caller: CallPeer, spokes: list[CallPeer], legs: int) -> None:
        """Refused, retryable, when a call to ``spokes`` is one too many beside the ``legs`` that there are."""
        most = self.in_flight_per_peer
        if len(caller.calls) >= most and caller.peer != HUB:
            raise CallRefused("EXECUTION_ERROR", f"{most} calls of yours are in flight, which is the limit", _RETRYABLE)
        if legs + len(spokes) > self.in_flight:
            raise CallRefused("EXECUTION_ERROR", "the hub has as many calls in flight as it may", _RETRYABLE)
        # A roll-call asks everyone whatever they have to do, and is bounded by the sum above.
        if len(spokes) == 1 and len(spokes[0].legs) >= most and spokes[0].peer != HUB:
            raise CallRefused(
                "EXECUTION_ERROR", "every spoke that offers it has as many calls in flight as it may", _RETRYABLE
            )


@dataclass(slots=True)
class SendToPeer:
    """A message for a peer; for ``HUB`` it is the hub's own business."""

    peer: Peer
    type: str
    detail: dict[str, Any]


@dataclass(slots=True)
class CallEnded:
    """A call ended. ``code`` is ``OK`` or a code of the wire's table; refused calls are told too, with no answerer."""

    operation: str
    kind: Kind | None
    code: str
    seconds: float
    caller: Peer
    answerer: Peer | None
    request_id: str = field(default="", compare=False)
    """The caller's own."""


@dataclass(slots=True)
class SendHubError:
    """A ``hub.error`` for a peer: it did something wrong that does not end its connection."""

    peer: Peer
    code: str
    message: str
    about: str | None


Effect: TypeAlias = SendToPeer | CallEnded | SendHubError


class CallPeer(Provider):
    """A connected peer: beside what it offers and the legs it was asked, the calls it made and their legs' number."""

    __slots__ = ("calls", "live", "outgoing_legs", "peer")

    def __init__(self, peer: Peer, node_id: str, name: str | None):
        super().__init__(node_id, name)
        self.peer = peer
        self.live = True
        self.outgoing_legs = 0
        self.calls: dict[str, RoutedCall] = {}
        self.legs: dict[str, Leg] = {}

    def to_json(self) -> dict[str, Any]:
        """As a roll-call names it."""
        return {"id": self.node_id, "name": self.name}


class RoutedCall:
    """What a caller asked, under its own request id."""

    __slots__ = (
        *("auto_window", "caller", "windowed", "kind", "legs", "live"),
        *("missing", "operation", "parent", "request_id", "started", "streaming"),
    )

    def __init__(
        self,
        caller: CallPeer,
        request_id: str,
        operation: str,
        kind: Kind,
        started: float,
        is_roll_call: bool,
        stream: bool | None,
    ):
        self.caller, self.request_id = caller, request_id
        self.operation, self.kind = operation, kind
        self.started = started
        self.live = True
        self.legs: dict[str, Leg] = {}
        self.parent: Leg | None = None
        self.missing: list[CallPeer] | None = [] if is_roll_call else None
        """Of a roll-call, those that will not answer any more. None for a call to one."""
        self.streaming = not is_roll_call and (kind == "subscription" if stream is None else stream)
        """Ends with call.completed."""
        self.windowed = self.streaming and kind == "subscription"
        """Streaming, from a subscription: any number of responses, under a window."""
        self.auto_window = 0
        """The window that the hub itself keeps open, for a caller that knows no credit."""

    def missing_responders(self) -> list[dict[str, Any]]:
        """Of a roll-call, who has not answered: those that left, then those that are late."""
        late = [leg.spoke for leg in self.legs.values()]
        return [spoke.to_json() for spoke in (*(self.missing or ()), *late)]

    def remove_leg(self, leg: Leg) -> None:
        """One leg less; the others go on."""
        del self.legs[leg.id], leg.spoke.legs[leg.id]
        self.caller.outgoing_legs -= 1


class Leg:
    """What one spoke was asked for a call, under an id of the hub's."""

    __slots__ = ("call", "children", "credit", "id", "spoke")

    def __init__(self, id: str, call: RoutedCall, spoke: CallPeer, credit: int):
        self.id, self.call, self.spoke = id, call, spoke
        self.credit = credit
        self.children: dict[RoutedCall, None] | None = None
        """Calls that were made under it, oldest first."""

    def add_child(self, child: RoutedCall) -> None:
        child.parent = self
        if self.children is None:
            self.children = {}
        self.children[child] = None

    def grant_credit(self, more: int, effects: list[Effect]) -> None:
        """Lets the spoke send that many responses more, and tells it."""
        if more > 0:
            self.credit += more
            effects.append(SendToPeer(self.spoke.peer, "call.credit", {"requestId": self.id, "n": more}))


class CallTable:
    """All calls of one hub. ``leg_prefix`` begins every id it chooses: give one that no earlier hub used, so that an
    answer from before a restart finds nothing.

    ``stray`` counts messages about calls that do not exist (any more): late answers, races of an abort, guesses.
    """

    def __init__(self, limits: CallLimits | None = None, *, leg_prefix: str = "h"):
        self.limits = limits or CallLimits()
        self.stray = 0
        self._prefix = leg_prefix
        self._peers: dict[Peer, CallPeer] = {HUB: CallPeer(HUB, "hub", "hub")}
        self._balancer: LoadBalancer[CallPeer] = LoadBalancer()
        self._deadlines: Deadlines[RoutedCall] = Deadlines()
        self._aborted: dict[str, None] = {}
        self._legs_made = 0
        self.legs = 0
        """Of all calls together."""
        self._calls = 0

    def __len__(self) -> int:
        """Calls that have not ended."""
        return self._calls

    def in_flight(self, peer: Peer) -> int:
        """Legs that this peer has been asked and has not ended: what balancing compares."""
        spoke = self._peers.get(peer)
        return len(spoke.legs) if spoke else 0

    def outgoing_legs(self, peer: Peer) -> int:
        """Legs of this peer's calls that have not ended: a roll-call has one for each spoke that it asks."""
        spoke = self._peers.get(peer)
        return spoke.outgoing_legs if spoke else 0

    def has_call(self, peer: Peer, request_id: str) -> bool:
        """Whether this peer has a call under that id that has not ended."""
        spoke = self._peers.get(peer)
        return spoke is not None and request_id in spoke.calls

    # Who offers what

    def register(self, peer: Peer, node_id: str, name: str | None, registration: Registration) -> None:
        """Takes a peer in, or replaces what it offers. Calls in flight are not touched: they were accepted."""
        spoke = self._peers.get(peer)
        if spoke is None:
            spoke = self._peers[peer] = CallPeer(peer, node_id, name)
        spoke.node_id, spoke.name = node_id, name
        self._balancer.replace(spoke, registration.operations)

    def operations_of(self, peer: Peer) -> tuple[Operation, ...]:
        spoke = self._peers.get(peer)
        return tuple(spoke.operations.values()) if spoke else ()

    def sole_provider(self, operation: str) -> Peer | None:
        """None when nobody offers it, or several do."""
        spokes = self._balancer.providers_of(operation)
        return spokes[0].peer if len(spokes) == 1 else None

    def operations(self) -> list[OperationRow]:
        """Everything on offer, by operation id."""
        return list(self._balancer.rows())

    def operations_from(self, first: str) -> Iterator[OperationRow]:
        """The same from an id on, as far as it is read before anything changes."""
        return self._balancer.rows(first)

    # Messages of callers

    def on_requested(
        self,
        peer: Peer,
        identity: dict[str, Any],
        detail: Any,
        now: float,
        now_ms: float,
        refused: CallRefused | None = None,
    ) -> list[Effect]:
        """``call.requested``: asks a spoke (or all), or answers at once why not. ``refused``: the hub has something
        against it, which is the answer."""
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
            return self._accept(caller, request_id, identity, detail, now, now_ms)
        except CallRefused as no:
            operation = detail.get("operationId")
            named = operation[:MAX_OPERATION_ID] if isinstance(operation, str) else ""
            ended = CallEnded(named, None, no.code, 0.0, peer, None, request_id)
            return [SendToPeer(peer, "call.error", error_detail(request_id, no.code, no.message, no.details)), ended]

    def on_aborted(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """``call.aborted``: a caller gives up its call, or a spoke gives up a leg (then the caller hears ABORTED)."""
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
        """``call.credit`` of a caller: passed on to the spoke, as far as the largest window allows."""
        request_id = request_id_of(detail, "call.credit")
        spoke = self._peers.get(peer)
        call = spoke.calls.get(request_id) if spoke else None
        effects: list[Effect] = []
        if call is None:
            self.stray += 1
        elif type(more := detail.get("n")) is not int or more < 1:
            self._fail(call, "VALIDATION_ERROR", "call.credit: n is not a whole number from 1", None, now, effects)
        elif call.windowed:
            call.auto_window = 0
            (leg,) = call.legs.values()
            leg.grant_credit(min(more, self.limits.max_window - leg.credit), effects)
        return effects

    # Messages of the spokes that were asked

    def on_responded(self, peer: Peer, detail: Any, now: float) -> list[Effect]:
        """``call.responded``: the first ends a call; each is an item of a stream, or one answer to a roll-call."""
        leg = self._find_leg(peer, detail, "call.responded")
        if leg is None:
            return []
        call = leg.call
        output = detail.get("output")
        effects: list[Effect] = []
        if call.missing is not None:
            self._forward_roll_call_answer(leg, {"output": output}, now, effects)
            return effects
        caller, request_id = call.caller.peer, call.request_id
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
        """``call.completed``: the end of a stream. A call that ends so without an answer has failed."""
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
        """``call.error``: passed on with its code, also one that we do not know; a malformed one is UNKNOWN_ERROR."""
        leg = self._find_leg(peer, detail, "call.error")
        effects: list[Effect] = []
        if leg is None:
            return effects
        code, message = detail.get("code"), detail.get("message")
        if not isinstance(code, str) or not 0 < len(code) <= MAX_CODE_LENGTH:
            code = "UNKNOWN_ERROR"
        if not isinstance(message, str):
            message = "the operation failed without a message"
        self._fail_leg(leg, code, message, detail.get("details"), now, effects)
        return effects

    # Departures, time, and what could not be sent

    def on_disconnected(self, peer: Peer, now: float) -> list[Effect]:
        """A connection ended: its calls end and their spokes are told; those who waited for it hear so at once."""
        spoke = self._peers.pop(peer, None)
        effects: list[Effect] = []
        if spoke is None:
            return effects
        spoke.live = False
        self._balancer.replace(spoke, ())
        if peer == HUB:
            self._peers[HUB] = CallPeer(HUB, spoke.node_id, spoke.name)
        while spoke.calls:
            call = next(iter(spoke.calls.values()))
            self._abort(self._remove(call, "ABORTED", now, effects), "the caller has gone", now, effects)
        message = f"{spoke.name or spoke.node_id} went away before it answered"
        while spoke.legs:
            leg = next(iter(spoke.legs.values()))
            if (missing := leg.call.missing) is not None:
                missing.append(spoke)
                self._remove_roll_call_leg(leg, now, effects)
            else:
                self._fail_leg(leg, "EXECUTION_ERROR", message, {"retryable": True}, now, effects)
        return effects

    def tick(self, now: float) -> list[Effect]:
        """Ends what is due: TIMEOUT for a call; for a roll-call the names of those that are missing."""
        effects: list[Effect] = []
        for call in self._deadlines.pop_due(now):
            if call.missing is not None:
                self._end_roll_call(call, "TIMEOUT", now, effects)
            else:
                self._fail(call, "TIMEOUT", f"no answer within {now - call.started:.3g} s", None, now, effects)
        return effects

    def next_deadline(self) -> float | None:
        return self._deadlines.next_due()

    def on_undeliverable(self, send: SendToPeer, reason: str, now: float, *, retryable: bool = True) -> list[Effect]:
        """What follows when ``send`` could not be sent: its peer's queue is full, or it is too large for a frame. Do it
        before what comes after ``send`` in its list."""
        effects: list[Effect] = []
        spoke = self._peers.get(send.peer)
        if spoke is None:
            return effects
        request_id, details = send.detail["requestId"], {"retryable": retryable}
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

    # How a call begins

    def _accept(
        self,
        caller: CallPeer,
        request_id: str,
        identity: dict[str, Any],
        detail: dict[str, Any],
        now: float,
        now_ms: float,
    ) -> list[Effect]:
        operation, roll, stream, again = parse_request(detail)
        picked = None if roll or again else self._balancer.pick(operation)
        spokes = self._select_providers(operation, again) if picked is None else [picked]
        kind = spokes[0].operations[operation].kind
        call = RoutedCall(caller, request_id, operation, kind, now, roll, stream)
        asked = {"requestId": "", "operationId": operation, "input": detail.get("input"), "identity": identity}
        window = 0
        if kind == "subscription":
            window = asked["credit"] = self._initial_window(call, detail)
        if again is not None:
            asked["again"] = again
        timeout = parse_timeout(detail, now_ms, self.limits.max_timeout)
        if timeout is None and not call.streaming:
            timeout = self.limits.default_timeout
        parent = self._find_parent(caller, detail["parentRequestId"]) if "parentRequestId" in detail else None
        self.limits.check_capacity(caller, spokes, self.legs)

        # Nothing refuses it from here on.
        caller.calls[request_id] = call
        self._calls += 1
        if parent is not None:
            parent.add_child(call)
        if timeout is not None:
            self._deadlines.add(now + timeout, call, self._calls)
            asked["timeoutMs"] = int(timeout * 1000) or 1
            asked["deadline"] = int(now_ms + timeout * 1000)
        effects: list[Effect] = []
        for spoke in spokes:
            self._legs_made += 1
            self.legs += 1
            caller.outgoing_legs += 1
            id = asked["requestId"] = f"{self._prefix}{self._legs_made}"
            call.legs[id] = spoke.legs[id] = Leg(id, call, spoke, window)
            effects.append(SendToPeer(spoke.peer, "call.requested", asked.copy() if roll else asked))
        return effects

    def _select_providers(self, operation: str, again: dict[str, Any] | None) -> list[CallPeer]:
        """Whom a roll-call asks; Refused says why there is nobody. ``again``: it was asked over a direct connection
        before, and nobody but that spoke knows whether it has run."""
        offering = self._balancer.providers_of(operation)
        if again is not None:
            if asked := [one for one in offering if one.node_id == again["id"]]:
                return asked[-1:]
            message = f"the spoke that was asked for {operation[:MAX_QUOTED_LENGTH]} is not here; it may have done it"
            raise CallRefused("EXECUTION_ERROR", message, _RETRYABLE)
        if not offering:
            raise CallRefused("OPERATION_NOT_FOUND", f"no connected spoke offers {operation[:MAX_QUOTED_LENGTH]}")
        if spokes := [spoke for spoke in offering if spoke.operations[operation].kind != "subscription"]:
            return spokes
        raise CallRefused("VALIDATION_ERROR", f"{operation} is a subscription: it has no one answer for a roll-call")

    def _initial_window(self, call: RoutedCall, detail: dict[str, Any]) -> int:
        """How many responses the spoke may send before it needs credit; notes who will give it."""
        credit = parse_credit(detail)
        if not call.streaming:
            return 1
        if credit is None:
            call.auto_window = credit = self.limits.window
        return min(credit, self.limits.max_window)

    def _find_parent(self, caller: CallPeer, id: Any) -> Leg | None:
        """The leg that the caller names, if it has it. One that was aborted takes its late children with it."""
        if id is None:
            return None
        if not isinstance(id, str):
            raise CallRefused("VALIDATION_ERROR", "parentRequestId is not a string")
        if id in self._aborted:
            raise CallRefused("ABORTED", "the parent call was aborted")
        return caller.legs.get(id)

    # How a call goes on and ends

    def _find_leg(self, peer: Peer, detail: Any, type: str) -> Leg | None:
        """The leg that this peer, and no other, was asked under the id it names."""
        request_id = request_id_of(detail, type)
        spoke = self._peers.get(peer)
        leg = spoke.legs.get(request_id) if spoke is not None else None
        if leg is None:
            self.stray += 1
        return leg

    def _count_item(self, leg: Leg, now: float, effects: list[Effect]) -> None:
        """Counts one response of a stream that has just been passed on."""
        call = leg.call
        leg.credit -= 1
        if call.auto_window and leg.credit <= call.auto_window // 2:
            leg.grant_credit(call.auto_window - leg.credit, effects)
        elif leg.credit < -self.limits.slack:
            message = f"the spoke sent {self.limits.slack} responses more than it had credit for"
            self._fail(call, "EXECUTION_ERROR", message, None, now, effects)

    def _fail(self, call: RoutedCall, code: str, message: str, details: Any, now: float, effects: list[Effect]) -> None:
        """Ends a call by the hub's own word: the caller hears the error, the spokes are told to stop."""
        effects.append(
            SendToPeer(call.caller.peer, "call.error", error_detail(call.request_id, code, message, details))
        )
        self._abort(self._remove(call, code, now, effects), message, now, effects)

    def _fail_leg(self, leg: Leg, code: str, message: str, details: Any, now: float, effects: list[Effect]) -> None:
        """A leg has ended with an error, and has no need to be told."""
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
        """Takes one leg out of its roll-call, which ends with the last."""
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
        """Takes a call out of everything and says Ended. Returns its legs, to be aborted unless they had the last word:
        then calls made under them go on."""
        caller, request_id, answerer = call.caller, call.request_id, None
        call.live = False
        del caller.calls[request_id]
        self._calls -= 1
        if (parent := call.parent) is not None and parent.children is not None:
            del parent.children[call]
            call.parent = None
        legs, call.legs = call.legs, {}  # so that neither waits for the garbage collector
        for leg in legs.values():
            del leg.spoke.legs[leg.id]
            self.legs -= 1
            caller.outgoing_legs -= 1
            answerer = leg.spoke.peer if call.missing is None else None
        effects.append(
            CallEnded(call.operation, call.kind, code, now - call.started, caller.peer, answerer, request_id)
        )
        return legs

    def _abort(self, legs: dict[str, Leg], reason: str, now: float, effects: list[Effect]) -> None:
        """Tells the spokes of removed legs to stop, and ends the calls made under them. A loop, since a chain of calls
        may be as long as the table."""
        ending = list(legs.values())
        for leg in ending:
            if leg.spoke.live:
                effects.append(SendToPeer(leg.spoke.peer, "call.aborted", {"requestId": leg.id, "reason": reason}))
                self._remember_aborted(leg.id)
            for child in list(leg.children or ()):
                if child.caller.live:
                    error = error_detail(child.request_id, "ABORTED", "the parent call was aborted", None)
                    effects.append(SendToPeer(child.caller.peer, "call.error", error))
                ending += self._remove(child, "ABORTED", now, effects).values()

    def _remember_aborted(self, id: str) -> None:
        self._aborted[id] = None
        if len(self._aborted) > MAX_REMEMBERED_ABORTS:
            del self._aborted[next(iter(self._aborted))]
