"""An in-process transport for tests, which works with any clock. Peers are addressed by NodeId alone, and are not
authenticated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock, SystemClock
from broker.transport.base import BaseConnection, BaseTransport, ConnectionLimits, StatsSnapshot

__all__ = ["MemoryNetwork", "MemoryTransport"]


class MemoryNetwork:
    """A set of in-memory transports that can connect to each other."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock = clock or SystemClock()
        self.transports: dict[str, MemoryTransport] = {}

    def transport(self, node_id: str, *, open: bool = False, **bounds: int) -> MemoryTransport:
        """Create a transport in this network. With ``open``, it admits every peer. ``bounds`` overrides its
        connections' size limits, such as ``max_frame_bytes``."""
        transport = self.transports[node_id] = MemoryTransport(self, node_id, ConnectionLimits(**bounds))
        transport.admit(open=open, allow=(), deny=())
        return transport


class _MemoryConnection(BaseConnection):
    """One end of an in-memory connection. Given a transport as ``peer``, it creates the other end there."""

    owner: MemoryTransport

    def __init__(self, owner: MemoryTransport, peer: MemoryTransport | _MemoryConnection) -> None:
        super().__init__(owner, StatsSnapshot("direct", "memory"))
        self.peer: _MemoryConnection = peer if isinstance(peer, _MemoryConnection) else _MemoryConnection(peer, self)

    def write(self, data: list[tuple[bytes, ...]]) -> None:
        self.peer.owner.deliver(self.peer.receive, data)

    def receive(self, data: list[tuple[bytes, ...]]) -> None:
        for frame in (frame for frames in data for frame in frames):
            if len(frame) > (limit := self.owner.max_frame_bytes):
                self.close(CloseCode.FRAME_TOO_LARGE, f"frame too large: {len(frame)} bytes, the limit is {limit}")
            if not self.closing:
                self.on_frame(frame)

    def receive_datagram(self, payload: bytes) -> None:
        self.owner.post("datagram", self.number, payload)

    def start_close(self, code: int | None, reason: str) -> None:
        self.on_closed(code, reason, False)
        self.peer.owner.deliver(self.peer.on_closed, code, reason, code is not None)


class MemoryTransport(BaseTransport):
    """A transport that passes frames to other transports in the same process, and can simulate network faults."""

    def __init__(self, network: MemoryNetwork, node_id: str, bounds: ConnectionLimits) -> None:
        super().__init__(node_id, network.clock, bounds)
        self._network = network

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        if (other := self._network.transports.get(node_id)) is None:
            self.post("dial_failed", token, "unreachable", None, f"{node_id[:10]} is not in this network")
            return
        local = _MemoryConnection(self, other)
        self.register(local, node_id, token)
        other.deliver(other._accept, local.peer, self.node_id)

    def _accept(self, connection: _MemoryConnection, node_id: str) -> None:
        if (refusal := self.check_admission(node_id)) is None:
            self.register(connection, node_id, None)
        else:
            connection.close(*refusal)

    def deliver(self, receive: Callable[..., None], *args: Any) -> None:
        """Call ``receive`` for another transport. Everything that arrives at this transport passes through here, so
        that a subclass can move it to another thread."""
        receive(*args)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        if not isinstance(end := self.connections.get(conn), _MemoryConnection) or end.paused:
            return False
        end.peer.owner.deliver(end.peer.receive_datagram, payload)
        return True

    def close(self, timeout: float = 0.0) -> None:
        super().close()
        if self._network.transports.get(self.node_id) is self:
            del self._network.transports[self.node_id]

    # Fault injection.

    def stall(self, conn: int) -> None:
        """Hold back all frames that this end sends on a connection, until :meth:`resume` is called."""
        self.connections[conn].paused = True

    def resume(self, conn: int) -> None:
        self.connections[conn].paused = False
        self.connections[conn].schedule_flush()

    def cut(self, conn: int) -> None:
        """Simulate a failed network path: end the connection without a close code, and discard its queued frames."""
        if isinstance(end := self.connections.get(conn), _MemoryConnection):
            end.start_close(None, "idle timeout")
