"""The fleet process of Mosquitto: the same publishing and recording as for our spokes, with aiomqtt as the client.

The clients compress each message, because our hub does. They use QoS 0, which is the fastest.
"""

from __future__ import annotations

import asyncio
import socket
import zlib
from contextlib import AsyncExitStack
from urllib.parse import urlsplit

import aiomqtt
import orjson
import uvloop

from benchmarks.interpreter import tune_garbage_collector
from broker.lab.fleet_worker import FleetWorker, Json, serve

KEEP_ALIVE_SECONDS = 3_600
"""Longer than a run, so that a client does not give up while the answer to its ping waits behind a burst."""


class MosquittoWorker(FleetWorker):
    def __init__(self) -> None:
        super().__init__()
        self._clients: dict[int, aiomqtt.Client] = {}
        self._cleanups: dict[int, AsyncExitStack] = {}

    async def open_client(self, host: int, address: str, settings: Json) -> None:
        server = urlsplit(settings["server"])
        assert server.hostname is not None
        assert server.port is not None
        client = self._clients[host] = aiomqtt.Client(
            server.hostname,
            server.port,
            bind_address=address,
            timeout=settings["timeout"],
            keepalive=KEEP_ALIVE_SECONDS,
            socket_options=[(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)],
        )
        cleanup = self._cleanups[host] = AsyncExitStack()
        await cleanup.enter_async_context(client)
        for topic in settings["topics"]:
            await client.subscribe(topic)
        cleanup.callback(asyncio.create_task(self._read(host)).cancel)

    async def _read(self, host: int) -> None:
        async for message in self._clients[host].messages:
            self.inboxes[host].record(message.topic.value, orjson.loads(zlib.decompress(message.payload)))

    async def close_client(self, host: int) -> None:
        await self._cleanups.pop(host).aclose()

    async def send(self, host: int, topic: str, detail: Json, options: Json) -> None:
        await self._clients[host].publish(topic, zlib.compress(orjson.dumps(detail)))

    async def flush_client(self, host: int, timeout: float) -> None:
        await self._clients[host].unsubscribe("none", timeout=timeout)  # answered after all earlier messages


if __name__ == "__main__":
    tune_garbage_collector()
    uvloop.run(serve(MosquittoWorker()))
