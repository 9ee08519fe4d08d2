"""Simulates the extension's `Endpoint` and `Group` for one process, as specified in broker/_gossip_ext.pyi."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import orjson

from broker import _gossip_ext as real
from broker.protocol.wire import CloseCode
from tests.sim.gossip import Gossip, SimSwarm, SwarmHandler
from tests.sim.network import CALLS, TOPICS, Pipe, Route, SimConnection
from tests.sim.world import Process

__all__ = ["SimEndpoint"]


CONTROL = (b'{"type":"topic.', b'{"type":"hub.', b'{"type":"call.', b'{"type":"__')
LOG_BATCH = b'{"type":"topic.log",'
LOST = b'{"type":"topic.lost"'


class Stats:
    """The fields of the extension's `ConnectionStats` that hubs and spokes read."""

    def __init__(self, pipe: Pipe) -> None:
        age = pipe.connection.world.now - pipe.connection.opened_at
        self.remote_addr = pipe.to.endpoint.public_address(age)  # type: ignore[attr-defined]
        self.path = "direct" if self.remote_addr else "relay"
        self.rtt = 2 * pipe.connection.profile.latency
        self.bytes_sent, self.lost_packets = pipe.sent, pipe.lost
        self.queued_bytes = sum(map(len, pipe.lanes[TOPICS]))
        self.acknowledged_bytes = pipe.acknowledged
        self.unacknowledged_bytes = self.queued_bytes + pipe.sent - pipe.acknowledged
        self.partial_bytes = 0


