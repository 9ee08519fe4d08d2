"""A hub, a Redis server and a bridge between them."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import orjson
import pytest

from broker.hub.topics.fan_out import FanOut
from broker.protocol.codec import encode
from broker.redis import Server
from broker.redis.stream import KEY
from broker.targets.redis_bridge import RedisBridge
from tests.rig import a_hub, spokes, take, until


class Scene:
    """A hub, a spoke that subscribes to ``in.>``, and bridges for ``out.>`` and ``in.>``."""

    def __init__(self, ticket, spoke, events, server, start):
        self.ticket, self.spoke, self.events, self.server, self.start = ticket, spoke, events, server, start

    async def bridge(self, *flags, first="working"):
        flags = flags or ("--out", "out.>", "--in", "in.>", "--history", 100_000)
        bridge = self.start("bridge", self.ticket, *flags, "--log-level", "debug", BROKER_BRIDGE_URL=self.server.url)
        await wait_for_state(bridge, first)
        return bridge

    @asynccontextmanager
    async def inside(self, url, history):
        """Run a bridge in this process."""
        told = asyncio.Queue()
        async with spokes(self.ticket, "bridge") as [spoke], aclosing(Server(url)) as server:
            bridge = RedisBridge(
                spoke, server, name="b", outward=["out.>"], inward=["in.>"], history=history, on_status=told.put
            )
            work = asyncio.create_task(bridge.run())
            assert await told.get() == "working"
            yield bridge
            work.cancel()
            await asyncio.wait([work])

    async def publish(self, numbers):
        for number in numbers:
            await self.spoke.publish("out.t", number)
        await self.spoke.flush()

    def add(self, numbers):
        with self.server.client.pipeline() as pipe:
            for number in numbers:
                pipe.xadd(KEY, {"event": encode("in.t", number)})
            pipe.execute()

    async def out(self, last):
        """Wait until ``last`` is in the Redis stream, and return all outbound events there."""

        def stream():
            events = [orjson.loads(fields[b"event"]) for _, fields in self.server.client.xrange(KEY)]
            return [event["detail"] for event in events if event["type"] == "out.t"]

        await until(lambda: last in stream())
        return stream()

    async def came_in(self, last):
        """Return the inbound events up to ``last``, deduplicated by id."""
        found = {}
        while last not in found.values():
            [event] = await take(self.events, 1)
            found[event.meta["id"]] = event.detail
        return list(found.values())


@pytest.fixture
async def scene(server, start):
    async with a_hub() as hub, spokes(hub.ticket, "user") as [spoke], spoke.subscribe("in.>") as events:
        yield Scene(hub.ticket, spoke, events, server, start)


def acknowledge_nothing(monkeypatch):
    """Make the hubs of this process deliver events, and acknowledge none."""
    detail = FanOut._ack_detail
    monkeypatch.setattr(FanOut, "_ack_detail", lambda *args, **named: detail(*args, **named) | {"seq": 0})
    monkeypatch.setattr("broker.hub.topics.topics.Topics._answer_head", lambda *_: None)


async def wait_for_state(bridge, event):
    while (row := await asyncio.to_thread(bridge.row))["event"] != event:
        pass
    return row
