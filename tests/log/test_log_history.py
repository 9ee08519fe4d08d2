"""Subscriptions to the log after upgrades, purges, restores and failovers."""

import asyncio
import shutil

import pytest

from broker import connect, keys
from tests.cli.processes import broker
from tests.hub.store.released_stores_rig import (
    assert_yields_exactly,
    engine,  # noqa: F401 - fixtures
    expected,  # noqa: F401 - fixtures
    fixture,  # noqa: F401 - fixtures
    kind,  # noqa: F401 - fixtures
    matching,
    release,  # noqa: F401 - fixtures
    spoke,  # noqa: F401 - fixtures
    start_hub,  # noqa: F401 - fixtures
)
from tests.log.rig import publish, read_all, stage
from tests.rig import FAST, TIMEOUT, a_hub, take, until


def as_admin(hub, data):
    return connect(hub.ticket, secret=keys.load(keys.admin_key_path(data)), options=FAST)


async def test_positions_of_a_release_continue_in_the_log_of_its_store(spoke, expected):  # noqa: F811
    for saved in expected["positions"].values():
        rest = matching(expected, saved["pattern"], without=saved["read"])
        await assert_yields_exactly(spoke.subscribe(saved["pattern"], since=saved["positions"], carrier="log"), rest)


async def test_compact_positions_continue_without_duplicates_after_a_restart(tmp_path):
    async with stage(data=tmp_path) as (hub, app), app.subscribe("a.*") as events:
        await events.settle(TIMEOUT)
        await publish(app, range(6))
        await take(events, 6)
        await events.settle(TIMEOUT)
        await until(lambda: events.positions()[""][hub.node_id][1] == hub.router.watermarks.number)
        watermarks = {"": events.positions()[""]}
        await publish(app, range(6, 9))
    async with stage(data=tmp_path) as (_, app):
        assert (await read_all(app, watermarks))[:2] == ([6, 7, 8], "complete")


async def test_purged_events_are_counted(tmp_path):
    async with a_hub(data=tmp_path) as hub, as_admin(hub, tmp_path) as app:
        await publish(app, range(3))
        *_, saved = await read_all(app, None)
        await publish(app, range(3, 9))
        await app.call("hub.purge", {"topic": "a.x"})
        await publish(app, [9])
        assert (await read_all(app, saved))[:2] == ([4, 5, 7, 8, 9], "lost(2)")


@pytest.mark.slow
async def test_after_a_marked_restore_old_positions_stay_unknown_and_a_replay_until_the_loss_is_accepted(tmp_path):
    data = tmp_path / "data"
    async with stage(data=data) as (_, app):
        await publish(app, range(2))
        *_, saved = await read_all(app, "start")
        assert (await asyncio.to_thread(broker, "store", data, "--copy", tmp_path / "copy.db")).returncode == 0
        await publish(app, [2])
    for path in data.glob("topics.db*"):
        path.unlink()
    shutil.copy(tmp_path / "copy.db", data / "topics.db")
    async with a_hub(data=data) as hub, as_admin(hub, data) as app:
        assert (await read_all(app, "start"))[:2] == ([0, 1], "unknown")
        await app.call("hub.name", {"acceptLoss": True})
        assert (await read_all(app, "start"))[:2] == ([0, 1], "complete")
        assert (await read_all(app, saved))[:2] == ([], "unknown")
