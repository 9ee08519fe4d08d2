"""Saved positions leave out the idle sequences of durable topics, and still resume exactly."""

import asyncio
import json

import pytest

from broker import connect, keys
from broker.hub.topics import compact_positions
from broker.protocol.topics import checkpoints
from broker.runtime.tasks import in_background
from tests.groups.rig import replace_store
from tests.hub.gossip.rig import EPOCH, event
from tests.hub.topics.rig import back_up
from tests.rig import TIMEOUT, a_hub, a_peer, details, take, until

TOPICS = [f"t.{number}" for number in range(10)]


@pytest.fixture(autouse=True)
def few_named(monkeypatch):
    monkeypatch.setattr(checkpoints, "MAX_COVERED_SEQUENCES", 2)


async def publish(spoke, topics, detail):
    for topic in topics:
        await spoke.publish(topic, [topic, detail])
        await spoke.flush(TIMEOUT)


async def positions_after_one_each(hub, publisher):
    async with connect(hub.ticket) as spoke, spoke.subscribe("t.*") as events:
        await events.settle(TIMEOUT)
        await publish(publisher, TOPICS, "read")
        await take(events, len(TOPICS))
        mark = hub.router.watermarks.broadcast(swarms=True)
        await until(lambda: events.positions()[""][hub.node_id] == mark)
        return json.loads(json.dumps(events.positions()))


async def resume(hub, since, carrier="auto"):
    async with connect(hub.ticket) as spoke, spoke.subscribe("t.*", since=since, carrier=carrier) as events:
        verdict = await events.settle(TIMEOUT)
        return verdict, details(await take(events, events.queued))


@pytest.mark.slow
async def test_idle_sequences_are_left_out_and_resume_exactly_from_ring_and_store(tmp_path):
    expected = "repaired(6)", [[topic, number] for number in range(3) for topic in TOPICS]
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
        assert saved.keys() == {"", *TOPICS[-2:]}
        for number in range(3):
            await publish(publisher, TOPICS, number)
        assert await resume(hub, saved) == expected
    async with a_hub(data=tmp_path) as hub:
        assert await resume(hub, saved) == expected


async def test_the_store_is_not_searched_for_a_subscriber_that_has_left(tmp_path, monkeypatch):
    monkeypatch.setattr(compact_positions, "MAX_SEARCHES", 1)
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
        await publish(publisher, TOPICS, "unread")
    async with a_hub(data=tmp_path) as hub:
        store, queries = hub.router.store, []
        store.retention.is_active = False
        monkeypatch.setattr(store, "query", lambda *query: queries.append(query))
        async with connect(hub.ticket) as spoke, in_background(spoke.subscribe("t.*", since=saved).__aenter__()):
            await until(lambda: queries)
        await until(lambda: not hub.router.sessions.by_node)
        read, then = queries.pop()
        type(store).query(store, read, (answer := asyncio.Future()).set_result)
        then(await answer)
        assert not queries


async def test_topics_that_are_not_durable_stay_in_the_positions(tmp_path):
    async with a_hub(data=tmp_path, topics={"retention": {"t.0": False}}) as hub, connect(hub.ticket) as publisher:
        assert (await positions_after_one_each(hub, publisher)).keys() == {"", "t.0", *TOPICS[-2:]}
    async with a_hub() as hub, connect(hub.ticket) as publisher:
        assert (await positions_after_one_each(hub, publisher)).keys() == {"", *TOPICS}


LAST_VALUES = {"retention": {"t.*": {"events": 1}}}


async def overwrite(hub, publisher, topic, count):
    """Publish to a topic that keeps one event, with a watermark after each, and wait until the others are removed."""
    for number in range(count):
        await publish(publisher, [topic], number)
        hub.router.watermarks.advance()
    stored = hub.router.store.topics[topic]
    await until(lambda: stored.first == stored.next - 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "more", "verdict"),
    [("t.0", 1, "complete"), ("t.0", 20, "lost([2, 20])"), ("t.9", 3, "lost([2, 3])"), ("t.new", 70, "lost([1, 69])")],
)
async def test_removed_events_are_reported_exactly(tmp_path, topic, more, verdict):
    async with a_hub(data=tmp_path, topics=LAST_VALUES) as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
        await overwrite(hub, publisher, topic, more)
        assert await resume(hub, saved) == (verdict, [[topic, more - 1]])


