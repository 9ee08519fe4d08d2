"""Gossip topics at a real hub: subscribers move between stream and swarm without missing events."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from broker.hub.topics import lagging as readers
from broker.protocol.codec import encode
from broker.protocol.gossip import mode as carrier
from broker.protocol.gossip.batches import Frame
from broker.spoke.gossip.swarms import REPAIR_DELAY_RANGE
from tests.hub.gossip.rig import (
    EPOCH,
    a_gossip_peer,
    event,
    gossip_peers,
    out_of_stream,
    repair_cache,
    streamed_details,
)
from tests.rig import MetricValues, Peer, a_hub, a_peer, until

GOSSIP: dict[str, Any] = {"topics": {"carrier": "gossip"}}


async def begin(peer: Peer, topic: str = "a") -> None:
    """Publish the topic's first event, so that the topic exists."""
    peer.send(topic, 0)
    await peer.receive("topic.ack", topic=topic)


async def test_members_link_as_assigned_and_confirm_an_event_that_arrives_in_compressed_chunks() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket) as old, gossip_peers(hub, *"vwxyz", want=True) as members:
        swarm = hub.router.swarms.by_topic["a"]
        parents = {one: swarm.overlay.places[one.node_id].parent.id for one in members}
        assert {*parents.values()} > {hub.node_id}
        await until(lambda: all(parents[one] in one.swarms["a"].neighbours() for one in members))
        old.send("a", "x" * 40_000)
        await until(lambda: all(one.events for one in members) and swarm.membership.progress.idle)
        for one in members:
            assert one.swarms["a"].counters()["chunks_in"]
            assert one.swarms["a"].counters()["compression_saved_bytes_in"]
            assert out_of_stream(hub, one)


async def test_a_member_gets_no_stream_copy_and_receives_from_stream_publishers() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket, name="old") as old:
        await begin(old)
        async with gossip_peers(hub, "x", "y") as (x, y):
            for number in range(1, 4):
                old.send("a", number)
            await until(lambda: len(x.events) >= 3 and len(y.events) >= 3)
            assert [author for author, _, _ in x.events] == [old.endpoint.node_id] * 3
            assert [seq for _, _, seq in x.events] == [2, 3, 4]
            assert streamed_details(x) == streamed_details(y) == [], "the stream leaves them out"
            numbers = MetricValues(hub)
            assert numbers("events_published_total", carrier="gossip") == 4
            assert numbers("swarms") == 1
            assert numbers("swarm_members") == 2
            assert numbers("swarm_events_total", direction="out") == 3, "no member had joined when the first event came"
            assert numbers("carrier_switches_total", to="gossip") == 1


async def test_a_stream_subscriber_receives_gossiped_events_and_the_publisher_is_acknowledged() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket, name="old") as old:
        old.send("__subscribe", {"topics": [">"]})
        await begin(old)
        async with gossip_peers(hub, "x", "y", reports=False) as (x, y):
            assert x.gossip("a", 1, 600)
            ack = await x.receive("topic.ack", seq=600)
            assert (ack["epoch"], ack["topic"]) == (EPOCH, "a")
            await until(lambda: len(streamed_details(old)) >= 601 and len(set(y.events)) >= 600)
            assert streamed_details(old) == [0, *range(1, 601)]
            assert sorted(set(y.events)) == [(x.node_id, EPOCH, seq) for seq in range(1, 601)]
            assert streamed_details(y) == []


async def test_a_late_joiner_is_served_from_the_ring_until_it_has_joined() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", want=True) as (x,):
        x.gossip("a", 1, 50)
        await x.receive("topic.ack", seq=50)
        async with a_gossip_peer(hub, "late") as late:
            late.subscribe("a", since="start")
            for seq in range(51, 400):
                x.gossip("a", seq, seq)
            await until(lambda: out_of_stream(hub, late))
            x.gossip("a", 400, 420)
            head = await late.receive("topic.head", author=x.node_id, baseline=False)
            assert head["seq"] >= 50
            await until(lambda: (x.node_id, EPOCH, 420) in late.events)
            await x.receive("topic.ack", seq=420)
            stream = streamed_details(late)
            assert stream == list(range(1, len(stream) + 1)), "each once and in order"
            missing = set(range(1, 421)) - set(stream) - {seq for _, _, seq in late.events}
            assert not missing


async def test_a_member_that_leaves_continues_by_stream_from_its_position() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 10)
        await until(lambda: len(y.events) >= 10)
        await x.receive("topic.ack", seq=10)  # the hub may get the events later than y does
        y.report(joined=False)
        y.subscribe("a", since={"a": {x.node_id: [EPOCH, 7]}})
        x.gossip("a", 11, 20)
        await until(lambda: len(streamed_details(y)) >= 13)
        assert streamed_details(y) == list(range(8, 21))
        assert not out_of_stream(hub, y)
        assert out_of_stream(hub, x)


