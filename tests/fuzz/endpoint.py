"""Fakes of the extension's `Endpoint`, `Group` and `Swarm` that need no network and record what a hub sends.

They implement the part of broker/_gossip_ext.pyi that a hub's router uses.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

__all__ = ["FakeEndpoint", "FakeGroup", "FakeSwarm", "Sent"]


class Sent(NamedTuple):
    conn: int
    frame: bytes


class FakeEndpoint:
    """An endpoint whose connections are plain numbers.

    Connections in ``full`` refuse all frames. ``ended`` lists those that the hub has closed, which the test must still
    report back to it.
    """

    node_id = "0" * 64

    def __init__(self) -> None:
        self.live: dict[int, str] = {}
        self.full: set[int] = set()
        self.ended: list[tuple[int, int, str]] = []
        self.sent: list[Sent] = []
        self.groups: list[FakeGroup] = []
        self.swarms: dict[int, FakeSwarm] = {}
        self.joined = 0
        self.remote_addr, self.rtt = "127.0.0.1:1", 0.001

    def opened(self, conn: int, node_id: str) -> None:
        self.live[conn] = node_id

    def disconnect(self, conn: int) -> None:
        del self.live[conn]
        self.full.discard(conn)
        for group in self.groups:
            group.conns.pop(conn, None)

    def is_writable(self, conn: int) -> bool:
        return conn in self.live and conn not in self.full

    # The extension's API.

    def send(self, conn: int, frames: bytes | Sequence[bytes], lane: int = 0) -> bool:
        if not self.is_writable(conn):
            return False
        self.sent += (Sent(conn, frame) for frame in ([frames] if isinstance(frames, bytes) else frames))
        return True

    def pack(self, frames: Sequence[bytes]) -> tuple[bytes, ...]:
        return tuple(frames)

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        if conn in self.live:
            self.disconnect(conn)
            self.ended.append((conn, code, reason))

    def group(self) -> FakeGroup:
        group = FakeGroup(self)
        self.groups.append(group)
        return group

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        banned = [conn for conn, node_id in self.live.items() if node_id in deny]
        for conn in banned:
            self.close_connection(conn, 33, "banned")
        return banned

    def admit_peers(
        self, add: Sequence[str], remove: Sequence[str] = (), *, full: bool = False, framed: bool = False
    ) -> None:
        assert not set(remove) & set(add)

    def learn(self, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = ()) -> None:
        if not all(":" in addr for addr in addrs):
            raise ValueError("no address")

    def join(self, topic: str, id: bytes, **options: Any) -> FakeSwarm:
        self.joined -= 1
        self.swarms[self.joined] = FakeSwarm(self, self.joined, topic)
        return self.swarms[self.joined]

    def stats(self, conn: int) -> Any:
        if conn not in self.live:
            return None
        counts = dict.fromkeys(("queued_frames", "queued_bytes", "bytes_sent", "lost_packets"), 0)
        counts |= dict.fromkeys(("acknowledged_bytes", "unacknowledged_bytes", "partial_bytes"), 0)
        return SimpleNamespace(path="direct", remote_addr=self.remote_addr.format(conn), rtt=self.rtt, **counts)

    def set_peer_addresses(self, conn: int, addrs: Sequence[str]) -> None:
        pass

    def set_awaited(self, conns) -> None:
        pass

    def silences(self) -> list[tuple[int, float]]:
        return []

    def queued(self) -> list[tuple[int, int]]:
        return []

    def write_at_once(self, conn: int) -> None:
        assert conn in self.live

    def send_compressed(self, conn: int) -> None:
        assert conn in self.live

    def read_uploads(self, conn: int) -> None:
        assert conn in self.live

    def acknowledged_bytes(self) -> int:
        return 0

    def addrs(self) -> list[str]:
        return []

    def dial(
        self,
        token: int,
        node_id: str,
        addrs: Sequence[str],
        relay_urls: Sequence[str],
        timeout: float,
        *,
        new_socket: bool = False,
        hub_link: bool = False,
    ) -> None:
        if not all(":" in addr for addr in addrs):
            raise ValueError("no address")

    def relay_urls(self) -> list[str]:
        return []


class FakeGroup:
    """A fan-out set on a `FakeEndpoint`. Like the real one, it drops the members that refuse a send."""

    def __init__(self, endpoint: FakeEndpoint) -> None:
        self.endpoint = endpoint
        self.conns: dict[int, None] = {}

    def add(self, conn: int) -> bool:
        if conn in self.endpoint.live:
            self.conns[conn] = None
        return conn in self.conns

    def remove(self, conn: int) -> bool:
        return self.conns.pop(conn, self) is None

    def members(self) -> list[int]:
        return list(self.conns)

    def __contains__(self, conn: int) -> bool:
        return conn in self.conns

    def __len__(self) -> int:
        return len(self.conns)

    def datagram(self, payload: bytes) -> tuple[int, int]:
        live = [conn for conn in self.conns if conn in self.endpoint.live]
        return len(live), 0

    def send(self, frames: Sequence[bytes]) -> list[int]:
        refused = [conn for conn in self.conns if not self.endpoint.is_writable(conn)]
        for conn in refused:
            del self.conns[conn]
        for conn in self.conns:
            self.endpoint.send(conn, frames)
        return refused


class FakeSwarm:
    """A swarm that records published frames and heads, and refuses frames while ``full`` is set."""

    def __init__(self, endpoint: FakeEndpoint, id: int, topic: str) -> None:
        self.endpoint, self.id, self.topic = endpoint, id, topic
        self.full = False
        self.peers: list[str] = []
        self.published: list[bytes] = []
        self.heads: list[tuple[str | None, str, int]] = []

    def publish(self, epoch: str, first_seq: int, frames: Sequence[bytes], *, author: str | None = None) -> bool:
        assert self.id in self.endpoint.swarms
        assert frames
        assert first_seq >= 1
        assert len(bytes.fromhex(epoch)) == 8
        if not self.full:
            self.published += frames
        return not self.full

    def head(self, epoch: str, seq: int, *, author: str | None = None) -> None:
        assert self.id in self.endpoint.swarms
        self.heads.append((author, epoch, seq))

    def arriving(self, within: float) -> list[tuple[str, str, int]]:
        return []

    def assign(self, parent: str | None, peers: Sequence[str]) -> None:
        assert self.id in self.endpoint.swarms
        self.peers = list(peers)

    def allow(self, *, hubs: Sequence[str], authors: Sequence[str] | None) -> None:
        assert self.id in self.endpoint.swarms

    def batches(self, author: str, epoch: str, a: int, b: int, max_bytes: int = 262_144) -> list[bytes]:
        return []

    def neighbours(self) -> list[str]:
        return self.peers

    def message_bytes(self) -> int:
        return 3_800

    def counters(self) -> dict[str, int]:
        return {}

    def leave(self) -> None:
        self.endpoint.swarms.pop(self.id, None)
