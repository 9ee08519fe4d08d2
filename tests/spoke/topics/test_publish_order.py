"""A publisher's events enter the hub's log in publish order across topics, and resent ones are marked."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker import Client, Spoke
from broker.errors import AccessDenied, CallTimeout
from tests.rig import FAST, TIMEOUT, a_hub, cut, not_reading, spokes, take, until
from tests.spoke.topics.rig import ACCESS, numbers, stored

TOPICS = ("ok.created", "ok.paid", "ok.cancelled")


async def publish(spoke, values, padding=0, **options):
    for value in values:
        await spoke.publish(TOPICS[value % 3], [value, "x" * padding], **options)


@asynccontextmanager
async def durable(tmp_path, **config):
    async with a_hub(data=tmp_path, **config) as hub, spokes(hub.ticket, "pub") as (spoke,):
        yield hub, spoke


@pytest.mark.parametrize(("count", "padding"), [(30, 0), (900, 10_000)], ids=["one turn", "congested"])
async def test_events_are_stored_in_publish_order(tmp_path, count, padding):
    async with durable(tmp_path) as (hub, spoke):
        await publish(spoke, range(count), padding)
        await spoke.flush()
        assert await numbers(hub) == list(range(count))


async def test_order_holds_before_the_first_connect_and_across_a_reconnect(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        spoke = Spoke("pub", options=FAST)
        await publish(spoke, range(30))
        async with spoke.running(hub.ticket):
            await spoke.flush()
            await publish(spoke, range(30, 60))
            cut(hub, "pub")
            await until(lambda: not spoke.connected or spoke.counts()["connects"] == 2)
            await publish(spoke, range(60, 90))
            await spoke.flush()
        events = await stored(hub)
        assert [event.detail[0] for event in events] == list(range(90))
        assert not any("resent" in event.meta for event in events)


async def test_a_hub_that_lost_acknowledged_events_gets_them_in_order_and_marked(tmp_path):
    spoke = Spoke("pub", options=FAST)
    async with a_hub(data=tmp_path) as hub:
        spoke.start(hub.ticket)
        await publish(spoke, range(30))
        await spoke.flush()
    try:
        for file in tmp_path.glob("topics.db*"):
            file.unlink()
        await publish(spoke, range(30, 40))
        async with a_hub(data=tmp_path) as hub:
            await spoke.flush()
    finally:
        await spoke.close()
    async with a_hub(data=tmp_path) as hub:
        events = [(event.detail[0], event.meta.get("resent", False)) for event in await stored(hub)]
        assert events == [(number, number < 30) for number in range(40)]


@pytest.mark.parametrize("max_topics", [100, 2], ids=["store emptied", "topic evicted"])
async def test_a_group_that_starts_after_another_restart_gets_resent_events_as_redelivered(tmp_path, max_topics):
    spoke, config = Spoke("pub", options=FAST), {"data": tmp_path, "topics": {"max_topics": max_topics}}
    try:
        async with a_hub(**config) as hub:
            spoke.start(hub.ticket)
            await publish(spoke, range(3))
            await spoke.flush()
        if max_topics > 2:
            for file in tmp_path.glob("topics.db*"):
                file.unlink()
        await publish(spoke, [5])
        async with a_hub(**config):
            await spoke.flush()
    finally:
        await spoke.close()
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "worker") as (worker,):
        got = {}
        async with worker.subscribe("ok.*", group="g", since="start") as events, asyncio.timeout(TIMEOUT):
            async for event in events:
                got[event.detail[0]] = event.redelivered
                if event.detail[0] == 5:
                    break
        assert got.pop(5) is False
        assert got
        assert all(got.values())


async def test_a_refused_topic_does_not_hold_up_the_others(tmp_path):
    async with a_hub(data=tmp_path, access=ACCESS) as hub:
        spoke = Spoke("pub", options=FAST)
        await spoke.publish("no.a")
        await publish(spoke, range(9))
        async with spoke.running(hub.ticket):
            with pytest.raises(AccessDenied):
                await spoke.flush(TIMEOUT)
        assert await numbers(hub) == list(range(9))


@pytest.mark.slow
async def test_no_topic_passes_one_for_which_the_hub_is_silent(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("broker.spoke.topics.stream.HEAD_TIMEOUT", 0.2)
    async with a_hub(data=tmp_path) as hub:
        topics, spoke = hub.router.topics, Spoke("pub", options=FAST)
        answer = topics.on_publisher_head
        late = []
        monkeypatch.setattr(
            topics,
            "on_publisher_head",
            lambda *args: late.append(args) if args[2].topic == TOPICS[0] else answer(*args),
        )
        await publish(spoke, range(9))
        async with spoke.running(hub.ticket):
            await until(lambda: repr(TOPICS[0]) in caplog.text)
            answer(*late.pop())
            await spoke.flush()
        monkeypatch.undo()
        assert await numbers(hub) == list(range(9))


async def test_keyed_events_keep_their_order_on_topics_that_use_gossip(tmp_path):
    async with (
        durable(tmp_path) as (hub, spoke),
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe(TOPICS[0], carrier="gossip") as events,
    ):
        await events.settle()
        await spoke.publish(TOPICS[0], [-1], carrier="gossip", confirm=True)
        await publish(spoke, range(300), key="k")
        await spoke.flush()
        assert await numbers(hub) == list(range(-1, 300))
        assert [event.detail[0] for event in await take(events, 101)] == [-1, *range(0, 300, 3)]


async def test_order_holds_from_another_thread_and_from_the_blocking_client(tmp_path):
    async with durable(tmp_path) as (hub, spoke):

        def work():
            asyncio.run(publish(spoke, range(30)))
            asyncio.run(spoke.flush())
            with Client(hub.ticket) as client:
                for number in range(30, 40):
                    client.publish(TOPICS[number % 3], [number])

        await asyncio.to_thread(work)
        assert await numbers(hub) == list(range(40))


async def test_a_flush_covers_the_events_of_an_earlier_one_that_timed_out():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (spoke,):
        with not_reading(spoke):
            await spoke.publish("a")
            first = asyncio.create_task(spoke.flush(0.05))
            second = asyncio.create_task(spoke.flush(0.1))
            for flush in first, second, spoke.flush(0.01):
                with pytest.raises(CallTimeout):
                    await flush
        await spoke.flush()


async def test_a_waiting_publisher_is_acknowledged_without_the_hub_s_delay(monkeypatch):
    monkeypatch.setattr("broker.hub.topics.fan_out.ACK_DELAY", 10 * TIMEOUT)
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (spoke,):
        await spoke.publish("a", confirm=True, timeout=TIMEOUT)
        await spoke.publish("a")
        await until(lambda: hub.router.topics.by_name["a"].published == 2)
        await spoke.flush(TIMEOUT)