@pytest.mark.slow
async def test_a_member_that_loses_the_swarm_returns_to_the_stream_and_gets_all_heads() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 10)
        await x.receive("topic.ack", seq=10)
        y.received.clear()
        y.report(joined=False, want=True)
        head = await y.receive("topic.head", author=x.node_id)
        assert (head["seq"], head["baseline"]) == (10, False)
        told = await y.receive("topic.swarm", generation=1)
        assert [place["id"] for place in told["bootstrap"]] == [hub.node_id, x.node_id]
        assert told["bootstrap"][1]["addrs"][0] == x.endpoint.addrs()[0]


async def test_a_gap_is_requested_from_the_publisher_and_filled_in_order() -> None:
    async with (
        a_hub(**GOSSIP) as hub,
        a_peer(hub.ticket) as old,
        gossip_peers(hub, "x", want=True) as (x,),
    ):
        old.send("__subscribe", {"topics": ["a"]})
        x.gossip("a", 1, 5)
        await x.receive("topic.ack", seq=5)
        x.gossip("a", 8, 10)
        hole = await x.receive("topic.repair", author=x.node_id)
        assert (hole["epoch"], hole["from"], hole["to"]) == (EPOCH, 6, 7)
        assert max(streamed_details(old)) == 5, "events behind a gap wait"
        x.publish("a", 6, 7)
        await x.receive("topic.ack", seq=10)
        await until(lambda: len(streamed_details(old)) >= 10)
        assert streamed_details(old) == list(range(1, 11))
        numbers = MetricValues(hub)
        assert numbers("swarm_repairs_total", direction="asked") == 1
        assert numbers("swarm_sequences", verdict="repaired") == 1


async def test_a_publisher_that_resends_a_duplicate_is_acknowledged_again() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", want=True) as (x,):
        x.gossip("a", 1, 5)
        await x.receive("topic.ack", seq=5)
        x.received.clear()
        x.publish("a", 4, 5)
        assert (await x.receive("topic.ack"))["seq"] == 5
        assert MetricValues(hub)("events_duplicates_total", topic="a") == 2


async def test_events_that_the_publisher_no_longer_has_are_reported_as_lost() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket) as old, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 5)
        await x.receive("topic.ack", seq=5)
        x.gossip("a", 8, 10)
        hole = await x.receive("topic.repair")
        y.send("topic.lost", hole)  # nobody asked it
        x.send("topic.lost", hole)
        await x.receive("topic.ack", seq=10)
        old.send("topic.repair", {**hole, "from": 1, "to": 10})
        await until(lambda: len(streamed_details(old)) >= 8)
        assert streamed_details(old) == [1, 2, 3, 4, 5, 8, 9, 10]
        assert (await old.receive("topic.lost"))["to"] == 7
        assert MetricValues(hub)("swarm_sequences", verdict="lost") == 1


async def test_the_hub_sends_heartbeats_in_each_swarm() -> None:
    """Gossip deduplicates messages by content, so heartbeats must differ."""
    async with (
        a_hub(**GOSSIP) as hub,
        gossip_peers(hub, "x", want=True, waits=False, says=False) as (x,),
    ):
        await until(lambda: len([author for author, _, _ in x.heads if author == hub.node_id]) >= 3)


async def test_events_are_not_forwarded_before_any_member_has_joined() -> None:
    """A flood would break the tree that the first heartbeats build, and all subscribers are still served by stream."""
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket, name="old") as old, a_gossip_peer(hub, "x", says=False) as x:
        await begin(old)
        x.subscribe("a")
        await until(x.has_joined)
        for number in range(1, 21):
            old.send("a", number)
        await until(lambda: len(streamed_details(x)) >= 20)
        assert MetricValues(hub)("swarm_events_total", direction="out") == 0
        x.report(joined=True)
        await x.until_joined(hub)
        old.send("a", 21)
        await until(lambda: bool(x.events))
        assert [seq for _, _, seq in x.events] == [22]
        assert len(streamed_details(x)) == 20, "the stream leaves it out"


@pytest.mark.slow
async def test_the_hub_announces_a_head_on_behalf_of_a_stream_publisher() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket) as old:
        await begin(old)
        async with gossip_peers(hub, "x", reports=False) as (x,):
            old.send("a", 1)
            await until(lambda: any(author == old.endpoint.node_id and seq == 2 for author, _, seq in x.heads))


