"""The metrics that alerts read: they show what needs an operator, and nothing else."""

from contextlib import suppress
from dataclasses import replace

import pytest

from broker import Retry, connect
from broker.errors import AccessDenied, CallError
from broker.hub.log_limit import MAX_LINES
from tests.groups.rig import handle, idle, publish, stage, working
from tests.hub.cluster.rig import cluster_invite
from tests.hub.metrics.rig import HTTP, scrape, shows
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, a_hub, spokes, take, until

NO_LOSS = {"events_lost_total": 0, "events_dropped_total": 0, "subscriber_lost_events_total": 0}


async def trim_the_ring(hub, spoke):
    await publish(spoke, range(31), "prices")


async def trim_the_store(hub, spoke):
    await publish(spoke, range(31), "prices")
    await shows([hub], {"store_removed_total": 15})


async def expire_behind_a_lasting_event(hub, spoke):
    await publish(spoke, range(1), "prices")
    await publish(spoke, range(15), "prices", ttl=0)
    await publish(spoke, range(15), "prices")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topics", "remove"),
    [
        ({"ring_events": 16}, trim_the_ring),
        ({"retention": {"prices": {"events": 16}}}, trim_the_store),
        ({"retention": {"prices": True}}, expire_behind_a_lasting_event),
    ],
)
async def test_removed_history_is_a_loss_only_for_a_subscriber_that_resumes(topics, remove):
    async with a_hub(http=HTTP, topics=topics) as hub, spokes(hub.ticket, "a", "new", "back") as (a, new, back):
        async with back.subscribe("prices") as events:
            await events.settle(TIMEOUT)
            positions = events.positions()
        await remove(hub, a)
        async with new.subscribe("prices", since="start") as events:
            await take(events, 16)
            assert (await events.settle(TIMEOUT)).startswith("lost")
            await shows([hub], NO_LOSS | {"subscriber_received_events_total": 16})
        async with back.subscribe("prices", since=positions) as events:
            await take(events, 16)
            await shows([hub], {"events_lost_total": 15, "subscriber_lost_events_total": 15})


@pytest.mark.slow
async def test_trimmed_history_is_no_loss_at_a_hub_that_joined_later(tmp_path):
    config = {"http": HTTP, "topics": {"retention": {"prices": {"events": 16}}}}
    async with a_hub(**on_redis(tmp_path / "one"), **config) as one, connect(one.ticket) as publisher:
        await trim_the_store(one, publisher)
        async with (
            a_hub(**on_redis(tmp_path / "two"), join=cluster_invite(one), **config) as two,
            connect(two.ticket) as reader,
        ):
            async with reader.subscribe("prices", since="start") as events:
                await take(events, 16)
                assert await events.settle(TIMEOUT) == "lost([1, 15])"
            await shows([one, two], NO_LOSS | {"events_originated_total": 31})


async def test_a_group_loses_only_events_that_expire_after_it_was_created(tmp_path):
    async with stage(http=HTTP, data=tmp_path) as (hub, admin):
        await expire_behind_a_lasting_event(hub, admin)
        await handle(admin, 16, "prices", since="start")
        await shows([hub], {"name_lost_total": 0, "name_acknowledged_total": 16})
        await expire_behind_a_lasting_event(hub, admin)
        await handle(admin, 16, "prices")
        await shows([hub], {"name_lost_total": 15, "name_acknowledged_total": 32})


async def test_a_subscriber_that_lags_on_many_topics_is_one_slow_consumer():
    options = replace(FAST, subscription_events=5)
    async with (
        a_hub(http=HTTP) as hub,
        connect(hub.ticket, options=options) as slow,
        connect(hub.ticket) as a,
        slow.subscribe("sensors.*") as events,
    ):
        await events.settle(TIMEOUT)
        for number in range(30):
            await a.publish(f"sensors.{number % 3}", number)
        await until(lambda: len(hub.router.lagging.topics) == 3)
        assert (await scrape(hub))["slow_consumers"] == 1


