"""A callee's cache of responses on direct connections, so that a resumed call runs at most once and a resumed stream
has neither gaps nor duplicates.

When a direct connection is lost, the caller resumes each call through the hub. It sends the connection id that it
chose, the call's request id, and the number of responses (outputs, stream items, errors and stream ends) that it
received on that connection. The cache tells whether the request never arrived, so that it can start now, or else which
responses the caller is missing.

This is exact within bounded memory. Responses travel in order, so a caller that received n of them has the first n, and
each cached response carries its number. A caller has at most `caller.MAX_CALLS` calls in flight, so only that many of
the most recently finished calls can be unreceived, and that many are cached. A stream's items are cached until the
caller gives credit for them, which is at most one window. The number of the newest evicted response is remembered: if a
call is not found and the caller has received everything that was evicted, the request never arrived. Otherwise the
status is `UNKNOWN`: the call is not run, and no further items of it are delivered.

The first resume seals the connection: requests that still arrive on it must be ignored, or one could run twice. Each
call can be resumed only once.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from enum import Enum
from math import inf
from typing import Any, Final

from broker.protocol.calls.caller import MAX_CALLS

__all__ = [
    "FRAME_OVERHEAD_BYTES",
    "MAX_BYTES",
    "MAX_CONNECTIONS",
    "MAX_CONNECTIONS_PER_CALLER",
    "MAX_FINISHED_CALLS",
    "RETENTION_SECONDS",
    "CallResults",
    "ConnectionResults",
    "ResultCache",
    "ResumeStatus",
]

MAX_FINISHED_CALLS: Final = MAX_CALLS
"""Maximum number of finished calls whose responses a callee caches for one direct (spoke-to-spoke) connection."""
MAX_BYTES: Final = 33_554_432
"""Maximum total size of the call responses that a callee caches for all its direct (spoke-to-spoke) connections.

Beyond it, a stream that holds more than its share evicts its own oldest item, so that it cannot crowd out other calls.
Otherwise the call that has gone longest without a response loses its oldest one. In both cases the evicted response is
the most likely to have been received.
"""
FRAME_OVERHEAD_BYTES: Final = 128
"""Bytes of bookkeeping that are charged for each cached response, because a stream can have very many small items."""
MAX_CONNECTIONS: Final = 256
"""Maximum number of direct (spoke-to-spoke) connections, open or recently closed, for which a callee caches call
responses."""
MAX_CONNECTIONS_PER_CALLER: Final = 16
"""Maximum number of one caller's direct connections for which a callee caches call responses.

It allows a reconnect every 2 s, and keeps one caller from filling the cache by reconnecting.
"""
RETENTION_SECONDS: Final = 30.0
"""Seconds for which a callee keeps call responses cached after their direct connection has closed.

