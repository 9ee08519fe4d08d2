"""Topics that are not stored cross the links between hubs, and what a link has dropped is fetched or reported."""

from contextlib import AsyncExitStack

import pytest

from broker import SpokeOptions, connect
from broker.hub.cluster import ingress
from tests.hub.cluster.rig import UNSTORED, cluster, cluster_invite, only
from tests.hub.gossip.rig import NO_GOSSIP
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, details, take, until

SMALL_RING = {"topics": UNSTORED["topics"] | {"ring_events": 16}}
BY_GOSSIP = {"topics": UNSTORED["topics"] | {"carrier": "gossip"}}


class Link:
    """The link from one hub to another. While ``is_full`` it takes no events, and with ``is_mute`` nothing at all."""

    def __init__(self, monkeypatch, hub, to):
        self.is_full, self.is_mute, self.refused = False, False, 0
        try_send = hub.router.lagging.try_send

        def send(peer, frames):
            if hub.router.sessions[peer].node_id != to.node_id:
                return try_send(peer, frames)
            if self.is_mute or (self.is_full and b'"meta"' in frames[0]):
                self.refused += 1
                return self.is_mute
            return try_send(peer, frames)

        monkeypatch.setattr(hub.router.lagging, "try_send", send)


def cut(hub):
    for link in hub.router.sessions.hubs():
        hub.router.close(link.peer, 0, "cut by a test")


async def publish(spoke, *values, topic="news"):
    for value in values:
        await spoke.publish(topic, value)
    await spoke.flush()


@pytest.fixture
async def subscribe():
    async with AsyncExitStack() as stack:

        async def at(hub, pattern="news", **options):
            spoke = await stack.enter_async_context(connect(only(hub)))
            events = await stack.enter_async_context(spoke.subscribe(pattern, **options))
            await events.settle(TIMEOUT)
            return events

        yield at


@pytest.mark.parametrize(
    "configs",
    [(UNSTORED, UNSTORED | NO_GOSSIP), (BY_GOSSIP, UNSTORED), (BY_GOSSIP, BY_GOSSIP)],
    ids=["streams", "one-swarm", "two-swarms"],
)
async def test_events_cross_both_ways_once(tmp_path, subscribe, configs):
    async with cluster(tmp_path, *configs) as hubs, connect(only(hubs[0])) as one, connect(only(hubs[1])) as two:
        subscriptions = [await subscribe(hub) for hub in hubs]
        for number in range(6):
            await publish(two if number % 2 else one, number)
            for events in subscriptions:
                assert details(await take(events, 1)) == [number]
        for hub, events in zip(hubs, subscriptions, strict=True):
            assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))
            assert hub.router.topics.by_name["news"].counters.originated == 3


@pytest.mark.parametrize("config", [UNSTORED, BY_GOSSIP], ids=["stream", "gossip"])
async def test_the_last_events_that_a_full_link_dropped_are_fetched(tmp_path, monkeypatch, subscribe, config):
    async with cluster(tmp_path, config, config) as (first, second), connect(only(first)) as publisher:
        events, link = await subscribe(second), Link(monkeypatch, first, second)
        link.is_full = True
        await publish(publisher, *range(600))
        await until(lambda: events.verdict.startswith("pending"))
        link.is_full = False
        assert details(await take(events, 600)) == list(range(600))
        assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))


@pytest.mark.parametrize("config", [UNSTORED, BY_GOSSIP], ids=["stream", "gossip"])
@pytest.mark.parametrize("before", [0, 2])
async def test_what_the_publishers_hub_no_longer_has_is_lost(tmp_path, monkeypatch, subscribe, config, before):
    async with cluster(tmp_path, SMALL_RING, config) as (first, second), connect(only(first)) as publisher:
        events, link = await subscribe(second), Link(monkeypatch, first, second)
        await publish(publisher, *range(1, before + 1))
        await take(events, before)
        link.is_mute = True
        await publish(publisher, *range(before + 1, 51))
        link.is_mute = False
        cut(first)
        assert details(await take(events, 16)) == list(range(35, 51))
        assert await events.settle(TIMEOUT) == f"lost([{before + 1}, 34])"


