"""Hubs that share a store on Redis, and spokes that publish and consume at them."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker import connect, keys
from tests.redis.servers import PASSWORD
from tests.rig import FAST, TIMEOUT, take


class Hubs:
    """Starts hubs by the name of their data directory. Their logs must never contain the password."""

    def __init__(self, start, folder, url):
        self._start, self._folder, self.url, self.all = start, folder, url, []

    def begin(self, name, *flags, **env):
        flags = "--open", "--http", "off", "--json", "--log-level", "debug", "--data", self._folder / name, *flags
        hub = self._start("hub", *flags, BROKER_STORE_ENGINE=self.url, BROKER_GROUPS_MAX_ATTEMPTS="1", **env)
        hub.data = self._folder / name
        self.all.append(hub)
        return hub

    async def start(self, name, *, joins=None, **env):
        flags = []
        if joins:
            async with at(joins) as admin:
                flags = ["--join", (await admin.call("hub.invite", {"scopes": ["realm"]}))["ticket"]]
        hub = self.begin(name, *flags, **env)
        hub.ready = await asyncio.to_thread(hub.row)
        return hub


@pytest.fixture
def hubs(start, tmp_path, server):
    yield (hubs := Hubs(start, tmp_path, server.url))
    for hub in hubs.all:
        print(hub.errors)  # noqa: T201 - shown when the test fails
        assert PASSWORD not in hub.errors + str(hub.ready)
        assert not hub.ready or "Traceback" not in hub.errors


@asynccontextmanager
async def at(hub):
    """Connect to a hub as its administrator."""
    secret = keys.load(keys.admin_key_path(hub.data))
    async with connect(hub.ticket, secret=secret, options=FAST, timeout=TIMEOUT) as spoke:
        assert spoke.hub_node_id == hub.ready["node_id"]
        yield spoke


async def publish(spoke, numbers, timeout=TIMEOUT):
    for number in numbers:
        await spoke.publish("jobs", number)
    await spoke.flush(timeout)


async def handle(events, count):
    handled = []
    for _ in range(count):
        [event] = await take(events, 1)
        await event.ack()
        handled.append(event.detail)
    return handled
