"""One direct connection between two spokes, on which each side may call what the hub's grant allows it.

The messages are those of a hub connection: first a ``hub.register`` from each side, then calls. The callee takes over
the hub's duties: it checks the caller's access, and sets the call's identity from the connection's NodeId and the
grant.

The callee caches its responses (protocol/calls/result_cache.py) and keeps running calls when the connection ends,
because the caller may resume them through the hub (resuming.py). manager.py opens and closes the connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from broker.errors import EventTooLarge, ExecutionFailed, FrameError
from broker.protocol.access.grants import BadGrant, Claims
from broker.protocol.calls.answering import MAX_RUNNING, error_detail
from broker.protocol.calls.result_cache import ConnectionResults
from broker.protocol.codec import decode, encode, request_id_of
from broker.protocol.messages import HubError
from broker.protocol.registration import DirectRegistration, Kind, Operation, Registration, parse, to_detail
from broker.protocol.wire import DIRECT, DIRECT_STREAMS, PROTOCOL_VERSION, CloseCode
from broker.spoke.calls.client import CallClient, CallReporter
from broker.spoke.calls.operations import DirectCall, Offer
from broker.spoke.calls.server import CallEndedListener, CallServer
from broker.spoke.direct.resuming import CallResumer
from broker.spoke.link.link import Link
from broker.transport import CALLS

__all__ = ["DirectLink", "DirectLinkOwner", "PeerStatus"]

log = logging.getLogger("broker.spoke")

MAX_BACKLOG_BYTES: Final = 8 * 1024 * 1024
"""Control messages that wait for room. A spoke that lets so many wait is not reading."""
MAX_HELD_CALL_BYTES: Final = MAX_BACKLOG_BYTES - 1024 * 1024
"""Of that, for calls and answers."""
RESPONSE_TYPES: Final = ("call.responded", "call.completed", "call.error")


class PeerStatus(Protocol):
    """The facts about the other spoke that a direct connection reads. They change as the hub sends news."""

    node_id: str
    calls_by_shortcut: bool
    """Whether the other spoke calls this one over an automatic direct connection."""
    left_hub: bool
    """Whether the hub has reported that the other spoke disconnected from it."""


class DirectLinkOwner(Protocol):
    """The state and callbacks that all direct connections of a spoke share. `DirectManager` implements it."""

    counts: Counter[str]
    hub_answers_pings: bool

    @property
    def name(self) -> Callable[[], str | None]: ...
    @property
    def draining(self) -> bool: ...
    @property
    def running(self) -> int: ...
    def grant_for(self, node_id: str) -> dict[str, Any] | None: ...
    def verify_grant(self, grant: Any, *, caller: str) -> Claims: ...
    def ping_hub(self) -> asyncio.Future[None]: ...
    def on_peer_registered(self, node_id: str) -> None: ...
    def on_peer_error(self, node_id: str, message: str) -> None: ...
    def on_link_ended(self, link: DirectLink, code: int | None, reason: str) -> None: ...


class DirectLink:
    """A connection and what both sides may do on it. It is the `Way` of the calls that are asked here."""

    def __init__(
        self,
        owner: DirectLinkOwner,
        conn: int,
        peer: PeerStatus,
        *,
        hub: Link,
        calls: CallClient,
        offers: Mapping[str, Offer],
        listeners: Sequence[CallEndedListener],
        resumer: CallResumer,
        dialled: bool,
        since: float,
    ) -> None:
        self._owner, self._calls, self._offers = owner, calls, offers
        self._resumer, self._cache = resumer, resumer.cache
        self.conn, self.node_id, self.dialled, self.since = conn, peer.node_id, dialled, since
        self.peer, self._hub = peer, hub
        self.registered = self.ended = False
        # Asking.
        self.in_flight: dict[str, tuple[dict[str, Any], float]] = {}
        self.accepted = False
        """The other side has taken our grant."""
        self.operations: dict[str, Kind] = {}
        """What it lets us ask."""
        self.resumes_streams = False
        self.name: str | None = None
        self.largest_frame = self.call_count = 0
        self.report: CallReporter | None = None
        self._connection_id = hub.rng.randbytes(8).hex()
        self._responses_received = 0
        # Answering.
        self.peer_claims: Claims | None = None
        self.results: ConnectionResults | None = None
        self.server = CallServer(offers, self._send_response, self._send_final, hub.clock, listeners, call=DirectCall)
        self._announced: tuple[Operation, ...] | None = None
        # Sending.
        assert hub.transport is not None
        self._transport = hub.transport
        self._max_frame = self._max_shortcut_frame = hub.peer_frame_bytes
        """Bytes of a frame; on a shortcut no more than the hub takes."""
        self._backlog: deque[tuple[bytes, str | None] | asyncio.Future[None]] = deque()
        """Frames, and between them what the later ones wait for."""
        self._confirmed_changes = 0
        self._backlog_bytes = 0
        self._receivers: dict[str, Callable[[Any], None]] = {
            "hub.register": self._on_register,
            "hub.error": self._on_peer_error,
            "call.requested": self._on_requested,
            "call.aborted": self._on_aborted,
            "call.credit": self._on_credit,
            **{type: self._response_handler(type) for type in RESPONSE_TYPES},
        }

    # What is asked here (broker.spoke.calls.client.Way).

    def send_request(self, detail: dict[str, Any]) -> bool:
        if self.ended:
            return False
        self.call_count += 1
        if self.report is None:
            return self._send(self._encode_checked("call.requested", detail, self._max_frame))
        if self._send_on_shortcut(self._encode_checked("call.requested", detail, self._max_shortcut_frame)):
            return True
        # By way of the hub it would overtake those that wait here.
        raise ExecutionFailed(f"{detail['operationId']} was not asked: the queue to its spoke is full", retryable=True)

    def control(self, type: str, detail: Any) -> None:
        self._queue(encode(type, detail))

    @property
    def resume_info(self) -> dict[str, Any]:
        """How the calls that are asked here are named when they are asked once more."""
        return {"id": self.node_id, "connection": self._connection_id, "heard": self._responses_received}

    def _response_handler(self, type: str) -> Callable[[Any], None]:
        def hears(detail: Any) -> None:
            self._responses_received += 1
            self._calls.on_direct_response(self, type, detail)

        return hears

    # What is asked of us.

    @property
    def serves_shortcut(self) -> bool:
        """Whether the other spoke calls over this connection automatically, without its program having asked."""
        return self.peer.calls_by_shortcut

    def granted_operations(self) -> tuple[Operation, ...]:
        """What the other side may ask: what is offered here, as far as its grant goes."""
        if self.peer_claims is None or self._owner.draining:
            return ()
        names = self.peer_claims.operations
        return tuple(offer.operation for id, offer in self._offers.items() if id in names)

    def _on_requested(self, detail: Any) -> None:
        request_id = request_id_of(detail, "call.requested")
        claims, life, operation = self.peer_claims, self.results, detail.get("operationId")
        if claims is None or not isinstance(operation, str) or operation not in claims.operations:
            self._owner.counts["denied"] += 1
            message = f"no grant of {self.node_id[:10]}'s that counts now covers {str(operation)[:80]!r}"
            self._queue(encode("call.error", error_detail(request_id, "ACCESS_DENIED", message)), request_id)
            return
        offer = self._offers.get(operation)
        if (
            self.peer.calls_by_shortcut
            and offer is not None
            and offer.inline is None
            and self._owner.running >= MAX_RUNNING
        ):
            message = f"busy: {MAX_RUNNING} calls are running, which is the limit"
            busy = error_detail(request_id, "EXECUTION_ERROR", message, {"retryable": True})
            self._queue(encode("call.error", busy), request_id)
            return
        stream = offer is not None and offer.streams
        if life is None or not self._cache.begin_call(life, request_id, operation, stream=stream):
            return  # it is known already
        detail["identity"] = {"id": self.node_id, "scopes": list(claims.scopes), "resources": {}}
        detail.pop("again", None)
        self._owner.counts["answered"] += 1
        self.server.on_requested(detail)

    def _on_aborted(self, detail: Any) -> None:
        request_id = request_id_of(detail, "call.aborted")
        if self.results is not None:
            self._cache.drop(self.results, request_id)
        self.server.on_message("call.aborted", detail)

    def _on_credit(self, detail: Any) -> None:
        request_id = request_id_of(detail, "call.credit")
        if self.results is not None:
            self._cache.on_credit(self.results, request_id, detail.get("n"))
        self.server.on_message("call.credit", detail)

    def _send_response(self, type: str, detail: Any) -> bool:
        """A call's answer, or an item of a stream."""
        request_id = detail["requestId"]
        short = self.peer.calls_by_shortcut
        frame = self._encode_checked(type, detail, self._max_shortcut_frame if short else self._max_frame)
        asked = None if self.results is None else self.results.calls.get(request_id)
        if asked is None or not asked.stream:
            if self.ended:
                self._cache_final(request_id, frame)
                return True
            if asked is not None:
                self._cache.end_call(asked.connection, request_id, frame)
            if short:
                return self._send_on_shortcut(frame, request_id)
            if not self._send(frame):
                return False
            self._count_sent(request_id)
            return True
        if not self.ended and not self._send(frame):
            return False
        self._cache.add_item(asked, frame)
        self._resumer.on_result(asked)
        return True

    def _send_final(self, type: str, detail: Any) -> None:
        """A call's error, or the end of a stream."""
        request_id = detail["requestId"]
        frame = encode(type, detail)
        self._cache_final(request_id, frame)
        if not self.ended:
            self._queue(frame, request_id)

    def _cache_final(self, request_id: str, frame: bytes) -> None:
        asked = None if self.results is None else self.results.calls.get(request_id)
        if asked is not None and self._cache.end_call(asked.connection, request_id, frame):
            self._resumer.on_result(asked)

    def _count_sent(self, request_id: str) -> None:
        if self.results is not None:
            self._cache.on_sent(self.results, request_id)

    # Who is there, and what is granted.

    def send_registration(self) -> None:
        """``hub.register``: who this is, our own grant, and what the other side's lets it ask."""
        self._announced = self.granted_operations()
        self._hub.set_receive_limit(self.conn, self._hub.peer_frame_bytes)
        registration = Registration(
            operations=self._announced,
            name=self._owner.name(),
            protocol=PROTOCOL_VERSION,
            capabilities=("call.credit", DIRECT, DIRECT_STREAMS),
            max_frame_bytes=self._hub.peer_frame_bytes,
        )
        grant = self._owner.grant_for(self.node_id)
        shown = {} if grant is None else {"grant": grant}
        detail = {**to_detail(registration), "connection": self._connection_id, "granted": self.peer_claims is not None}
        self._queue(encode("hub.register", {**detail, **shown}))

    def send_registration_if_changed(self) -> None:
        """The same, if what may be asked is something else than was told."""
        if self.granted_operations() != self._announced:
            self.send_registration()

    def _on_register(self, detail: Any) -> None:
        registration = parse(detail)
        direct = DirectRegistration.read(detail)
        if self.results is None:
            self.results = self._resumer.on_link_opened(self, direct.connection)
            if self.results is None:
                self.close(CloseCode.LIMIT, "this spoke remembers as many direct connections as it may")
                return
        self._max_frame = min(self._hub.peer_frame_bytes, registration.max_frame_bytes or self._max_frame)
        self._max_shortcut_frame = min(self._max_frame, self._hub.max_frame_bytes)
        if not self.registered:
            self.server.on_connected(peer_gives_credit=True, max_frame_bytes=self._max_frame)
        self.registered, self.name = True, registration.name
        self.accepted, self.resumes_streams = direct.granted, DIRECT_STREAMS in registration.capabilities
        self.operations = {one.id: one.kind for one in registration.operations} if self.accepted else {}
        if direct.grant is not None:
            self._on_grant(direct.grant)
        self._owner.on_peer_registered(self.node_id)

    def _on_grant(self, grant: Any) -> None:
        try:
            claims = self._owner.verify_grant(grant, caller=self.node_id)
        except BadGrant as error:
            self._owner.counts[f"refused_{error.reason}"] += 1
            log.warning("%s shows a grant that does not count: %s", self.node_id[:10], error)
            if self._owner.grant_for(self.node_id) is None:
                self.close(CloseCode.NOT_ADMITTED, f"not admitted: {error}")
            else:
                self.control("hub.error", {"code": "ACCESS_DENIED", "message": str(error), "about": None})
            return
        new, self.peer_claims = self.peer_claims is None, claims
        if new or self.granted_operations() != self._announced:
            self.send_registration()

    def _on_peer_error(self, detail: Any) -> None:
        message = HubError.read_leniently(detail).message[:300]
        log.warning("%s says: %s", self.node_id[:10], message)
        self._owner.on_peer_error(self.node_id, message)

    # The connection.

    def on_frames(self, frames: list[bytes]) -> None:
        try:
            for frame in frames:
                if self.ended:
                    return
                if len(frame) > self.largest_frame:
                    self.largest_frame = len(frame)
                type, detail, _ = decode(frame)
                if not self.registered and type != "hub.register":
                    raise FrameError(f"{type[:80]} before hub.register", close_code=CloseCode.BAD_MESSAGE)
                if (receiver := self._receivers.get(type)) is not None:
                    receiver(detail)
        except FrameError as error:
            self.close(error.close_code, str(error))

    def hold_until(self, until: asyncio.Future[None]) -> None:
        """What is sent from now on waits for that, in order."""
        self._backlog.append(until)
        until.add_done_callback(lambda _: self.on_drained())

    def on_drained(self) -> None:
        while self._backlog:
            if not isinstance(first := self._backlog[0], tuple):
                if not first.done():
                    break
                self._backlog.popleft()
                continue
            frame, request_id = first
            if not self._transport.send(self.conn, [frame], CALLS):
                break
            self._backlog.popleft()
            self._backlog_bytes -= len(frame)
            if request_id is not None:
                self._count_sent(request_id)
        self.server.on_drained()

    def close(self, code: int, reason: str) -> None:
        """Ends it from this side. Nothing that comes from now on is read."""
        self._hub.peer_connections.close(self.conn, code, reason)
        self._owner.on_link_ended(self, code, reason)

    def mark_ended(self) -> None:
        """It has ended. What runs here goes on: it may be asked for again."""
        self.ended = True
        self._backlog.clear()
        self.server.suspend()

    def _encode_checked(self, type: str, detail: Any, max_bytes: int) -> bytes:
        frame = encode(type, detail)
        if len(frame) > max_bytes:
            message = f"{type}: a message of {len(frame)} bytes, the limit is {max_bytes}"
            raise EventTooLarge(message, size=len(frame), limit=max_bytes)
        return frame

    def _send_on_shortcut(self, frame: bytes, request_id: str | None = None) -> bool:
        """A call or its answer overtakes no subscription or offer that this spoke has told the hub of: who subscribes
        and then starts a job hears its first event. False: there is no room."""
        if self._confirmed_changes != self._hub.changes and self._owner.hub_answers_pings:
            self._confirmed_changes = self._hub.changes
            self.hold_until(self._owner.ping_hub())
        if self._backlog or not self._transport.send(self.conn, [frame], CALLS):
            if self._backlog_bytes + len(frame) > MAX_HELD_CALL_BYTES:
                return False
            self._queue(frame, request_id)  # also if the connection has ended, and that is still to be told
        elif request_id is not None and self.results is not None:
            self._cache.on_sent(self.results, request_id)
        return True

    def _send(self, frame: bytes) -> bool:
        return not self._backlog and self._transport.send(self.conn, [frame], CALLS)

    def _queue(self, frame: bytes, request_id: str | None = None) -> None:
        """One that waits for room, in order. ``requestId``: it is an answer."""
        if self.ended:
            return
        if self._send(frame):
            if request_id is not None:
                self._count_sent(request_id)
            return
        self._backlog.append((frame, request_id))
        self._backlog_bytes += len(frame)
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            self.close(CloseCode.SLOW_CONSUMER, "this spoke does not read what it is answered")
