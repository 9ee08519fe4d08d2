"""The simulated network: reliable, ordered connections with bounded queues, which can stall or break at any point.

A `SimConnection` stands for one QUIC connection as specified in broker/_gossip_ext.pyi. Each direction has two send
lanes, and calls go before topics. `Pipe.send` queues all frames or none, and a refused sender is notified when there is
space again. Frames in transit when a connection breaks are lost, and each end notices the break at its own time. Packet
loss appears as delay, because QUIC retransmits. Gossip, which is unordered, is in gossip.py.
"""

from __future__ import annotations

import math
import random
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from tests.sim.world import Failure, World

__all__ = ["CALLS", "TOPICS", "ConnectionEnd", "Network", "NetworkProfile", "Pipe", "Route", "SimConnection"]

CALLS, TOPICS = 0, 1
CALLS_CAPACITY = 100_000
"""Capacity of the calls lane in frames. No scenario should come near it: the real limit closes the connection."""
MAX_IN_FLIGHT = 64
"""Frames that can be in transit or unread before the sender must wait. Models QUIC's windows and the inbox."""
IDLE_TIMEOUT = 15.0
"""Seconds after which a stalled connection breaks, like ``idle_timeout`` of `Endpoint.bind`."""
PACKET_BYTES = 1_200
"""On a slow line a batch ends at this size, so that calls can pass the events that are still queued."""


class ConnectionEnd(Protocol):
    """A process at one end of a simulated connection."""

    @property
    def name(self) -> str: ...
    @property
    def host(self) -> str: ...
    @property
    def alive(self) -> bool: ...
    @property
    def frozen(self) -> bool: ...
    @property
    def frozen_until(self) -> float: ...
    def on_frames(self, connection: SimConnection, frames: list[bytes]) -> None: ...
    def on_writable(self, connection: SimConnection) -> None: ...
    def on_closed(self, connection: SimConnection, code: int | None) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkProfile:
    """The latency, loss and capacity of the network in one run. Times are in seconds."""

    latency: float = 0.001
    jitter: float = 0.0
    loss: float = 0.0
    capacity: int = 64
    """Capacity of a connection's topics lane in frames."""
    burst: int = 64
    """Maximum number of frames that depart together."""
    gossip_loss: float = 0.0
    """Share of gossip messages lost between neighbours. Half as many again are forwarded but not delivered locally."""
    gossip_copies: float = 0.0
    """Share of gossip messages delivered twice, as happens with another signer or after the deduplication window."""
    message_bytes: int = 4_000
    uplink_rate: float = 0.0
    """Bytes per second that all connections from hubs share, or 0 for no limit. A busy uplink counts a lost packet."""
    idle_timeout: float = IDLE_TIMEOUT


@dataclass(frozen=True, slots=True)
class Route:
    """A spoke's direct path to the hubs, through the NAT router of its site."""

    site: int
    keeps_port: bool = True
    relayed_for: float = 0.0
    """Seconds for which a new connection uses a relay instead."""


class Batch(NamedTuple):
    frames: list[bytes]
    lands: float


