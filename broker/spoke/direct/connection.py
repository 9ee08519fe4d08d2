"""One direct connection between two spokes, on which each side may call the operations that a signed permission from
the hub (a grant) allows it.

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
from collections.abc import Callable, Mapping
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
"""Maximum bytes of frames that wait for capacity on a direct connection. Beyond it, the peer is disconnected as a slow
consumer."""
MAX_HELD_CALL_BYTES: Final = MAX_BACKLOG_BYTES - 1024 * 1024
"""Maximum bytes of requests and responses that wait to be sent on an automatic direct connection; the rest of its
backlog is reserved for control messages."""
RESPONSE_TYPES: Final = ("call.responded", "call.completed", "call.error")


class PeerStatus(Protocol):
    """The state of the spoke at the other end of a direct connection, as the hub has last reported it."""

    node_id: str
    calls_by_shortcut: bool
    """Whether the other spoke calls this one over an automatic direct connection."""
    left_hub: bool
    """Whether the spoke at the other end of the direct connection has disconnected from the hub, as reported by the
    hub."""


class DirectLinkOwner(Protocol):
    """The state and callbacks that all direct connections of a spoke share. `DirectManager` implements it."""

    hub: Link
    calls: CallClient
    offers: Mapping[str, Offer]
    listeners: list[CallEndedListener]
    resumer: CallResumer
    name: Callable[[], str | None]
    counts: Counter[str]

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
    """A direct connection to another spoke, which carries calls without the hub. It is the `DirectRoute` of outgoing
    calls, and serves the incoming calls that the hub's signed permission (grant) allows."""

    def __init__(self, owner: DirectLinkOwner, conn: int, peer: PeerStatus, *, dialled: bool, since: float) -> None:
        hub = self._hub = owner.hub
        self._owner = owner
        self._calls = owner.calls
        self._offers = owner.offers
        self._resumer = owner.resumer
        self._cache = owner.resumer.cache
        self.conn = conn
        self.node_id = peer.node_id
        self.dialled = dialled
        self.since = since
        self.peer = peer
        self.registered = self.ended = False
        # Outgoing calls.
        self.in_flight: dict[str, tuple[dict[str, Any], float]] = {}
        self.accepted = False
        """Whether the other spoke has accepted this spoke's permission from the hub (its grant) to call it directly."""
        self.operations: dict[str, Kind] = {}
        """The operations that the other spoke lets this one call, with their kinds."""
        self.name: str | None = None
        self.largest_frame = self.call_count = 0
        self.report: CallReporter | None = None
        self._connection_id = hub.rng.randbytes(8).hex()
        self._responses_received = 0
        # Incoming calls.
        self.peer_claims: Claims | None = None
        self.results: ConnectionResults
        """The cached responses. This is set once the peer has ``registered``, before which it can make no call."""
        self.server = CallServer(
            owner.offers, self._send_response, self._send_final, hub.clock, owner.listeners, call=DirectCall
        )
        self._announced: tuple[Operation, ...] | None = None
        # Sending.
        assert hub.transport is not None
        self._transport = hub.transport
        self._max_frame = self._max_shortcut_frame = hub.peer_frame_bytes
        """The largest frame to send on this direct connection, in bytes. ``_max_shortcut_frame`` is the limit for
        automatic direct connections, which must respect the hub's limit too."""
        self._backlog: deque[tuple[bytes, str | None] | asyncio.Future[None]] = deque()
        """Frames that wait to be sent, each with the request id if it is a response, and futures that block the frames
        behind them."""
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

    # Outgoing calls (the DirectRoute protocol).

    def send_request(self, detail: dict[str, Any]) -> bool:
        if self.ended:
            return False
        self.call_count += 1
        if self.report is None:
            return self._send(self._encode_checked("call.requested", detail, self._max_frame))
        if self._send_on_shortcut(self._encode_checked("call.requested", detail, self._max_shortcut_frame)):
            return True
        # Falling back to the hub would let this call overtake those that wait here.
        raise ExecutionFailed(f"{detail['operationId']} was not sent: the queue to its spoke is full", retryable=True)

    def control(self, type: str, detail: Any) -> None:
        self._queue(encode(type, detail))

    @property
    def resume_info(self) -> dict[str, Any]:
        """The data needed to resume this direct connection's calls through the hub: the peer's NodeId, the connection's
        id and the number of responses received. It is sent in the ``again`` field of each resumed request."""
        return {"id": self.node_id, "connection": self._connection_id, "heard": self._responses_received}

    def _response_handler(self, type: str) -> Callable[[Any], None]:
        def on_response(detail: Any) -> None:
            self._responses_received += 1
            self._calls.on_direct_response(self, type, detail)

        return on_response

    # Incoming calls.

    @property
    def serves_shortcut(self) -> bool:
        """Whether the other spoke calls over this connection automatically, without its program having asked."""
        return self.peer.calls_by_shortcut

    def granted_operations(self) -> tuple[Operation, ...]:
        """Return this spoke's operations that the hub has permitted the other spoke to call directly; none while this
        spoke drains."""
        if self.peer_claims is None or self._owner.draining:
            return ()
        names = self.peer_claims.operations
        return tuple(offer.operation for id, offer in self._offers.items() if id in names)

    def _on_requested(self, detail: Any) -> None:
        request_id = request_id_of(detail, "call.requested")
        claims = self.peer_claims
        operation = detail.get("operationId")
        if claims is None or not isinstance(operation, str) or operation not in claims.operations:
            self._owner.counts["denied"] += 1
            message = f"{self.node_id[:10]} has no valid grant that covers {str(operation)[:80]!r}"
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
        if not self._cache.begin_call(self.results, request_id, operation, stream=stream):
            return  # a duplicate request, or the connection is sealed
        detail["identity"] = {"id": self.node_id, "scopes": list(claims.scopes), "resources": {}}
        detail.pop("again", None)
        self._owner.counts["answered"] += 1
        self.server.on_requested(detail)

    def _on_aborted(self, detail: Any) -> None:
        self._cache.drop(self.results, request_id_of(detail, "call.aborted"))
        self.server.on_message("call.aborted", detail)

    def _on_credit(self, detail: Any) -> None:
        self._cache.on_credit(self.results, request_id_of(detail, "call.credit"), detail.get("n"))
        self.server.on_message("call.credit", detail)

    def _send_response(self, type: str, detail: Any) -> bool:
        """Send a call's output or a stream item, and cache it in case the call is resumed through the hub. Return False
        if the send queue is full."""
        request_id = detail["requestId"]
        is_shortcut = self.peer.calls_by_shortcut
        frame = self._encode_checked(type, detail, self._max_shortcut_frame if is_shortcut else self._max_frame)
        cached = self.results.calls.get(request_id)
        if cached is None or not cached.stream:
            if self.ended:
                self._cache_final(request_id, frame)
                return True
            if cached is not None:
                self._cache.end_call(cached.connection, request_id, frame)
            if is_shortcut:
                return self._send_on_shortcut(frame, request_id)
            if not self._send(frame):
                return False
            self._cache.on_sent(self.results, request_id)
            return True
        if not self.ended and not self._send(frame):
            return False
        self._cache.add_item(cached, frame)
        self._resumer.on_result(cached)
        return True

    def _send_final(self, type: str, detail: Any) -> None:
        """Send the last message of a call (``call.error`` or ``call.completed``), and cache it in case the call is
        resumed through the hub."""
        request_id = detail["requestId"]
        frame = encode(type, detail)
        self._cache_final(request_id, frame)
        if not self.ended:
            self._queue(frame, request_id)

    def _cache_final(self, request_id: str, frame: bytes) -> None:
        cached = self.results.calls.get(request_id)
        if cached is not None and self._cache.end_call(cached.connection, request_id, frame):
            self._resumer.on_result(cached)

    # Registration and grants.

    def send_registration(self) -> None:
        """Send the other spoke a ``hub.register`` message with this spoke's name, its permission from the hub (grant),
        and the operations that the other spoke may call."""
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
        grant_field = {} if grant is None else {"grant": grant}
        detail = {**to_detail(registration), "connection": self._connection_id, "granted": self.peer_claims is not None}
        self._queue(encode("hub.register", {**detail, **grant_field}))

    def send_registration_if_changed(self) -> None:
        """Send a new ``hub.register`` if the operations that the other spoke may call have changed."""
        if self.granted_operations() != self._announced:
            self.send_registration()

    def _on_register(self, detail: Any) -> None:
        registration = parse(detail)
        direct = DirectRegistration.read(detail)
        self._max_frame = min(self._hub.peer_frame_bytes, registration.max_frame_bytes or self._max_frame)
        self._max_shortcut_frame = min(self._max_frame, self._hub.max_frame_bytes)
        if not self.registered:
            if (results := self._resumer.on_link_opened(self, direct.connection)) is None:
                self.close(CloseCode.LIMIT, "this spoke has reached its limit of recent direct connections")
                return
            self.results = results
            self.server.on_connected(peer_gives_credit=True, max_frame_bytes=self._max_frame)
        self.registered, self.name = True, registration.name
        self.accepted = direct.granted
        self.operations = {one.id: one.kind for one in registration.operations} if self.accepted else {}
        if direct.grant is not None:
            self._on_grant(direct.grant)
        self._owner.on_peer_registered(self.node_id)

    def _on_grant(self, grant: Any) -> None:
        try:
            claims = self._owner.verify_grant(grant, caller=self.node_id)
        except BadGrant as error:
            self._owner.counts[f"refused_{error.reason}"] += 1
            log.warning("%s presented an invalid grant: %s", self.node_id[:10], error)
            if self._owner.grant_for(self.node_id) is None:
                self.close(CloseCode.NOT_ADMITTED, f"not admitted: {error}")
            else:
                self.control("hub.error", {"code": "ACCESS_DENIED", "message": str(error), "about": None})
            return
        new = self.peer_claims is None
        self.peer_claims = claims
        if new or self.granted_operations() != self._announced:
            self.send_registration()

    def _on_peer_error(self, detail: Any) -> None:
        message = HubError.read_leniently(detail).message[:300]
        log.warning("%s reported an error: %s", self.node_id[:10], message)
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
        """Hold back all frames sent from now on, in order, until the future ``until`` is done."""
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
                self._cache.on_sent(self.results, request_id)
        self.server.on_drained()

    def close(self, code: int, reason: str) -> None:
        """Close the connection from this side. Frames that arrive later are ignored."""
        self._hub.peer_connections.close(self.conn, code, reason)
        self._owner.on_link_ended(self, code, reason)

    def mark_ended(self) -> None:
        """Record that this direct connection has ended. Running handlers continue, because their calls may
        be resumed."""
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
        """Send or queue a request or response on an automatic direct connection. Return False if the backlog is full.

        The frame waits until the hub has this spoke's earlier changes of subscriptions and operations, so that a
        program that subscribes and then starts a job receives the job's first event.
        """
        if self._confirmed_changes != self._hub.changes and self._hub.up and not self._hub.hub_is_plain:
            self._confirmed_changes = self._hub.changes
            self.hold_until(self._owner.ping_hub())
        if self._backlog or not self._transport.send(self.conn, [frame], CALLS):
            if self._backlog_bytes + len(frame) > MAX_HELD_CALL_BYTES:
                return False
            self._queue(frame, request_id)  # also if the connection has closed and that is not reported yet
        elif request_id is not None:
            self._cache.on_sent(self.results, request_id)
        return True

    def _send(self, frame: bytes) -> bool:
        return not self._backlog and self._transport.send(self.conn, [frame], CALLS)

    def _queue(self, frame: bytes, request_id: str | None = None) -> None:
        """Send a frame, or append it to the backlog if the connection is full. ``request_id`` is given if the frame is
        a response."""
        if self.ended:
            return
        if self._send(frame):
            if request_id is not None:
                self._cache.on_sent(self.results, request_id)
            return
        self._backlog.append((frame, request_id))
        self._backlog_bytes += len(frame)
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            self.close(CloseCode.SLOW_CONSUMER, "this spoke does not read its responses")
