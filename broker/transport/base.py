"""Base classes for transports written in Python. They implement connection numbers, lanes (send queues), fan-out sets,
admission and batching in the same way as the Rust extension.

The handler is never called from within one of its own calls. What it sends during a batch is written after the batch,
in one write for each connection. memory.py and websocket/ implement the I/O.
"""

from __future__ import annotations

import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple
from weakref import WeakSet

from broker.errors import EventTooLarge
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import CALLS, TOPICS, Handler

__all__ = ["BaseConnection", "BaseTransport", "ConnectionLimits", "PackedFrames", "StatsSnapshot", "Traffic"]

log = logging.getLogger("broker.transport")

MAX_ENDED_PER_BATCH = 16
"""The number of peers whose ended connections one batch reports, so that an outage does not delay the others' input."""


class ConnectionLimits(NamedTuple):
    """The size limits of one connection, in bytes: the largest frame, and the capacity of each of its two
    send queues."""

    max_frame_bytes: int = MAX_FRAME_BYTES
    calls_queue_bytes: int = 8_388_608
    topics_queue_bytes: int = 1_048_576


@dataclass(slots=True)
class PackedFrames:
    """Frames encoded for writing, which many connections can share. ``size`` is the total of their payload bytes, and
    ``frames`` their number."""

    data: Any
    size: int
    frames: int


@dataclass(slots=True)
class StatsSnapshot:
    """The network path, traffic counters and queue sizes of one connection. It implements
    :class:`~broker.transport.Stats`."""

    path: str
    remote_addr: str
    rtt: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    lost_packets: int = 0
    frames_sent: int = 0
    frames_received: int = 0
    queued_bytes: int = 0
    queued_frames: int = 0
    inbox_bytes: int = 0
    acknowledged_bytes: int = 0
    unacknowledged_bytes: int = 0
    partial_bytes: int = 0


class Traffic(NamedTuple):
    """The frames that a transport has received and sent since it was created, and their payload bytes."""

    bytes_in: int = 0
    bytes_out: int = 0
    frames_in: int = 0
    frames_out: int = 0

    def plus(self, connections: Sequence[StatsSnapshot]) -> Traffic:
        """Return the totals with the traffic of some connections added."""
        return Traffic(
            self.bytes_in + sum(one.bytes_received for one in connections),
            self.bytes_out + sum(one.bytes_sent for one in connections),
            self.frames_in + sum(one.frames_received for one in connections),
            self.frames_out + sum(one.frames_sent for one in connections),
        )