class Pipe:
    """One direction of a simulated connection."""

    __slots__ = (
        "_burst",
        "_departing",
        "_landing",
        "_last",
        "_rng",
        "acknowledged",
        "capacity",
        "connection",
        "in_flight",
        "lanes",
        "lost",
        "refused",
        "sent",
        "to",
    )

    def __init__(
        self, connection: SimConnection, to: ConnectionEnd, rng: random.Random, capacity: int, burst: int
    ) -> None:
        self.connection, self.to, self.capacity = connection, to, capacity
        self._rng, self._burst = rng, burst
        self.lanes: tuple[deque[bytes], deque[bytes]] = (deque(), deque())
        self.in_flight: deque[Batch] = deque()
        self.refused = self._departing = self._landing = False
        self._last = 0.0
        self.sent = self.lost = self.acknowledged = 0

    def send(self, frames: list[bytes], lane: int) -> bool:
        queue = self.lanes[lane]
        capacity = self.capacity if lane == TOPICS else CALLS_CAPACITY
        if queue and len(queue) + len(frames) > capacity:
            self.refused = True
            return False
        queue.extend(frames)
        if len(queue) > max(capacity, len(frames)):
            raise Failure(f"a lane of {self.connection} holds {len(queue)} frames, its bound is {capacity}")
        self._schedule_departure()
        return True

    @property
    def busy(self) -> bool:
        return bool(self.in_flight or self.lanes[0] or self.lanes[1])

    def _schedule_departure(self) -> None:
        if not self._departing and not self.connection.ended:
            self._departing = True
            self.connection.world.after(0.0, self._depart)

    def _depart(self) -> None:
        self._departing = False
        connection = self.connection
        if connection.ended or connection.stalled:
            return
        outstanding = sum(len(batch.frames) for batch in self.in_flight)
        batch: list[bytes] = []
        room = PACKET_BYTES if connection.line_rate else math.inf
        for queue in self.lanes:
            while queue and room > 0 and len(batch) < self._burst and outstanding + len(batch) < MAX_IN_FLIGHT:
                batch.append(queue.popleft())
                room -= len(batch[-1])
        crossing = self._uplink_delay(batch) + self._line_delay(batch)
        if batch:
            self._last = max(self._last, connection.world.now + crossing + self._delay())
            self.in_flight.append(Batch(batch, self._last))
            self._await_landing()
        if self.refused and len(self.lanes[TOPICS]) * 2 <= self.capacity:
            self.refused = False
            connection.world.after(0.0, self._notify_writable)
        if (self.lanes[0] or self.lanes[1] or crossing) and batch:
            self._departing = True
            connection.world.after(crossing or 0.0005, self._depart)

    def _uplink_delay(self, batch: list[bytes]) -> float:
        """Reserve the hub's uplink for a batch, and return the seconds until the batch has passed through it."""
        connection, size = self.connection, sum(map(len, batch))
        self.sent += size
        if not (size and connection.profile.uplink_rate and self is connection.down):
            return 0.0
        self.lost += connection.net.uplink_free_at > connection.world.now
        connection.net.uplink_free_at = (
            max(connection.net.uplink_free_at, connection.world.now) + size / connection.profile.uplink_rate
        )
        return connection.net.uplink_free_at - connection.world.now

    def _line_delay(self, batch: list[bytes]) -> float:
        rate = self.connection.line_rate
        return sum(map(len, batch)) / rate if rate else 0.0

    def _delay(self) -> float:
        profile, rng = self.connection.profile, self._rng
        late = profile.latency + (rng.random() * profile.jitter if profile.jitter else 0.0)
        if profile.loss and rng.random() < profile.loss:
            late += 0.2 + rng.random()
        return late

    def _notify_writable(self) -> None:
        writer = self.connection.other(self.to)
        if not self.connection.ended and writer.alive:
            if writer.frozen:
                self.connection.world.after(writer.frozen_until - self.connection.world.now, self._notify_writable)
            else:
                writer.on_writable(self.connection)

    def _await_landing(self) -> None:
        if not self._landing and self.in_flight:
            self._landing = True
            self.connection.world.after(self.in_flight[0].lands - self.connection.world.now, self._land)

    def _land(self) -> None:
        self._landing = False
        connection, now = self.connection, self.connection.world.now
        if connection.ended or connection.stalled or not self.to.alive:
            return
        if self.to.frozen:
            self._landing = True
            connection.world.after(self.to.frozen_until - now, self._land)
            return
        frames: list[bytes] = []
        while self.in_flight and self.in_flight[0].lands <= now:
            frames += self.in_flight.popleft().frames
        self.acknowledged += (size := sum(map(len, frames)))
        if (endpoint := getattr(connection.other(self.to), "endpoint", None)) is not None:
            endpoint.acknowledged += size
        self._await_landing()
        self._schedule_departure()
        if frames:
            if connection.world.trace is not None:
                sender = connection.other(self.to).name
                for frame in frames:
                    connection.world.trace(f"{now:9.4f}  {connection.id:3} {sender}>{self.to.name}  {frame.decode()}")
            self.to.on_frames(connection, frames)

    def resume(self) -> None:
        """Continue sending and delivering after a stall."""
        self._await_landing()
        self._schedule_departure()


