"""A start at the last values is not complete while the limits of the whole store have deleted one of them."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker import Spoke, connect
from broker import _gossip_ext as ext
from tests.groups.rig import ADMIN
from tests.hub.cluster.rig import cluster_invite
from tests.hub.store.retention_rig import prompt_retention, start_hub
from tests.hub.store.rig import retained
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, take, until

__all__ = ["prompt_retention", "start_hub"]

pytestmark = pytest.mark.slow

LARGE = "x" * 600_000
"""The store has room for one such value."""


@pytest.fixture
def small_hub(start_hub):
    @asynccontextmanager
    async def start(**topics):
        admission = {"admins": [ext.node_id(ADMIN)]}
        async with (
            start_hub(store={"bytes": 1 << 20}, topics=topics, admission=admission) as hub,
            connect(hub.ticket, secret=ADMIN) as admin,
        ):
            yield hub, admin

    return start


async def doubted(spoke, *patterns):
    """Return the patterns that lack last values, after checking that both kinds of reader agree and say why."""
    found = []
    for pattern in patterns:
        verdicts = set()
        for options in ({}, {"carrier": "log"}):
            async with spoke.subscribe(pattern, since="last", **options) as events:
                verdicts.add(await events.settle(TIMEOUT))
                assert events.verdict == "complete" or "deleted last values" in events.why
        assert verdicts in ({"complete"}, {"unknown"})
        if "unknown" in verdicts:
            found.append(pattern)
    return found


async def overflow(hub, spoke, topic):
    """Publish the largest value in a store that already has a `LARGE` one, and wait until it is deleted."""
    await spoke.publish(topic, LARGE + "x" * 50_000, confirm=True)
    await until(lambda: not retained(hub, topic))


async def test_a_value_deleted_for_space_counts_until_it_is_replaced_purged_or_accepted(small_hub):
    lost = ["t.replaced", "t.cleared", "t.purged", "t.accepted"]
    async with small_hub() as (hub, admin):
        await admin.publish("t.kept", LARGE, confirm=True)
        for topic in lost:
            await overflow(hub, admin, topic)
        assert await doubted(admin, "t.*", "t.kept", "hub.presence.*") == ["t.*"]
    async with small_hub() as (hub, admin):
        await admin.call("hub.purge", {"topic": "t.purged", "before": 1})
        assert await doubted(admin, *lost) == lost
        await admin.publish("t.replaced", 1, confirm=True)
        await admin.publish("t.cleared", None, ttl=0, confirm=True)
        await admin.call("hub.purge", {"topic": "t.purged"})
        assert await doubted(admin, *lost) == ["t.accepted"]
        assert (await admin.call("hub.name", {"acceptLoss": True}))["accepted"]
    async with small_hub() as (hub, admin):
        assert not await doubted(admin, "t.*")
        await overflow(hub, admin, "t.accepted")
        assert await doubted(admin, *lost) == ["t.accepted"]


async def test_an_evicted_value_counts_until_it_is_replaced_purged_or_accepted(small_hub):
    async def evict(*topics):
        for topic in topics:
            while topic in hub.router.store.topics:
                name = f"filler.{next(numbers)}"
                for value in range(3):  # the topics with the fewest events go first
                    await admin.publish(name, value, confirm=True)

    numbers = iter(range(200))
    lost = ["t.replaced", "t.purged", "t.accepted"]
    async with small_hub(max_topics=8) as (hub, admin):
        for topic in lost:
            await admin.publish(topic, 1, confirm=True)
        await admin.publish("t.cleared", None, ttl=0, confirm=True)
        await admin.publish("t.expired", 1, ttl=0, confirm=True)
        await until(lambda: not retained(hub, "t.expired"))
        await evict(*lost, "t.cleared", "t.expired")
    async with small_hub(max_topics=20) as (hub, admin):
        assert await doubted(admin, *lost, "t.cleared", "t.expired") == lost
        await admin.publish("t.replaced", 2, confirm=True)
        await admin.call("hub.purge", {"topic": "t.purged"})
        assert await doubted(admin, *lost) == ["t.accepted"]
        await admin.call("hub.name", {"acceptLoss": True})
    async with small_hub(max_topics=20) as (hub, admin):
        assert not await doubted(admin, "t.*")
        await admin.publish("t.accepted", 2, confirm=True)
        await evict("t.accepted")
        assert await doubted(admin, "t.accepted")


async def test_a_deleted_value_affects_neither_readiness_nor_receipts_nor_live_subscribers(small_hub):
    app = Spoke("till")
    values = asyncio.Queue()

    @app.on("t.*", since="last")
    async def on_value(event):
        values.put_nowait(event)

    async with small_hub() as (hub, admin):
        await admin.publish("t.kept", LARGE, confirm=True)
        await overflow(hub, admin, "t.lost")
        async with app.running(hub.ticket), admin.subscribe("t.*") as live:
            assert values.qsize() == 1
            await live.settle(TIMEOUT)
            event = await admin.publish("t.new", 1)
            await take(live, 1)
            assert await admin.receipts("t.new", event, timeout=TIMEOUT)
            assert await live.settle(TIMEOUT) == "complete"


async def test_a_hub_that_joins_later_doubts_the_deleted_value_too(tmp_path):
    async with a_hub(**on_redis(tmp_path / "one", bytes=1 << 20)) as one:
        async with connect(one.ticket) as spoke:
            await spoke.publish("t.kept", LARGE, confirm=True)
            await overflow(one, spoke, "t.lost")
        async with (
            a_hub(**on_redis(tmp_path / "two", bytes=1 << 20), join=cluster_invite(one)) as two,
            connect(two.ticket) as spoke,
        ):
            assert await doubted(spoke, "t.kept", "t.lost") == ["t.lost"]


async def test_a_presence_event_that_is_deleted_for_space_counts_too(small_hub):
    async with small_hub() as (hub, admin), connect(hub.ticket, name="k" * 100, presence=True) as device:
        topic = f"hub.presence.{device.node_id}"
        await until(lambda: retained(hub, topic))
        for number in range(4_000):  # each is smaller than the presence event
            await admin.publish(f"t.{number}", "x" * 100)
        await until(lambda: not retained(hub, topic))
        assert await doubted(admin, "hub.presence.*") == ["hub.presence.*"]