class BaseConnection:
    """One end of a connection, with its two send queues. A subclass implements :meth:`write` and :meth:`start_close`,
    and reports input by calling :meth:`on_frame` and :meth:`on_closed`."""

    def __init__(self, owner: BaseTransport, stats: StatsSnapshot) -> None:
        self.owner = owner
        self.stats = stats
        self.number = 0
        """The number that identifies this connection in its transport; 0 until it has been registered."""
        self.node_id = ""
        self.incoming = False
        self.closing = False
        self.paused = False
        """Whether the socket's write buffer is full, so that outgoing frames stay in the send queues."""
        self.groups: WeakSet[MemberSet] = WeakSet()
        self._lanes: tuple[list[PackedFrames], list[PackedFrames]] = ([], [])
        self._sizes = [0, 0]
        self._send_refused = False

    def write(self, data: list[Any]) -> None:
        """Write to the peer. Each item of ``data`` is a result of :meth:`BaseTransport.encode_frames`."""
        raise NotImplementedError

    def start_close(self, code: int, reason: str) -> None:
        """Send the close code and reason after the data already written, and call :meth:`on_closed` within a second."""
        raise NotImplementedError

    def queued_bytes(self) -> int:
        return sum(self._sizes)

    def queued_frames(self) -> int:
        return sum(packed.frames for lane in self._lanes for packed in lane)

    def queue(self, packed: PackedFrames, lane: int) -> bool:
        """Add frames to a send queue, and return False if it is full or the connection is closing. An empty queue
        accepts any size."""
        if self.closing:
            return False
        owner = self.owner
        size = self._sizes[lane]
        if size and size + packed.size > owner.lane_bytes[lane]:
            self._send_refused = True
            owner.lane_full += 1
            return False
        self._lanes[lane].append(packed)
        self._sizes[lane] = size + packed.size
        owner.unflushed[self] = None
        if not owner.batch_scheduled:
            owner.schedule_batch()
        return True

    def flush(self) -> None:
        """Write all queued frames, calls before events, unless writing is paused. If a full queue had refused a send,
        notify the transport's handler with ``drained``."""
        calls = self._lanes[CALLS]
        topics = self._lanes[TOPICS]
        if self.paused or not (calls or topics):
            return
        stats = self.stats
        data = []
        for packed in calls + topics:
            data.append(packed.data)
            stats.bytes_sent += packed.size
            stats.frames_sent += packed.frames
        self._lanes = ([], [])
        self._sizes = [0, 0]
        self.write(data)
        if self._send_refused:
            self._send_refused = False
            self.owner.post("drained", self.number)

    def schedule_flush(self) -> None:
        """Schedule the queued frames to be written, after writing has been resumed."""
        self.owner.unflushed[self] = None
        self.owner.schedule_batch()

    def on_frame(self, frame: bytes) -> None:
        """Queue a received frame for the transport's handler (the receiver of its input). Consecutive frames of one
        connection are passed in one call."""
        self.stats.bytes_received += len(frame)
        self.stats.frames_received += 1
        inbox = self.owner.inbox
        if inbox and (last := inbox[-1])[1] == self.number and last[0] == "frames":
            last[2].append(frame)
        else:
            self.owner.post("frames", self.number, [frame])

    def close(self, code: int, reason: str) -> None:
        """Start closing the connection, after writing its queued calls and discarding its queued events. Further calls
        do nothing."""
        if not self.closing:
            self.closing = True
            self.paused = False
            self._send_refused = False
            self._lanes[TOPICS].clear()
            self.flush()
            self.start_close(code, reason)

    def on_closed(self, code: int | None, reason: str, remote: bool) -> None:
        """Remove the ended connection from its transport and fan-out sets, and report ``closed`` if it had been
        registered."""
        self.closing = True
        self._lanes = ([], [])
        self._sizes = [0, 0]
        for group in list(self.groups):
            group.remove(self.number)
        if self.owner.connections.pop(self.number, None) is not None:
            self.owner.past_traffic = self.owner.past_traffic.plus([self.stats])
            self.owner._post_closed(self.node_id, ("closed", self.number, code, reason, remote))


