"""`Hub.reload` with new carriers, a new uplink or new patterns for metric labels, while spokes stay connected."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from broker import HubConfig
from broker.errors import TopicError
from broker.hub import tuning
from broker.hub.gossip import swarms
from broker.protocol.gossip import mode
from broker.protocol.wire import UPLINK_REPORTS
from broker.runtime.tasks import in_background
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.fuzz.endpoint import FakeEndpoint
from tests.hub.cluster.rig import invite_ticket
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, UPLINK, Fleet, node
from tests.hub.gossip.rig import event
from tests.hub.metrics.rig import HTTP, scrape, shows
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, details, spokes, take, until
from tests.spoke.files.rig import STEP, TOPIC, content, pieces, publish

NODE_ID = "ab" * 32


def reload(hub, **tables):
    return hub.reload(HubConfig.model_validate(hub.config.model_dump(exclude_unset=True) | tables))


def tune(fleet, **topics):
    fleet.router.tuner.tune(HubConfig(topics=topics))
    fleet.router.scheduler.flush()


def by_gossip(hub):
    return MetricValues(hub)("topic_subscribers", carrier="gossip")


def spoke_connections(hubs):
    return [[one.peer for one in hub.router.sessions.values() if not one.is_hub and one.registered] for hub in hubs]


class Broadcast:
    """A publisher that does not pause, and the subscriptions to its topic."""

    def __init__(self, publisher, subscriptions):
        self.publisher, self.subscriptions, self.count = publisher, subscriptions, 0

    async def run(self):
        while True:
            await self.publisher.publish("a", self.count)
            self.count += 1
            await asyncio.sleep(0.005)

    async def goes_on(self):
        before = self.count
        await until(lambda: self.count > before + 5)


@asynccontextmanager
async def a_broadcast(*hubs, each=4):
    """Publish during the block. Then check that each subscriber has all events once, in order, on one connection."""
    async with AsyncExitStack() as stack:
        readers = [one for hub in hubs for one in await stack.enter_async_context(spokes(hub.ticket, *"wxyz"[:each]))]
        (publisher,) = await stack.enter_async_context(spokes(hubs[0].ticket, "publisher"))
        broadcast = Broadcast(publisher, [await stack.enter_async_context(one.subscribe("a")) for one in readers])
        await until(lambda: all(len(hub.router.subscriptions) == each for hub in hubs))
        async with in_background(broadcast.run()):
            await broadcast.goes_on()
            connections = spoke_connections(hubs)
            yield broadcast
            await broadcast.goes_on()
        await publisher.publish("a", "end")
        for events in broadcast.subscriptions:
            assert details(await take(events, broadcast.count + 1)) == [*range(broadcast.count), "end"]
            assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))
        assert spoke_connections(hubs) == connections


# Carriers.


@pytest.mark.slow
async def test_a_running_topic_moves_to_gossip_and_back():
    async with a_hub() as hub, a_broadcast(hub) as broadcast:
        assert reload(hub, topics={"carriers": {"a": "gossip"}}) == []
        await until(lambda: by_gossip(hub) == 4)
        await broadcast.goes_on()
        reload(hub, topics={"carrier": "stream"})
        await until(lambda: by_gossip(hub) == 0)
        assert (hub.config.topics.carrier, hub.config.topics.carriers) == ("stream", {})


@pytest.mark.slow
@pytest.mark.extended
async def test_the_hubs_of_a_cluster_change_their_carriers_one_by_one(tmp_path, monkeypatch):
    monkeypatch.setattr(mode, "RETURN_DELAY", 0)
    async with (
        a_hub(**on_redis(tmp_path / "one")) as one,
        a_hub(**on_redis(tmp_path / "two"), join=invite_ticket(one, "realm").encode()) as two,
        a_broadcast(one, two) as broadcast,
    ):

        async def change(hub, carrier, expected):
            reload(hub, topics={"carrier": carrier})
            await until(lambda: (by_gossip(one), by_gossip(two)) == expected, 2 * TIMEOUT)
            await broadcast.goes_on()

        await change(one, "gossip", (4, 0))
        await change(two, "stream", (4, 0))
        await change(two, "auto", (4, 0))
        await change(two, "gossip", (4, 4))
        await change(one, "stream", (0, 4))
        await change(two, "auto", (0, 0))
        await until(lambda: not (one.router.swarms.by_topic or two.router.swarms.by_topic), 2 * TIMEOUT)


@pytest.mark.slow
async def test_stream_ends_the_requests_of_programs():
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "reader", "publisher") as (reader, publisher),
        reader.subscribe("a", carrier="gossip") as events,
    ):
        await publisher.publish("a", 1, carrier="gossip")
        reload(hub, topics={"carrier": "stream"})
        await until(lambda: reader.carrier("a") == publisher.carrier("a") == "stream")
        with pytest.raises(TopicError, match="the hub refused gossip"):
            await publisher.publish("a", 0, carrier="gossip")
        await publisher.publish("a", 2)
        assert details(await take(events, 2)) == [1, 2]


async def test_gossip_waits_for_a_restart_if_the_hub_started_without_it():
    async with a_hub(gossip={"enabled": False}) as hub:
        others = {"open": False, "gossip": {}, "metrics": {"topic_patterns": ["a.*"]}}
        assert reload(hub, topics={"carriers": {"a": "gossip"}}, **others) == ["topics.carriers", "gossip.enabled"]
        assert (hub.config.open, hub.config.topics.carriers) == (False, {})
        topics = {"carrier": "stream", "retention": {"a": False}, "cpu_deliveries": 5}
        assert reload(hub, topics=topics, **others) == ["topics.retention", "topics.cpu_deliveries", "gossip.enabled"]


def test_a_removed_carrier_returns_a_light_topic_to_streams_and_a_swarm_that_ends_begins_again():
    fleet = Fleet(topics={"carrier": "gossip"})
    fleet.publish()
    fleet.join()
    tune(fleet)
    fleet.run_until(lambda: fleet.invitation()["id"] is None)
    tune(fleet, carrier="gossip")
    fleet.leave()
    fleet.run_until(lambda: fleet.invitation()["id"])
    assert fleet.invitation()["mode"] == "gossip"


def test_a_standby_swarm_begins_to_carry_its_topic():
    fleet = Fleet()
    fleet.stand_by()
    tune(fleet, carrier="gossip")
    fleet.run_until(lambda: fleet.invitation()["mode"] == "gossip", 1.0)


def test_a_burst_that_waits_for_a_swarm_leaves_by_stream():
    fleet = Fleet()
    fleet.publish(500, 4_000)
    fleet.run_until(fleet.invitation)
    assert len(fleet.streamed(MEMBERS[0])) < 500
    tune(fleet, carrier="stream")
    fleet.publish(500, 4_000)
    assert fleet.streamed(MEMBERS[0]) == list(range(1, 1_001))


def test_a_spoke_that_was_away_leaves_a_swarm_that_only_hubs_use():
    fleet = Fleet(topics={"carrier": "gossip"})
    fleet.publish()
    fleet.join()
    fleet.router.swarms.by_topic["a"].selector.change("other_hub", 1_000)
    tune(fleet, carrier="stream")
    fleet.run_until(lambda: all(fleet.invitation(conn)["id"] is None for conn in MEMBERS), 1.0)
    fleet.endpoint.sent.clear()
    fleet.send_message(MEMBERS[0], "topic.swarm", topic="a", generation=1, joined=True)
    assert fleet.invitation()["id"] is None


def test_many_topics_change_in_steps_and_take_the_places_of_the_swarms_that_end(monkeypatch, caplog):
    monkeypatch.setattr(swarms, "MAX_SWARMS", 10)
    monkeypatch.setattr(tuning, "STEP_WORK", 5)
    fleet = Fleet(topics={"carriers": {"old.*": "gossip"}})
    for topic in (*(f"old.{n}" for n in range(10)), *(f"new.{n}" for n in range(15))):
        fleet.send(PUBLISHER, [event(node(PUBLISHER), 1, topic=topic)])
    running = fleet.router.swarms.by_topic
    tune(fleet, carrier="stream", carriers={"new.*": "gossip"})
    assert any(one.membership.active for one in running.values())
    fleet.run(15)
    assert running.keys() == {f"new.{n}" for n in range(5, 15)}
    assert caplog.text.count("already have a swarm") == 1


# The uplink.


@pytest.mark.parametrize(("before", "after"), [(1e9, UPLINK / 100), (UPLINK / 100, 1e9)])
def test_steady_traffic_follows_a_new_uplink(before, after):
    fleet = Fleet(topics={"uplink_bytes": before})

    def gossips_after(seconds):
        for _ in range(seconds):
            fleet.publish(size=1_900)
            fleet.run(1)
        return fleet.invitation().get("mode") == "hub"

    assert gossips_after(3) == (before < after)
    tune(fleet, uplink_bytes=after)
    assert gossips_after(15) == (after < before)


def test_a_running_swarm_gets_the_width_of_a_new_uplink():
    def fed_by_hub(fleet):
        fleet.run(1)
        return sum(fleet.place(conn)["parent"] == fleet.endpoint.node_id for conn in MEMBERS)

    wide = {"carrier": "gossip", "uplink_bytes": 1e9}
    tuned = Fleet(FakeEndpoint(), topics=wide | {"uplink_bytes": 100_000})
    restarted = Fleet(FakeEndpoint(), topics=wide)
    for fleet in (tuned, restarted):
        fleet.publish()
        fleet.join()
    assert fed_by_hub(tuned) < fed_by_hub(restarted)
    tune(tuned, **wide)
    assert fed_by_hub(tuned) == fed_by_hub(restarted)


def test_subscribers_measure_their_uplinks_once_their_topic_may_use_gossip():
    fleet = Fleet(topics={"carrier": "stream"})
    newcomer = MEMBERS.stop
    fleet.connect(newcomer, *GOSSIP_CAPABILITIES, UPLINK_REPORTS, addrs=[f"192.0.2.{newcomer}:1"])
    fleet.subscribe(newcomer)
    fleet.run(1)
    assert not fleet.received(newcomer, "hub.uplink")
    tune(fleet)
    fleet.run_until(lambda: fleet.received(newcomer, "hub.uplink"))


async def test_a_removed_uplink_is_estimated_again():
    async with a_hub(topics={"uplink_bytes": 5_000}) as hub:
        reload(hub, topics={"uplink_bytes": 7_000})
        assert MetricValues(hub)("uplink_bytes_per_second", source="configured") == 7_000
        reload(hub, topics={})
        assert MetricValues(hub)("uplink_bytes_per_second", source="at_least")


@pytest.mark.slow
async def test_the_receivers_of_a_file_follow_the_carrier_and_the_uplink(tmp_path):
    data = content(1, 1_000 * STEP)
    async with (
        a_hub(data=tmp_path / "data", topics={"uplink_bytes": 20 * STEP}) as hub,
        spokes(hub.ticket, "sender", "x", "y", "z") as (sender, *devices),
        AsyncExitStack() as stack,
    ):

        def are_linked():
            return [len(one.endpoint.overview([]).paths) > 1 for one in devices]

        paths = [tmp_path / str(number) for number in range(len(devices))]
        for device, path in zip(devices, paths, strict=True):
            await stack.enter_async_context(in_background(device.follow_file(TOPIC, path)))
        await publish(sender, pieces(data)[:5])
        await until(lambda: all(are_linked()))
        reload(hub, topics={"uplink_bytes": 20 * STEP, "carrier": "stream"})
        await until(lambda: not any(are_linked()))
        reload(hub, topics={"uplink_bytes": 1_024})
        await until(lambda: all(are_linked()))
        await publish(sender, pieces(data)[5:])
        reload(hub, topics={})
        await until(lambda: all(path.exists() and path.read_bytes() == data for path in paths))


# The patterns of metric labels.


async def send(spoke, *topics):
    for topic in topics:
        await spoke.publish(topic, None)
    await spoke.flush()


async def published(hub):
    seen = await scrape(hub)
    return {label: seen[f"events_published_total topic={label}"] for label in seen.values("topic") - {"other"}}


async def test_labels_that_still_apply_keep_their_counts_and_the_others_end(caplog):
    caplog.set_level("INFO", "broker.hub")
    topics = "a.x", "a.y", "b.x", "c.x", "listed", "plain", f"d.{NODE_ID}"
    patterns = ["a.*", "b.*", "listed", "unused", "d.*"]
    async with a_hub(http=HTTP, metrics={"topic_patterns": patterns}) as hub, spokes(hub.ticket, "one") as (spoke,):
        await send(spoke, *topics)
        reload(hub, metrics={"topic_patterns": ["a.y", "a.*", "c.>", "plain"]})
        assert await published(hub) == {"a.y": 0, "a.*": 2, "b.x": 0, "c.>": 0, "listed": 1, "plain": 1, "d.*": 1}
        await send(spoke, *topics)
        assert await published(hub) == {"a.y": 1, "a.*": 3, "b.x": 1, "c.>": 1, "listed": 2, "plain": 2, "d.*": 2}
        reload(hub, metrics={"topic_patterns": ["a.*", "a.y", "c.>", "plain"]})
        assert "metrics.topic_patterns: reordered" in caplog.text
        reload(hub, metrics={})
        assert await published(hub) == {"a.x": 0, "a.y": 1, "b.x": 1, "c.x": 0, "listed": 2, "plain": 2, "d.*": 2}


async def test_the_topics_of_removed_patterns_stay_within_the_limit():
    topics = [*"abcd", *(f"e.{number}" for number in range(5))]
    metrics = {"topic_labels": 3}
    async with (
        a_hub(http=HTTP, metrics=metrics | {"topic_patterns": [*"abcd", "e.*"]}) as hub,
        spokes(hub.ticket, "one") as (spoke,),
    ):
        await send(spoke, *topics)
        reload(hub, metrics=metrics)
        await send(spoke, *topics)
        assert await published(hub) == {"a": 2, "b": 2, "c": 2}
        await shows([hub], {"events_published_total topic=other": 6, "topics_unlabelled": 6})


async def test_datagrams_are_counted_under_a_new_pattern():
    async with a_hub(http=HTTP, metrics={"topic_patterns": ["a.>"]}) as hub, spokes(hub.ticket, "one") as (spoke,):
        await spoke.publish("a.x", 1, carrier="datagram")
        await shows([hub], {"events_published_total topic=a.> carrier=datagram": 1})
        reload(hub, metrics={"topic_patterns": ["a.*", "a.>"]})
        await shows([hub], {"events_published_total topic=a.* carrier=datagram": 0})
        await spoke.publish("a.x", 2, carrier="datagram")
        await shows([hub], {f"events_published_total topic={one} carrier=datagram": 1 for one in ("a.*", "a.>")})