async def test_denials_are_counted_and_logged_within_a_limit(caplog):
    access = {"default": ["shop"], "scopes": {"shop": {"publish": ["orders"], "call": ["hub.>"]}}}
    async with a_hub(http=HTTP, access=access) as hub, spokes(hub.ticket, "till-7") as (till,):
        for _ in range(3):
            await till.publish("refunds", 1, carrier="datagram")
        await shows([hub], {"access_denied_total action=publish": 3})
        with pytest.raises(AccessDenied):
            await till.call("hub.invite")
        with pytest.raises(AccessDenied):
            async with till.subscribe("salaries.*") as events:
                await take(events, 1)
        for number in range(30):
            with suppress(AccessDenied):
                await till.call(f"bank.pay{number}")
        await shows([hub], {"access_denied_total action=call": 31, "protocol_errors_total code=access_denied": 1})
        lines = [message for message in caplog.messages if message.startswith("access denied")]
        assert lines[:3] == [
            f"access denied: till-7 ({till.node_id[:10]}) may not {request} (its scopes: shop)"
            for request in ("publish 'refunds'", "call 'hub.invite'", "subscribe 'salaries.*'")
        ]
    assert (len(lines), caplog.text.count("no more are logged")) == (MAX_LINES, 1)


async def test_an_operation_that_nobody_offers_is_named_in_the_log_once(caplog):
    caplog.set_level("INFO", "broker.hub")
    async with a_hub(http=HTTP) as hub, spokes(hub.ticket, "till-7") as (till,):
        for _ in range(3):
            with pytest.raises(CallError):
                await till.call("stock.get")
        await shows([hub], {"calls_total operation=other code=OPERATION_NOT_FOUND": 3})
        line = f"till-7 ({till.node_id[:10]}) called 'stock.get', which no connected spoke offers"
        assert caplog.messages.count(line) == 1


async def test_the_librarys_own_probes_are_not_counted_as_denials(caplog):
    access = {"default": ["shop"], "scopes": {"shop": {"publish": ["orders"]}}}
    async with a_hub(http=HTTP, access=access) as hub:
        async with connect(hub.ticket, options=FAST, timeout=TIMEOUT) as till:
            with pytest.raises(AccessDenied):
                await till.call("hub.topics")
            await till.publish("orders", 1, carrier="datagram")  # so that closing needs a round trip to the hub
        await shows([hub], {"disconnects_total": 1, "access_denied_total": 1, "calls_total": 1})
    assert caplog.text.count("access denied") == 1


@pytest.mark.slow
async def test_a_dead_letter_is_unhandled_until_it_is_redelivered_and_acknowledged(tmp_path):
    async def fail(event):
        raise Retry

    async with stage(data=tmp_path) as (hub, admin), working(hub, fail):
        await publish(admin, [1, 2])
        await idle(hub)
    async with stage(http=HTTP, data=tmp_path) as (hub, admin):
        await shows([hub], {"name_dead_unhandled name=w": 2})
        await admin.call("hub.name", {"name": "w", "retryDead": True})
        await handle(admin, 2)
        await shows([hub], {"name_dead_unhandled name=w": 0, "name_dead_total name=w": 2})


async def test_a_groups_counters_outlast_a_rewind_and_end_with_the_group():
    async with stage(http=HTTP) as (hub, admin):
        await handle(admin, 0)
        await publish(admin, range(3))
        for total in (3, 6):
            await handle(admin, 3)
            await admin.call("hub.name", {"name": "w", "rewind": "start"})
            await shows([hub], {"name_acknowledged_total": total})
        await admin.call("hub.name", {"name": "w", "forget": True})
        await shows([hub], {"name_acknowledged_total": None})


async def test_a_group_is_unknown_until_the_loss_is_accepted(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await handle(admin, 0)
    async with stage(http=HTTP, data=tmp_path, topics={"retention": {"jobs": False}}) as (hub, admin):
        await shows([hub], {"name_unknown name=w": 1})
        await admin.call("hub.name", {"name": "w", "acceptLoss": True})
        await shows([hub], {"name_unknown name=w": 0})


async def test_traffic_of_closed_websockets_stays_counted():
    async with a_hub(http=HTTP) as hub:
        async with connect(hub.url) as spoke:
            await publish(spoke, ["x" * 10_000] * 5)
            before = await scrape(hub)
        after = await shows([hub], {"spokes_connected": 0})
    for query, least in (("transport_bytes_total", 50_000), ("transport_frames_total", 5)):
        assert (
            after[f"{query} transport=websocket direction=in"]
            >= before[f"{query} transport=websocket direction=in"]
            > least
        )
        assert after[f"{query} transport=iroh"] == 0
