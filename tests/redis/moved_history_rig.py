"""A hub with a history, whose store is then moved to Redis."""

from contextlib import asynccontextmanager
from itertools import count

from broker import _gossip_ext as ext
from broker import connect
from broker.config import StoreConfig
from broker.hub.move.steps import move_store
from tests.rig import TIMEOUT, a_hub, details, take

ADMIN = b"administrator".ljust(32)
CARRIERS = {"stream": {}, "log": {"carrier": "log"}}


async def move(data, url):
    return await move_store(data, url, StoreConfig(), lambda *_: None)


@asynccontextmanager
async def running(data, engine="sqlite", **config):
    """Run a hub, and yield its administrator."""
    config |= {"store": {"engine": engine}, "admission": {"admins": [ext.node_id(ADMIN)]}, "bind": ["127.0.0.1:0"]}
    async with a_hub(data=data, **config) as hub, connect(hub.ticket, secret=ADMIN, timeout=TIMEOUT) as admin:
        yield admin


async def read(spoke, pattern, since, carrier):
    """Return a subscription's details, its verdict and its positions."""
    async with spoke.subscribe(pattern, since=since, **CARRIERS[carrier]) as events:
        verdict = str(await events.settle(TIMEOUT))
        got = details(await take(events, events.queued))
        verdict = "complete" if verdict.startswith("repaired") else verdict
        return got if carrier == "log" else sorted(got), verdict, events.positions()


class History:
    """A data directory, and readers that have stopped at various points of its history."""

    PATTERNS = "a.*", "b.*"

    def __init__(self, data):
        self.data = data
        self._numbers = count()
        self._readers = {
            (since, pattern, carrier): since
            for since in ("start", "last")
            for pattern in self.PATTERNS
            for carrier in CARRIERS
        }

    async def publish(self, admin, *topics):
        for topic in topics:
            await admin.publish(topic, next(self._numbers))
        await admin.flush(TIMEOUT)

    async def run(self, name, *topics, engine="sqlite", **config):
        """Run the hub, publish, and leave readers of this name at the end."""
        async with running(self.data, engine, topics=config) as admin:
            await self.publish(admin, "a.x", "b.x", "a.y", "a.x")
            for topic in topics:
                await self.publish(admin, topic, topic, topic)
            for pattern in self.PATTERNS:
                for carrier in CARRIERS:
                    self._readers[name, pattern, carrier] = (await read(admin, pattern, None, carrier))[2]

    async def results(self, spoke):
        return {key: (await read(spoke, key[1], since, key[2]))[:2] for key, since in self._readers.items()}
