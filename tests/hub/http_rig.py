"""A token, a hub's config that admits it, and requests to the HTTP API."""

import asyncio
import io
from contextlib import asynccontextmanager

import aiohttp

from broker import _gossip_ext as ext
from broker import keys
from broker.runtime.tasks import cancel_and_wait
from tests.rig import MetricValues, spokes, take

TOKEN, STRANGER = "tok_" + "1" * 64, "tok_" + "2" * 64
NODE_ID = ext.node_id(keys.secret_of(TOKEN))
CONFIG = {"open": True, "http": "127.0.0.1:0", "admission": {"allow": [NODE_ID]}}


async def post(hub, path, body=b"1", **headers):
    """Return the status and the JSON of a request to a hub, or to its HTTP address."""
    url, headers = f"http://{getattr(hub, 'http_address', hub)}/{path}", {"Authorization": f"Bearer {TOKEN}", **headers}
    async with aiohttp.request("POST", url, data=io.BytesIO(body), headers=headers) as response:
        assert not any(name.startswith("Access-Control") for name in response.headers)
        assert response.headers.get("WWW-Authenticate") == ("Bearer" if response.status == 401 else None)
        assert ("Retry-After" in response.headers) == (response.status == 429)
        return response.status, await response.json()


async def status(*args, **headers):
    return (await post(*args, **headers))[0]


@asynccontextmanager
async def subscribed(hub, name="display", pattern="t.>"):
    async with spokes(hub.ticket, name) as (spoke,), spoke.subscribe(pattern) as events:
        await events.settle()
        yield events


def client(hub):
    return aiohttp.ClientSession(f"http://{hub.http_address}", headers={"Authorization": f"Bearer {TOKEN}"})


@asynccontextmanager
async def waiting(hub, events, topics, seconds=60):
    """Yield the tasks of requests for receipts, whose events have been published."""
    tasks = []
    try:
        for topic in topics:
            tasks.append(asyncio.create_task(post(hub, f"publish/{topic}?receipts={seconds}")))
            await take(events, 1)
        yield tasks
    finally:
        await cancel_and_wait(*tasks)


async def publish_twice_to_each(hub, count):
    """Publish to ``count`` topics in turn, and check that each keeps its sequence, also at a subscriber of all."""

    async def publish(numbers, seq):
        for number in numbers:
            async with session.post(f"/publish/t.{number}", json=seq) as response:
                assert (await response.json())["seq"] == seq

    async def read():
        return {(await anext(events)).seq for _ in range(count)}

    async with client(hub) as session, subscribed(hub) as events:
        for seq in 1, 2:
            numbers = iter(range(count))
            received, *_ = await asyncio.gather(read(), *(publish(numbers, seq) for _ in range(40)))
            assert received == {seq}
        assert (await post(hub, f"publish/t.{count - 1}?receipts=60"))[1]["receipts"]["complete"]
        assert events.verdict == "complete"
        assert MetricValues(hub)("limited_total") == 0