@pytest.mark.parametrize(
    ("named", "verdict", "total"),
    [(1, "unknown", "unknown"), (3, "lost([2, 3], perhaps more)", "lost(2, perhaps more)")],
)
async def test_losses_that_the_hub_cannot_count_are_admitted(tmp_path, named, verdict, total):
    async with a_hub(data=tmp_path, topics=LAST_VALUES) as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
        await overwrite(hub, publisher, "t.9", named)
        await overwrite(hub, publisher, "t.0", 3)
        await publish(publisher, ["other"], "commits the removals")
    async with (
        a_hub(data=tmp_path, topics=LAST_VALUES) as hub,
        connect(hub.ticket) as spoke,
        spoke.subscribe("t.*", since=saved) as events,
    ):
        assert (await events.settle(TIMEOUT), events.summary.status) == (verdict, total)
        assert [one.topic for one in events.verdicts if one.unsure] == ["t.0"]


async def test_another_hub_sends_all_that_it_has_and_reports_unknown(tmp_path):
    async with a_hub(data=tmp_path / "a") as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
    async with a_hub(data=tmp_path / "b") as hub, connect(hub.ticket) as publisher:
        await publish(publisher, ["t.0"], "other")
        assert await resume(hub, saved) == ("unknown", [["t.0", "other"]])


@pytest.mark.slow
async def test_a_restored_hub_continues_in_order_without_repeats_and_reports_unknown(tmp_path):
    data, copy = tmp_path / "hub", tmp_path / "copy.db"
    async with a_hub(data=data) as hub, connect(hub.ticket) as publisher:
        before = await positions_after_one_each(hub, publisher)
        for number in range(2):
            await publish(publisher, reversed(TOPICS), number)
        await back_up(data, copy)
    async with a_hub(data=data) as hub, connect(hub.ticket) as publisher:  # a restart raises the watermarks
        after = await positions_after_one_each(hub, publisher)
    unread = [[topic, number] for number in range(2) for topic in reversed(TOPICS)]
    new = []
    for round in range(2):
        replace_store(data, copy)
        async with a_hub(data=data) as hub, connect(hub.ticket) as publisher:
            await publish(publisher, TOPICS, f"new {round}")
            new += [[topic, f"new {round}"] for topic in TOPICS]
            await back_up(data, copy)
    async with a_hub(data=data) as hub, connect(hub.ticket, secret=keys.load(keys.admin_key_path(data))) as admin:
        await admin.call("hub.name", {"acceptLoss": True})
        for carrier in ("auto", "log"):
            assert await resume(hub, before, carrier) == ("unknown", unread + new)
            assert await resume(hub, after, carrier) == ("unknown", new)


@pytest.mark.slow
@pytest.mark.parametrize("resumes_first", [False, True])
async def test_a_resume_gets_the_events_that_a_publisher_resends_to_a_restored_hub(tmp_path, resumes_first):
    data, copy = tmp_path / "hub", tmp_path / "copy.db"
    async with a_hub(data=data) as hub, connect(hub.ticket) as publisher:
        saved = await positions_after_one_each(hub, publisher)
        await back_up(data, copy)
    replace_store(data, copy)
    async with a_hub(data=data) as hub, connect(hub.ticket) as spoke, a_peer(hub.ticket) as peer:

        async def announce():
            peer.send("topic.head", {"topic": "t.0", "epoch": EPOCH, "first": 1, "acked": 2, "seq": 3})
            await peer.receive("topic.ack", seq=0)

        if not resumes_first:
            await announce()
        async with spoke.subscribe("t.*", since=saved) as events:
            await until(lambda: events.why)
            if resumes_first:
                await announce()
            peer.send_frames(*(event(peer.endpoint.node_id, seq, topic="t.0") for seq in (1, 2, 3)))
            assert details(await take(events, 3)) == [1, 2, 3]


async def test_watermarks_are_forgotten_with_their_events(tmp_path):
    async with a_hub(data=tmp_path, topics={"retention": {"t": {"events": 1}}}) as hub, connect(hub.ticket) as spoke:
        topics = hub.router.topics
        for number in range(60):
            await publish(spoke, ["t"], number)
            hub.router.watermarks.advance()
        ring, newest = topics.by_name["t"].ring, hub.router.watermarks.number
        await until(lambda: ring.index_after_watermark(newest - 30) == 0)
        assert ring.index_after_watermark(newest - 5) >= 55
