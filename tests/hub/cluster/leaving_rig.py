"""A cluster whose hubs can leave, and a load balancer before it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from broker import Hub
from tests.hub.cluster.rig import invite_ticket
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, a_hub, until

THROUGH_HUB = replace(FAST, direct=False)


class Cluster:
    """Hubs that have joined the first one, each of which can be stopped by itself."""

    def __init__(self) -> None:
        self.hubs: list[Hub] = []
        self.exits: dict[Hub, AsyncExitStack] = {}

    async def stop(self, hub: Hub, timeout: float = TIMEOUT) -> dict[str, int]:
        """Stop a hub as SIGTERM does, and return the work that was left."""
        left = await hub.drain(timeout)
        await self.exits[hub].aclose()
        return left


@asynccontextmanager
async def a_cluster(directory: Path, size: int, **config: Any) -> AsyncIterator[Cluster]:
    cluster = Cluster()
    async with AsyncExitStack() as stack:
        for number in range(size):
            join = {"join": invite_ticket(cluster.hubs[0], "realm").encode()} if number else {}
            own = await stack.enter_async_context(AsyncExitStack())
            hub = await own.enter_async_context(a_hub(**on_redis(directory / str(number)) | config, **join))
            cluster.hubs.append(hub)
            cluster.exits[hub] = own
        await until(lambda: all(len(hub.router.sessions.hubs()) == size - 1 for hub in cluster.hubs))
        yield cluster


@asynccontextmanager
async def a_load_balancer(port: int, hubs: Iterator[Hub]) -> AsyncIterator[None]:
    """Pass each TCP connection to the HTTP port of the next of ``hubs``."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        hub_reader, hub_writer = await asyncio.open_connection(*next(hubs).http_address.split(":"))
        await asyncio.gather(copy(reader, hub_writer), copy(hub_reader, writer))

    with closing(await asyncio.start_server(serve, "127.0.0.1", port)):
        yield
