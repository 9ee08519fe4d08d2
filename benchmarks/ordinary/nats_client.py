"""The clients of core NATS and JetStream, on nats-py."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import nats
import orjson
from nats.aio.msg import Msg
from nats.js.api import ConsumerConfig

from benchmarks.ordinary.client import BATCH, OPERATION, Address, Client, Handler, Message, Sink

__all__ = ["JetStreamClient", "NatsClient"]

TIMEOUT = 60
STREAM, CONSUMER = "EVENTS", "workers"
MAX_UNACKED_EVENTS, MAX_UNACKED_BYTES = 1_000, 8 << 20
MAX_PENDING_BYTES = 1 << 30
"""At its default limit of 128 MiB, a subscription would drop large events that wait for its callback."""


class NatsClient(Client):
    async def connect(self, address: Address, *, direct: bool = True) -> None:
        tls = ssl.create_default_context(cafile=address.ca)
        self._nats = await nats.connect(f"tls://127.0.0.1:{address.server}", tls=tls, connect_timeout=TIMEOUT)

    async def publish(self, topic: str, message: Message) -> None:
        await self._nats.publish(topic, orjson.dumps(message))

    async def flush(self) -> None:
        await self._nats.flush(TIMEOUT)

    async def subscribe(self, pattern: str, sink: Sink, on_ready: Callable[[], None], batch: int = BATCH) -> None:
        async def on_message(message: Msg) -> None:
            sink(orjson.loads(message.data))

        await self._listen(pattern, on_message)
        await self._stay_subscribed(on_ready)

    async def _listen(self, pattern: str, callback: Callable[[Msg], Awaitable[None]]) -> None:
        await self._nats.subscribe(pattern, cb=callback, pending_bytes_limit=MAX_PENDING_BYTES)

    async def _stay_subscribed(self, on_ready: Callable[[], None]) -> None:
        await self._nats.flush(TIMEOUT)
        on_ready()
        await asyncio.Event().wait()

    async def serve(self, sink: Sink, on_ready: Callable[[], None]) -> None:
        async def on_request(request: Msg) -> None:
            sink(order := orjson.loads(request.data))
            await request.respond(orjson.dumps(order))

        await self._nats.subscribe(OPERATION, queue="replicas", cb=on_request)
        await self._stay_subscribed(on_ready)

    async def call(self, message: Message) -> Any:
        response = await self._nats.request(OPERATION, orjson.dumps(message), TIMEOUT)
        return orjson.loads(response.data)


class JetStreamClient(NatsClient):
    """Publishes with ``publish_async``, reads with an ordered consumer, and fetches a group's events in batches."""

    PROGRAM = """
import asyncio, json, ssl, sys
import nats

async def main():
    client = await nats.connect(f"tls://127.0.0.1:{sys.argv[1]}", tls=ssl.create_default_context(cafile=sys.argv[2]))
    await client.jetstream().publish("t.0", json.dumps({"id": int(sys.argv[3])}).encode())
    await client.close()

asyncio.run(main())
"""

    async def connect(self, address: Address, *, direct: bool = True) -> None:
        await super().connect(address)
        self._jetstream = self._nats.jetstream(timeout=TIMEOUT)
        self._unacked: list[asyncio.Future[Any]] = []
        self._unacked_bytes = 0

    async def prepare(self, group: bool) -> None:
        await self._jetstream.add_stream(name=STREAM, subjects=["t.*"])
        if group:
            await self._jetstream.add_consumer(STREAM, ConsumerConfig(durable_name=CONSUMER))

    async def publish(self, topic: str, message: Message) -> None:
        data = orjson.dumps(message)
        self._unacked.append(await self._jetstream.publish_async(topic, data))
        self._unacked_bytes += len(data)
        if len(self._unacked) >= MAX_UNACKED_EVENTS or self._unacked_bytes >= MAX_UNACKED_BYTES:
            await self.flush()

    async def publish_acknowledged(self, topic: str, message: Message) -> None:
        await self._jetstream.publish(topic, orjson.dumps(message))

    async def flush(self) -> None:
        waiting, self._unacked, self._unacked_bytes = self._unacked, [], 0
        for acknowledgement in waiting:
            await acknowledgement

    async def _listen(self, pattern: str, callback: Callable[[Msg], Awaitable[None]]) -> None:
        # Every row reads the whole stream, so the server is spared a filter.
        await self._jetstream.subscribe("t.*", cb=callback, stream=STREAM, ordered_consumer=True)

    async def work(self, pattern: str, handler: Handler) -> None:
        consumer = await self._jetstream.pull_subscribe_bind(durable=CONSUMER, stream=STREAM)
        while True:
            with suppress(TimeoutError):
                for job in await consumer.fetch(BATCH, timeout=1):
                    await handler(orjson.loads(job.data))
                    await job.ack()
