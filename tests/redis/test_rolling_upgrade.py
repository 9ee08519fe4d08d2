"""A rolling upgrade of a cluster on Redis, whose group coordinator is a process of an earlier release."""

# ruff: noqa: F811 - fixtures of other files
import asyncio
import signal

import pytest

from broker.hub.store.redis import COORDINATOR_KEY
from tests import releases
from tests.redis.test_hubs import at, handle
from tests.redis.test_replication import hub_on  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1800)]  # the first use of a release compiles it


async def test_a_group_survives_a_rolling_upgrade(start, hub_on, server, tmp_path):
    flags = "--open", "--http", "off", "--json", "--data", tmp_path / "a"
    old = start("hub", *flags, BROKER_STORE_ENGINE=server.url, **releases.environment("b985b8f"))
    old.data, old.ready = tmp_path / "a", await asyncio.to_thread(old.row)
    async with at(old) as spoke:
        async with spoke.subscribe("jobs.*", group="w") as work:
            for number in range(30):
                await spoke.publish(f"jobs.{number % 3}", number)
            await spoke.flush(TIMEOUT)
            handled = await handle(work, 10)
        invite = await spoke.call("hub.invite", {"scopes": ["realm"]})
    assert not server.client.exists(f"broker:hub:{old.ready['node_id']}:log"), "the hub is not the earlier release"

    async with hub_on("b", join=invite["ticket"]) as new, spokes(new.ticket, "s") as [spoke]:
        async with spoke.subscribe("jobs.*", group="w") as work:
            handled += await handle(work, 5)
        assert await asyncio.to_thread(old.end, signal.SIGTERM) == 0
        await until(lambda: server.client.get(COORDINATOR_KEY).decode() == spoke.hub_node_id)
        async with spoke.subscribe("jobs.*", group="w") as work:
            handled += await handle(work, 5)

    async with hub_on("a") as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("jobs.*", group="w") as work:
        handled += await handle(work, 10)
        assert (sorted(handled), await work.settle(TIMEOUT)) == (list(range(30)), "complete")
