"""The default age spares a topic's newest file, and the earlier ones that patches need."""

import pytest

from broker.hub import spared_files
from broker.hub.files import MAX_EARLIER_SENDS
from broker.hub.store import retention
from broker.hub.store.sqlite import SqliteStore
from broker.protocol.files import MAX_READS
from tests.hub.store.retention_rig import (
    DAY,
    backlog,
    days_pass,
    prompt_retention,
    retention_has_run,
    set_clock,
    start_hub,
    work,
)
from tests.hub.store.rig import publish_all, retained
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes, until
from tests.spoke.files.rig import TOPIC, content, pieces, publish

__all__ = ["days_pass", "prompt_retention", "set_clock", "start_hub"]


def small(seed):
    """Return the three pieces of a file."""
    return pieces(content(seed, 3_000))


async def receive(hub, path):
    async with spokes(hub.ticket, "device") as (device,):
        await device.receive_file(TOPIC, path, timeout=TIMEOUT)
    return path.read_bytes()


@pytest.mark.slow
async def test_a_device_gets_a_patch_between_sends_that_are_a_month_apart(start_hub, set_clock, tmp_path):
    rules = {TOPIC: {"bytes": "1MB"}, "written": {"age": 7 * DAY}}
    old = content(1)
    new = old + b"new"
    async with start_hub(rules) as hub:
        await publish_all(hub, TOPIC, pieces(old))
        for topic in ("unruled", "written"):
            await publish_all(hub, topic, small(1))
    set_clock(30 * DAY)
    async with start_hub(rules) as hub:
        await retention_has_run(hub)
        assert (retained(hub, "unruled"), retained(hub, "written")) == (3, 0)
        assert await receive(hub, tmp_path / "firmware") == old
        await publish_all(hub, TOPIC, pieces(new))
    set_clock(60 * DAY)
    async with start_hub(rules) as hub:
        await retention_has_run(hub)
        assert await receive(hub, tmp_path / "firmware") == new
        assert [MetricValues(hub)("file_pieces_total", kind=kind) for kind in ("file", "patch")] == [0, 1]


async def test_age_deletes_what_neither_a_receiver_nor_a_patch_needs(days_pass):
    topics = {
        "versions": ([piece for seed in (1, 2, 3, 4, 4, 5) for piece in small(seed)], 15),
        "repeats": (small(1) * 20, 3 * (1 + MAX_EARLIER_SENDS)),
        "noted": (["before", *small(1), "after"], 4),
        "buried": ([*small(1), *range(MAX_READS)], 1),
        "broken_off": ([*small(1), *small(2)[:2]], 5),
        "never_whole": (small(1)[:2], 1),
        "without_start": (small(1)[1:], 1),
    }
    async with a_hub(topics={"retention": {">": True}}) as hub, spokes(hub.ticket, "sender") as (sender,):
        for topic, (details, _) in topics.items():
            for detail in details:
                await sender.publish(topic, detail)
        await sender.flush()
        days_pass(8)
        await retention_has_run(hub)
        assert {topic: retained(hub, topic) for topic in topics} == {topic: one[1] for topic, one in topics.items()}
        await publish_all(hub, "versions", small(6))
        await until(lambda: hub.router.store.topics["versions"].first == 6)


@pytest.mark.parametrize("order", ["abbba", "aababa", "aabab"], ids=["inside", "both whole", "overlapped"])
async def test_a_file_is_spared_among_the_pieces_of_another_send(days_pass, order):
    sends = {"a": iter(small(1) + small(1)), "b": iter(small(2))}
    async with a_hub(topics={"retention": {">": True}}) as hub, spokes(hub.ticket, "a", "b") as (a, b):
        for name in order:
            await publish(a if name == "a" else b, [next(sends[name])])
        days_pass(8)
        await retention_has_run(hub)
        assert retained(hub, TOPIC) == len(order)


async def test_groups_lose_a_spared_file_as_it_becomes_too_old(days_pass, monkeypatch):
    monkeypatch.setattr(retention, "MAX_SPARED_ROWS", 2)
    async with a_hub() as hub:
        await work(hub, "old")
        await publish_all(hub, "t", small(1), apart=True)
        days_pass(4)
        await publish_all(hub, "t", small(2))
        for expected in ((3, 3), (0, 6)):
            days_pass(4)
            await retention_has_run(hub)
            await until(lambda expected=expected: backlog(hub, "old")[:2] == expected)
        assert (await work(hub, "new"), backlog(hub, "new"), retained(hub, "t")) == ([], (0, 6, 0), 6)


async def test_spared_topics_cost_retention_nothing(tmp_path, days_pass, monkeypatch):
    checked = []
    oldest = SqliteStore.oldest_of_each
    async with a_hub(data=tmp_path, topics={"retention": {"job": {"until_acked": True}}}) as hub:
        for topic, details in {"file": small(1), "value": [1, 2], "job": small(1)}.items():
            await publish_all(hub, topic, details)
        await work(hub, "g", "job")
        days_pass(8)
        for _ in range(2):
            await retention_has_run(hub)
        monkeypatch.setattr(SqliteStore, "oldest_of_each", lambda *args: checked.extend(args[1]) or oldest(*args))
        days_pass(30)
        await retention_has_run(hub)
        assert (set(checked), [retained(hub, topic) for topic in ("file", "value", "job")]) == ({"probe"}, [3, 1, 3])


async def test_a_busy_topic_is_searched_once_for_all_the_events_that_it_has(days_pass):
    searched = []
    async with a_hub(topics={"retention": {">": True}}) as hub:
        hub.router.store.retention.find_spared = lambda *args: searched.append(1) or spared_files.find_spared(*args)
        for day in range(0, 10, 2):
            await publish_all(hub, "t", [day])
            days_pass(2)
            await retention_has_run(hub)
        assert (retained(hub, "t"), len(searched)) == (3, 1)


@pytest.mark.slow
@pytest.mark.extended
async def test_the_limits_of_the_store_hold_with_a_topic_for_each_order(start_hub, set_clock, tmp_path):
    limits = {"keep": {">": {"events": 1_000}}, "store": {"bytes": 1 << 20}, "topics": {"max_topics": 40}}

    async def order(hub, numbers, details):
        async with spokes(hub.ticket, "shop") as (shop,):
            for number in numbers:
                for detail in details:
                    await shop.publish(f"order.{number}", detail)
                await shop.flush()

    async with start_hub(**limits) as hub:
        await publish_all(hub, TOPIC, small(1))
        await order(hub, range(15), ["x" * 30_000])
        await order(hub, range(15, 30), pieces(content(2, 22_000)))
    set_clock(30 * DAY)
    async with start_hub(**limits) as hub:
        store = hub.router.store
        await retention_has_run(hub)
        assert (retained(hub, "order.0"), retained(hub, "order.15")) == (1, 22)
        await order(hub, range(30, 38), ["x" * 70_000])
        await until(lambda: store.size <= 1 << 20)
        await order(hub, range(38, 80), [1])
        await until(lambda: len(store.topics) <= 40)
        assert await receive(hub, tmp_path / "firmware") == content(1, 3_000)
