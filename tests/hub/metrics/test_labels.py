"""Which topics and operations get a label value, and that their series start at zero."""

from collections import Counter
from typing import get_args

import pytest

from broker import HubConfig, connect
from broker.hub.metrics.metrics import HubMetrics, Limit
from broker.monitoring import labels
from broker.monitoring.calls import CALL_CODES
from broker.monitoring.labels import EARNING_COUNT, EARNING_SECONDS, IDLE_SECONDS, PEAK_SECONDS, LabelTable
from tests.hub.metrics.rig import HTTP, scrape, shows
from tests.rig import TIMEOUT, a_hub, serving, spokes, take

NODE_ID = "ab" * 32


class Row:
    def __init__(self, label):
        self.label, self.count = label, 0

    def activity(self):
        return self.count


class Table(LabelTable):
    def __init__(self, limit, **options):
        self.now, self.removed, self.connected = 0.0, [], Counter()
        options |= {"subscribers": self.connected.__getitem__, "on_removed": lambda row: self.removed.append(row.label)}
        super().__init__(limit, Row, lambda: self.now, **options)

    def count(self, name, count=1):
        row = self.use(name, count)
        row.count += count
        return row.label

    def wait(self, seconds):
        self.review()
        self.now += seconds
        self.review()


def test_the_first_matching_pattern_is_the_label_and_needs_no_free_one():
    table = Table(0, patterns=["orders.eu.*", "orders.>"])
    names = "orders.eu.paid", "orders.us.paid", "orders"
    assert [table.count(name, EARNING_COUNT) for name in names] == ["orders.eu.*", "orders.>", "other"]


@pytest.mark.parametrize("token", [NODE_ID, NODE_ID.upper(), f"till-{NODE_ID}"])
def test_a_token_with_a_node_id_is_masked(token):
    assert Table(5).count(f"devices.{token}.status") == "devices.*.status"


def test_the_last_tenth_of_the_labels_is_earned_by_count_or_by_duration():
    table = Table(20)
    assert [table.count(f"reply.{number}") for number in range(30)].count("other") == 12
    assert [table.count("busy", EARNING_COUNT - 1), table.count("busy"), table.count("rare")] == [
        "other",
        "busy",
        "other",
    ]
    table.wait(EARNING_SECONDS)
    assert table.count("rare") == "rare"
    assert (table.count("late", EARNING_COUNT), len(table.rows), table.removed) == ("other", 21, [])


def test_the_longest_idle_label_goes_to_a_name_that_has_earned_it():
    table = Table(3)
    for name in ("steady", "oldest", "older"):
        table.count(name)
        table.wait(1)
    table.wait(IDLE_SECONDS)
    table.count("steady")  # after the last review, so no scrape has seen it
    assert table.count("reply.1") == "other"
    assert [table.count(name, EARNING_COUNT) for name in "abc"] == ["a", "b", "other"]
    assert table.removed == ["oldest", "older"]


def test_a_label_that_has_counted_nothing_goes_to_any_name_with_traffic():
    table = Table(2)
    assert [table.expect(name).label for name in ("used", "stored", "too_many")] == ["used", "stored", "other"]
    assert [table.count(name) for name in ("used", "new", "stored")] == ["used", "new", "other"]


def test_several_subscribers_take_the_label_of_the_topic_with_the_fewest():
    table = Table(3)
    table.connected.update(one=1, two=2, three=3, also_two=2, again_two=2, four=4, reply=1)
    names = ["two", "one", "three", "reply", "also_two", "again_two", "four"]
    assert [table.count(name) for name in names] == ["two", "one", "three", "other", "also_two", "other", "four"]
    assert table.removed == ["one", "also_two"]


def test_one_more_subscriber_of_every_topic_moves_no_label():
    table, names = Table(3), [f"devices.{number}" for number in range(10)]
    for _ in range(4):
        for name in names:
            table.count(name)
        names.reverse()
        table.connected.update(names)
    assert table.removed == []


