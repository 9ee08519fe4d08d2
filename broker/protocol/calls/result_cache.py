"""What became of calls that came over direct connections, so that one that is asked again runs once, and of a stream
nothing is missing and nothing comes twice.

A caller whose direct connection died asks again by way of the hub, and says which call it means: the connection (by a
word that the caller chose), its requestId there, and how many answers it had *heard* on it: outputs, items of streams,
errors and ends. Here is found whether that call never came (then it begins now), and if it did, what its caller has not
heard of it.

Why this is exact within a bound. Answers go in order over one connection, so a caller that has heard n of them knows
the first n, and each that is kept here has its number. It has at most `caller.MAX_CALLS` calls in flight, so of those
that have ended it has not heard the newest alone; as many are kept. A stream's items are kept until its caller gives
credit for them, which is at most its window. What is dropped is remembered as a number: a call that is not found, asked
by somebody who had heard all that was dropped, never came. Otherwise nobody knows (`UNKNOWN`): it is not run, and no
more items of it are given.

The first question about a connection seals it: what it brings later is not to be read, or a request that was still
under way would run twice. A call is given to who asks first.

Not here: tasks and futures, connections, clocks (``now`` is given).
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
"""Calls that have ended that are kept of one connection."""
MAX_BYTES: Final = 33_554_432
"""Of kept answers, over all connections. Beyond it a stream that keeps more than its share gives up its oldest item for
the new one; else that call gives up its oldest answer which has had none for the longest time. Either is what is the
likeliest to have been heard, and no stream takes the room of others' answers."""
FRAME_OVERHEAD_BYTES: Final = 128
"""Bytes that an answer costs beside its own, and counts for: there may be very many small items."""
MAX_CONNECTIONS: Final = 256
"""Connections remembered: as many as there can be at a time, and those of the last seconds."""
MAX_CONNECTIONS_PER_CALLER: Final = 16
"""Those of one caller, who has one at a time: one that breaks every 2 s is no loss, and nobody takes the room of all
others by connecting again and again."""
RETENTION_SECONDS: Final = 30.0
"""Seconds after the end of its connection: several times what it takes a caller to notice that a path has died."""


class ResumeStatus(Enum):
    """Of a call that is asked again."""

    NEW = "it never came"
    UNKNOWN = "it may have run, and not all of what it came to is kept"


class CallResults:
    """One call, and those of its answers that its caller may not have heard."""

    __slots__ = (
        *("bytes", "confirmed", "frames", "last_evicted", "items", "connection"),
        *("lost", "operation", "request_id", "running", "stream", "resumed"),
    )

    def __init__(self, connection: ConnectionResults, request_id: str, operation: str, *, stream: bool) -> None:
        self.connection, self.request_id, self.operation, self.stream = connection, request_id, operation, stream
        self.running = True
        self.frames: list[tuple[float, bytes]] = []
        """As they were sent, each with its number on the connection. The last word has none (``inf``): who has heard it
        does not ask."""
        self.bytes = 0
        self.last_evicted: float = 0
        """The number of the newest that was let go."""
        self.items = self.confirmed = 0
        """Of a stream: how many there were, and for how many its caller has given credit."""
        self.resumed = self.lost = False
        """Somebody has asked again, and goes on with it; he cannot, since something was let go before he had it."""


class ConnectionResults:
    """One connection of one caller."""

    __slots__ = ("caller", "calls", "closed_at", "connection_id", "finished", "last_dropped", "sealed", "sent")

    def __init__(self, caller: str, connection_id: str) -> None:
        self.caller, self.connection_id = caller, connection_id
        self.calls: dict[str, CallResults] = {}
        self.finished: deque[tuple[int, str]] = deque()
        """(number of its last word, requestId) of those that have ended."""
        self.sent = 0
        self.last_dropped = 0
        """The number of the newest last word of a call that is not remembered."""
        self.sealed = False
        self.closed_at: float | None = None


