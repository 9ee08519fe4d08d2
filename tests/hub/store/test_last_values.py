"""The default age spares a topic's last value for subscribers, and not for consumer groups."""

import pytest

from broker.hub.groups.log import Start
from broker.hub.store import retention
from tests.groups.rig import stage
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
from tests.hub.store.rig import last_values, publish_all, read, retained
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes, take, until

__all__ = ["days_pass", "prompt_retention", "set_clock", "start_hub"]


@pytest.mark.slow
async def test_only_the_default_age_spares_a_last_value_and_only_until_the_next(start_hub, set_clock):
    rules = {"t.aged": {"age": 7 * DAY}, "t.ruled": True, "t.sized": {"bytes": "1MB"}, "t.counted": {"events": 1}}
    async with start_hub(rules) as hub:
        await publish_all(hub, "t.burst", ["old", "older", "burst"])
        await publish_all(hub, "t.apart", ["old", "apart"], apart=True)
        for topic in ("t.aged", "t.ruled", "t.sized", "t.counted", "t.cleared"):
            await publish_all(hub, topic, [topic])
        await publish_all(hub, "t.cleared", [None], ttl=0)
        await publish_all(hub, "t.short", ["short"], ttl=DAY)
        await publish_all(hub, "t.long", ["long"], ttl=9 * DAY)
    ruled = ["t.counted", "t.ruled", "t.sized"]
    for days, expected in ((8, ["apart", "burst", "long", *ruled]), (10, ["apart", "burst", *ruled])):
        set_clock(days * DAY)
        async with start_hub(rules) as hub:
            await retention_has_run(hub)
            assert await last_values(hub, "t.*") == expected
            assert sorted((await read(hub, "t.*"))[0]) == expected
    async with start_hub(rules) as hub:
        await retention_has_run(hub)
        await publish_all(hub, "t.burst", ["new"])
        await publish_all(hub, "t.apart", [None], ttl=0)
        await until(lambda: (retained(hub, "t.burst"), retained(hub, "t.apart")) == (1, 1))
        assert await last_values(hub, "t.*") == ["new", *ruled]


@pytest.mark.slow
async def test_groups_lose_a_spared_value_once_and_new_ones_skip_it(start_hub, set_clock):
    rules, both = {"job.kept": {"age": 0}}, "job.*"
    async with start_hub(rules) as hub:
        await work(hub, "old", both)
        await publish_all(hub, "job.kept", ["job"])  # it holds the groups' cursors before the spared event
        await publish_all(hub, "job.t", [1, 2])
    set_clock(8 * DAY)
    async with start_hub(rules) as hub:
        await until(lambda: "old" in hub.router.groups.rows() and backlog(hub, "old") == (1, 2, 0))
        hub.router.groups.create("new", [both], Start(cursor=0), 0.0, in_order=False)
        assert (await work(hub, "last", "job.t", since="last"), backlog(hub, "last")) == ([], (0, 0, 0))
    async with start_hub(rules) as hub:
        await retention_has_run(hub)
        assert (backlog(hub, "old"), backlog(hub, "new")) == ((1, 2, 0), (1, 0, 0))
        assert await last_values(hub, "job.t") == [2]
        await publish_all(hub, "job.t", [3])
        for group, lost in (("old", 2), ("new", 0)):
            assert (await work(hub, group, both), backlog(hub, group)) == (["job", 3], (0, lost, 0))


async def test_no_group_gets_a_spared_value_before_a_restarted_hub_has_checked_it(tmp_path, set_clock, monkeypatch):
    async with a_hub(data=tmp_path) as hub:
        await work(hub, "old")
        await publish_all(hub, "t", [1])
    set_clock(8 * DAY)
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 3_600)
    async with a_hub(data=tmp_path) as hub:
        hub.router.groups.create("idle", ["t"], Start(cursor=0), 0.0, in_order=False)
        assert (await work(hub, "old"), await work(hub, "new")) == ([], [])
        hub.router.store.retention.wake(0)
        await until(lambda: not backlog(hub, "idle")[0])
        assert [backlog(hub, group)[1] for group in ("old", "new", "idle")] == [1, 1, 0]


