"""This package's client. It uses only the public API, so that ``--against`` can run it on another checkout."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import broker
from benchmarks.ordinary.client import BATCH, OPERATION, Address, Client, Handler, Message, Sink

__all__ = ["OurClient"]

TIMEOUT = 60.0


class OurClient(Client):
    PROGRAM = """
import asyncio, sys
import broker

async def main():
    async with broker.connect(sys.argv[1]) as spoke:
        await spoke.publish("t.0", {"id": int(sys.argv[3])})
        await spoke.flush()

asyncio.run(main())
"""

    async def connect(self, address: Address, *, direct: bool = True) -> None:
        self._ticket = address.server
        options = None if direct else broker.SpokeOptions(direct=False)
        self._connection = broker.connect(self._ticket, options=options, timeout=TIMEOUT)
        self._spoke = await self._connection.__aenter__()

    async def publish(self, topic: str, message: Message) -> None:
        await self._spoke.publish(topic, message)

    async def publish_acknowledged(self, topic: str, message: Message) -> None:
        await self._spoke.publish(topic, message, confirm=True)

    async def flush(self) -> None:
        await self._spoke.flush(TIMEOUT)

    async def subscribe(self, pattern: str, sink: Sink, on_ready: Callable[[], None], batch: int = BATCH) -> None:
        async with self._spoke.subscribe(pattern) as events:
            await events.settle(TIMEOUT)
            on_ready()
            async for event in events:
                sink(event.detail)

    async def replay(self, pattern: str, sink: Sink) -> None:
        async with self._spoke.subscribe(pattern, since="start") as events:
            async for event in events:
                sink(event.detail)

    async def work(self, pattern: str, handler: Handler) -> None:
        async with self._spoke.subscribe(pattern, group="workers", since="start") as events:
            async for event in events:
                await handler(event.detail)

    async def serve(self, sink: Sink, on_ready: Callable[[], None]) -> None:
        await self._spoke.close()  # a service declares its operations before it connects
        app = broker.Spoke("service")

        @app.operation(OPERATION)
        async def check(order: dict) -> dict:  # type: ignore[type-arg]
            sink(order)
            return order

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(app.run(self._ticket))
            await app.wait_connected(TIMEOUT)
            on_ready()

    async def call(self, message: Message) -> Any:
        return await self._spoke.call(OPERATION, {"order": message})
