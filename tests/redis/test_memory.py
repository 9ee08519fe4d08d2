"""All hubs keep Redis within its ``maxmemory``, and what frees memory goes on however full it is."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import math
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.admin import Admin
from broker.errors import CallTimeout
from broker.hub.store.redis_memory import RedisMemory
from broker.hub.store.redis_scripts import LEASE_KEY
from tests.redis.rig import (
    admin_at,
    interchangeable,  # noqa: F401 - a fixture
    place,
)
from tests.rig import TIMEOUT, MetricValues, a_hub, details, take, until

QUEUE = {"retention": {"jobs.>": {"until_acked": True}}}
MIB = 1 << 20


@pytest.mark.parametrize(
    ("limit", "used", "stored", "capacity"),
    [
        pytest.param(1000, 500, 100, 400, id="there is free memory"),
        pytest.param(1000, 960, 360, 300, id="nearly full"),
        pytest.param(1000, 1200, 450, 300, id="full"),
        pytest.param(math.inf, 1200, 450, 2000, id="no limit"),
        pytest.param(1000, 9000, 400, 100, id="filled by other clients"),
        pytest.param(1, 100, 10, 1.6, id="a mistyped limit"),
        pytest.param(9000, 500, 100, 2000, id="store.bytes is the limit"),
    ],
)
def test_the_capacity_follows_the_memory(limit, used, stored, capacity):
    memory = RedisMemory(limit * MIB, used * MIB)
    assert memory.capacity(stored=stored * MIB, max_bytes=2000 * MIB) == int(capacity * MIB)


@pytest.mark.parametrize(("limit", "deletes"), [(1, False), (20, True), (24, False)])
def test_the_overhead_of_topics_counts_only_near_a_plausible_limit(limit, deletes):
    capacity = RedisMemory(limit * MIB, 20 * MIB).capacity(stored=MIB, max_bytes=2000 * MIB, topics=3_000)
    assert (capacity < MIB) == deletes


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_the_oldest_events_make_way_when_redis_is_full(server, tmp_path, caplog):
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + 3 * MIB)
    async with a_hub(data=tmp_path, store={"engine": server.url, "bytes": 10 * MIB}) as hub, connect(hub.ticket) as app:
        assert "exceeds Redis's maxmemory" in caplog.text
        for number in range(400):
            await app.publish("t", [number, "x" * 20_000], confirm=True, timeout=TIMEOUT)
        assert MetricValues(hub)("store_removed_total", why="room") > 0
        assert MetricValues(hub)("store_bytes") > MIB // 2
        async with app.subscribe("t", since="last") as events:
            assert details(await take(events, 1))[0][0] == 399


def used_share(server):
    memory = server.client.info("memory")
    return (memory["used_memory"] - memory["mem_not_counted_for_evict"]) / memory["maxmemory"]


async def burst(app, topic, count):
    for number in range(count):
        await app.publish(topic, [topic, number, "x" * 10_000], timeout=60)
    await app.flush(60)


async def until_blocked(hubs, caplog):
    await until(lambda: caplog.text.count("publishers must wait") == len(hubs))
    await until(lambda: not any(MetricValues(hub)("store_waiting_bytes") for hub in hubs))
    assert all(MetricValues(hub)("store_blocked_publishers") for hub in hubs)


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_bursts_at_three_hubs_leave_room_for_other_topics_and_workers(server, interchangeable, caplog):
    server.client.config_set("maxmemory", 12 * MIB)
    async with AsyncExitStack() as stack:
        hubs = [await stack.enter_async_context(interchangeable(topics=QUEUE)) for _ in range(3)]
        *apps, other = [await stack.enter_async_context(connect(place(hub))) for hub in (*hubs, hubs[1])]
        bursts = asyncio.gather(*(burst(app, f"jobs.{at}", 600) for at, app in enumerate(apps)))
        stack.callback(bursts.cancel)
        await until_blocked(hubs, caplog)
        assert used_share(server) < 0.95
        await other.publish("logs", 1, confirm=True, timeout=TIMEOUT)
        done = set()
        other.on("jobs.*", group="w", concurrency=8)(lambda event: done.add(tuple(event.detail[:2])))
        await bursts
        await until(lambda: len(done) == 1_800)


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_publishers_wait_while_no_coordinator_deletes_events(server, interchangeable, caplog):
    server.client.config_set("maxmemory", 6 * MIB)
    async with interchangeable() as hub, connect(hub.ticket) as app:
        server.client.set(LEASE_KEY, "somebody else")
        await until(lambda: "lost its lease" in caplog.text)
        publishing = asyncio.create_task(burst(app, "logs", 1_000))
        await until_blocked([hub], caplog)
        assert used_share(server) < 1.05
        server.client.delete(LEASE_KEY)
        await publishing


@pytest.mark.system
@pytest.mark.timeout(240)
async def test_small_events_on_many_topics_neither_overfill_redis_nor_keep_it_full(server, interchangeable, caplog):
    server.client.config_set("maxmemory", 8 * MIB)
    async with interchangeable(topics=QUEUE) as hub, connect(hub.ticket) as app:
        for number in range(2_000):
            await app.publish(f"jobs.{number}", number)
        await until_blocked([hub], caplog)
        assert used_share(server) < 1
        app.on("jobs.*", group="w", concurrency=64)(lambda event: None)
        await app.flush(180)


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_only_publishers_wait_at_hubs_that_start_on_a_full_redis(server, interchangeable):
    async with interchangeable(topics=QUEUE) as hub, connect(hub.ticket) as app:
        await burst(app, "jobs.a", 3)
    server.client.set("foreign", bytes(8 * MIB))
    server.client.config_set("maxmemory", 8 * MIB)
    async with interchangeable(topics=QUEUE), interchangeable(topics=QUEUE) as hub, admin_at(hub) as app:
        with pytest.raises(CallTimeout, match="maxmemory"):
            await app.publish("logs", 1, confirm=True, timeout=1.5)
        async with app.subscribe("hub.dead.w") as letters, app.subscribe("jobs.a", group="w") as jobs:
            await (await take(jobs, 1))[0].ack()
            (await take(jobs, 1))[0].reject()
            await take(letters, 1)
        assert (await Admin(app).purge("jobs.>", force=True))["events"] == 3
        server.client.delete("foreign")
        await app.flush(TIMEOUT)


@pytest.mark.system
async def test_other_topics_keep_their_events_when_redis_shrinks_below_a_queue(interchangeable, server):
    async with interchangeable(topics=QUEUE) as hub, connect(place(hub)) as app:
        await app.publish("orders", "kept", confirm=True)
        await burst(app, "jobs.a", 800)
        await burst(app, "logs", 20)
        server.client.config_set("maxmemory", int(server.client.info("memory")["used_memory"] / 0.95))
        await until(lambda: MetricValues(hub)("store_removed_total", why="room"))
        removed = MetricValues(hub)("store_removed_total", why="room")
        await burst(app, "logs", 20)
        await until(lambda: MetricValues(hub)("store_removed_total", why="room") > removed + 10)
        async with app.subscribe("orders", since="start") as events:
            assert await events.settle(TIMEOUT) == "complete"
