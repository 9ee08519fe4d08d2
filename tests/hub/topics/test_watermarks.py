"""Watermarks and sequence beginnings: what a hub reports after a restart, and to spokes that understand only
``topic.head``."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from broker import SpokeOptions
from broker.keys import read_state, write_state
from broker.protocol.codec import encode
from broker.protocol.topics import sequence_table
from tests.rig import FAST, a_hub, a_peer, cut, details, spokes, take, until


async def test_after_a_clean_restart_an_up_to_date_subscriber_is_complete_and_history_is_unknown(
    tmp_path: Path,
) -> None:
    async with a_hub(data=tmp_path, store={"engine": "memory"}) as first:
        ticket = first.ticket
        async with spokes(ticket, "pub", "sub", options=FAST) as (pub, sub), sub.subscribe("a") as events:
            await sub.call("hub.topics")
            await pub.publish("a", 1)
            assert details(await take(events, 1)) == [1]
            await first.__aexit__(None, None, None)
            async with a_hub(data=tmp_path, store={"engine": "memory"}), sub.subscribe("a", since="start") as all:
                await until(lambda: "pending" not in (events.verdict, all.verdict))
                assert (events.verdict, events.why) == ("complete", "")
                await pub.publish("a", 2)
                assert details(await take(events, 1)) == [2]
                assert events.verdict in ("complete", "repaired(1)"), "it may be announced before it comes"
                assert all.verdict == "unknown", "what the hub had before is gone"


@pytest.mark.slow
async def test_after_a_crash_history_is_unknown_but_reconnected_publishers_are_complete(tmp_path: Path) -> None:
    async with (
        a_hub(data=tmp_path, store={"engine": "memory"}) as first,
        spokes(first.ticket, "pub", "sub", options=FAST) as (pub, sub),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        await pub.publish("a", 1)
        assert details(await take(events, 1)) == [1]
        state = read_state(tmp_path)
        await first.__aexit__(None, None, None)
        write_state(tmp_path, state)  # a hub that is killed writes nothing
        async with a_hub(data=tmp_path, store={"engine": "memory"}):
            await until(lambda: events.verdict == "unknown")
            assert "killed" in events.why
            await until(lambda: [one.status for one in events.verdicts] == ["complete"])
            async with sub.subscribe("a", since=events.positions()) as anew:
                await sub.call("hub.topics")
                await pub.publish("a", 2)
                assert details(await take(anew, 1)) == [2]
                assert anew.verdict == "complete", "the new subscription starts with a clean verdict"


async def test_the_history_of_a_hub_that_never_had_events_is_complete(tmp_path: Path) -> None:
    for _ in range(2):
        async with (
            a_hub(data=tmp_path, store={"engine": "memory"}) as hub,
            spokes(hub.ticket, "sub") as (sub,),
            sub.subscribe("a", since="start") as events,
        ):
            await until(lambda events=events: events.verdict != "pending")
            assert events.verdict == "complete"


async def test_a_reconnecting_subscriber_learns_that_publishers_were_forgotten(monkeypatch) -> None:
    monkeypatch.setattr(sequence_table, "MAX_CURRENT_SEQUENCES", 1)
    monkeypatch.setattr(sequence_table, "MAX_IDLE_SEQUENCES", 1)
    monkeypatch.setattr(sequence_table, "EVICTION_BATCH", 1)
    async with (
        a_hub(topics={"ring_events": 16}) as hub,
        spokes(hub.ticket, "sub", "stays", options=FAST) as (sub, stays),
        a_peer(hub.ticket) as peer,
        sub.subscribe("a") as events,
        stays.subscribe("a") as all,
    ):
        await sub.call("hub.topics")
        cut(hub, "sub")
        topics = hub.router.topics
        for number in range(40):
            meta = {"author": f"{number:064x}", "epoch": "0" * 16, "seq": 1}
            topics.publish(peer.conn, "a", meta["author"], meta["epoch"], 1, encode("a", number, meta))
        hub.router.flush_all()
        assert len(await take(all, 40)) == 40
        await until(lambda: events.verdict not in ("pending", "complete"))
        assert events.why
        assert (all.verdict, all.why) == ("complete", "")


async def test_a_reconnecting_subscriber_learns_of_a_topic_that_was_evicted_twice() -> None:
    async with (
        a_hub(topics={"max_topics": 1}) as hub,
        spokes(hub.ticket, "sub", options=FAST) as (sub,),
        a_peer(hub.ticket) as peer,
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        cut(hub, "sub")
        topics, meta = hub.router.topics, {"author": "a" * 64, "epoch": "0" * 16, "seq": 1}
        topics.publish(peer.conn, "a", meta["author"], meta["epoch"], 1, encode("a", 1, meta))
        for name in ("b", "a", "b"):  # the second time it had nothing
            topics.open(name)
        hub.router.flush_all()
        await until(lambda: events.verdict not in ("pending", "complete"))
        assert (events.verdict, bool(events.why)) == ("unknown", True)


async def test_watermarks_follow_events_and_skip_lagging_subscribers(monkeypatch) -> None:
    def send_watermarks_every(seconds: float) -> None:
        monkeypatch.setattr("broker.hub.topics.watermarks.WATERMARK_INTERVAL", seconds)

    send_watermarks_every(0.01)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub") as (pub,),
        spokes(hub.ticket, "sub", options=SpokeOptions(subscription_events=4)) as (sub,),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        incarnation, number = events.handshake.watermarks[hub.node_id]
        await pub.publish("a", 0)
        await until(lambda: events.handshake.watermarks[hub.node_id] == (incarnation, number + 1))
        send_watermarks_every(3_600)  # none may reach the subscriber before the hub knows that it lags
        for _ in range(8):
            await pub.publish("a", 1)
        await pub.flush()
        await until(lambda: hub.router.topics.by_name["a"].paused)
        assert hub.router.watermarks.broadcast(swarms=True) == (incarnation, number + 2)
        await sub.call("hub.topics")
        assert (events.verdict, events.handshake.watermarks[hub.node_id]) == ("pending", (incarnation, number + 1))
        send_watermarks_every(0.01)
        assert len(await take(events, 9)) == 9
        await until(lambda: events.verdict == "complete")
        await until(lambda: events.handshake.watermarks[hub.node_id] == (incarnation, number + 2))


async def test_many_subscribers_get_their_watermarks_less_often(monkeypatch) -> None:
    monkeypatch.setattr("broker.hub.topics.watermarks.MAX_WATERMARK_RATE", 0.01)
    async with a_hub() as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub), sub.subscribe("a") as events:
        await events.settle()
        await pub.publish("a", 0)
        await take(events, 1)
        assert hub.router.watermarks.next_deadline() > time.monotonic() + 50


async def test_a_partly_refused_subscribe_reports_unknown_history() -> None:
    access = {"default": ["a"], "scopes": {"a": {"subscribe": ["a"]}}}
    async with a_hub(access=access) as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.register", {"operations": [], "protocol": 1, "capabilities": ["topic.begin"]})
        for topics, gap in (("aa", None), ("ab", "refused")):
            peer.send("__subscribe", {"topics": list(topics), "tag": topics})
            assert (await peer.receive("topic.begin", tag=topics)).get("gap") == gap


async def test_a_gossip_subscriber_gets_its_watermark_after_events_stop() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub") as (pub,),
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("a") as events,
    ):
        await until(lambda: events.handshake.has_start)
        await pub.publish("a", 0)
        await pub.flush()
        assert len(await take(events, 1)) == 1
        watermarks, state = hub.router.watermarks, hub.router.topics.by_name["a"]
        watermarks.broadcast(swarms=True)
        assert watermarks.next_deadline() is None
        state.gossip_subscribers.update(hub.router.lagging.last_watermarks)
        await pub.publish("a", 1)
        await pub.flush()
        watermarks.broadcast(swarms=False)
        assert watermarks.next_deadline() is not None
        watermarks.broadcast(swarms=True)
        assert watermarks.next_deadline() is None


async def test_spokes_without_topic_begin_are_sent_heads() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as old:
        published = await pub.publish("a", 1)
        await pub.flush()
        head = {"topic": "a", "author": pub.node_id, "epoch": published.epoch, "seq": 1}
        old.send("__subscribe", {"topics": ["a"], "tag": "now"})
        assert await old.receive("topic.head") == {**head, "baseline": True, "tag": "now"}
        old.send("__subscribe", {"topics": ["a"], "since": "start", "tag": "all"})
        assert await old.receive("topic.head") == {**head, "baseline": False, "tag": "all"}
        assert not any(message["type"] == "topic.begin" for message in old.received)


async def test_replies_larger_than_a_frame_come_in_chunks() -> None:
    async with (
        a_hub(limits={"max_frame_bytes": 4_096}) as hub,
        spokes(hub.ticket, "sub") as (sub,),
        a_peer(hub.ticket) as peer,
    ):
        for number in range(200):
            meta = {"author": f"{number:064x}", "epoch": "0" * 16, "seq": 1}
            hub.router.topics.publish(peer.conn, "a", meta["author"], "0" * 16, 1, encode("a", number, meta))
        hub.router.flush_all()
        async with sub.subscribe("a", since="start") as events:
            assert len(await take(events, 200)) == 200
            await until(lambda: events.verdict != "pending")
            assert (events.verdict, len(events.verdicts)) == ("complete", 200)
