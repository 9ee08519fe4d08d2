"""A replay follows the order of arrival across topics, from the rings and from the store."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from broker.hub.store import retention
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics import backlog
from broker.protocol.topics import sequence_table
from broker.protocol.wire import CloseCode
from tests.hub.topics.rig import SMALL, publish_in_order, shuffled
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, conn_of, details, not_reading, spokes, take, until

pytestmark = pytest.mark.slow

PADDING = "x" * 20_000


async def numbers(events, count):
    return [one[0] if isinstance(one, list) else one for one in details(await take(events, count))]


@pytest.mark.parametrize("source", ["rings without a store", "rings", "store and rings", "store after a restart"])
async def test_a_replay_from_the_start_is_in_order(tmp_path, source):
    config = {"data": None if "without" in source else tmp_path, "topics": SMALL if source.startswith("store") else {}}

    async def check(hub):
        async with spokes(hub.ticket, "late") as (late,), late.subscribe("t.*", since="start") as events:
            assert await numbers(events, 150) == list(range(150))
            assert await events.settle(TIMEOUT) == "complete"

    async with a_hub(**config) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_in_order(pub, ["t.quiet", *shuffled(148), "t.quiet"])
        await check(hub)
    if "restart" in source:
        async with a_hub(**config) as hub:
            await check(hub)


@pytest.mark.parametrize("with_watermark", [True, False])
async def test_saved_positions_resume_in_order_without_reading_twice(tmp_path, monkeypatch, with_watermark):
    monkeypatch.setattr("broker.hub.topics.replay.LOOKAHEAD_OFFSETS", 1_024)
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub):
        await publish_in_order(pub, shuffled(40))
        async with sub.subscribe("t.*", since="start") as events:
            await take(events, 40)
            await events.settle(TIMEOUT)
            positions = events.positions()
        await publish_in_order(pub, shuffled(60, topics=8), 40)
    if not with_watermark:
        del positions[""]
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (sub,):
        async with sub.subscribe("t.*", since=positions) as events:
            assert await numbers(events, 60) == list(range(40, 100))
        assert MetricValues(hub)("events_delivered_total") == 60


@pytest.mark.parametrize("stored", [True, False])
async def test_events_published_during_a_replay_follow_it_even_on_a_new_topic(tmp_path, stored):
    async with a_hub(data=tmp_path if stored else None, topics=SMALL if stored else {}) as hub:  # noqa: SIM117
        async with spokes(hub.ticket, "pub", "sub") as (pub, sub):
            await publish_in_order(pub, ["t.done", *["t.a"] * 500, *["t.b"] * 500], padding=PADDING)
            async with sub.subscribe("t.*", since="start") as events:
                with not_reading(sub):
                    await until(lambda: hub.router.lagging.count)
                    await publish_in_order(pub, ["t.new", "t.done", "t.b", "t.a"], 1_001)
                assert await numbers(events, 1_005) == list(range(1_005))
                assert await events.settle(TIMEOUT) == "complete"
                assert not hub.router.lagging.count


async def test_a_replay_stays_in_order_across_a_reconnect(tmp_path):
    options = replace(FAST, subscription_events=50)
    async with (
        a_hub(data=tmp_path, topics=SMALL) as hub,
        spokes(hub.ticket, "pub", "sub", options=options) as (pub, sub),
    ):
        await publish_in_order(pub, [f"t.{number // 25 % 3}" for number in range(900)], padding=PADDING)
        async with sub.subscribe("t.*", since="start") as events:
            await until(lambda: events.paused)
            hub.router.sessions.close(conn_of(hub, "sub"), CloseCode.INTERNAL, "test")
            assert await numbers(events, 900) == list(range(900))


async def test_a_replay_that_pauses_stays_in_order_and_delays_no_other_subscription(tmp_path):
    options = replace(FAST, subscription_events=50)
    async with (
        a_hub(data=tmp_path, topics=SMALL) as hub,
        spokes(hub.ticket, "pub", "sub", options=options) as (pub, sub),
    ):
        await publish_in_order(pub, [f"t.{number // 25 % 3}" for number in range(900)], padding=PADDING)
        await publish_in_order(pub, ["other"] * 40)
        async with sub.subscribe("t.*", since="start") as slow:
            await until(lambda: slow.paused)
            async with sub.subscribe("other", since="start") as other:
                assert await numbers(other, 40) == list(range(40))
            assert await numbers(slow, 900) == list(range(900))
            assert await slow.settle(TIMEOUT) == "complete"


@pytest.mark.parametrize(("delay", "position"), [(0.0, range(900)), (3_600.0, [1_001])])
async def test_a_live_subscription_waits_for_a_replay_only_for_a_limited_time(tmp_path, monkeypatch, delay, position):
    monkeypatch.setattr(backlog, "MAX_LIVE_DELAY", delay)
    async with a_hub(data=tmp_path, topics=SMALL) as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub):
        await publish_in_order(pub, [*["t.a"] * 500, *["t.b"] * 500], padding=PADDING)
        async with sub.subscribe("t.stop") as live:
            await live.settle(TIMEOUT)
            async with sub.subscribe("t.*", since="start") as replay:
                with not_reading(sub):
                    await until(lambda: hub.router.lagging.count)
                    await publish_in_order(pub, ["t.new", "t.stop"], 1_000)
                found = await numbers(replay, 1_002)
                assert found.index(1_001) in position
                assert [number for number in found if number != 1_001] == list(range(1_001))
                assert await numbers(live, 1) == [1_001]
                assert [await one.settle(TIMEOUT) for one in (replay, live)] == ["complete"] * 2


async def test_removed_and_expired_events_are_reported_and_the_rest_stays_in_order(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    config = {"data": tmp_path, "topics": {"retention": {"t.short": {"events": 1}}}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub):
        await publish_in_order(pub, ["t.short", "t.a", "t.short", "t.b"])
        await publish_in_order(pub, ["t.a"], 4, ttl=0)
        await publish_in_order(pub, ["t.b", "t.a", "t.short", "t.b", "t.a"], 5)
        await until(lambda: hub.router.store.topics["t.short"].first == 2)
        async with sub.subscribe("t.*", since="start") as events:
            assert await numbers(events, 7) == [1, 3, 5, 6, 7, 8, 9]
            await events.settle(TIMEOUT)
            assert (events.summary.lost, events.summary.missing) == (3, 0)


async def test_pages_that_are_read_without_their_rows_keep_order_and_losses(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.topics.replay.MANY_ROWS", 1)
    monkeypatch.setattr("broker.hub.topics.replay.PAGE_BYTES", 1)
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub") as (pub,):
        for number in range(40):
            await pub.publish(f"t.{number % 3}", number, ttl=0 if number == 13 else None)
            if number % 4 == 3:
                await pub.flush(TIMEOUT)
    with closing(sqlite3.connect(tmp_path / "topics.db")) as db, db:
        assert db.execute("DELETE FROM run WHERE topic = 't.2' AND last = 9").rowcount == 1  # number 26
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (sub,):
        async with sub.subscribe("t.*", since="start") as events:
            found = await numbers(events, 38)
            assert [one for one in found if one < 26 or one % 3 != 2] == [
                one for one in range(40) if one != 13 and (one < 26 or one % 3 != 2)
            ]
            assert sorted(set(range(40)) - set(found)) == [13, 26]
            await events.settle(TIMEOUT)
            assert (events.summary.lost, events.summary.duplicates) == (2, 0)
        assert hub.router.store.damaged


async def test_a_replay_outlives_the_eviction_of_its_topics(tmp_path):
    async with (
        a_hub(data=tmp_path, topics={**SMALL, "max_topics": 4}) as hub,
        spokes(hub.ticket, "pub", "sub") as (pub, sub),
    ):
        await publish_in_order(pub, [*["t.a"] * 900, "t.victim", *["t.a"] * 20], padding=PADDING)
        async with sub.subscribe("t.*", since="start") as events:
            with not_reading(sub):
                await until(lambda: hub.router.lagging.count)
                await publish_in_order(pub, [f"other.{number // 2}" for number in range(20)])
                assert "t.victim" not in hub.router.topics.by_name
            assert await numbers(events, 920) == [number for number in range(921) if number != 900]
            assert await events.settle(0.1) != "complete"


async def test_positions_do_not_skip_the_stored_events_of_forgotten_publishers(tmp_path, monkeypatch):
    for name in ("MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "EVICTION_BATCH"):
        monkeypatch.setattr(sequence_table, name, 1)
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        for number in range(8):
            async with spokes(hub.ticket, "pub") as (pub,):
                await publish_in_order(pub, ["t.a"] * 10, 10 * number)
        async with spokes(hub.ticket, "sub") as (sub,), sub.subscribe("t.*", since={}) as events:
            assert await numbers(events, 80) == list(range(80))


async def test_a_client_without_capabilities_gets_the_same_order(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_in_order(pub, shuffled(100))
        async with a_peer(hub.ticket) as peer:
            peer.send("__subscribe", {"topics": ["t.*"], "since": "start"})
            await until(lambda: sum("meta" in one for one in peer.received) == 100)
            assert [one["detail"] for one in peer.received if "meta" in one] == list(range(100))


async def test_the_last_values_of_many_topics_take_few_reads(tmp_path, monkeypatch):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub") as (pub,):
        for number in range(600):
            await pub.publish(f"t.{number % 300}", number)
        await pub.flush(TIMEOUT)
    reads, query = [], TopicStore.query
    monkeypatch.setattr(TopicStore, "query", lambda *args: reads.append(args) or query(*args))
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (sub,):
        reads.clear()
        async with sub.subscribe("t.*", since="last") as events:
            assert sorted(await numbers(events, 300)) == list(range(300, 600))
            assert await events.settle(TIMEOUT) == "complete"
        assert len(reads) <= 4


async def test_a_gap_in_a_sequence_lets_no_topic_pass(tmp_path):
    async def check(hub):
        async with spokes(hub.ticket, "late") as (late,), late.subscribe("t.*", since="start") as events:
            assert await numbers(events, 4) == [0, 1, 2, 3]
            assert await events.settle(TIMEOUT) == "lost([2, 4])"

    async with a_hub(data=tmp_path) as hub, a_peer(hub.ticket) as peer:
        for number, (topic, seq) in enumerate([("t.a", 1), ("t.a", 5), ("t.a", 6), ("t.b", 1)]):
            peer.send(topic, number, meta={"author": peer.endpoint.node_id, "epoch": "0" * 16, "seq": seq})
            await peer.receive("topic.ack", topic=topic, seq=seq)
        await check(hub)
    async with a_hub(data=tmp_path) as hub:
        await check(hub)
