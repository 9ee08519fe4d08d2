"""The operation hub.events on the Redis store."""

import pytest

from tests.hub.console.rig import details, pages
from tests.rig import a_hub, spokes

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def test_pages_come_from_redis_after_a_restart(server, tmp_path):
    config = {"data": tmp_path / "hub", "store": {"engine": server.url}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "a") as (a,):
        for number in range(60):
            await a.publish("t", number, confirm=number % 7 == 0)
        await a.flush()
    async with a_hub(**config) as hub, spokes(hub.ticket, "a") as (a,):
        assert details(await pages(a)) == list(reversed(range(60)))
