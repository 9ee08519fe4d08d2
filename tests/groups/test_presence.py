"""Presence and wills."""

from contextlib import nullcontext

import pytest

from broker import Will, connect
from broker import _gossip_ext as ext
from broker.errors import EventTooLarge, NotJson, TopicError
from tests.groups.rig import all_of, crashing_peer, online_in_store, watching
from tests.hub.cluster.rig import two_hubs
from tests.rig import FAST, a_hub, cut, details, take, until


async def test_a_reconnect_is_not_published_and_a_goodbye_leaves_no_will():
    async with a_hub() as hub, watching(hub) as events:
        async with connect(hub.ticket, name="sensor", will=Will("state", "gone", after=600), options=FAST) as sensor:
            assert details(await take(events, 1)) == [{"id": sensor.node_id, "name": "sensor", "online": True}]
            cut(hub, "sensor")
            await until(lambda: sensor.counts()["connects"] == 2)
        assert await all_of(events, 1) == [False]


async def test_a_late_subscriber_sees_who_is_online():
    async with a_hub() as hub, connect(hub.ticket, presence=True) as sensor:
        await sensor.call("hub.spokes")
        async with watching(hub) as events:
            assert await all_of(events, 1) == [True]


async def test_the_last_connection_of_a_node_leaves_the_newest_will():
    secret = ext.generate_secret()
    async with a_hub() as hub, watching(hub) as events:
        async with (
            crashing_peer(hub, detail="old", secret=secret) as old,
            crashing_peer(hub, detail="new", secret=secret),
        ):
            old.endpoint.close_connection(old.conn, 0, "")
            await until(lambda: len(hub.router.sessions) == 2)
            assert await all_of(events, 1) == [True]
        will, presence = await take(events, 2)
        assert (will.detail, will.meta["will"], presence.detail["online"]) == ("new", ext.node_id(secret), False)


@pytest.mark.slow
async def test_a_will_outlives_the_hub_and_is_published_once(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.RECONNECT_TIME", 0.3)
    async with a_hub(data=tmp_path) as hub:
        sensor = crashing_peer(hub, after=0.2)
        await sensor.__aenter__()
    await sensor.__aexit__(None, None, None)
    for _ in range(2):
        async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as spoke:
            await until(lambda: not online_in_store(hub))
            async with spoke.subscribe("state", since="start") as events:
                assert await all_of(events, 1) == ["gone"]


@pytest.mark.parametrize(("topic", "code"), [("state", "ACCESS_DENIED"), ("hub.presence.x", "RESERVED_TOPIC")])
async def test_a_will_needs_permission_to_publish(topic, code):
    access = {"scopes": {"s": {"subscribe": ["state", "hub.presence.*"], "call": [">"]}}, "default": ["s"]}
    async with a_hub(access=access) as hub, watching(hub) as events:
        async with crashing_peer(hub, topic=topic) as peer:
            await peer.receive("hub.error", code=code)
        assert await all_of(events, 2) == [True, False]


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_spokes_cannot_publish_to_presence_topics(carrier):
    async with a_hub(topics={"carrier": carrier}) as hub, watching(hub) as events:
        async with crashing_peer(hub) as peer:
            topic = f"hub.presence.{peer.endpoint.node_id}"
            peer.send(topic, {"online": False})
            await peer.receive("hub.error", about=topic)
            peer.send("topic.head", {"topic": topic, "epoch": "0" * 16, "seq": 5, "acked": 0})
            await peer.receive("hub.error", about=topic)
            assert topic not in hub.router.swarms.by_topic
        assert set(await all_of(events, 3)) == {True, "gone", False}


def test_a_will_is_checked_when_it_is_made():
    for error, arguments in [(TopicError, ["a.*"]), (NotJson, ["a", b""]), (EventTooLarge, ["a", "x" * 2_000])]:
        with pytest.raises(error):
            Will(*arguments)


async def test_a_spoke_that_moved_to_another_hub_leaves_no_will(tmp_path):
    secret = ext.generate_secret()
    async with two_hubs(tmp_path) as (one, two), watching(one) as events:
        async with crashing_peer(two, detail="at two", secret=secret):
            async with crashing_peer(one, detail="at one", secret=secret):
                pass
            await until(lambda: not online_in_store(one))
            assert await all_of(events, 1) == [True]
        assert "at two" in details(await take(events, 2))


@pytest.mark.parametrize("has_moved", [True, False])
async def test_a_hub_that_was_cut_off_asks_the_others_before_it_publishes_a_will(tmp_path, has_moved):
    secret = ext.generate_secret()
    async with (
        two_hubs(tmp_path) as (one, two),
        watching(one) as events,
        crashing_peer(two, after=600, secret=secret) if has_moved else nullcontext(),
        crashing_peer(one, secret=secret),
    ):
        router = one.router
        for conn in [*(hub.peer for hub in router.sessions.hubs()), *router.sessions.by_node[ext.node_id(secret)]]:
            router.closed(conn, None, "idle timeout", False)
            router.endpoint.close_connection(conn, 0, "")
        await until(lambda: not online_in_store(one))
        expected = [True] if has_moved else [True, False, "gone"]
        taken = details(sorted(await take(events, len(expected)), key=lambda event: event.type))
        assert [one["online"] if isinstance(one, dict) else one for one in taken] == expected
        assert not events.queued


async def test_presence_is_bounded_and_evicts_no_user_topic(monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.MAX_PRESENT", 1)
    async with a_hub(topics={"max_topics": 2}) as hub:
        for _ in range(3):
            async with connect(hub.ticket, presence=True) as spoke:
                await spoke.publish("users")
                await spoke.flush()
                async with crashing_peer(hub) as second:
                    await second.receive("hub.error", code="LIMIT")
                assert set(hub.router.topics.by_name) == {"users", f"hub.presence.{spoke.node_id}"}
        assert hub.router.topics.by_name["users"].published == 3
        assert hub.router.metrics.registry.get_sample_value("broker_limited_total", {"limit": "presence"}) == 3
