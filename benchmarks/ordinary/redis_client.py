"""The client of Redis Streams, on redis-py with hiredis. Redis has no wildcards, so all topics share one stream."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from typing import Any

import orjson
from redis.asyncio import Redis

from benchmarks.ordinary.client import BATCH, OPERATION, Address, Client, Handler, Message, Sink

__all__ = ["RedisClient"]

TIMEOUT = 60
BLOCK_MS = 1_000
STREAM, RESPONSES, GROUP = "events", "responses", "workers"

Entries = list[tuple[bytes, dict[bytes, bytes]]]


class RedisClient(Client):
    """Writes in pipelines, and reads and acknowledges in batches."""

    PROGRAM = """
import asyncio, json, sys
from redis.asyncio import Redis

async def main():
    async with Redis(host="127.0.0.1", port=int(sys.argv[1]), ssl=True, ssl_ca_certs=sys.argv[2]) as client:
        await client.xadd("events", {"topic": "t.0", "data": json.dumps({"id": int(sys.argv[3])})})

asyncio.run(main())
"""

    async def connect(self, address: Address, *, direct: bool = True) -> None:
        self._redis: Any = Redis(
            host="127.0.0.1",
            port=int(address.server),
            ssl=True,
            ssl_ca_certs=address.ca,
            protocol=2,
            socket_timeout=TIMEOUT,
            socket_connect_timeout=TIMEOUT,
            max_connections=10_000,  # each call in flight takes one
        )
        self._pipeline = self._redis.pipeline(transaction=False)
        self._calls: dict[int, asyncio.Future[Message]] = {}
        self._response_reader: asyncio.Task[None] | None = None
        await self._redis.ping()

    async def prepare(self, group: bool) -> None:
        if group:
            await self._redis.xgroup_create(STREAM, GROUP, "0", mkstream=True)

    async def publish(self, topic: str, message: Message) -> None:
        self._pipeline.xadd(STREAM, {"topic": topic, "data": orjson.dumps(message)})
        if len(self._pipeline) >= BATCH:
            await self.flush()

    async def publish_acknowledged(self, topic: str, message: Message) -> None:
        await self._redis.xadd(STREAM, {"topic": topic, "data": orjson.dumps(message)})

    publish_alone = publish_acknowledged

    async def flush(self) -> None:
        await self._pipeline.execute()

    async def subscribe(self, pattern: str, sink: Sink, on_ready: Callable[[], None], batch: int = BATCH) -> None:
        on_ready()  # it reads from the first entry, so it cannot be late
        await self._read(STREAM, sink, batch)

    async def _read(self, stream: str, sink: Sink, batch: int) -> None:
        position = b"0"
        while True:
            for _, entries in await self._redis.xread({stream: position}, batch, BLOCK_MS):
                for _, fields in entries:
                    sink(orjson.loads(fields[b"data"]))
                position = entries[-1][0]

    async def _group_batches(self, *, noack: bool) -> AsyncIterator[Entries]:
        member = str(os.getpid())
        while True:
            for _, entries in await self._redis.xreadgroup(GROUP, member, {STREAM: ">"}, BATCH, BLOCK_MS, noack):
                yield entries

    async def work(self, pattern: str, handler: Handler) -> None:
        async for entries in self._group_batches(noack=False):
            for _, fields in entries:
                await handler(orjson.loads(fields[b"data"]))
            await self._redis.xack(STREAM, GROUP, *(id for id, _ in entries))

    async def serve(self, sink: Sink, on_ready: Callable[[], None]) -> None:
        on_ready()
        async for entries in self._group_batches(noack=True):
            for _, fields in entries:
                sink(order := orjson.loads(fields[b"data"]))
                self._pipeline.xadd(RESPONSES, {"data": orjson.dumps(order)})
            await self.flush()

    async def call(self, message: Message) -> Any:
        if self._response_reader is None:
            self._response_reader = asyncio.create_task(self._read(RESPONSES, self._on_response, BATCH))
        response = self._calls[message["id"]] = asyncio.get_running_loop().create_future()
        await self.publish_acknowledged(OPERATION, message)
        return await response

    def _on_response(self, message: Message) -> None:
        self._calls.pop(message["id"]).set_result(message)
