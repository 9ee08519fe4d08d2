"""A hub that starts with a later date deletes nothing by it, until it has run for a day."""

# ruff: noqa: F811 - fixtures of a rig
import contextlib
import sqlite3
import time

import pytest

from broker.hub.store import downtime, timeline
from broker.hub.store.timeline import TRUSTED_AFTER
from broker.runtime.clock import SystemClock
from tests.hub.store.retention_rig import (
    DAY,
    prompt_retention,  # noqa: F401 - a fixture
    retention_has_run,
    start_hub,  # noqa: F401 - a fixture
    work,
)
from tests.hub.store.rig import publish_all, read
from tests.rig import MetricValues, a_hub, until

ALL = [0, 1, 2], "complete"


class Machine:
    """The date of the hub's machine, which can be set, or can pass as in a suspend."""

    def __init__(self):
        self.ahead = self.passed = 0

    async def runs(self, hub, seconds):
        self.passed += seconds
        await retention_has_run(hub)


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    monkeypatch.setattr(SystemClock, "time", staticmethod(lambda: time.time() + machine.ahead + machine.passed))
    monkeypatch.setattr(SystemClock, "suspended", staticmethod(lambda: machine.passed))
    return machine


async def read_after_retention(hub, topic="t"):
    await retention_has_run(hub)
    return await read(hub, topic)


@pytest.mark.slow
async def test_a_long_downtime_counts_once_hubs_have_run_for_a_day(start_hub, machine, monkeypatch, caplog):
    worked = []  # only this clock passes, because that of Redis would not follow
    monkeypatch.setattr(timeline.Timeline, "uptime", lambda _: time.monotonic() + sum(worked))
    async with start_hub() as hub:
        await publish_all(hub, "t", range(3))
    machine.ahead = 30 * DAY
    for _ in range(2):  # it is switched off each night
        async with start_hub() as hub:
            await retention_has_run(hub)
            worked.append(0.4 * TRUSTED_AFTER)
            assert await read_after_retention(hub) == ALL
            assert MetricValues(hub)("store_clock_jumped") == 1
        if hub.config.store.engine == "sqlite":  # to Redis, the rig's next step would look like a correction
            machine.ahead += DAY / 2
    assert "last in use 720 hour(s) before" in caplog.text
    async with start_hub() as hub:
        await retention_has_run(hub)
        worked.append(0.4 * TRUSTED_AFTER)
        await retention_has_run(hub)
        await until(lambda: MetricValues(hub)("store_removed_total", why="age") == 2)
        # The rig leaves the date of Redis as it is, and the hub reports that difference too.
        assert MetricValues(hub)("store_clock_jumped") == (hub.config.store.engine != "sqlite")


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True], ids=["by a restart", "while it runs"])
async def test_a_corrected_date_has_deleted_nothing(tmp_path, machine, monkeypatch, is_running):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", range(3))
        await publish_all(hub, "brief", range(3), ttl=5 * DAY)
    machine.ahead = 400 * DAY
    async with a_hub(data=tmp_path) as hub:
        await machine.runs(hub, 0.9 * TRUSTED_AFTER)
        assert (await read(hub, "brief"))[0] == [], "the date may be right"
        assert await work(hub, "g") == [0, 1, 2]
        if is_running:
            machine.ahead = 0
            await retention_has_run(hub)
            await machine.runs(hub, 0.9 * TRUSTED_AFTER)
            monkeypatch.setattr(timeline, "TRUSTED_AFTER", 0)  # the correction has lasted too
            await retention_has_run(hub)
            assert await read(hub, "t") == await read(hub, "brief") == ALL
    machine.ahead = 0
    async with a_hub(data=tmp_path) as hub:
        await machine.runs(hub, 2 * TRUSTED_AFTER)
        assert await read(hub, "t") == await read(hub, "brief") == ALL
        assert MetricValues(hub)("store_clock_jumped") == 0


async def test_a_restart_does_not_make_a_wrong_jump_trusted(tmp_path, machine):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", range(3))
        machine.ahead = 400 * DAY
        await retention_has_run(hub)
    async with a_hub(data=tmp_path) as hub:
        assert await read_after_retention(hub) == ALL


async def test_an_idle_hub_is_not_taken_for_one_that_was_off(tmp_path, machine, monkeypatch, caplog):
    monkeypatch.setattr("broker.hub.store.retention.SAVE_INTERVAL", 0.01)
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", range(3))
        machine.passed = 30 * DAY
        await until(lambda: hub.router.store.record(downtime.DOWNTIME_RECORD))
    async with a_hub(data=tmp_path) as hub:
        assert (await read_after_retention(hub))[0] == [2]
    assert "last in use" not in caplog.text


async def test_a_store_of_an_earlier_release_is_judged_by_its_newest_event(tmp_path, machine):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", range(3))
    with contextlib.closing(sqlite3.connect(tmp_path / "topics.db")) as db, db:
        db.execute("DELETE FROM record WHERE kind = 'clock'")
    machine.ahead = 400 * DAY
    async with a_hub(data=tmp_path) as hub:
        assert await read_after_retention(hub) == ALL
