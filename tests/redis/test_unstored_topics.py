"""Hubs on one Redis: stored topics cross without a swarm and stay `complete`; so do the others, over the links."""

import pytest

from broker import connect
from tests.hub.gossip.rig import NO_GOSSIP, joined, publish, verdict
from tests.rig import TIMEOUT, a_hub, details, take, until

pytestmark = pytest.mark.system


@pytest.mark.parametrize("config", [NO_GOSSIP, {}], ids=["no-gossip", "no-swarm"])
async def test_topics_cross_whether_or_not_they_are_stored(server, tmp_path, config):
    config = config | {"store": {"engine": server.url}, "topics": {"retention": {"volatile.>": False}}}
    async with (
        a_hub(data=tmp_path / "first", **config) as first,
        joined(first, tmp_path, **config) as second,
        connect(second.ticket) as spoke,
        spoke.subscribe("stored.>") as stored,
        spoke.subscribe("volatile.>") as volatile,
    ):
        assert await stored.settle(TIMEOUT) == "complete"
        await publish(first, "volatile.1", "stored.1")
        assert details(await take(stored, 1)) == ["stored.1"]
        assert details(await take(volatile, 1)) == ["volatile.1"]
        assert await volatile.settle(TIMEOUT) == "complete"
        assert await stored.settle(TIMEOUT) == await verdict(second, "stored.>") == "complete"


async def test_a_topic_that_only_another_hub_stores_is_unknown(server, tmp_path):
    store = {"engine": server.url}
    async with (
        a_hub(data=tmp_path / "first", store=store, topics={"retention": {"jobs.1": False}}) as first,
        joined(first, tmp_path, store=store) as second,
        connect(first.ticket) as spoke,
        spoke.subscribe("jobs.*") as events,
        spoke.subscribe("jobs.*", group="workers") as group,
    ):
        assert await events.settle(TIMEOUT) == await group.settle(TIMEOUT) == "complete"
        await publish(second, "jobs.1")
        await until(lambda: events.verdict == "unknown")
        assert await group.settle(TIMEOUT) == "unknown"
        assert "another hub" in events.why
        assert "another hub" in group.why