async def test_a_topic_by_stream_refuses_a_swarm() -> None:
    async with a_hub(topics={"carriers": {"a": "stream", "b.*": "gossip"}}) as hub, a_gossip_peer(hub, "x") as x:
        x.request_swarm()
        error = await x.receive("hub.error", code="NO_SWARM")
        assert error["about"] == "a"
        x.subscribe("a", "b.>")
        x.publish("a", 1)
        x.publish("b.c", 1)
        await x.until_joined(hub, "b.c")
        rows = {row["topic"]: row["carrier"] for row in await topics(hub)}
        assert (rows["a"], rows["b.c"]) == ("stream", "gossip")


async def topics(hub: Any) -> list[dict[str, Any]]:
    async with a_peer(hub.ticket) as peer:
        peer.send("call.requested", {"requestId": "1", "operationId": "hub.topics", "input": None})
        rows: list[dict[str, Any]] = (await peer.receive("call.responded"))["output"]
        return rows


async def test_with_gossip_disabled_no_spoke_is_invited() -> None:
    async with a_hub(gossip={"enabled": False}) as hub, a_gossip_peer(hub, "x") as x:
        x.request_swarm()
        await x.receive("hub.error", code="NO_SWARM")
        assert not x.peers


async def test_a_spoke_whose_messages_have_another_size_stays_with_the_stream() -> None:
    async with a_hub(gossip={"message_bytes": 1_024}, **GOSSIP) as hub, a_gossip_peer(hub, "x") as x:
        error = await x.receive("hub.error", code="NO_SWARM")
        assert "1024" in error["message"]
        x.subscribe("a")
        x.publish("a", 1)
        await until(lambda: streamed_details(x) == [1])
        assert "a" not in x.invitations


@pytest.mark.slow
async def test_auto_moves_an_expensive_topic_to_gossip_and_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carrier, "RETURN_DELAY", 0.5)
    names = [f"s{number}" for number in range(8)]
    async with a_hub(topics={"cpu_deliveries": 400.0}) as hub, a_peer(hub.ticket, name="old") as old:
        await begin(old)
        async with gossip_peers(hub, *names, waits=False) as members:
            sent = 0

            def some() -> bool:
                nonlocal sent
                sent += 1
                old.send("a", sent)
                return all(out_of_stream(hub, one) for one in members)

            await until(some)  # a hundred a second and more
            assert (await topics(hub))[0]["carrier"] == "gossip"

            def few() -> bool:
                nonlocal sent
                if hub.router.topics.by_name["a"].published == sent + 1:
                    sent += 1
                    old.send("a", sent)
                return "a" not in hub.router.swarms.by_topic

            # The few events published during the move arrive too.
            await until(lambda: "a" not in hub.router.swarms.by_topic)
            await until(few)
            old.send("a", "end")
            for one in members:
                await until(lambda one=one: "end" in streamed_details(one))  # type: ignore[misc]
                stream = [number for number in streamed_details(one) if number != "end"]
                gossip = {seq - 1 for _, _, seq in one.events}
                assert set(range(1, sent + 1)) <= set(stream) | gossip, "no gap"
                assert len(stream) == len(set(stream)), "no duplicate in one delivery mode"
            assert MetricValues(hub)("carrier_switches_total") == 2


async def test_a_program_that_asks_for_gossip_gets_it_while_it_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carrier, "RETURN_DELAY", 0.2)
    async with a_hub() as hub, a_gossip_peer(hub, "y") as y:
        y.subscribe("a")
        async with a_gossip_peer(hub, "x") as x:
            x.request_swarm()
            await y.until_joined(hub)
            await until(x.has_joined)
            x.gossip("a", 1, 3)
            await until(lambda: len(y.events) >= 3)
        await until(lambda: "a" not in hub.router.swarms.by_topic)
        assert y.invitations["a"]["id"] is None


async def test_repairs_that_many_ask_for_at_once_are_looked_up_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 20)
        await x.receive("topic.ack", seq=20)
        ring = hub.router.topics.by_name["a"].ring
        asked: list[tuple[int, int]] = []
        real = ring.read_range

        def counted(author: str, epoch: str, a: int, b: int, most: int = 512) -> Any:
            asked.append((a, b))
            return real(author, epoch, a, b, most)

        monkeypatch.setattr(ring, "read_range", counted)
        question = {"topic": "a", "author": x.node_id, "epoch": EPOCH, "from": 3, "to": 9}
        conns = {one.node_id: one.peer for one in hub.router.sessions.values()}
        for one in (x, y):
            hub.router.frames(conns[one.node_id], [encode("topic.repair", question)])
        hub.router.batch_done(2)
        await until(lambda: streamed_details(x) == streamed_details(y) == list(range(3, 10)))
        assert asked == [(3, 9)]
        assert MetricValues(hub)("swarm_repairs_total", direction="served") == 2


