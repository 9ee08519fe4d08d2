"""A transport within one process, on any clock: for tests of what stands on a transport. A NodeId is all the address
there is, and nobody has to prove one."""

from __future__ import annotations

from collections.abc import Sequence

from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock, SystemClock
from broker.transport.base import BaseTransport, Bounds, Connection, Reading

__all__ = ["MemoryTransport", "Network"]


class Network:
    """Transports that can dial each other."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock = clock or SystemClock()
        self.transports: dict[str, MemoryTransport] = {}

    def transport(self, node_id: str, *, open: bool = False, **bounds: int) -> MemoryTransport:
        """``open``: it admits everybody. ``bounds`` are those of :class:`~broker.transport.base.Bounds`."""
        made = self.transports[node_id] = MemoryTransport(self, node_id, Bounds(**bounds))
        made.admit(open=open, allow=(), deny=())
        return made


class _End(Connection):
    def __init__(self, owner: MemoryTransport, far: MemoryTransport | _End) -> None:
        super().__init__(owner, Reading("direct", "memory"))
        self.far: _End = far if isinstance(far, _End) else _End(far, self)

    def write(self, data: list[tuple[bytes, ...]]) -> None:
        far = self.far
        for frame in (frame for frames in data for frame in frames):
            if len(frame) > (most := far.owner.max_frame_bytes):
                far.close(CloseCode.FRAME_TOO_LARGE, f"frame too large: {len(frame)} bytes, at most {most} go")
            if not far.over:
                far.received(frame)

    def hang_up(self, code: int | None, reason: str) -> None:
        self.ended(code, reason, False)
        self.far.ended(code, reason, code is not None)


class MemoryTransport(BaseTransport):
    """From :meth:`Network.transport`."""

    def __init__(self, network: Network, node_id: str, bounds: Bounds) -> None:
        super().__init__(node_id, network.clock, bounds)
        self._network = network

    def dial(
        self, token: int, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = (), timeout: float = 10.0
    ) -> None:
        if (other := self._network.transports.get(node_id)) is None:
            self.tell("dial_failed", token, "unreachable", None, f"{node_id[:10]} is not in this network")
            return
        near = _End(self, other)
        self.opened(near, node_id, token)
        if (why := other.refusal(self.node_id)) is None:
            other.opened(near.far, self.node_id, None)
        else:
            near.far.close(*why)

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        if not isinstance(end := self.connections.get(conn), _End) or end.paused:
            return False
        end.far.owner.tell("datagram", end.far.number, payload)
        return True

    def close(self, timeout: float = 0.0) -> None:
        super().close()
        if self._network.transports.get(self.node_id) is self:
            del self._network.transports[self.node_id]

    # Faults.

    def stall(self, conn: int) -> None:
        """Nothing that is sent from here leaves, until :meth:`resume`."""
        self.connections[conn].paused = True

    def resume(self, conn: int) -> None:
        self.connections[conn].paused = False
        self.connections[conn].wake()

    def cut(self, conn: int) -> None:
        """The path dies, with what was queued."""
        if isinstance(end := self.connections.get(conn), _End):
            end.hang_up(None, "idle timeout")