class SimEndpoint:
    """Stands in for the extension's `Endpoint`, on top of the simulated network and swarms."""

    def __init__(self, process: Process, node_id: str, gossip: Gossip, *, route: Route | None = None) -> None:
        self.process, self.node_id, self.gossip = process, node_id, gossip
        self._route = route
        self._port = 7 if route is None else 10_000 + int(node_id, 16)
        self.connections: dict[int, SimConnection] = {}
        self.peers: dict[str, None] = {}
        """NodeIds that may gossip with this endpoint."""
        self.swarms: list[SimSwarm] = []
        self.acknowledged = 0
        self.sent_events = self.reported_lost_events = 0
        """Number of events queued on connections, and number of events reported as lost on them."""
        self.swarm_handler: SwarmHandler
        self.batch_done: Callable[[], None]
        self.dials: Callable[[int, str], None]
        """Callback that starts a dial, given its token and the peer's NodeId."""

    def trace(self, text: str) -> None:
        if (say := self.process.world.trace) is not None:
            say(f"{self.process.world.now:9.4f}  swarm  > {self.process.name:12} {text}")

    # -- connections

    def send(self, conn: int, frames: bytes | Sequence[bytes], lane: int = real.CALLS) -> bool:
        connection = self.connections.get(conn)
        if connection is None:
            return False
        payloads = [frames] if isinstance(frames, bytes) else list(frames)
        took = connection.out(self.process).send(payloads, TOPICS if lane == real.TOPICS else CALLS)  # type: ignore[arg-type]
        if took and lane == real.TOPICS:
            for payload in payloads:
                if payload.startswith(LOST):
                    detail = orjson.loads(payload)["detail"]
                    self.reported_lost_events += detail["to"] - detail["from"] + 1
                elif payload.startswith(LOG_BATCH):  # simulated events are too small for a text to be cut into chunks
                    self.sent_events += len(orjson.loads(orjson.loads(payload)["detail"].get("text", "[[]]"))[0])
                else:
                    self.sent_events += not payload.startswith(CONTROL)
        return took

    def pack(self, frames: Sequence[bytes]) -> tuple[bytes, ...]:
        return tuple(frames)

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
        """Dial a peer. Addresses are ignored, because the simulator finds every peer by its NodeId."""
        self.dials(token, node_id)

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        if (connection := self.connections.get(conn)) is not None:
            connection.close(self.process, code)  # type: ignore[arg-type]

    def stats(self, conn: int) -> Stats | None:
        return Stats(self.connections[conn].out(self.process)) if conn in self.connections else None

    def set_peer_addresses(self, conn: int, addrs: Sequence[str]) -> None:
        pass

    def set_awaited(self, conns) -> None:
        pass

    def silences(self) -> list[tuple[int, float]]:
        return []

    def queued(self) -> list[tuple[int, int]]:
        return []

    def group(self) -> SimGroup:
        return SimGroup(self)

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        ended: list[int] = []
        for conn, connection in list(self.connections.items()):
            node_id = getattr(connection.other(self.process), "node_id", "")  # type: ignore[arg-type]
            if node_id in deny or not (open or node_id in allow):
                ended.append(conn)
                code = CloseCode.BANNED if node_id in deny else CloseCode.NOT_ADMITTED
                self.close_connection(conn, code, "not admitted any more")
        self.admit_peers([], deny)
        return ended

    def addrs(self) -> list[str]:
        return [f"10.{int(self.node_id[-4:], 16) >> 8}.{int(self.node_id[-2:], 16)}.1:{self._port}"]

    def public_address(self, age: float) -> str:
        """Return the address that a peer sees on a connection that is ``age`` seconds old, or "" if it is relayed."""
        if (route := self._route) is None or age < route.relayed_for:
            return ""
        return f"198.18.{route.site >> 8}.{route.site & 255}:{self._port + (0 if route.keeps_port else 30_000)}"

    def relay_urls(self) -> list[str]:
        return []

    def counters(self) -> dict[str, int]:
        return {}

    def write_at_once(self, conn: int) -> None:
        """Do nothing: simulated writes are never delayed for batching."""

    def send_compressed(self, conn: int) -> None:
        """Do nothing: simulated streams are not compressed."""

    read_compressed = read_uploads = send_compressed

    def acknowledged_bytes(self) -> int:
        return self.acknowledged

    # -- gossip

    def learn(self, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = ()) -> None:
        """Do nothing: the simulator needs no addresses."""

    def gossip_direct_only(self, direct_only: bool) -> None:
        """Do nothing: all simulated paths between neighbours are direct."""

    def uplink(self) -> float | None:
        """Return None: simulated paths have no bandwidth to measure."""

    def send_train(self, conn: int, bytes: int) -> None:
        """Do nothing, so that the uplink stays unknown."""

    def gossip_round_trip(self, node_id: str) -> float | None:
        """Return None, so that the hub takes every link within a site to be local."""

    def admit_peers(
        self, add: Sequence[str], remove: Sequence[str] = (), *, full: bool = False, framed: bool = False
    ) -> None:
        add = dict.fromkeys(add)
        gone = [one for one in self.peers if one not in add] if full else [one for one in remove if one in self.peers]
        for node_id in gone:
            del self.peers[node_id]
        self.peers.update(dict.fromkeys(add))
        if gone:
            for swarm in self.swarms:
                swarm.cut(gone)

    def join(
        self,
        topic: str,
        id: bytes,
        *,
        hubs: Sequence[str] = (),
        authors: Sequence[str] | None = None,
        inbox_bytes: int = 0,
        keep_bytes: int = 0,
        events: str = "frames",
    ) -> SimSwarm:
        self.swarms = [swarm for swarm in self.swarms if not swarm.ended]
        swarm = SimSwarm(self.gossip, self, topic, id, hubs, authors, events)
        self.swarms.append(swarm)
        return swarm


class SimGroup:
    """Stands in for the extension's `Group`, a fan-out set of connections that are sent the same frames."""

    def __init__(self, endpoint: SimEndpoint) -> None:
        self._endpoint = endpoint
        self._members: dict[int, None] = {}

    def add(self, conn: int) -> bool:
        if conn not in self._endpoint.connections:
            return False
        self._members[conn] = None
        return True

    def remove(self, conn: int) -> bool:
        found = conn in self._members
        self._members.pop(conn, None)
        return found

    def members(self) -> list[int]:
        return list(self._here())

    def _here(self) -> dict[int, None]:
        for conn in [conn for conn in self._members if conn not in self._endpoint.connections]:
            del self._members[conn]
        return self._members

    def __len__(self) -> int:
        return len(self._here())

    def __contains__(self, key: Any) -> bool:
        return key in self._here()

    def send(self, frames: Sequence[bytes]) -> list[int]:
        payloads = list(frames)
        refused = [conn for conn in self._here() if not self._endpoint.send(conn, payloads, real.TOPICS)]
        for conn in refused:
            del self._members[conn]
        return refused
