"""A hub with a log, and a publisher and a reader for it."""

import json
from contextlib import asynccontextmanager

from broker import connect
from tests.rig import FAST, TIMEOUT, a_hub, details, take


@asynccontextmanager
async def stage(options=FAST, **config):
    async with a_hub(**config) as hub, connect(hub.ticket, name="app", options=options) as app:
        yield hub, app


async def publish(app, values, topics=("a.x", "a.y", "a.z")):
    """Publish numbers on alternating topics, each after the one before is acknowledged."""
    for value in values:
        await app.publish(topics[value % len(topics)], value)
        await app.flush()


async def read_all(app, since, *patterns):
    """Return the payloads from ``since`` to the end of the log, the verdict, and the positions after a trip as JSON."""
    async with app.subscribe(*patterns or ["a.*"], carrier="log", since=since) as events:
        verdict = await events.settle(TIMEOUT)
        return details(await take(events, events.queued)), verdict, json.loads(json.dumps(events.positions()))
