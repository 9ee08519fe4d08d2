"""A publisher that lacks permission at one hub, while its own hub still accepts its events."""

import pytest

from tests.hub.access.rig import SECRET, access, reload, spoke
from tests.hub.cluster.rig import FAST, two_hubs
from tests.rig import TIMEOUT, details, take, until

pytestmark = pytest.mark.slow

UNSTORED = FAST | {"topics": {"retention": {"t": False}}}
"""A stored topic's events would reach the other hub through Redis, whatever its rules."""


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_subscribers_learn_that_they_lack_its_events(tmp_path, carrier):
    async with (
        two_hubs(tmp_path, UNSTORED, access=access()) as (one, two),
        spoke(one, SECRET) as publisher,
        spoke(two) as reader,
        reader.subscribe("t", carrier=carrier) as events,
    ):
        await publisher.publish("t", 1, confirm=True)
        assert details(await take(events, 1)) == [1]
        reload(two, access=access(publish=[]))
        await publisher.publish("t", 2, confirm=True)
        assert await events.settle(2) == "pending"
        reload(two, access=access())
        assert details(await take(events, 1)) == [2]


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_so_do_those_of_a_hub_that_has_never_allowed_it(tmp_path, carrier):
    async with (
        two_hubs(tmp_path, UNSTORED, access=access(publish=[])) as (one, two),
        spoke(one, SECRET) as publisher,
        spoke(two) as reader,
        reader.subscribe("t", carrier=carrier) as events,
    ):
        assert await events.settle(TIMEOUT) == "complete"
        await publisher.publish("t", 1, confirm=True, carrier=carrier)
        await until(lambda: (state := two.router.topics.by_name.get("t")) and state.announced)
        assert await events.settle(0.2) == "pending"
        assert not events.queued
        reload(two, access=access())
        assert details(await take(events, 1)) == [1]
