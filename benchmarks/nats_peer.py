"""The NATS roles of the benchmark ``native``: a publisher on nats-py, and subscribers that only count bytes."""

from __future__ import annotations

import asyncio
import selectors
import socket
import ssl
import threading
import time
from typing import Any

import nats
import orjson
from nats.aio.client import Client

from benchmarks.load import QUIET_SECONDS, event_value, publish_all
from benchmarks.processes import WorkerIO


async def _connect(job: dict[str, Any]) -> Client:
    return await nats.connect(f"tls://127.0.0.1:{job['port']}", tls=_context(job), pending_size=64 << 20)


def _context(job: dict[str, Any]) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=job["ca"])


async def publish(job: dict[str, Any], io: WorkerIO) -> None:
    client = await _connect(job)

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        async def publish_one(value: dict[str, Any]) -> None:
            await client.publish("bench.events", orjson.dumps(value))

        return await publish_all(publish_one, client.flush, request)

    await io.serve(handle)
    await client.close()


async def native(job: dict[str, Any], io: WorkerIO) -> None:
    counts = _ByteCounts(job)
    thread = threading.Thread(target=counts.run, daemon=True)
    thread.start()
    await counts.subscribed(job["subscribers"])
    size = sum(len(b"MSG bench.events 1 256\r\n\r\n") + len(orjson.dumps(event_value(n))) for n in range(job["events"]))
    expected = job["subscribers"] * size
    before = 0

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        nonlocal before
        if request["do"] == "begin":
            before = counts.total
            return {}
        last, ended = -1, time.perf_counter()
        while (now := counts.total - before) < expected and time.perf_counter() - ended < QUIET_SECONDS:
            await asyncio.sleep(0.002)
            if now != last:
                last, ended = now, time.perf_counter()
        return {
            "received": now * job["events"] // size,
            "missing": (expected - now) // 282,
            "faults": 0,
            "ended": counts.at,
        }

    await io.serve(handle)


class _ByteCounts:
    """Subscribes over plain TLS sockets and counts the received bytes. ``run`` needs its own thread."""

    def __init__(self, job: dict[str, Any]) -> None:
        self._selector = selectors.DefaultSelector()
        self.total, self.at, self.confirmed = 0, 0.0, 0
        context = _context(job)
        for _ in range(job["subscribers"]):
            plain = socket.create_connection(("127.0.0.1", job["port"]))
            plain.recv(4096)  # INFO comes before TLS
            link = context.wrap_socket(plain, server_hostname="127.0.0.1")
            link.sendall(b'CONNECT {"verbose":false,"pedantic":false}\r\nSUB bench.events 1\r\nPING\r\n')
            link.settimeout(None)
            if b"PONG" in link.recv(4096):
                self.confirmed += 1
            link.setblocking(False)
            self._selector.register(link, selectors.EVENT_READ)

    async def subscribed(self, count: int) -> None:
        if self.confirmed != count:
            raise RuntimeError(f"{self.confirmed} of {count} subscriptions are confirmed")

    def run(self) -> None:
        buffer = bytearray(1 << 18)
        view = memoryview(buffer)
        while True:
            for key, _ in self._selector.select():
                link: Any = key.fileobj
                try:
                    while count := link.recv_into(buffer):
                        if bytes(view[:count][-6:]) == b"PING\r\n":
                            link.send(b"PONG\r\n")
                            count -= 6
                        self.total += count
                except ssl.SSLWantReadError:
                    pass
            self.at = time.perf_counter()
