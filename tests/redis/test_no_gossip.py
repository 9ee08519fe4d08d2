"""On Redis, consumer groups work across hubs that have gossip disabled."""

import pytest

from broker import connect
from tests.hub.gossip.rig import NO_GOSSIP, joined, publish
from tests.rig import a_hub, details, take

pytestmark = pytest.mark.system


async def test_a_member_at_a_hub_without_gossip_gets_its_jobs(server, tmp_path):
    store = {"engine": server.url}
    async with (
        a_hub(data=tmp_path / "first", store=store) as first,
        joined(first, tmp_path, store=store, **NO_GOSSIP) as second,
        connect(second.ticket) as spoke,
        spoke.subscribe("jobs", group="workers") as jobs,
    ):
        await publish(first, "jobs")
        assert details(await take(jobs, 1)) == ["jobs"]
