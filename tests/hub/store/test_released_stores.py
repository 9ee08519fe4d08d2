"""The current code opens the stores that a release wrote, and finds everything in them. See write_fixtures.py."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import json
import time

import pytest

from broker import connect
from broker.config import StoreConfig
from broker.hub.move.steps import move_store
from tests.cli.processes import cli
from tests.hub.store.released_stores_rig import (
    NO_AGE_LIMIT,
    acknowledge,
    assert_same,
    assert_yields_exactly,
    copy_data,
    engine,  # noqa: F401 - a fixture
    expected,  # noqa: F401 - a fixture
    fixture,  # noqa: F401 - a fixture
    kind,  # noqa: F401 - a fixture
    matching,
    number,
    release,  # noqa: F401 - a fixture
    released_since,
    spoke,  # noqa: F401 - a fixture
    start_hub,  # noqa: F401 - a fixture
)
from tests.hub.store.write_fixtures import ANN, CENTURY, READER, save_keys
from tests.rig import TIMEOUT, a_hub, take

NOTHING_MISSING = ("complete", "repaired")
"""Events that a resumed subscription catches up on count as repaired, in the release too."""

since_0_3 = pytest.mark.parametrize("release", released_since("76e1512"))
after_its_move = pytest.mark.parametrize(
    ("kind", "release"), [("moved by the release", release) for release in released_since("8977bde")]
)


async def test_every_event_is_there(spoke, expected):
    await assert_yields_exactly(spoke.subscribe(">", since="start"), expected["events"])


async def test_last_values_are_there(spoke, expected):
    await assert_yields_exactly(spoke.subscribe("state.door", since="last"), matching(expected, "state.door")[-1:])


async def test_saved_positions_resume_with_exactly_the_rest(spoke, expected):
    for saved in expected["positions"].values():
        rest = matching(expected, saved["pattern"], without=saved["read"])
        await assert_yields_exactly(spoke.subscribe(saved["pattern"], since=saved["positions"]), rest, NOTHING_MISSING)


@since_0_3
async def test_the_log_has_its_order_and_its_positions_resume_with_exactly_the_rest(spoke, expected):
    for saved in ({"pattern": ">", "read": (), "positions": "start"}, *expected["log_positions"].values()):
        rest = matching(expected, saved["pattern"], without=saved["read"])
        subscription = spoke.subscribe(saved["pattern"], since=saved["positions"], carrier="log")
        got = await assert_yields_exactly(subscription, rest)
        assert got == sorted(got, key=number)


@since_0_3
async def test_receipts_list_the_saved_subscribers(start_hub, fixture):
    saved = json.loads((fixture / "data/subscribers.json").read_text())["subscribers"]
    left_at = next(one["offline_since"] for one in saved if one["name"] == "reader")
    away = max(time.time() - left_at, 0)
    async with start_hub() as hub, connect(hub.ticket, secret=ANN, timeout=TIMEOUT) as publisher:
        for topic, seconds in (("state.door", {"reader": away, "device": 0}), ("readings", {"reader": away})):
            event = await publisher.publish(topic, confirm=True)
            receipts = await publisher.receipts(topic, event, timeout=0, max_offline=CENTURY)
            assert {one.name: one.offline_for for one in receipts.missing} == pytest.approx(seconds, abs=60)
            assert receipts.partial is None


@since_0_3
async def test_a_group_has_its_retry_policy(spoke):
    async with spoke.subscribe("orders.*", group="late") as events:
        await take(events, 1)  # on Redis, the hub loads the groups once it is their coordinator
        (late,) = (row for row in await spoke.call("hub.names") if row["name"] == "late")
    assert late["policy"] == {"maxAttempts": 7, "backoff": [1, 30], "timeout": 600}


async def test_groups_get_exactly_what_they_had_not_acknowledged(spoke, expected):
    for name, group in expected["groups"].items():
        finished = {*range(group["first"]), *group["acknowledged"], *group["dead"]}
        rest = matching(expected, group["pattern"], without=finished)
        async with spoke.subscribe(group["pattern"], group=name, in_order=group["in_order"]) as events:
            got = await acknowledge(events, len(rest))
        assert_same(got, rest)
        assert {number(event): event.tries for event in got if event.tries} == dict.fromkeys(group["failed_once"], 1)
        if group["in_order"]:
            assert got == sorted(got, key=number)


async def test_dead_letters_are_there_and_can_be_redelivered(spoke, expected):
    group = expected["groups"]["billing"]
    dead = [expected["events"][n] for n in group["dead"]]
    async with spoke.subscribe("hub.dead.billing", since="start") as events:
        letters = sorted(await take(events, len(dead)), key=number)
        assert (await events.settle(TIMEOUT), events.queued) == ("complete", 0)
    for letter, one in zip(letters, dead, strict=True):
        origin = {"topic": one["topic"], "tries": 2, **{key: one["meta"][key] for key in ("author", "epoch", "seq")}}
        assert letter.detail == one["detail"]
        assert origin.items() <= letter.meta["dead"].items()

    assert (await spoke.call("hub.name", {"name": "billing", "retryDead": True}))["retried"] == len(dead)
    rest = matching(expected, group["pattern"], without=group["acknowledged"])
    async with spoke.subscribe(group["pattern"], group="billing") as events:
        got = await acknowledge(events, len(rest))
    assert sorted(map(number, got)) == [one["detail"]["n"] for one in rest]


async def test_new_events_follow_the_old_ones_after_a_restart(start_hub, expected):
    new = {"topic": "orders.eu", "detail": {"n": len(expected["events"])}, "meta": {}}
    async with start_hub() as hub, connect(hub.ticket, secret=ANN, timeout=TIMEOUT) as publisher:
        await publisher.publish(new["topic"], new["detail"])
        await publisher.flush(TIMEOUT)
    async with start_hub() as hub, connect(hub.ticket, secret=READER, timeout=TIMEOUT) as reader:
        await assert_yields_exactly(reader.subscribe(">", since="start"), [*expected["events"], new])
        saved = expected["positions"]["at the end"]["positions"]
        await assert_yields_exactly(reader.subscribe(">", since=saved), [new], NOTHING_MISSING)
        if "log_positions" in expected:
            saved = expected["log_positions"]["at the end"]["positions"]
            await assert_yields_exactly(reader.subscribe(">", since=saved, carrier="log"), [new])


@pytest.mark.system
@after_its_move
async def test_a_store_that_the_release_moved_to_redis_is_whole(spoke, expected, caplog):
    await test_every_event_is_there(spoke, expected)
    await test_last_values_are_there(spoke, expected)
    await test_saved_positions_resume_with_exactly_the_rest(spoke, expected)
    await test_the_log_has_its_order_and_its_positions_resume_with_exactly_the_rest(spoke, expected)
    await test_groups_get_exactly_what_they_had_not_acknowledged(spoke, expected)
    assert [one.message for one in caplog.get_records("setup") if "moved" in one.message] == []


@pytest.mark.system
@after_its_move
async def test_the_move_of_the_release_is_not_repeated_and_its_log_continues(start_hub, engine, expected, tmp_path):
    assert await move_store(tmp_path / "data", engine, StoreConfig(), lambda *_: None) is None
    await test_new_events_follow_the_old_ones_after_a_restart(start_hub, expected)


@after_its_move
async def test_a_return_to_the_file_that_the_release_marked_is_a_restore(fixture, expected, tmp_path):
    await copy_data(fixture, data := tmp_path / "data", "sqlite")
    save_keys(data)
    assert "has been moved" in (await asyncio.to_thread(cli, "store", data)).stderr
    for name in ("realm.key", "realm.json"):  # as the guide says
        (data / name).unlink(missing_ok=True)
    async with a_hub(data=data, topics=NO_AGE_LIMIT) as hub, connect(hub.ticket, timeout=TIMEOUT) as spoke:
        await assert_yields_exactly(spoke.subscribe(">", since="start"), expected["events"], ("unknown",))
