"""The metrics and listings that come from subscribers' reports."""

from __future__ import annotations

import logging
import time
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from broker import Spoke, connect
from broker.hub.console.health import Health
from broker.hub.reports import savings
from broker.runtime.clock import SystemClock
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.receipts_rig import barrier, raw_subscriber, row
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, spokes, take, until

TOPIC = "news"


async def subscribed(stack, spoke, **options):
    events = await stack.enter_async_context(spoke.subscribe(TOPIC, **options))
    await events.settle()
    return events


async def broadcast(spoke, count, **options):
    published = [await spoke.publish(TOPIC, {"n": "x" * 200}, **options) for _ in range(count)]
    assert await spoke.receipts(TOPIC, published[0], published[-1], timeout=TIMEOUT)


@pytest.mark.slow
async def test_deliveries_by_gossip_and_by_stream_are_each_counted_once():
    async with a_hub() as hub, AsyncExitStack() as stack:
        pub, *members = await stack.enter_async_context(spokes(hub.ticket, "pub", "a", "b", "c"))
        (plain,) = await stack.enter_async_context(spokes(hub.ticket, "plain", options=replace(FAST, gossip=False)))
        await subscribed(stack, plain)
        for member in members:
            await subscribed(stack, member, carrier="gossip")
        await subscribed(stack, members[0])  # a second subscription of one spoke is no second delivery
        await until(lambda: MetricValues(hub)("topic_subscribers", topic=TOPIC, carrier="gossip") == 3)
        await broadcast(pub, 100, carrier="gossip")
        numbers = MetricValues(hub)
        assert numbers("events_delivered_total", topic=TOPIC) == 400
        assert numbers("subscriber_received_events_total", topic=TOPIC) == numbers("delivery_seconds_count") == 400
        by_gossip = numbers("subscriber_received_events_total", carrier="gossip")
        assert 0 < by_gossip <= 300
        mean = numbers("topic_published_bytes_total") / 100
        assert numbers("subscriber_received_bytes_total", carrier="gossip") == pytest.approx(by_gossip * mean, rel=0.01)
        assert numbers("subscriber_received_bytes_total") == pytest.approx(400 * mean, rel=0.01)
        assert numbers("topic_subscribers", topic=TOPIC, carrier="stream") == 1
        await until(lambda: MetricValues(hub)("topic_gossip_sent_bytes_total", topic=TOPIC) > 0)
        (topic,) = await pub.call("hub.topics")
        assert (topic["subscribers"], topic["by_gossip"]) == (4, 3)
        carriers = {row["name"]: row["carrier"] for row in await pub.call("hub.spokes") if row["name"] != "pub"}
        assert carriers == {"a": "gossip", "b": "gossip", "c": "gossip", "plain": "stream"}


class SkewedClock(SystemClock):
    def __init__(self, offset):
        self.offset = offset

    def time(self):
        return time.time() + self.offset


async def test_latency_is_corrected_for_the_clocks_of_publisher_and_subscriber():
    async with a_hub() as hub, AsyncExitStack() as stack:
        pub, sub = Spoke("pub", clock=SkewedClock(-500)), Spoke("sub", clock=SkewedClock(300))
        for spoke in (pub, sub):
            spoke.start(hub.ticket)
            stack.push_async_callback(spoke.close)
            await spoke.wait_connected(TIMEOUT)
        await subscribed(stack, sub)
        await broadcast(pub, 10)
        assert MetricValues(hub)("delivery_seconds_bucket", le="10.0") == 10


@pytest.mark.parametrize(("seconds", "buckets"), [(20, [1, 1, 1]), (100, [0, 0, 1]), (150, [0, 0, 0])])
async def test_latency_is_measured_up_to_two_minutes(seconds, buckets):
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as peer:
        await raw_subscriber(peer, TOPIC)
        event = await pub.publish(TOPIC, 1)
        await pub.flush()
        report = row(pub.node_id, event, TOPIC, counts=(1, 0, 0, 0, 0, 0, 0), latency=(seconds * 1000,))
        peer.send("topic.report", {"clock": int(time.time() * 1000), "sequences": [report]})
        await barrier(peer)
        numbers = MetricValues(hub)
    assert [numbers("delivery_seconds_bucket", le=le) for le in ("30.0", "60.0", "120.0", "+Inf")] == [*buckets, 1]


async def test_a_spoke_over_websocket_reports():
    async with a_hub(http="127.0.0.1:0") as hub, AsyncExitStack() as stack:
        (pub,) = await stack.enter_async_context(spokes(hub.ticket, "pub"))
        await subscribed(stack, await stack.enter_async_context(connect(f"ws://{hub.http_address}/ws")))
        await broadcast(pub, 5)
        assert MetricValues(hub)("subscriber_received_events_total", topic=TOPIC, carrier="stream") == 5


async def test_topics_beyond_the_label_limit_share_a_label():
    async with a_hub(metrics={"topic_labels": 1}) as hub, spokes(hub.ticket, "pub", "a") as (pub, a):
        await pub.publish("first", 1)
        await pub.flush()
        async with AsyncExitStack() as stack:
            await subscribed(stack, a)
            await broadcast(pub, 3)
            numbers = MetricValues(hub)
    assert numbers("subscriber_received_events_total", topic="other") == 3
    assert numbers("topic_subscribers", topic="other") == 1


async def test_a_cluster_counts_each_event_once(tmp_path):
    async with two_hubs(tmp_path) as hubs, connect(hubs[0].ticket) as pub, connect(hubs[1].ticket) as sub:
        async with AsyncExitStack() as stack:
            events = await subscribed(stack, sub)
            for number in range(100):
                event = await pub.publish(TOPIC, number)
            await take(events, 100)
            await until(lambda: sum(MetricValues(hub)("events_published_total") for hub in hubs) == 200)
            await until(lambda: sum(MetricValues(hub)("subscriber_received_events_total") for hub in hubs) == 100)
            assert [MetricValues(hub)("topic_subscribers") for hub in hubs] == [0, 1]
        assert [MetricValues(hub)("events_originated_total") for hub in hubs] == [100, 0]
        assert sum(MetricValues(hub)("events_delivered_total") for hub in hubs) >= 100
        assert await pub.receipts(TOPIC, event, timeout=TIMEOUT)


@pytest.mark.slow
async def test_gossip_that_serves_nobody_is_shown_and_logged_once(monkeypatch, caplog):
    monkeypatch.setattr(savings, "WINDOW", 0.1)
    monkeypatch.setattr(savings, "POLL_INTERVAL", 0.1)
    options = replace(FAST, gossip=False)
    async with a_hub(topics={"carrier": "gossip"}) as hub, spokes(hub.ticket, "a", options=options) as (a,):
        health = Health(hub.router.metrics.registry.collect, lambda: None)
        async with a.subscribe(TOPIC) as events:
            await events.settle()
            deadline, seen = time.monotonic() + TIMEOUT, 0
            while seen < 200:
                assert time.monotonic() < deadline
                await a.publish(TOPIC, 1)
                await take(events, 1)
                seen += MetricValues(hub)("gossip_ineffective", topic=TOPIC, reason="serves_nobody")
            health.evaluate(0, 0)
            assert "GossipIneffective" in [alert["name"] for alert in health.evaluate(600, 600)["alerts"]]
            await until(lambda: not MetricValues(hub)("gossip_ineffective"))  # an idle topic is no problem
    warnings = [
        record for record in caplog.records if record.levelno == logging.WARNING and "pay off" in record.message
    ]
    assert len(warnings) == 1
    assert "news (no subscriber is served by gossip)" in warnings[0].message
