"""A baseline that uses only the Rust extension: no hub logic, no JSON decoding and no separate publisher.

One process sends frames to native subscribers in batches of 64, and waits for those whose queue is full. The result is
the rate that the hub could reach if routing cost nothing.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any

import orjson

from benchmarks.load import event_value
from benchmarks.ours import native
from benchmarks.processes import WorkerIO
from broker import _gossip_ext as ext
from broker.protocol.codec import encode
from broker.protocol.ticket import Ticket
from broker.runtime.ffi import attach

__all__ = ["hub", "native"]

BATCH = 64
META = {"author": "0" * 64, "epoch": "0" * 16, "seq": 1_000, "ts": 1_700_000_000_000}


async def hub(job: dict[str, Any], io: WorkerIO) -> None:
    endpoint = ext.Endpoint.bind(ext.generate_secret(), accept=True, open=True)
    broadcaster = _Broadcaster(endpoint)
    detach = attach(endpoint, broadcaster)
    ticket = Ticket(node_id=endpoint.node_id, addrs=tuple(endpoint.addrs()), relays=())
    await io.serve(broadcaster.publish, ticket=ticket.encode())
    detach()
    endpoint.close()


class _Broadcaster:
    """An endpoint handler (broker.runtime.ffi.Handler) that treats every peer that sends a frame as a subscriber."""

    def __init__(self, endpoint: ext.Endpoint) -> None:
        self._endpoint, self._group = endpoint, endpoint.group()
        self._refused: dict[int, list[bytes]] = {}
        self._drained = asyncio.Event()

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        """Do nothing: a peer becomes a subscriber only with its first frame."""

    def frames(self, conn: int, frames: list[bytes]) -> None:
        if self._group.add(conn):
            self._endpoint.send(conn, encode("call.responded", None))

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self._refused.pop(conn, None)

    def drained(self, conn: int) -> None:
        if (frames := self._refused.get(conn)) and self._endpoint.send(conn, frames, ext.TOPICS):
            del self._refused[conn]
            self._group.add(conn)
            self._drained.set()

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """Do nothing: this endpoint never dials."""

    def datagram(self, conn: int, payload: bytes) -> None:
        """Ignore datagrams, which the benchmark does not send."""

    def batch_done(self, size: int) -> None:
        """Do nothing: no output is buffered."""

    async def publish(self, request: dict[str, Any]) -> dict[str, Any]:
        began = time.perf_counter()
        for first in range(0, request["events"], BATCH):
            numbers = range(first, min(first + BATCH, request["events"]))
            frames = [
                orjson.dumps({"type": "bench.events", "detail": event_value(n, request["size"]), "meta": META})
                for n in numbers
            ]
            for conn in self._group.send(frames):
                self._refused[conn] = frames
            while self._refused:
                self._drained.clear()
                await self._drained.wait()
            await asyncio.sleep(0)
        return {"began": began, "ended": time.perf_counter()}