def test_subscribers_that_come_and_go_move_no_label():
    table = Table(1)
    table.connected["b"] = 4
    for connected in (5, 0, 5, 3):
        table.connected["a"] = connected
        assert [table.count("a"), table.count("b", EARNING_COUNT)] == ["a", "other"]
        table.wait(IDLE_SECONDS)


@pytest.mark.parametrize("subscribers", ["connected", "offline", "gone"])
def test_a_quiet_broadcast_keeps_its_label_unless_its_subscribers_are_gone(subscribers):
    table = Table(1)
    table.connected.update(config=10, chatter=2)
    table.count("config")
    table.connected["config"] = 10 if subscribers == "connected" else 0
    for _ in range(8):
        if subscribers == "offline":
            table.claim("config", 10)
        table.count("chatter", EARNING_COUNT)
        table.wait(PEAK_SECONDS / 2)
    assert table.removed == (["config"] if subscribers == "gone" else [])


def test_a_label_does_not_start_again_from_zero_between_two_scrapes():
    table = Table(1)
    table.count("a", 50)
    table.connected["b"] = 2
    table.count("b")
    table.connected["a"] = 3
    assert table.count("a") == "other"
    table.review()
    assert table.count("a") == "a"


def test_broadcasts_get_labels_without_an_event_and_do_not_trade_them():
    metrics = HubMetrics(topic_labels=2)
    metrics.topic("chatter").published += 1
    for counts in ({"a": 2, "b": 3, "c": 4}, {"a": 4, "b": 5, "c": 6}):
        metrics.label_broadcasts(counts)
        assert [metrics.topic(name).totals.label for name in ("chatter", *counts)] == ["other", "other", "b", "c"]


@pytest.mark.parametrize("carrier", ["stream", "datagram"])
async def test_a_broadcast_gets_a_label_with_its_first_event_among_chatter(carrier):
    async with (
        a_hub(http=HTTP, metrics={"topic_labels": 3}) as hub,
        spokes(hub.ticket, "admin", "a", "b") as (admin, a, b),
    ):
        for number in range(10):
            await admin.publish(f"devices.{number}", None)
        await admin.flush(TIMEOUT)
        async with a.subscribe("config") as first, b.subscribe("config") as second:
            await first.settle(TIMEOUT)
            await second.settle(TIMEOUT)
            await admin.publish("config", 1, carrier=carrier)
            seen = await shows([hub], {"events_published_total topic=config": 1})
    assert (seen["events_delivered_total topic=config"], seen["events_published_total topic=other"]) == (2, 7)
    assert len(seen.values("topic")) == 4


async def test_a_consumer_group_counts_as_a_subscriber():
    async with (
        a_hub(http=HTTP, metrics={"topic_labels": 1}) as hub,
        spokes(hub.ticket, "shop") as (shop,),
        shop.subscribe("jobs", group="billing") as billing,
        shop.subscribe("jobs", group="shipping") as shipping,
    ):
        await billing.settle(TIMEOUT)
        await shipping.settle(TIMEOUT)
        for topic in ("chatter", "jobs"):
            await shop.publish(topic, None)
            await shop.flush(TIMEOUT)
        assert (await scrape(hub)).values("topic") == {"jobs", "other"}


async def test_presence_and_reply_topics_leave_a_label_for_a_real_topic():
    async with a_hub(http=HTTP, metrics={"topic_labels": 10}) as hub, spokes(hub.ticket, "shop") as (shop,):
        for _ in range(2):
            async with connect(hub.ticket, presence=True):
                await shows([hub], {"spokes_connected": 2})
        for number in range(20):
            await shop.publish(f"reply.{number}", None)
        await shop.flush(TIMEOUT)
        for number in range(3 * EARNING_COUNT):
            await shop.publish("orders", number)
        await shop.flush(TIMEOUT)
        seen = await shows([hub], {"topics_unlabelled": 12})
    assert {label for label in seen.values("topic") if "reply" not in label} == {"hub.presence.*", "orders", "other"}
    assert seen["events_published_total topic=orders"] > 2 * EARNING_COUNT
    assert (
        seen["events_published_total"] - seen["events_published_total topic=hub.presence.*"] == 20 + 3 * EARNING_COUNT
    )


