"""Devices that allow scrapes, and requests to the routes under /scrape."""

import asyncio
import gzip
import json
from base64 import b64encode
from contextlib import asynccontextmanager
from typing import NamedTuple

import aiohttp
from prometheus_client import CollectorRegistry

from broker import Spoke, connect
from broker import _gossip_ext as ext
from tests.hub.http_rig import NODE_ID, TOKEN
from tests.rig import TIMEOUT

ADMIN = b"a" * 32
CONFIG = {"http": "127.0.0.1:0", "admission": {"allow": [NODE_ID], "admins": [ext.node_id(ADMIN)]}}


class Reply(NamedTuple):
    status: int
    text: str
    headers: dict


async def get(hub, path, **headers):
    url = f"http://{getattr(hub, 'http_address', hub)}/scrape/{path}".rstrip("/")
    async with aiohttp.request("GET", url, headers={"Authorization": f"Bearer {TOKEN}", **headers}) as response:
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        return Reply(response.status, await response.text(), response.headers)


async def listed(hub):
    entries = json.loads((await get(hub, "")).text)
    return sorted(one["labels"]["__metrics_path__"].removeprefix("/scrape/") for one in entries)


async def until_listed(hub, *paths):
    async with asyncio.timeout(TIMEOUT):
        while await listed(hub) != sorted(paths):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def until_status(hub, path, status):
    async with asyncio.timeout(TIMEOUT):
        while (reply := await get(hub, path)).status != status:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return reply


async def administer(hub, operation, **input):
    async with connect(hub.ticket, secret=ADMIN) as admin:
        return await admin.call(f"hub.{operation}", input)


@asynccontextmanager
async def device(ticket, name="kiosk", registry=None, **exporters):
    app = Spoke(name, secret=name.encode().ljust(32))
    app.export_metrics(registry or CollectorRegistry(), allow_scrape=True, exporters=exporters)
    async with app.running(ticket):
        await app.wait_connected()
        yield app


def id_of(name):
    """Return the NodeId that `device` gives to a name."""
    return ext.node_id(name.encode().ljust(32))


async def fleet_invite(hub):
    return (await administer(hub, "invite", uses=10))["ticket"]


def packed(text):
    return b64encode(gzip.compress(text)).decode()
