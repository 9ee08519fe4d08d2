"""Event targets used from other threads."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker.targets import connections, create_pubsub, create_redis_event_target
from broker.targets.memory import create_memory_event_target
from broker.targets.remote import RemoteEventTarget
from broker.targets.websocket import create_websocket_client_event_target
from tests.targets.rig import (
    a_client,
    our_link,
    server,  # noqa: F401 - a fixture
)
from tests.transport.websocket.rig import a_server


@asynccontextmanager
async def memory():
    target = create_memory_event_target()
    yield target, target


@asynccontextmanager
async def iroh():
    async with our_link() as link:
        yield link.spoke, link.hub


@asynccontextmanager
async def websocket():
    async with a_server() as (sockets, url):
        far = connections.Connections(sockets, sockets.attach, max_frame_bytes=sockets.max_frame_bytes)
        async with await create_websocket_client_event_target(url) as near:
            yield near, RemoteEventTarget(await far.accept(), subscribe=False)


@pytest.mark.parametrize("pair", [memory, iroh, websocket])
async def test_threads_dispatch_and_close(pair):
    await dispatch_and_close_from_threads(pair)


@pytest.mark.system
async def test_threads_dispatch_to_redis_and_close(server):  # noqa: F811
    @asynccontextmanager
    async def redis():
        async with a_client(server) as client, create_redis_event_target(client) as target:
            yield target, target

    await dispatch_and_close_from_threads(redis)


async def dispatch_and_close_from_threads(pair):
    asyncio.get_running_loop().set_debug(True)  # the loop then raises when another thread schedules on it
    async with pair() as (sender, receiver):

        def publish(thread):
            for number in range(50):
                assert create_pubsub(sender).publish("t", [thread, number])

        async def read(events):
            return [await anext(events) for _ in range(200)]

        async with create_pubsub(receiver).subscribe("t") as events:
            got, *_ = await asyncio.gather(read(events), *(asyncio.to_thread(publish, one) for one in range(4)))
        for thread in range(4):
            assert [number for of, number in got if of == thread] == list(range(50))
        await asyncio.to_thread(asyncio.run, sender.close())
        assert sender.closed