async def test_topics_from_the_store_do_not_keep_the_labels(tmp_path):
    config = {"data": tmp_path, "http": HTTP, "metrics": {"topic_labels": 3}}
    for topics in ([f"reply.{number}" for number in range(5)], ["orders"]):
        async with a_hub(**config) as hub, spokes(hub.ticket, "shop") as (shop,):
            for topic in topics:
                await shop.publish(topic, None)
            await shop.flush(TIMEOUT)
            seen = await scrape(hub)
    assert (seen["events_published_total topic=orders"], seen["topics"], seen["topics_unlabelled"]) == (1, 6, 3)


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["stream", "datagram"])
async def test_a_topic_that_has_lost_its_label_is_counted_under_other(carrier, monkeypatch):
    monkeypatch.setattr(labels, "IDLE_SECONDS", 0)
    monkeypatch.setattr(labels, "EARNING_COUNT", 3)
    async with a_hub(http=HTTP, metrics={"topic_labels": 1}) as hub, spokes(hub.ticket, "a", "b") as (a, b):
        await a.publish("old", 1, carrier=carrier)
        await shows([hub], {"events_published_total topic=old": 1})
        while "new" not in (seen := await scrape(hub)).values("topic"):
            await a.publish("new", 1)
            await a.flush(TIMEOUT)
        assert seen.values("topic") == {"new", "other"}
        async with b.subscribe("old", since="start") as events:
            if carrier == "datagram":
                await events.settle(TIMEOUT)
                await a.publish("old", 2, carrier=carrier)
            await take(events, 1)
        await shows([hub], {"events_delivered_total topic=other": 1})


async def test_configured_patterns_are_labels_from_the_start():
    async with a_hub(http=HTTP, metrics={"topic_patterns": ["reply.>"]}) as hub, spokes(hub.ticket, "a") as (a,):
        assert (await scrape(hub))["events_published_total topic=reply.>"] == 0
        for number in range(3):
            await a.publish(f"reply.{number}", None)
        seen = await shows([hub], {"events_published_total topic=reply.>": 3})
    assert seen.values("topic") == {"reply.>", "other"}
    with pytest.raises(ValueError, match="must be the last token"):
        HubConfig(metrics={"topic_patterns": ["reply.>.x"]})


async def test_series_start_at_zero_before_the_first_call_or_event():
    async def get() -> None: ...

    async with (
        a_hub(http=HTTP) as hub,
        serving(hub.ticket, "shop", stock__get=get, **{f"{NODE_ID}__reboot": get}) as shop,
        shop.subscribe("news"),
        shop.subscribe("jobs", group="w"),
    ):
        zeros = [f"calls_total operation=stock.get code={code}" for code in CALL_CODES]
        zeros += ["call_seconds_count operation=stock.get", "calls_total operation=*.reboot"]
        zeros += [f"events_delivered_total topic=news carrier={carrier}" for carrier in ("stream", "gossip")]
        zeros += ["delivery_seconds_count topic=news", "events_delivered_total topic=jobs"]
        zeros += [f"name_{counter}_total name=w" for counter in ("delivered", "acknowledged", "retried")]
        zeros += [f"limited_total limit={limit}" for limit in get_args(Limit)]
        zeros += ["access_denied_total action=offer", "disconnects_total reason=slow_consumer"]
        await shows([hub], dict.fromkeys(zeros, 0))


def test_operations_that_nobody_calls_do_not_keep_the_labels():
    metrics = HubMetrics(operation_labels=2)
    for number in range(5):
        metrics.expect_operation(f"device{number}.reboot")
    metrics.call_ended("stock.get", "OK", 0.1)
    assert metrics.registry.get_sample_value("broker_calls_total", {"operation": "stock.get", "code": "OK"}) == 1
