"""A back end that publishes by HTTP to a cluster on Redis."""

import asyncio

import pytest

from tests.hub.http_rig import CONFIG, publish_twice_to_each, status, waiting
from tests.redis.membership_rig import hubs  # noqa: F401 - a fixture
from tests.redis.rig import device, visit

# ruff: noqa: F811
pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]


async def test_many_waits_end_when_a_device_returns_to_another_hub(hubs):
    hub, other = await hubs.cluster(2, **CONFIG)
    await visit(other, "far")
    async with device(hub, "near") as events, waiting(hub, events, ["config"] * 80) as waits:
        assert await status(hub, "publish/orders") == 200
        assert not any(one.done() for one in waits)
        async with device(other, "far", since="start"):
            for _, answer in await asyncio.gather(*waits):
                assert answer["receipts"].items() >= {"complete": True, "received": 2}.items()


@pytest.mark.extended
async def test_ten_thousand_topics_keep_their_sequences(hubs):
    await publish_twice_to_each(await hubs.start(**CONFIG), 10_000)
