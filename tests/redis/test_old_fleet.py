"""Hubs on one Redis forget and omit publishers' expired runs."""

from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.topics import expired, replies
from tests.hub.topics.rig import (
    THREE_EVENTS,
    reboots,
    remembered,
    resume_run,
    resume_without_watermark,
    save,
    small_table,  # noqa: F401 - a fixture
    unread,
)
from tests.redis.rig import (
    SECRET,
    backup,
    place,
    short_wait_for_dead_hubs,  # noqa: F401 - a fixture
)
from tests.rig import TIMEOUT, a_hub, a_peer, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def test_a_subscriber_that_was_not_told_of_expired_runs_moves_and_resumes_exactly(server, monkeypatch):
    monkeypatch.setattr(replies, "MAX_LISTED_DEPARTED", 0)
    monkeypatch.setattr(expired, "MAX_EXPIRED_SEQUENCES", 5)
    config = {"store": {"engine": server.url}, "cluster": {"secret": SECRET}}
    config["topics"] = {"retention": {"t": {"events": 3}}}
    async with a_hub(**config) as stays, AsyncExitStack() as stack:
        leaves = await stack.enter_async_context(a_hub(**config))
        await until(leaves.router.sessions.hubs)
        for numbers in range(20), [20, 21]:
            await reboots(stays, numbers, ticket=place(stays))
        await until(lambda: server.client.hlen("broker:log:sequences:t") <= 9 and remembered(stays) <= 10)
        async with connect(place(leaves)) as spoke, spoke.subscribe("t", since="last") as events:
            assert await unread(events) == [21]
            assert len(events.verdicts) < remembered(leaves) <= 10
            saved = save(events)
            await stack.aclose()
            await reboots(stays, [22], ticket=place(stays))
            assert await unread(events) == [22]
        async with a_hub(**config) as new, connect(place(new)) as spoke, spoke.subscribe("t", since=saved) as events:
            assert await unread(events) == [22]


async def test_forgotten_runs_do_not_prevent_a_resend_after_redis_has_lost_writes(server, tmp_path, monkeypatch):
    monkeypatch.setattr(expired, "MAX_EXPIRED_SEQUENCES", 0)
    config = {"data": tmp_path / "hub", "store": {"engine": server.url}, "topics": {"retention": {"t": {"events": 2}}}}
    async with AsyncExitStack() as stack:
        async with a_hub(**config) as hub:
            for numbers in range(6), [6]:
                await reboots(hub, numbers)
            await until(lambda: server.client.hlen("broker:log:sequences:t") < 7)
            restore = backup(server)
            (spoke,) = await stack.enter_async_context(spokes(hub.ticket, "pub"))
            await spoke.publish("t", "lost", confirm=True)
        restore()
        async with a_hub(**config):
            await spoke.publish("t", "next", confirm=True)
            async with spoke.subscribe("t", since="start") as events:
                await events.settle(TIMEOUT)
                assert details(await take(events, events.queued))[-2:] == ["lost", "next"]


async def test_another_hub_knows_how_far_a_forgotten_run_went(server, monkeypatch):
    monkeypatch.setattr(expired, "MAX_EXPIRED_SEQUENCES", 0)
    config = {"store": {"engine": server.url}, "cluster": {"secret": SECRET}, "topics": THREE_EVENTS}
    async with a_hub(**config) as first:
        await reboots(first, range(10))
        await until(lambda: server.client.hlen("broker:log:sequences:t") == 4)
        async with a_hub(**config) as second, connect(place(first)) as spoke, spoke.subscribe("t") as events:
            await until(second.router.sessions.hubs)
            assert await resume_without_watermark(second, 7, 1) == ("complete", [8, 9])
            for number, seq in (0, 1), (1, 2), (99, 1):
                await resume_run(place(second), number, acked=0, seq=seq)
            assert sorted(await unread(events)) == ["1.2", "99.1"]  # runs may overtake each other


async def test_another_hub_knows_a_run_that_an_overflowed_topic_has_forgotten(server, small_table):  # noqa: F811
    config = {"store": {"engine": server.url}, "cluster": {"secret": SECRET}, "topics": small_table}
    async with a_hub(**config) as first, a_hub(**config) as second:
        await until(second.router.sessions.hubs)
        await reboots(first, range(30), ticket=place(first))
        # A hub learns of the overflow from the log, and with this small table a moment's lag spans every run.
        topics = second.router.topics.by_name
        await until(lambda: "t" in topics and topics["t"].ring.sequences.newest_evicted_index >= 0)
        runs = (first, 0, 1), (second, 1, 1), (second, 2, 2), (second, 99, 1)
        assert [await resume_run(place(hub), number, acked=0, seq=seq) for hub, number, seq in runs] == [1, 1, 1, 0]
        assert second.router.store.topics["t"].stored == 32
        server.kill()
        await until(lambda: second.router.store.failure)
        async with a_peer(place(second)) as peer:
            peer.send("topic.head", {"topic": "t", "epoch": "a" * 16, "seq": 2, "first": 2, "acked": 1})
            await peer.receive("topic.ack")
        server.start()


async def test_a_new_run_on_an_old_topic_is_answered_while_redis_is_away(server, monkeypatch):
    monkeypatch.setattr(expired, "MAX_EXPIRED_SEQUENCES", 0)
    async with a_hub(store={"engine": server.url}, cluster={"secret": SECRET}, topics=THREE_EVENTS) as hub:
        await reboots(hub, range(10))
        await until(lambda: remembered(hub) == 4)
        server.kill()
        await until(lambda: hub.router.store.failure)
        assert await resume_run(hub.ticket, 99, acked=0, seq=0) == 0
        server.start()