class SimConnection:
    """A simulated connection, with the same ``id`` at both ends.

    ``spoke`` is the end that dialled, even if it is a hub. ``ended`` means that the connection carries no more frames,
    whether or not its ends have noticed. ``line_rate`` is its bytes per second in each direction, or 0 for no limit.
    """

    def __init__(self, net: Network, id: int, spoke: ConnectionEnd, hub: ConnectionEnd) -> None:
        self.net, self.world, self.profile, self.id = net, net.world, net.profile, id
        self.spoke, self.hub, self.opened_at = spoke, hub, net.world.now
        rng = net.world.rng("wire", spoke.name, net.count(spoke.name))
        capacity, burst = net.profile.capacity, net.profile.burst
        self.up, self.down = Pipe(self, hub, rng, capacity, burst), Pipe(self, spoke, rng, capacity, burst)
        self.ended = False
        self.line_rate = 0.0
        self._stalled_at: float | None = None
        self._notified: list[ConnectionEnd] = []

    def __str__(self) -> str:
        return f"connection {self.id} of {self.spoke.name} to {self.hub.name}"

    def other(self, end: ConnectionEnd) -> ConnectionEnd:
        return self.hub if end is self.spoke else self.spoke

    def out(self, end: ConnectionEnd) -> Pipe:
        """Return the pipe to which ``end`` writes."""
        return self.up if end is self.spoke else self.down

    @property
    def busy(self) -> bool:
        return not self.ended and (self.up.busy or self.down.busy)

    @property
    def stalled(self) -> bool:
        return self._stalled_at is not None

    def stall(self) -> None:
        """Block all traffic until `clear` is called. The connection breaks if that outlasts its idle timeout."""
        if not self.ended and not self.stalled:
            since = self._stalled_at = self.world.now
            self.world.after(
                self.profile.idle_timeout, lambda: self.cut(0.0, 0.0) if self._stalled_at == since else None
            )

    def clear(self) -> None:
        if self.stalled and not self.ended:
            self._stalled_at = None
            self.up.resume()
            self.down.resume()

    def cut(self, spoke_delay: float, hub_delay: float) -> None:
        """Break the connection and drop the frames in transit. Each end is notified after its delay in seconds."""
        if not self.ended:
            self.ended = True
            self.world.after(spoke_delay, lambda: self._notify_closed(self.spoke, None))
            self.world.after(hub_delay, lambda: self._notify_closed(self.hub, None))

    def close(self, by: ConnectionEnd, code: int) -> None:
        """Close the connection from one end. Its frames in transit and queued calls still arrive; queued
        events do not."""
        if self.ended:
            return
        pipe = self.out(by)
        last = [frame for batch in pipe.in_flight for frame in batch.frames] + list(pipe.lanes[CALLS])
        self.ended = True
        other = self.other(by)
        self.world.after(0.0, lambda: self._notify_closed(by, code))
        self.world.after(self.profile.latency, lambda: self._deliver_close(other, last, code))

    def _deliver_close(self, other: ConnectionEnd, frames: list[bytes], code: int) -> None:
        if self.stalled:
            self.world.after(self.profile.idle_timeout, lambda: self._notify_closed(other, None))
            return
        if other.frozen:
            wait = other.frozen_until - self.world.now
            self.world.after(wait, lambda: self._deliver_close(other, frames, code))
            return
        if frames and other not in self._notified:
            other.on_frames(self, frames)
        self._notify_closed(other, code)

    def _notify_closed(self, end: ConnectionEnd, code: int | None) -> None:
        if not end.alive or end in self._notified:
            return
        if end.frozen:
            self.world.after(end.frozen_until - self.world.now, lambda: self._notify_closed(end, code))
            return
        self._notified.append(end)
        self.net.forget(self, len(self._notified) == 2)
        end.on_closed(self, code)


class Network:
    """All connections of a simulated run, and the current partition."""

    def __init__(self, world: World, profile: NetworkProfile) -> None:
        self.world, self.profile = world, profile
        self.uplink_free_at = 0.0
        self.connections: dict[int, SimConnection] = {}
        self._ids = 0
        self._opened: dict[str, int] = {}
        self._sides: dict[str, int] = {}
        self._healed_at = 0.0

    def count(self, name: str) -> int:
        self._opened[name] = self._opened.get(name, 0) + 1
        return self._opened[name]

    def reach(self, a: str, b: str) -> bool:
        """Return whether packets get from host ``a`` to host ``b``."""
        return self._sides.get(a, 0) == self._sides.get(b, 0)

    @property
    def healthy(self) -> bool:
        """Return whether the network has no partition and no stalled connection."""
        return not self._sides and not any(
            connection.stalled and not connection.ended for connection in self.connections.values()
        )

    def open(self, spoke: ConnectionEnd, hub: ConnectionEnd) -> SimConnection:
        self._ids += 1
        connection = self.connections[self._ids] = SimConnection(self, self._ids, spoke, hub)
        return connection

    def forget(self, connection: SimConnection, known_to_both: bool) -> None:
        if known_to_both or not (connection.spoke.alive and connection.hub.alive):
            self.connections.pop(connection.id, None)

    def of(self, end: ConnectionEnd) -> list[SimConnection]:
        return [
            connection for connection in self.connections.values() if connection.spoke is end or connection.hub is end
        ]

    def partition(self, sides: dict[str, int], seconds: float) -> None:
        """Partition the network for ``seconds``, replacing any current partition. Hosts not in ``sides``
        are on side 0."""
        self._sides = sides
        self._healed_at = self.world.now + seconds
        for connection in list(self.connections.values()):
            if self.reach(connection.spoke.host, connection.hub.host):
                connection.clear()
            else:
                connection.stall()
        self.world.after(seconds, self._heal)

    def _heal(self) -> None:
        if self.world.now >= self._healed_at:
            self._sides = {}
            for connection in list(self.connections.values()):
                connection.clear()
