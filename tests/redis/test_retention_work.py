"""Retention reads about as many of Redis's entries as it deletes."""

import pytest

from broker.hub.store import retention
from tests.rig import MetricValues, a_hub, spokes, until

pytestmark = pytest.mark.system


@pytest.mark.parametrize("depth", [20, 200])
async def test_a_deletion_reads_four_entries_however_deep_the_topic_is(server, tmp_path, monkeypatch, depth):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    config = {"data": tmp_path / "data", "store": {"engine": server.url}}
    async with (
        a_hub(topics={"retention": {"t": {"events": depth}}}, **config) as hub,
        spokes(hub.ticket, "a") as (app,),
    ):
        for _ in range(depth):
            await app.publish("t", 0, confirm=True)
        server.client.config_resetstat()
        for count in range(1, 11):
            await app.publish("t", 0, confirm=True)
            await until(lambda count=count: MetricValues(hub)("store_removed_total", why="size") == count)
        assert server.client.info("commandstats")["cmdstat_xrange"]["calls"] <= 4 * 10