async def test_a_job_that_becomes_too_old_in_progress_is_not_retried_but_stays_the_last_value(days_pass):
    async with a_hub() as hub, spokes(hub.ticket, "worker") as (worker,), worker.subscribe("t", group="g") as events:
        await events.settle(TIMEOUT)
        await publish_all(hub, "t", [1])
        (job,) = await take(events, 1)
        days_pass(8)
        await retention_has_run(hub)
        job.retry()
        await until(lambda: backlog(hub, "g") == (0, 1, 0))
        assert await last_values(hub, "t") == [1]


async def test_until_acked_keeps_an_old_job_for_its_group_and_then_as_the_last_value(days_pass):
    async with a_hub(topics={"retention": {"t": {"until_acked": True}}}) as hub:
        await publish_all(hub, "t", [1, 2])
        days_pass(8)
        await retention_has_run(hub)
        assert await work(hub, "g") == [1, 2]
        await until(lambda: retained(hub, "t") == 1)
        await retention_has_run(hub)
        assert (await last_values(hub, "t"), await work(hub, "new")) == ([2], [])


async def test_a_missing_rule_goes_on_sparing_until_an_age_is_written_in_its_place(tmp_path, set_clock, caplog):
    week = {"age": 7 * DAY}
    async with a_hub(data=tmp_path, topics={"retention": {">": week, "t": True}}) as hub:
        await publish_all(hub, "t", [1])
    set_clock(8 * DAY)
    for rules, count in (({">": week}, 1), ({"t": week}, 0)):
        async with a_hub(data=tmp_path, topics={"retention": rules}) as hub:
            await retention_has_run(hub)
            assert (retained(hub, "t"), "shortens the retention" in caplog.text) == (count, not count)


async def test_a_purged_topic_ages_again(tmp_path, days_pass):
    async with stage(data=tmp_path) as (hub, admin):
        await publish_all(hub, "t", [1])
        days_pass(8)
        await retention_has_run(hub)
        assert (await admin.call("hub.purge", {"topic": "t"}))["events"] == 1
        await publish_all(hub, "t", [2, 3])
        days_pass(8)
        await retention_has_run(hub)
        assert (await read(hub, "t"))[0] == [3]


@pytest.mark.slow
async def test_a_full_store_deletes_large_spared_values_before_newer_events(tmp_path, days_pass):
    pad = "x" * 20_000
    async with a_hub(data=tmp_path, store={"bytes": 1 << 20}) as hub, spokes(hub.ticket, "pub") as (pub,):
        for number in range(45):
            await pub.publish(f"blob.{number}", pad)
        await pub.publish("config", 1, confirm=True)
        days_pass(8)
        await retention_has_run(hub)
        assert not MetricValues(hub)("store_removed_total", why="room")
        await publish_all(hub, "stream", [pad] * 45, apart=True)
        await until(lambda: hub.router.store.size <= 1 << 20)
        assert (retained(hub, "stream"), retained(hub, "config")) == (45, 1)


async def test_a_spared_value_is_evicted_after_empty_topics_and_before_all_others(tmp_path, days_pass):
    async with a_hub(data=tmp_path, topics={"max_topics": 3}) as hub:
        await publish_all(hub, "spared", [1])
        days_pass(8)
        await work(hub, "g", "finished")
        await publish_all(hub, "finished", [1])
        await work(hub, "g", "finished")
        await retention_has_run(hub)
        for topic, remaining in (("a", {"spared", "finished", "a"}), ("b", {"finished", "a", "b"})):
            await publish_all(hub, topic, [1])
            assert hub.router.store.topics.keys() == remaining


async def test_a_new_rule_that_deletes_a_spared_value_is_logged(tmp_path, set_clock, caplog):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", [1])
    set_clock(40 * DAY)
    async with a_hub(data=tmp_path, topics={"retention": {">": {"age": 30 * DAY}}}):
        await until(lambda: "deleted 1 event(s): 1 of t (age)" in caplog.text)


@pytest.mark.slow
async def test_a_log_reader_settles_if_another_topic_has_an_event_while_it_reads_the_last_values(tmp_path):
    count = 24  # more than the reader's window holds
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "log") as (spoke,):
        for number in range(count):
            await spoke.publish(f"t.{number}", "x" * 600_000, confirm=True)
        async with spoke.subscribe("t.*", since="last", carrier="log") as events:
            await until(lambda: events.paused)
            await spoke.publish("other", 1, confirm=True)
            assert await events.settle(0.2) == "pending"
            await take(events, count)
            await until(lambda: events.verdict == "complete")
