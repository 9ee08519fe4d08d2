"""A consumer group is not `complete` if a change of the config kept acknowledged events from it."""

import asyncio

import pytest

from broker.errors import CallTimeout
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.protocol.groups.durability import hides_events
from tests.cli.processes import broker
from tests.groups.rig import stage, verdict
from tests.rig import TIMEOUT, until

MEMORY = {"engine": "memory"}


async def test_a_hub_that_never_had_a_store_is_complete_in_memory(tmp_path):
    for _ in range(2):
        async with stage(data=tmp_path, store=MEMORY) as (_, admin):
            assert await verdict(admin) == "complete"


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "accept"), [("jobs.>", {}), ("jobs.new", {"name": "w"})])
async def test_a_group_is_unknown_after_its_topics_were_not_durable(tmp_path, caplog, rule, accept):
    async with stage(data=tmp_path) as (_, admin):
        assert [await verdict(admin, "w", "jobs.*"), await verdict(admin, "other", "mail")] == ["complete"] * 2
    async with stage(data=tmp_path, topics={"retention": {rule: False}}) as (_, admin):
        assert "consumer group w reports `unknown`" in caplog.text
        await admin.publish("jobs.new", "missed")
        await admin.flush()
    async with stage(data=tmp_path) as (_, admin), admin.subscribe("jobs.*", group="w") as events:
        assert [await events.settle(TIMEOUT), await verdict(admin, "other", "mail")] == ["unknown", "complete"]
        assert "topics.retention" in events.why
        assert (await admin.call("hub.name", {"acceptLoss": True, **accept}))["accepted"]
        await until(lambda: events.verdict == "complete")
    async with stage(data=tmp_path) as (_, admin):
        assert await verdict(admin, "w", "jobs.*") == "complete"


async def test_a_rule_that_is_older_than_the_group_leaves_it_complete(tmp_path):
    for keep in ({"jobs.video": False}, {"jobs.video": False, "mail": False}, {}):
        async with stage(data=tmp_path, topics={"retention": keep}) as (_, admin):
            assert await verdict(admin, "w", "jobs.*") == "complete"


@pytest.mark.parametrize(
    ("old", "new", "pattern", "hides"),
    [
        ({}, {"*.b": False}, "a.>", True),
        ({}, {"*.b": False}, "a.c", False),
        ({"a.b.>": False}, {"a.b.>": False, "a.b.c": False}, "a.>", False),
        ({"a.b.*": False}, {"a.b.>": False}, "a.>", True),
        ({"a.b.>": False, "a.b.long": True}, {"a.b.>": False}, "a.>", True),
        ({"a.>": False}, {}, "a.*", True),
        ({}, {">": False}, "hub.dead.*", False),
    ],
)
def test_which_changes_of_the_rules_hide_events(old, new, pattern, hides):
    assert hides_events(old, new, pattern) is hides


@pytest.mark.slow
async def test_broker_group_gives_advice_that_applies(tmp_path, monkeypatch):
    def change(*_):
        raise CallTimeout("no answer")

    monkeypatch.setattr(CoordinatorProxy, "change", change)
    async with stage(data=tmp_path) as (hub, _):
        ended = await asyncio.to_thread(broker, "group", hub.ticket, "--accept-loss", "--key", tmp_path / "admin.key")
    assert "shows which spokes are slow" in ended.stderr
    assert "--timeout" not in ended.stderr