async def test_a_hundred_equal_repair_requests_within_the_jitter_are_looked_up_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each request arrives in a batch of its own."""
    assert max(REPAIR_DELAY_RANGE) < readers.REPAIR_CACHE_TTL
    async with a_hub(**GOSSIP) as hub, a_gossip_peer(hub, "x") as x:
        x.request_swarm()
        await until(x.has_joined)
        x.gossip("a", 1, 20)
        await x.receive("topic.ack", seq=20)
        table, got, asked = hub.router.lagging, dict[int, list[bytes]](), list[tuple[int, int]]()
        ring = hub.router.topics.by_name["a"].ring
        real = ring.read_range

        def counted(author: str, epoch: str, a: int, b: int, most: int = 512) -> Any:
            asked.append((a, b))
            return real(author, epoch, a, b, most)

        def ask(peer: int) -> None:
            table.repair(peer, "a", x.node_id, EPOCH, 3, 9)
            table.expire_caches()

        monkeypatch.setattr(ring, "read_range", counted)

        def told(peer: int, frames: object) -> bool:
            got[peer] = frames
            return True

        monkeypatch.setattr(table, "try_send", told)
        monkeypatch.setattr(readers, "REPAIR_CACHE_TTL", 100.0)  # however busy this machine is
        for peer in range(1_000, 1_100):
            ask(peer)
        assert asked == [(3, 9)]
        assert len(got) == 100
        assert all(frames is got[1_000] for frames in got.values())
        assert MetricValues(hub)("swarm_repairs_total", direction="served") == 100
        assert MetricValues(hub)("swarm_repairs_total", direction="merged") == 99
        repair_cache(table).clear()
        monkeypatch.setattr(readers, "REPAIR_CACHE_TTL", 0.0)
        for peer in range(1_000, 1_003):
            ask(peer)
        assert len(asked) == 4, "an answer is not kept for longer"
        monkeypatch.setattr(readers, "REPAIR_CACHE_TTL", 100.0)
        for first in range(1, 15):
            monkeypatch.setattr(readers, "MAX_CACHED_REPAIRS", 4)
            table.repair(1_000, "a", x.node_id, EPOCH, first, first)
        assert len(repair_cache(table)) == 4


async def test_events_that_waited_behind_gaps_keep_their_sequence_numbers() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", want=True) as (x,):
        x.gossip("a", 1, 1)
        await x.receive("topic.ack", seq=1)
        swarm = hub.router.swarms.by_topic["a"]
        for first, last in ((3, 4), (6, 9)):
            run = [event(x.node_id, seq) for seq in range(first, last + 1)]
            swarm.on_gossip(x.node_id, EPOCH, first, list(run))
        swarm.mark_lost((x.node_id, EPOCH), 2, 5)
        span = swarm.state.ring.read_range(x.node_id, EPOCH, 1, 9)
        assert [orjson.loads(frame)["meta"]["seq"] for frame in span.frames] == [1, 3, 4, 6, 7, 8, 9]
        assert span.missing == [(2, 2), (5, 5)]


async def test_a_batch_with_an_unreadable_event_is_rejected_entirely() -> None:
    async with a_hub(**GOSSIP) as hub, a_peer(hub.ticket) as old, gossip_peers(hub, "x", want=True) as (x,):
        old.send("__subscribe", {"topics": [">"]})
        (handle,) = hub.router.swarms.by_topic["a"].handles.values()
        right = event(x.node_id, 3)
        wrong = [right.replace(b":3,", b":tru,", 1), right.replace(b":3,", b":%b," % (b"[" * 300 + b"]" * 300), 1)]
        for frame in wrong:  # as the extension delivers it, having checked it against its batch
            frames: list[Frame] = [event(x.node_id, 1), (900, bytes(32)), frame]
            hub.router.swarms.gossiped(handle.id, x.node_id, EPOCH, 1, frames)
        hub.router.batch_done(len(wrong))
        assert MetricValues(hub)("swarm_bad_batches_total", reason="contradicts") == 2
        x.gossip("a", 1, 1)
        await until(lambda: streamed_details(old) == [1])


async def test_members_are_sent_the_heads_of_an_evicted_topic() -> None:
    topics = {**GOSSIP["topics"], "max_topics": 1}
    async with a_hub(topics=topics) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 3)
        await x.receive("topic.ack", seq=3)
        await until(lambda: len(hub.router.topics.by_name["a"].gossip_subscribers) == 2)
        y.send("hub.nonsense", {})
        await y.receive("hub.error")  # all earlier messages have arrived
        y.received.clear()
        x.send("b", 1)
        head = await y.receive("topic.head", topic="a", author=x.node_id)
        assert (head["seq"], head["baseline"]) == (3, False)
