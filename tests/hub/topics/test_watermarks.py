"""Marks and beginnings: what a hub says of itself after a restart, and to spokes that know heads alone."""

from __future__ import annotations

from pathlib import Path

from broker import SpokeOptions
from broker.keys import read_state, write_state
from broker.protocol.codec import encode
from broker.protocol.topics import sequence_table as authors
from tests.rig import FAST, a_hub, a_peer, cut, details, spokes, take, until


async def test_after_an_orderly_restart_who_knew_all_is_complete_and_the_past_is_unknown(tmp_path: Path) -> None:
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


async def test_after_a_crash_nobody_can_say_who_spoke_last_but_of_who_is_back_all_is_known(tmp_path: Path) -> None:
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
            await until(lambda: [one.word for one in events.verdicts] == ["complete"])
            async with sub.subscribe("a", since=events.positions()) as anew:
                await sub.call("hub.topics")
                await pub.publish("a", 2)
                assert details(await take(anew, 1)) == [2]
                assert anew.verdict == "complete", "it begins with a clean word"


async def test_the_past_of_a_hub_to_which_nothing_ever_came_is_known(tmp_path: Path) -> None:
    for _ in range(2):
        async with (
            a_hub(data=tmp_path, store={"engine": "memory"}) as hub,
            spokes(hub.ticket, "sub") as (sub,),
            sub.subscribe("a", since="start") as events,
        ):
            await until(lambda events=events: events.verdict != "pending")
            assert events.verdict == "complete"


async def test_who_was_away_while_authors_were_forgotten_is_told_that_something_may_be_missing(monkeypatch) -> None:
    monkeypatch.setattr(authors, "MAX_CURRENT_SEQUENCES", 1)
    monkeypatch.setattr(authors, "MAX_IDLE_SEQUENCES", 1)
    monkeypatch.setattr(authors, "EVICTION_BATCH", 1)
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


async def test_who_was_away_while_a_topic_was_ended_and_ended_again_is_told_so() -> None:
    async with (
        a_hub(topics={"most_topics": 1}) as hub,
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


async def test_a_mark_comes_each_second_with_events_and_to_nobody_who_is_behind() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub") as (pub,),
        spokes(hub.ticket, "sub", options=SpokeOptions(subscription_events=4)) as (sub,),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        life, number = events.marks[hub.node_id]
        await pub.publish("a", 0)
        await until(lambda: events.marks[hub.node_id] == (life, number + 1))
        for _ in range(8):
            await pub.publish("a", 1)
        await pub.flush()
        await until(lambda: hub.router.topics.by_name["a"].paused)
        assert hub.router.topics.watermarks.broadcast(swarms=True) == (life, number + 2)
        await sub.call("hub.topics")
        assert (events.verdict, events.marks[hub.node_id]) == ("pending", (life, number + 1))
        assert len(await take(events, 9)) == 9
        await until(lambda: events.verdict == "complete")
        await until(lambda: events.marks[hub.node_id] == (life, number + 2))


async def test_the_answer_to_a_subscribe_that_is_refused_in_part_has_a_gap() -> None:
    access = {"default": ["a"], "scopes": {"a": {"subscribe": ["a"]}}}
    async with a_hub(access=access) as hub, a_peer(hub.ticket) as peer:
        peer.say("hub.register", {"operations": [], "protocol": 1, "capabilities": ["topic.begin"]})
        for topics, gap in (("aa", None), ("ab", "refused")):
            peer.say("__subscribe", {"topics": list(topics), "tag": topics})
            assert (await peer.hears("topic.begin", tag=topics)).get("gap") == gap


async def test_who_hears_a_swarm_gets_its_mark_also_when_nothing_more_comes() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub") as (pub,),
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("a") as events,
    ):
        await until(lambda: events.placed)
        await pub.publish("a", 0)
        await pub.flush()
        assert len(await take(events, 1)) == 1
        marks, channel = hub.router.topics.watermarks, hub.router.topics.by_name["a"]
        marks.broadcast(swarms=True)
        assert marks.next_deadline() is None
        channel.gossip_subscribers.update(marks._lagging.last_watermarks)
        await pub.publish("a", 1)
        await pub.flush()
        marks.broadcast(swarms=False)
        assert marks.next_deadline() is not None
        marks.broadcast(swarms=True)
        assert marks.next_deadline() is None


async def test_spokes_without_the_capability_are_told_heads() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as old:
        place = await pub.publish("a", 1)
        await pub.flush()
        head = {"topic": "a", "author": pub.node_id, "epoch": place.epoch, "seq": 1}
        old.say("__subscribe", {"topics": ["a"], "tag": "now"})
        assert await old.hears("topic.head") == {**head, "baseline": True, "tag": "now"}
        old.say("__subscribe", {"topics": ["a"], "since": "start", "tag": "all"})
        assert await old.hears("topic.head") == {**head, "baseline": False, "tag": "all"}
        assert not any(message["type"] == "topic.begin" for message in old.received)


async def test_answers_larger_than_a_frame_come_in_parts() -> None:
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
