"""What transports written in Python share: numbers, lanes, groups, admission and batches, as the extension has them.

Nothing is told to the handler from within one of its own calls, and what it sends during a batch leaves after it, in
one write a connection. Not here: how bytes travel (memory.py, websocket.py).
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

__all__ = ["BaseTransport", "Bounds", "Connection", "Packed", "Reading"]

log = logging.getLogger("broker.transport")


class Bounds(NamedTuple):
    """Bytes, of one connection."""

    max_frame_bytes: int = MAX_FRAME_BYTES
    calls_queue_bytes: int = 8_388_608
    topics_queue_bytes: int = 1_048_576


@dataclass(slots=True)
class Packed:
    """Payloads in the form in which a transport writes them. Connections share it."""

    data: Any
    size: int
    frames: int


@dataclass(slots=True)
class Reading:
    """A :class:`~broker.transport.Stats`."""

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


class Connection:
    """One end. Who derives from it says how to write and how to hang up, and tells it what happens."""

    def __init__(self, owner: BaseTransport, reading: Reading) -> None:
        self.owner, self.reading = owner, reading
        self.number = 0
        """0 until it is opened."""
        self.node_id = ""
        self.incoming = False
        self.over = False
        self.paused = False
        """The way out is full: what is sent waits in the lanes."""
        self.groups: WeakSet[Members] = WeakSet()
        self._lanes: tuple[list[Packed], list[Packed]] = ([], [])
        self._sizes = [0, 0]
        self._refused = False

    def write(self, data: list[Any]) -> None:
        raise NotImplementedError

    def hang_up(self, code: int, reason: str) -> None:
        """Tells the peer, after what was written, and calls :meth:`ended` within a second."""
        raise NotImplementedError

    def queued_bytes(self) -> int:
        return sum(self._sizes)

    def queued_frames(self) -> int:
        return sum(packed.frames for lane in self._lanes for packed in lane)

    def queue(self, packed: Packed, lane: int) -> bool:
        if self.over:
            return False
        owner, size = self.owner, self._sizes[lane]
        if size and size + packed.size > owner.lane_bytes[lane]:
            self._refused = True
            owner.lane_full += 1
            return False
        self._lanes[lane].append(packed)
        self._sizes[lane] = size + packed.size
        owner.unwritten[self] = None
        if not owner.awake:
            owner.wake()
        return True

    def flush(self) -> None:
        calls, topics = self._lanes[CALLS], self._lanes[TOPICS]
        if self.paused or not (calls or topics):
            return
        reading, data = self.reading, []
        for packed in calls + topics:
            data.append(packed.data)
            reading.bytes_sent += packed.size
            reading.frames_sent += packed.frames
        self._lanes, self._sizes = ([], []), [0, 0]
        self.write(data)
        if self._refused:
            self._refused = False
            self.owner.tell("drained", self.number)

    def wake(self) -> None:
        """It is paused no more."""
        self.owner.unwritten[self] = None
        self.owner.wake()

    def received(self, frame: bytes) -> None:
        self.reading.bytes_received += len(frame)
        self.reading.frames_received += 1
        inbox = self.owner.inbox
        if inbox and (last := inbox[-1])[1] == self.number and last[0] == "frames":
            last[2].append(frame)
        else:
            self.owner.tell("frames", self.number, [frame])

    def close(self, code: int, reason: str) -> None:
        """Calls go out before, events are left behind. Only the first counts."""
        if not self.over:
            self.over, self.paused, self._refused = True, False, False
            self._lanes[TOPICS].clear()
            self.flush()
            self.hang_up(code, reason)

    def ended(self, code: int | None, reason: str, remote: bool) -> None:
        self.over, self._lanes, self._sizes = True, ([], []), [0, 0]
        for group in list(self.groups):
            group.remove(self.number)
        if self.owner.connections.pop(self.number, None) is not None:
            self.owner.tell("closed", self.number, code, reason, remote)


class Members:
    """A :class:`~broker.transport.Group`."""

    __slots__ = ("__weakref__", "_members", "_owner")

    def __init__(self, owner: BaseTransport) -> None:
        self._owner = owner
        self._members: dict[int, Connection] = {}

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
        full = [conn for conn, one in self._members.items() if not one.queue(packed, TOPICS) and not one.over]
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
    """A :class:`~broker.transport.Transport`. It admits nobody before :meth:`admit`."""

    def __init__(self, node_id: str, clock: Clock, bounds: Bounds, *, first_number: int = 1) -> None:
        self.node_id, self.clock, self.max_frame_bytes = node_id, clock, bounds.max_frame_bytes
        self.lane_bytes = {CALLS: bounds.calls_queue_bytes, TOPICS: bounds.topics_queue_bytes}
        self.connections: dict[int, Connection] = {}
        self.inbox: list[tuple[Any, ...]] = []
        """What one turn of the loop has brought: a method of the handler and its arguments."""
        self.unwritten: dict[Connection, None] = {}
        self.awake = False
        """A turn is coming, or under way."""
        self.crowded = False
        """The last turn wrote to many: it pays to gather what comes from several peers."""
        self.lane_full = 0
        """Sends that were refused."""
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
        """False: it was dropped."""

    def framed(self, frames: Sequence[bytes]) -> Any:
        """What :meth:`Connection.write` gets of them."""
        return tuple(frames)

    def attach(self, handler: Handler) -> Callable[[], None]:
        """Tells ``handler`` what arrives. Returns what stops it."""
        self._handler = handler
        self.wake()
        return self._detach

    def _detach(self) -> None:
        self._handler = None

    def pack(self, frames: Sequence[bytes]) -> Packed:
        size = 0
        for frame in frames:
            if not 0 < len(frame) <= self.max_frame_bytes:
                raise ValueError(f"a frame has 1 to {self.max_frame_bytes} bytes, not {len(frame)}")
            size += len(frame)
        return Packed(self.framed(frames), size, len(frames))

    def send(self, conn: int, frames: Any, lane: int = CALLS) -> bool:
        packed = frames if type(frames) is Packed else self.pack(frames)
        return (connection := self.connections.get(conn)) is not None and connection.queue(packed, lane)

    def group(self) -> Members:
        return Members(self)

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        if (connection := self.connections.get(conn)) is not None:
            connection.close(code, reason)

    def close(self, timeout: float = 0.0) -> None:
        """Ends all connections and takes no more. It does not wait."""
        self.admit(open=False, allow=(), deny=(), draining=True)
        for connection in list(self.connections.values()):
            connection.close(CloseCode.GOING_AWAY, "going away")

    def write_at_once(self, conn: int) -> None:  # noqa: B027
        """It always does."""

    def stats(self, conn: int) -> Reading | None:
        if (one := self.connections.get(conn)) is None:
            return None
        return replace(one.reading, queued_bytes=one.queued_bytes(), queued_frames=one.queued_frames())

    def queued(self) -> list[tuple[int, int]]:
        return [(conn, size) for conn, one in self.connections.items() if (size := one.queued_bytes())]

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        self._open, self._allow, self._deny, self._draining = open, frozenset(allow), frozenset(deny), draining
        ended = []
        for conn, one in list(self.connections.items()):
            if (one.incoming or one.node_id in self._deny) and not one.over and (why := self.refusal(one.node_id)):
                one.close(*why)
                ended.append(conn)
        return ended

    # What its connections use.

    def refusal(self, node_id: str) -> tuple[CloseCode, str] | None:
        if node_id in self._deny:
            return CloseCode.BANNED, "banned: this NodeId is on the deny list"
        if self._open or node_id in self._allow:
            return None
        if self._draining:
            return CloseCode.GOING_AWAY, "going away"
        return CloseCode.NOT_ADMITTED, "not admitted: this NodeId is not on the allow list"

    def opened(self, connection: Connection, node_id: str, token: int | None) -> None:
        """``token``: of the dial; None for who came."""
        connection.number, connection.node_id, connection.incoming = next(self._numbers), node_id, token is None
        self.connections[connection.number] = connection
        self.tell("opened", connection.number, node_id, connection.incoming, token or 0)

    def tell(self, *item: Any) -> None:
        self.inbox.append(item)
        self.wake()

    def wake(self) -> None:
        if not self.awake:
            self.awake = True
            self.clock.call_soon(self.turn)

    def turn(self) -> None:
        """Hands on a batch, and writes what was sent."""
        if self.inbox and self._handler is not None:
            items, self.inbox = self.inbox, []
            self._hand_on(self._handler, items)
        unwritten, self.unwritten, self.awake = self.unwritten, {}, False
        self.crowded = len(unwritten) > 2
        for connection in unwritten:
            connection.flush()
        if self.inbox and self._handler is not None:
            self.wake()

    def _hand_on(self, handler: Handler, items: list[tuple[Any, ...]]) -> None:
        for item in items:
            try:
                getattr(handler, item[0])(*item[1:])
            except Exception:  # a bug of ours: its connection must not go on as if nothing were lost
                log.exception("handling an item from the network failed; its connection, if it has one, is closed")
                if item[0] != "dial_failed":
                    self.close_connection(item[1], CloseCode.INTERNAL, "internal error")
        try:
            handler.batch_done(len(items))
        except Exception:
            log.exception("what follows a batch from the network failed; the next batch tries again")