class ResultCache:
    """All that one spoke remembers."""

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str], ConnectionResults] = {}
        self._eviction_order: OrderedDict[CallResults, None] = OrderedDict()
        """Calls of which something is kept; the one that has had no answer for the longest time is the first."""
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._connections)

    def open(self, caller: str, connection: str) -> ConnectionResults | None:
        """A connection has begun. None: that caller has had one of that name, or there are too many, his or all."""
        key = (caller, connection)
        his = sum(one == caller for one, _connection in self._connections)
        if key in self._connections or his >= MAX_CONNECTIONS_PER_CALLER or len(self._connections) >= MAX_CONNECTIONS:
            return None
        life = self._connections[key] = ConnectionResults(caller, connection)
        return life

    def begin_call(self, life: ConnectionResults, request_id: str, operation: str, *, stream: bool = False) -> bool:
        """A call has come. False: it must not run, since its requestId is known, or its connection is sealed."""
        if life.sealed or request_id in life.calls:
            return False
        life.calls[request_id] = CallResults(life, request_id, operation, stream=stream)
        return True

    def drop(self, life: ConnectionResults, request_id: str) -> None:
        """Its caller does not want it, or has all of it, and will not ask again."""
        if (asked := life.calls.pop(request_id, None)) is not None:
            self._evict(asked, len(asked.frames))

    def end_call(self, life: ConnectionResults, request_id: str, answer: bytes) -> bool:
        """A call has its answer, or a stream its end, whether or not it can be sent. False: it is not one that is
        remembered, or had it."""
        asked = life.calls.get(request_id)
        if asked is None or not asked.running:
            return False
        asked.running = False
        self._store(asked, inf, answer)
        return True

    def add_item(self, asked: CallResults, item: bytes) -> None:
        """One of a stream has gone over its connection, or would have."""
        asked.connection.sent += 1
        asked.items += 1
        self._store(asked, asked.connection.sent, item)

    def on_credit(self, life: ConnectionResults, request_id: str, n: Any) -> None:
        """The caller of a stream has taken so many items more: they need not be kept. Credit for what was not sent says
        nothing."""
        asked = life.calls.get(request_id)
        if asked is not None and asked.stream and type(n) is int and n > 0:
            asked.confirmed = min(asked.confirmed + n, asked.items)
            kept = len(asked.frames) - (bool(asked.frames) and not asked.running)
            self._evict(asked, asked.confirmed - (asked.items - kept))

    def on_sent(self, life: ConnectionResults, request_id: str | None) -> None:
        """One message with an answer, no item, has gone over the connection: a call's last word, or about another."""
        life.sent += 1
        asked = None if request_id is None else life.calls.get(request_id)
        if asked is not None and not asked.running:
            life.finished.append((life.sent, asked.request_id))
            if len(life.finished) > MAX_FINISHED_CALLS:
                life.last_dropped, gone = life.finished.popleft()
                self.drop(life, gone)

    def on_closed(self, life: ConnectionResults, now: float) -> None:
        """The connection has ended."""
        if life.closed_at is None:
            life.closed_at = now

    def forget(self, life: ConnectionResults) -> None:
        """As if it had never been: who asks about it is told that nobody knows. Who has asked goes on."""
        life.sealed = True
        del self._connections[life.caller, life.connection_id]
        for asked in list(life.calls.values()):
            if not asked.resumed:
                self.drop(life, asked.request_id)

    def find_connection(self, caller: str, connection: str) -> ConnectionResults | None:
        return self._connections.get((caller, connection))

    def resume(
        self, caller: str, connection: str, request_id: str, received: int, operation: str
    ) -> ResumeStatus | CallResults:
        """What became of a call, for who asked it. Its connection is sealed. A call that came is followed with
        :meth:`take`, and ends with :meth:`drop`."""
        life = self._connections.get((caller, connection))
        if life is None:
            return ResumeStatus.UNKNOWN
        life.sealed = True
        asked = life.calls.get(request_id)
        if received > life.sent:
            return ResumeStatus.UNKNOWN
        if asked is None:
            # Of a caller that keeps to its bound there are as many heard at most, and as many not.
            if received < life.last_dropped or len(life.calls) >= 2 * MAX_FINISHED_CALLS:
                return ResumeStatus.UNKNOWN
            asked = life.calls[request_id] = CallResults(life, request_id, operation, stream=False)
            asked.resumed = True  # whoever asks about it once more has his answer elsewhere
            return ResumeStatus.NEW
        # Whether it may be called was looked at for the operation that was named now.
        if asked.resumed or asked.operation != operation or received < asked.last_evicted:
            return ResumeStatus.UNKNOWN
        asked.resumed = True
        self._evict(asked, sum(number <= received for number, _frame in asked.frames))
        return asked

    def pop_response(self, asked: CallResults) -> ResumeStatus | bytes | None:
        """The next that was not heard of a call that is asked again. None: there is nothing yet. UNKNOWN: it is not
        kept, and nothing that came after it is given."""
        if asked.lost:
            return ResumeStatus.UNKNOWN
        if not asked.frames:
            return None
        frame = asked.frames[0][1]
        self._evict(asked, 1)
        return frame

    def tick(self, now: float) -> list[ConnectionResults]:
        """Forgets what is old. Returns them: what still runs of them and was not asked about, nobody waits for."""
        old = [
            one
            for one in self._connections.values()
            if one.closed_at is not None and one.closed_at + RETENTION_SECONDS <= now
        ]
        for life in old:
            self.forget(life)
        return old

    def next_due(self) -> float | None:
        overs = [one.closed_at + RETENTION_SECONDS for one in self._connections.values() if one.closed_at is not None]
        return min(overs, default=None)

    def _store(self, asked: CallResults, number: float, frame: bytes) -> None:
        size = len(frame) + FRAME_OVERHEAD_BYTES
        asked.frames.append((number, frame))
        asked.bytes += size
        self.bytes += size
        self._eviction_order[asked] = None
        self._eviction_order.move_to_end(asked)
        while self.bytes > MAX_BYTES:
            large = len(asked.frames) > 1 and asked.bytes * len(self._eviction_order) > MAX_BYTES
            gives = asked if large else next(iter(self._eviction_order))
            gives.lost = gives.resumed
            self._evict(gives, 1)

    def _evict(self, asked: CallResults, n: int) -> None:
        """Its ``n`` oldest answers."""
        if n < 1:
            return
        asked.last_evicted = asked.frames[n - 1][0]
        for _number, frame in asked.frames[:n]:
            size = len(frame) + FRAME_OVERHEAD_BYTES
            asked.bytes -= size
            self.bytes -= size
        del asked.frames[:n]
        if not asked.frames:
            self._eviction_order.pop(asked, None)