class MemberSet:
    """A set of connections of a Python transport that are all sent the same frames (a fan-out set)."""

    __slots__ = ("__weakref__", "_members", "_owner")

    def __init__(self, owner: BaseTransport) -> None:
        self._owner = owner
        self._members: dict[int, BaseConnection] = {}

    def add(self, conn: int) -> bool:
        if (connection := self._owner.connections.get(conn)) is None:
            return False
        self._members[conn] = connection
        connection.groups.add(self)
        return True

    def remove(self, conn: int) -> bool:
        if (connection := self._members.pop(conn, None)) is None:
            return False
        connection.groups.remove(self)
        return True

    def members(self) -> list[int]:
        return list(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __contains__(self, conn: int, /) -> bool:
        return conn in self._members

    def send(self, frames: Sequence[bytes]) -> list[int]:
        packed = self._owner.pack(frames)
        full = [conn for conn, one in self._members.items() if not one.queue(packed, TOPICS) and not one.closing]
        for conn in full:
            self.remove(conn)
        return full

    def datagram(self, payload: bytes) -> tuple[int, int]:
        try:
            sent = sum(self._owner.send_datagram(conn, payload) for conn in self._members)
        except EventTooLarge:
            sent = 0
        return sent, len(self._members) - sent


class BaseTransport(ABC):
    """Base class for implementations of :class:`~broker.transport.Transport` in Python. It admits no peer until
    :meth:`admit` has been called."""

    def __init__(self, node_id: str, clock: Clock, bounds: ConnectionLimits, *, first_number: int = 1) -> None:
        self.node_id = node_id
        self.clock = clock
        self.max_frame_bytes = bounds.max_frame_bytes
        self.lane_bytes = {CALLS: bounds.calls_queue_bytes, TOPICS: bounds.topics_queue_bytes}
        self.connections: dict[int, BaseConnection] = {}
        self.inbox: list[tuple[Any, ...]] = []
        """The received frames and connection events that wait to be passed to the transport's handler in one batch.
        Each item is the name of a handler method, followed by its arguments."""
        self.unflushed: dict[BaseConnection, None] = {}
        """The connections whose send queues are to be written after the next batch of input is handled, as an ordered
        set."""
        self.batch_scheduled = False
        """Whether :meth:`process_batch` (which handles the queued input and writes the send queues) is scheduled or
        running."""
        self.wrote_to_many = False
        """Whether the transport wrote to more than two connections after its last batch of input. If so, it pays to
        collect input from several peers before handling the next batch."""
        self.lane_full = 0
        """The number of sends that were refused because a send queue was full."""
        self.past_traffic = Traffic()
        """The traffic of the connections that have ended."""
        self._ended: dict[str, list[tuple[Any, ...]]] = {}
        """By NodeId, the ``closed`` items that wait for a later batch."""
        self._numbers = itertools.count(first_number)
        self._handler: Handler | None = None
        self._open = self._draining = False
        self._allow = self._deny = frozenset[str]()

    @abstractmethod
    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None: ...

    @abstractmethod
    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """Send a datagram, and return False if it was dropped."""

    def encode_frames(self, frames: Sequence[bytes]) -> Any:
        """Convert frame payloads to the form that :meth:`BaseConnection.write` receives."""
        return tuple(frames)

    def attach(self, handler: Handler) -> Callable[[], None]:
        """Start passing connection events and frames to ``handler``, and return a function that stops it."""
        self._handler = handler
        self.schedule_batch()
        return self._detach

    def _detach(self) -> None:
        self._handler = None

    def pack(self, frames: Sequence[bytes]) -> PackedFrames:
        size = 0
        for frame in frames:
            if not 0 < len(frame) <= self.max_frame_bytes:
                raise ValueError(f"a frame must have 1 to {self.max_frame_bytes} bytes; got {len(frame)}")
            size += len(frame)
        return PackedFrames(self.encode_frames(frames), size, len(frames))

    def send(self, conn: int, frames: Any, lane: int = CALLS) -> bool:
        packed = frames if type(frames) is PackedFrames else self.pack(frames)
        return (connection := self.connections.get(conn)) is not None and connection.queue(packed, lane)

    def group(self) -> MemberSet:
        return MemberSet(self)

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        if (connection := self.connections.get(conn)) is not None:
            connection.close(code, reason)

    def close(self, timeout: float = 0.0) -> None:
        """Start closing all connections and refuse new ones. Return without waiting; ``timeout`` is ignored."""
        self.admit(open=False, allow=(), deny=(), draining=True)
        for connection in list(self.connections.values()):
            connection.close(CloseCode.GOING_AWAY, "going away")

    def write_at_once(self, conn: int) -> None:  # noqa: B027
        """Do nothing, because Python transports never delay small writes."""

    def stats(self, conn: int) -> StatsSnapshot | None:
        if (one := self.connections.get(conn)) is None:
            return None
        return replace(one.stats, queued_bytes=one.queued_bytes(), queued_frames=one.queued_frames())

    def traffic(self) -> Traffic:
        """Return the traffic of all connections, including those that have ended."""
        return self.past_traffic.plus([one.stats for one in self.connections.values()])

    def queued(self) -> list[tuple[int, int]]:
        return [(conn, size) for conn, one in self.connections.items() if (size := one.queued_bytes())]

    def silences(self) -> list[tuple[int, float]]:
        return []  # WebSocket pings are too rare to tell silence from idleness

    def set_awaited(self, conns: Sequence[int]) -> None:
        return  # nothing is ever listed as silent

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        self._open = open
        self._allow = frozenset(allow)
        self._deny = frozenset(deny)
        self._draining = draining
        closed = []
        for conn, connection in list(self.connections.items()):
            if (
                (connection.incoming or connection.node_id in self._deny)
                and not connection.closing
                and (refusal := self.check_admission(connection.node_id))
            ):
                connection.close(*refusal)
                closed.append(conn)
        return closed

    # Methods called by the transport's connections.

    def check_admission(self, node_id: str) -> tuple[CloseCode, str] | None:
        """Return the close code and reason with which to refuse a NodeId, or None if it is admitted."""
        if node_id in self._deny:
            return CloseCode.BANNED, "banned: this NodeId is on the deny list"
        if self._open or node_id in self._allow:
            return None
        if self._draining:
            return CloseCode.GOING_AWAY, "going away"
        return CloseCode.NOT_ADMITTED, "not admitted: this NodeId is not on the allow list"

    def register(self, connection: BaseConnection, node_id: str, token: int | None) -> None:
        """Assign an id to a new connection and report it to the transport's handler as ``opened``. ``token`` identifies
        the dial, and is None for an incoming connection."""
        connection.number = next(self._numbers)
        connection.node_id = node_id
        connection.incoming = token is None
        self.connections[connection.number] = connection
        if self._ended:  # keeps a peer's order, and the handler's connections within their earlier number
            self.inbox += self._ended.pop(node_id if node_id in self._ended else next(iter(self._ended)))
        self.post("opened", connection.number, node_id, connection.incoming, token or 0)

    def post(self, *item: Any) -> None:
        """Queue a callback to the transport's handler, to be made with the next batch of input. ``item`` is the
        method's name, followed by its arguments."""
        self.inbox.append(item)
        self.schedule_batch()

    def _post_closed(self, node_id: str, item: tuple[Any, ...]) -> None:
        """Queue the end of a connection. If many end together, other peers' input overtakes it."""
        if not self._ended:
            if self._draining or len(self.inbox) < MAX_ENDED_PER_BATCH:
                self.post(*item)
                return
            self.clock.call_soon(self._release_ended)
        self._ended.setdefault(node_id, []).append(item)

    def _release_ended(self) -> None:
        for node_id in list(itertools.islice(self._ended, None if self._draining else MAX_ENDED_PER_BATCH)):
            self.inbox += self._ended.pop(node_id)
        self.schedule_batch()
        if self._ended:
            self.clock.call_soon(self._release_ended)

    def schedule_batch(self) -> None:
        if not self.batch_scheduled:
            self.batch_scheduled = True
            self.clock.call_soon(self.process_batch)

    def process_batch(self) -> None:
        """Pass the queued input to the transport's handler, and then write the frames that are queued on each
        connection."""
        if self.inbox and self._handler is not None:
            items = self.inbox
            self.inbox = []
            self._dispatch(self._handler, items)
        unflushed = self.unflushed
        self.unflushed = {}
        self.batch_scheduled = False
        self.wrote_to_many = len(unflushed) > 2
        for connection in unflushed:
            connection.flush()
        if self.inbox and self._handler is not None:
            self.schedule_batch()

    def _dispatch(self, handler: Handler, items: list[tuple[Any, ...]]) -> None:
        """Call the transport's handler for each queued frame list or connection event in ``items``. An exception closes
        only the connection that the item belongs to."""
        for item in items:
            try:
                getattr(handler, item[0])(*item[1:])
            except Exception:  # a bug in the handler: input was lost, so the connection must not continue
                log.exception("handling an item from the network failed; its connection, if it has one, is closed")
                if item[0] != "dial_failed":
                    self.close_connection(item[1], CloseCode.INTERNAL, "internal error")
        try:
            handler.batch_done(len(items))
        except Exception:
            log.exception("flushing after a batch of network input failed; it is retried after the next batch")
