"""After a known workload, each counter at ``/metrics`` equals what really happened, summed over one hub or two."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

import pytest

from broker import Retry, Spoke, connect
from broker.errors import AccessDenied, CallError
from tests.hub.cluster.rig import cluster_invite
from tests.hub.metrics.rig import HTTP, scrape, shows
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, a_hub, details, serving, take, until

pytestmark = pytest.mark.slow

STREAM_ONLY = replace(FAST, gossip=False)
CONFIG = {
    "http": HTTP,
    "groups": {"delay": 0.001, "max_attempts": 2},
    "topics": {"retention": {"prices": {"events": 5}}},
    "access": {
        "default": ["app"],
        "scopes": {
            "app": {
                "call": ["stock.*"],
                "offer": ["stock.*"],
                "consume": ["*"],
                "publish": ["orders", "news", "ticks", "positions", "prices", "jobs", "logs"],
                "subscribe": [">"],
            }
        },
    },
}


class Stage:
    """Running hubs, and a ledger of what their metrics should show."""

    def __init__(self, stack):
        self.stack, self.hubs, self.ledger = stack, [], {}

    async def spoke(self, hub, options=FAST, *, websocket=False):
        """Connect to the first (0) or the last (-1) hub."""
        hub = self.hubs[hub]
        spoke = await self.stack.enter_async_context(
            connect(hub.url if websocket else hub.ticket, options=options, timeout=TIMEOUT)
        )
        assert spoke.hub_node_id == hub.node_id
        return spoke

    async def subscribe(self, spoke, topic, **options):
        events = await self.stack.enter_async_context(spoke.subscribe(topic, **options))
        await events.settle(TIMEOUT)
        return events

    def record(self, topic, *, published, delivered):
        self.ledger[f"events_originated_total topic={topic}"] = published
        self.ledger[f"events_delivered_total topic={topic}"] = delivered


@asynccontextmanager
async def staged(folder, count):
    async with AsyncExitStack() as stack:
        stage = Stage(stack)
        for number in range(count):
            join = cluster_invite(stage.hubs[0]) if number else None
            data = folder / f"hub{number}"
            hub = a_hub(**on_redis(data) if count > 1 else {"data": data}, join=join, **CONFIG)
            stage.hubs.append(await stack.enter_async_context(hub))
        await until(lambda: all(len(hub.router.sessions.hubs()) == count - 1 for hub in stage.hubs))
        yield stage


async def publish(spoke, topic, values, **options):
    for value in values:
        await spoke.publish(topic, value, **options)
    await spoke.flush(TIMEOUT)


async def by_stream_and_websocket(stage):
    readers = [await stage.spoke(0, STREAM_ONLY), await stage.spoke(-1, STREAM_ONLY)]
    readers.append(await stage.spoke(-1, websocket=True))
    subscriptions = [await stage.subscribe(reader, "orders") for reader in readers]
    await publish(await stage.spoke(0, STREAM_ONLY), "orders", ["x" * 1_000] * 40)
    await publish(await stage.spoke(-1, websocket=True), "orders", ["x" * 1_000] * 10)
    for events in subscriptions:
        await take(events, 50)
    stage.record("orders", published=50, delivered=150)
    stage.ledger |= {
        "events_published_total topic=orders": 50 * len(stage.hubs),
        "subscriber_received_events_total topic=orders carrier=stream": 150,
        "delivery_seconds_count topic=orders": 150,
        "topic_subscribers topic=orders": 3,
        # The rest is the events' metadata, and control messages.
        "transport_bytes_total transport=websocket direction=in": pytest.approx(20_000, abs=10_000),
        "transport_bytes_total transport=websocket direction=out": pytest.approx(70_000, abs=20_000),
    }


async def by_gossip(stage):
    subscriptions = [await stage.subscribe(await stage.spoke(hub), "news", carrier="gossip") for hub in (0, -1, -1)]
    await shows(stage.hubs, {"topic_subscribers topic=news carrier=gossip": 3})
    await publish(await stage.spoke(0), "news", range(100), carrier="gossip")
    for events in subscriptions:
        await take(events, 100)
    received = {"subscriber_received_events_total topic=news": 300, "delivery_seconds_count topic=news": 300}
    stage.ledger |= received | {"events_originated_total topic=news": 100}
    seen = await shows(stage.hubs, received)
    # On a busy machine, a subscriber can ask for a repair of an event that is still on its way.
    delivered, most = seen["events_delivered_total topic=news"], 300 + seen["events_repaired_total topic=news"]
    assert 300 <= delivered <= most, f"events_delivered_total topic=news: expected 300 to {most}, seen {delivered}"


async def by_datagram(stage):
    readers = await stage.spoke(0), await stage.spoke(0, websocket=True)
    subscriptions = [await stage.subscribe(reader, "positions") for reader in readers]
    publisher = await stage.spoke(0)
    for number in range(20):
        await publisher.publish("positions", number, carrier="datagram")
        for events in subscriptions:
            await take(events, 1)
    stage.record("positions carrier=datagram", published=20, delivered=40)


async def to_a_subscriber_that_drops(stage):
    reader = await stage.spoke(-1, replace(STREAM_ONLY, subscription_events=10))
    await stage.subscribe(reader, "ticks", policy="drop_oldest")
    await publish(await stage.spoke(0, STREAM_ONLY), "ticks", range(100))
    stage.record("ticks", published=100, delivered=100)
    stage.ledger["subscriber_dropped_events_total"] = 90


async def from_trimmed_history(stage):
    publisher = await stage.spoke(0, STREAM_ONLY)
    await publish(publisher, "prices", range(5))
    # A hub that joined the topic only after the first one had trimmed it would have nothing to remove.
    await shows(stage.hubs, {"events_published_total topic=prices": 5 * len(stage.hubs)})
    await publish(publisher, "prices", range(5, 20))
    copies = 1 if stage.hubs[0].router.cluster.shares_store else len(stage.hubs)
    await shows(stage.hubs, {"store_removed_total": 15 * copies})
    events = await stage.stack.enter_async_context(
        (await stage.spoke(-1, STREAM_ONLY)).subscribe("prices", since="start")
    )
    await take(events, 5)
    assert await events.settle(TIMEOUT) == "lost([1, 15])"
    stage.record("prices", published=20, delivered=5)
    stage.ledger["subscriber_received_events_total topic=prices"] = 5


async def with_settle(stage):
    """settle() makes the hub resend neither the replay nor the events since the last watermark."""
    publisher, reader = await stage.spoke(0, STREAM_ONLY), await stage.spoke(-1, STREAM_ONLY)
    await publish(publisher, "logs", range(20))
    await shows(stage.hubs, {"events_published_total topic=logs": 20 * len(stage.hubs)})
    events = await stage.subscribe(reader, "logs", since="start")
    await publish(publisher, "logs", range(20, 30))
    assert details(await take(events, 30)) == list(range(30))
    assert await events.settle(TIMEOUT) == "complete"
    assert reader.counts()["received"] == 30
    stage.record("logs", published=30, delivered=30)
    stage.ledger["events_repaired_total topic=logs"] = 20


async def start_worker(stage, hub):
    """Join the group ``w``. The job "flaky" fails once, and the job "bad" always."""
    worker = Spoke("worker", options=FAST)

    # A slot for each job, because a pause of a second would return prefetched jobs, which are then delivered again.
    @worker.on("jobs", group="w", concurrency=32)
    async def work(event):
        if event.detail == "bad" or (event.detail == "flaky" and not event.tries):
            raise Retry

    worker.start(stage.hubs[hub].ticket)
    stage.stack.push_async_callback(worker.close)
    await shows(stage.hubs, {"name_members": 1, "name_delivered_total name=w": 0})


async def to_a_group(stage):
    await start_worker(stage, -1)
    await publish(await stage.spoke(0, STREAM_ONLY), "jobs", [*range(28), "flaky", "bad"])
    stage.record("jobs", published=30, delivered=32)
    stage.record("hub.dead.w", published=1, delivered=0)
    stage.ledger |= {
        "name_delivered_total name=w": 32,
        "name_acknowledged_total name=w": 29,
        "name_retried_total name=w": 2,
        "name_dead_total name=w": 1,
        "name_dead_unhandled name=w": 1,
        "name_lost_total name=w": 0,
        "name_unknown name=w": 0,
    }


async def calls_and_denials(stage):
    async def get(fail: bool = False) -> None:
        if fail:
            raise CallError("out of stock")

    await stage.stack.enter_async_context(serving(stage.hubs[0].ticket, "shop", stock__get=get))
    caller = await stage.spoke(0)
    for operation, fail in (
        [("stock.get", False)] * 10 + [("stock.get", True)] * 3 + [("stock.typo", False), ("pay", False)]
    ):
        with suppress(CallError):
            await caller.call(operation, {"fail": fail})
    with pytest.raises(AccessDenied):
        await publish(await stage.spoke(-1), "refunds", [1])
    stage.ledger |= {
        "calls_total operation=stock.get": 13,
        "calls_total operation=stock.get code=OK": 10,
        "calls_total operation=other code=OPERATION_NOT_FOUND": 1,
        "access_denied_total action=call": 1,
        "access_denied_total action=publish": 1,
        "access_denied_total": 2,
    }


async def check_workload(stage, *more):
    parts = by_stream_and_websocket, by_gossip, by_datagram, to_a_subscriber_that_drops, from_trimmed_history
    await asyncio.gather(*(part(stage) for part in (*parts, with_settle, calls_and_denials, *more)))
    nothing = (
        *("events_lost_total", "events_dropped_total", "subscriber_lost_events_total", "slow_consumers"),
        *("topics_unlabelled", "topics_unshared", "hubs_unshared", "events_published_total topic=other"),
    )
    await shows(stage.hubs, stage.ledger | dict.fromkeys(nothing, 0))


async def test_one_hub(tmp_path):
    async with staged(tmp_path, 1) as stage:
        await check_workload(stage, to_a_group)


async def test_two_hubs(tmp_path):
    async with staged(tmp_path, 2) as stage:
        await check_workload(stage, to_a_group)


async def test_a_groups_work_is_counted_once_across_a_change_of_coordinator(tmp_path):
    async with AsyncExitStack() as first_stack, AsyncExitStack() as stack:
        stage = Stage(stack)
        first = await first_stack.enter_async_context(a_hub(**on_redis(tmp_path / "a"), **CONFIG))
        second = a_hub(**on_redis(tmp_path / "b"), join=cluster_invite(first), **CONFIG)
        stage.hubs = [first, second := await stack.enter_async_context(second)]
        await start_worker(stage, -1)
        publisher = await stage.spoke(-1)
        await publish(publisher, "jobs", range(10))
        await shows([first], {"name_acknowledged_total": 10, "name_waiting": 0, "name_out": 0})
        await shows([second], {"name_acknowledged_total": 0})  # or Prometheus would miss what follows
        await first_stack.aclose()
        await publish(publisher, "jobs", range(7))
        await shows([second], {"name_acknowledged_total": 7, "name_waiting": 0, "name_out": 0})
        assert (await scrape(second))["name_delivered_total"] == 7