async def test_an_event_that_is_too_large_for_the_other_hub_is_lost_alone(tmp_path, subscribe):
    small = UNSTORED | {"limits": {"max_frame_bytes": 65_536}}
    async with cluster(tmp_path, UNSTORED, small) as (first, second), connect(only(first)) as publisher:
        events = await subscribe(second)
        await publish(publisher, 1, "x" * 100_000)
        await until(lambda: events.verdict == "lost([2, 2])")
        await publish(publisher, 3)
        assert details(await take(events, 2)) == [1, 3]
        assert await events.settle(TIMEOUT) == "lost([2, 2])"


async def test_a_broken_link_ends_on_the_last_value_of_the_publishers_hub(tmp_path, monkeypatch, subscribe):
    async with (
        cluster(tmp_path, UNSTORED, UNSTORED) as (first, second),
        connect(only(first)) as one,
        connect(only(first)) as two,
    ):
        events, link = await subscribe(second), Link(monkeypatch, first, second)
        link.is_mute = True
        for spoke, value in (one, "old"), (two, "older"), (one, "last"):
            await publish(spoke, value)
        link.is_mute = False
        cut(first)
        assert details(await take(events, 3))[-1] == "last"


async def test_a_new_hub_fetches_recent_events_and_does_not_vouch_for_earlier_ones(tmp_path, subscribe):
    async with cluster(tmp_path, UNSTORED) as (first,), connect(only(first)) as publisher:
        for number in range(50):
            await publish(publisher, number, topic=f"t.{number}")
        async with a_hub(**on_redis(), **UNSTORED, join=cluster_invite(first)) as second:
            events = await subscribe(second, "t.*", since="start")
            assert sorted(details(await take(events, 50))) == list(range(50))
            assert await events.settle(TIMEOUT) == "unknown"
            assert (await subscribe(first, "t.*", since="start")).verdict == "complete"


async def test_what_only_one_hub_got_from_a_stopped_hub_reaches_the_others(tmp_path, monkeypatch, subscribe):
    async with cluster(tmp_path, UNSTORED, UNSTORED, UNSTORED) as (first, second, third):
        events = await subscribe(second)
        Link(monkeypatch, third, second).is_mute = True
        async with connect(only(third)) as publisher:
            await publish(publisher, 1)
        await until(lambda: "news" in first.router.topics.by_name)
        await third.__aexit__(None, None, None)
        assert details(await take(events, 1)) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("config", [UNSTORED, BY_GOSSIP], ids=["stream", "gossip"])
@pytest.mark.parametrize("gossip", [True, False])
async def test_a_publisher_keeps_its_order_when_it_moves_to_another_hub(tmp_path, subscribe, config, gossip):
    options = SpokeOptions(backoff_first=0.01, gossip=gossip)
    async with cluster(tmp_path, config, config) as (first, second), connect(second.ticket, options=options) as spoke:
        events = await subscribe(first)
        await publish(spoke, *range(100))
        await second.__aexit__(None, None, None)
        await publish(spoke, *range(100, 200))
        assert details(await take(events, 200)) == list(range(200))
        assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))


async def test_a_gap_beyond_the_limit_is_announced(tmp_path, monkeypatch, subscribe):
    monkeypatch.setattr(ingress, "MAX_GAPS", 0)
    async with cluster(tmp_path, UNSTORED, UNSTORED) as (first, second), connect(only(first)) as publisher:
        events, link = await subscribe(second), Link(monkeypatch, first, second)
        link.is_full = True
        await publish(publisher, 1)
        await until(lambda: events.verdict.startswith("pending"))
        assert MetricValues(second)("limited_total", limit="forwarded_gaps") > 0
        link.is_full = False
        monkeypatch.setattr(ingress, "MAX_GAPS", 1)
        await publish(publisher, 2)
        assert details(await take(events, 2)) == [1, 2]


async def test_a_topic_that_only_the_publishers_hub_stores_is_delivered(tmp_path, subscribe):
    async with cluster(tmp_path, {}, UNSTORED) as (first, second), connect(only(first)) as publisher:
        events = await subscribe(second)
        await publish(publisher, 1)
        await publish(publisher, 2)
        assert details(await take(events, 2)) == [1, 2]


@pytest.mark.parametrize("type", ["hub.heads", "hub.gone", "hub.resend"])
async def test_only_hubs_may_send_these_messages(tmp_path, type):
    async with cluster(tmp_path, UNSTORED) as (hub,), a_peer(hub.ticket) as peer:
        peer.send(type, {"topic": "news", "at": [], "author": "a" * 64, "epoch": "0" * 16, "first": 1, "last": 1})
        await peer.receive("hub.error", code="ACCESS_DENIED")
