"""Headers pass through a Redis store, the Redis event target and the bridge."""

import pytest

from broker.targets import Event, create_pubsub, create_redis_event_target
from tests.redis.bridge_rig import scene  # noqa: F401 - a fixture
from tests.rig import a_hub, spokes, take
from tests.spoke.rig import HEADERS

pytestmark = pytest.mark.system


async def test_the_bridge_carries_headers_both_ways(scene, server, caplog):  # noqa: F811
    async with scene.inside(server.url, 100), create_redis_event_target(server.url, history=100) as target:
        pubsub = create_pubsub(target)
        async with pubsub.events("out.t") as outbound:
            pubsub.publish("in.t", headers=HEADERS)
            target.dispatch_event(Event("in.t", None, {"headers": {"large": "x" * 9000}}))
            assert [event.headers for event in await take(scene.events, 2)] == [HEADERS, {}]
            assert "forwarded without its headers" in caplog.text
            await scene.spoke.publish("out.t", headers=HEADERS)
            assert (await take(outbound, 1))[0].headers == HEADERS


async def test_a_restarted_hub_replays_headers_from_redis(server, tmp_path):
    config = {"data": tmp_path / "hub", "store": {"engine": server.url}, "topics": {"retention": {"t": True}}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "publisher") as (spoke,):
        await spoke.publish("t", headers=HEADERS)
        await spoke.flush()
    async with (
        a_hub(**config) as hub,
        spokes(hub.ticket, "reader") as (spoke,),
        spoke.subscribe("t", since="start") as events,
    ):
        assert (await take(events, 1))[0].headers == HEADERS