That is several times what a caller needs to notice a dead path.
"""


class ResumeStatus(Enum):
    """The reason why a callee has no cached responses for a call that is resumed after a lost direct connection."""

    NEW = "the request never arrived"
    UNKNOWN = "the call may have run, but not all of its responses are cached"


class CallResults:
    """The state of one incoming call on a direct (spoke-to-spoke) connection, with the responses that its caller may
    not have received."""

    __slots__ = (
        *("bytes", "confirmed", "frames", "last_evicted", "items", "connection"),
        *("lost", "operation", "request_id", "running", "stream", "resumed"),
    )

    def __init__(self, connection: ConnectionResults, request_id: str, operation: str, *, stream: bool) -> None:
        self.connection = connection
        self.request_id = request_id
        self.operation = operation
        self.stream = stream
        self.running = True
        self.frames: list[tuple[float, bytes]] = []
        """The call's cached responses, as (serial number, encoded response).

        A direct connection numbers all its responses in the order sent. A call's final response gets ``inf`` instead,
        because a caller that received it does not resume the call.
        """
        self.bytes = 0
        self.last_evicted: float = 0
        """The serial number of this call's newest response that has left the cache.

        A direct connection numbers all its responses in the order sent. A caller that has received fewer cannot resume
        the call.
        """
        self.items = self.confirmed = 0
        """The number of items that a streaming call has produced.

        ``confirmed`` counts those whose receipt the caller has confirmed by a flow control message.
        """
        self.resumed = self.lost = False
        """Whether the caller has resumed the call through the hub after losing the direct connection.

        ``lost`` is set if a response was then evicted before it was delivered.
        """


class ConnectionResults:
    """The call responses that a callee has cached for one direct (spoke-to-spoke) connection, and the count of those
    sent."""

    __slots__ = ("caller", "calls", "closed_at", "connection_id", "finished", "last_dropped", "sealed", "sent")

    def __init__(self, caller: str, connection_id: str) -> None:
        self.caller = caller
        self.connection_id = connection_id
        self.calls: dict[str, CallResults] = {}
        self.finished: deque[tuple[int, str]] = deque()
        """The connection's finished calls whose responses are still cached, oldest first.

        Each entry is (the number of responses sent on the connection when the call finished, request id).
        """
        self.sent = 0
        self.last_dropped = 0
        """The number of responses that a caller must have received to be sure that it missed no call that the cache has
        evicted.

        The count covers all calls on the direct connection, up to the final response of the last evicted call.
        """
        self.sealed = False
        self.closed_at: float | None = None


class ResultCache:
    """A spoke's cache of the call responses that it sent on direct connections, so that callers can resume after losing
    one."""

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str], ConnectionResults] = {}
        self._eviction_order: OrderedDict[CallResults, None] = OrderedDict()
        """The calls that have cached responses, starting with the one that has gone longest without a new response."""
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._connections)

    def open(self, caller: str, connection: str) -> ConnectionResults | None:
        """Start caching call responses for a new direct connection. Return None if the caller has used this id before,
        or a connection limit is reached."""
        key = (caller, connection)
        of_caller = sum(one == caller for one, _connection in self._connections)
        if (
            key in self._connections
            or of_caller >= MAX_CONNECTIONS_PER_CALLER
            or len(self._connections) >= MAX_CONNECTIONS
        ):
            return None
        results = self._connections[key] = ConnectionResults(caller, connection)
        return results

    def begin_call(self, results: ConnectionResults, request_id: str, operation: str, *, stream: bool = False) -> bool:
        """Register an incoming call, so that its responses are cached.

        Return False if it must not run, because its id is known or the connection is sealed (the caller has begun to
        resume its calls through the hub).
        """
        if results.sealed or request_id in results.calls:
            return False
        results.calls[request_id] = CallResults(results, request_id, operation, stream=stream)
        return True

    def drop(self, results: ConnectionResults, request_id: str) -> None:
        """Remove a call's cached responses, because its caller has aborted or fully received it, and so will not resume
        it."""
        if (call := results.calls.pop(request_id, None)) is not None and call.frames:
            self.bytes -= call.bytes
            call.last_evicted = call.frames[-1][0]
            call.frames = []
            call.bytes = 0
            del self._eviction_order[call]

    def end_call(self, results: ConnectionResults, request_id: str, answer: bytes) -> bool:
        """Cache the final response of a call, whether or not it can be sent. Return False if the call is unknown or has
        ended."""
        call = results.calls.get(request_id)
        if call is None or not call.running:
            return False
        call.running = False
        self._store(call, inf, answer)
        return True

    def add_item(self, call: CallResults, item: bytes) -> None:
        """Number and cache a stream item that was sent, or would have been if the connection were still open."""
        call.connection.sent += 1
        call.items += 1
        self._store(call, call.connection.sent, item)

    def on_credit(self, results: ConnectionResults, request_id: str, n: Any) -> None:
        """Remove from the cache the ``n`` stream items that a caller's flow control message (``call.credit``) confirms
        as received.

        Credit beyond the items sent is ignored.
        """
        call = results.calls.get(request_id)
        if call is not None and call.stream and type(n) is int and n > 0:
            call.confirmed = min(call.confirmed + n, call.items)
            kept = len(call.frames) - (bool(call.frames) and not call.running)
            self._evict(call, call.confirmed - (call.items - kept))

    def on_sent(self, results: ConnectionResults, request_id: str | None) -> None:
        """Count one response as sent on a direct connection, and evict the oldest finished call if too many are cached.

        Call this for a call's final response, or for an error about a request that is not cached. Stream items are
        counted by `add_item`.
        """
        results.sent += 1
        call = None if request_id is None else results.calls.get(request_id)
        if call is not None and not call.running:
            results.finished.append((results.sent, call.request_id))
            if len(results.finished) > MAX_FINISHED_CALLS:
                results.last_dropped, evicted_id = results.finished.popleft()
                self.drop(results, evicted_id)

    def on_closed(self, results: ConnectionResults, now: float) -> None:
        """Record that a direct connection has closed, so that its cached responses expire after `RETENTION_SECONDS`."""
        if results.closed_at is None:
            results.closed_at = now

    def forget(self, results: ConnectionResults) -> None:
        """Remove a direct connection's cached responses, so that later attempts to resume its calls get UNKNOWN. Calls
        that were already resumed continue."""
        results.sealed = True
        del self._connections[results.caller, results.connection_id]
        for call in list(results.calls.values()):
            if not call.resumed:
                self.drop(results, call.request_id)

    def find_connection(self, caller: str, connection: str) -> ConnectionResults | None:
        return self._connections.get((caller, connection))

    def resume(
        self, caller: str, connection: str, request_id: str, received: int, operation: str
    ) -> ResumeStatus | CallResults:
        """Look up the cached responses of a call that ``caller`` resumes through the hub after losing a direct
        connection. ``received`` counts the responses that it got there. From now on, requests on that connection are
        ignored.

        If the request had arrived, return its results, to be read with :meth:`pop_response` and released with
        :meth:`drop`.
        """
        results = self._connections.get((caller, connection))
        if results is None:
            return ResumeStatus.UNKNOWN
        results.sealed = True
        call = results.calls.get(request_id)
        if received > results.sent:
            return ResumeStatus.UNKNOWN
        if call is None:
            # A caller that respects its limit has at most that many received calls here, and as many unreceived.
            if received < results.last_dropped or len(results.calls) >= 2 * MAX_FINISHED_CALLS:
                return ResumeStatus.UNKNOWN
            call = results.calls[request_id] = CallResults(results, request_id, operation, stream=False)
            call.resumed = True  # the call starts elsewhere, so a second resume must not start it again
            return ResumeStatus.NEW
        # The hub checked access for the operation that the resume names, so it must be the original one.
        if call.resumed or call.operation != operation or received < call.last_evicted:
            return ResumeStatus.UNKNOWN
        call.resumed = True
        self._evict(call, sum(number <= received for number, _frame in call.frames))
        return call

    def pop_response(self, call: CallResults) -> ResumeStatus | bytes | None:
        """Remove and return the next response that the caller of a resumed call is missing.

        Return None if there is none yet, and UNKNOWN if one was evicted; later responses are then withheld too.
        """
        if call.lost:
            return ResumeStatus.UNKNOWN
        if not call.frames:
            return None
        frame = call.frames[0][1]
        self._evict(call, 1)
        return frame

    def tick(self, now: float) -> list[ConnectionResults]:
        """Remove and return the closed connections whose responses have been cached for `RETENTION_SECONDS`. Their
        calls that were not resumed can be cancelled."""
        old = [
            one
            for one in self._connections.values()
            if one.closed_at is not None and one.closed_at + RETENTION_SECONDS <= now
        ]
        for results in old:
            self.forget(results)
        return old

    def _store(self, call: CallResults, number: float, frame: bytes) -> None:
        size = len(frame) + FRAME_OVERHEAD_BYTES
        call.frames.append((number, frame))
        call.bytes += size
        self.bytes += size
        self._eviction_order[call] = None
        self._eviction_order.move_to_end(call)
        while self.bytes > MAX_BYTES:
            large = len(call.frames) > 1 and call.bytes * len(self._eviction_order) > MAX_BYTES
            victim = call if large else next(iter(self._eviction_order))
            victim.lost = victim.resumed
            self._evict(victim, 1)

    def _evict(self, call: CallResults, n: int) -> None:
        """Remove the ``n`` oldest cached responses of a call."""
        if n < 1:
            return
        call.last_evicted = call.frames[n - 1][0]
        for _number, frame in call.frames[:n]:
            size = len(frame) + FRAME_OVERHEAD_BYTES
            call.bytes -= size
            self.bytes -= size
        del call.frames[:n]
        if not call.frames:
            self._eviction_order.pop(call, None)
