"""On a shared log, a burst from another hub goes by a swarm that only the subscribers' hub has."""

import secrets
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.gossip.uplink import Sample
from broker.protocol.gossip.policy import MIN_SUBSCRIBERS
from tests.redis.rig import EXACT, SECRET, place, stop_forwarding
from tests.rig import TIMEOUT, a_hub, details, take, until

pytestmark = pytest.mark.system


@pytest.mark.parametrize("path", ["link", "log"])
async def test_a_burst_goes_by_the_other_hubs_swarm(server, monkeypatch, path):
    config = {"store": {"engine": server.url}, "cluster": {"secret": SECRET}, "topics": {"uplink_bytes": 400_000}}
    async with a_hub(**config) as near, a_hub(**config) as far, AsyncExitStack() as stack:
        await until(lambda: near.router.sessions.hubs() and far.router.sessions.hubs())
        monkeypatch.setattr(far.router.swarms.uplink, "sample", lambda state: Sample(state.fan_out_set.members(), True))
        if path == "log":
            stop_forwarding(near)
        spokes = [await stack.enter_async_context(connect(place(far))) for _ in range(MIN_SUBSCRIBERS + 2)]
        readers = [await stack.enter_async_context(spoke.subscribe("news")) for spoke in spokes]
        for events in readers:
            await events.settle(TIMEOUT)
        burst = [secrets.token_urlsafe(225_000), secrets.token_urlsafe(75_000)]
        async with connect(place(near)) as publisher:
            for detail in burst:
                await publisher.publish("news", detail)
        for events in readers:
            assert details(await take(events, 2)) == burst
            assert (await events.settle(TIMEOUT)).startswith(EXACT)
        streamed = [far.router.transport.stats(peer).bytes_sent for peer in far.router.subscriptions.match("news")]
        assert sum(streamed) < 300_000 * len(spokes) / 2
        assert not near.router.swarms.by_topic
