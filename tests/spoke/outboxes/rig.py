"""A device with an outbox, and the hub's log as a reader sees it."""

import asyncio
from contextlib import asynccontextmanager

from broker import Spoke, connect
from broker.hub.spokes.registrations import CAPABILITIES
from broker.version import VERSION
from tests.rig import FAST, TIMEOUT, a_peer

KEY = bytes(range(32))
OTHER_KEY = bytes(range(1, 33))


def offline(path, key=KEY, **options):
    """Open an outbox of a spoke that never starts."""
    return Spoke("till", secret=key).outbox(path, **options)


@asynccontextmanager
async def online(ticket, path, key=KEY, **options):
    """Yield a connected spoke and its outbox, which is closed without waiting for the hub."""
    spoke = Spoke("till", secret=key, options=FAST)
    async with spoke.outbox(path, **options) as outbox, spoke.running(ticket):
        await spoke.wait_connected(TIMEOUT)
        yield spoke, outbox


@asynccontextmanager
async def a_scripted_hub(spoke, capabilities=CAPABILITIES):
    """Dial a listening spoke, and yield the raw connection on which the test plays its hub."""
    ticket = spoke.listen()
    async with a_peer(ticket.encode(), hello=False) as hub:
        registration = {"operations": [], "protocol": 1, "capabilities": capabilities, "invite": ticket.secret}
        hub.send("hub.register", registration | {"release": VERSION})
        try:
            await spoke.wait_connected(TIMEOUT)
            yield hub
        finally:
            await spoke.close(0)


async def fill(path, sales, topic="sales.a", key=KEY):
    async with offline(path, key) as outbox:
        for sale in sales:
            outbox.add(topic, sale)


async def drain(ticket, path, key=KEY, **options):
    async with online(ticket, path, key, **options) as (_, outbox):
        await outbox.flush(TIMEOUT)
        return outbox.backlog()


async def logged(ticket):
    """Return all stored sales, in the order of the hub's log."""
    found = []
    async with asyncio.timeout(2 * TIMEOUT), connect(ticket, timeout=TIMEOUT) as reader:
        await reader.publish("sales.end", confirm=True)
        async with reader.subscribe("sales.*", carrier="log", since="start") as events:
            while (event := await anext(events)).author != reader.node_id:
                found.append(event)
    return [event for event in found if event.topic != "sales.end"]
