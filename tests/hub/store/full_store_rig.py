"""An office that fills a small store, a kiosk that boots afterwards, and their tests for each engine."""

import pytest

from broker.hub.console.health import Health
from tests.hub.store.rig import read
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes, until
from tests.spoke.files.rig import content

CAPACITY = 1_100_000


async def forget_a_group(spoke, pattern):
    async with spoke.subscribe(pattern, group="forgotten") as events:
        await events.settle(TIMEOUT)


async def send_readings(spoke, hub, rounds):
    """Publish a tenth of the store in each round, and wait until ``hub`` has made room."""
    for _ in range(rounds):
        for number in range(20):
            await spoke.publish(f"sales.{number}", "x" * (CAPACITY // 200))
        await spoke.flush()
    await until(lambda: hub.router.store.size <= CAPACITY)


async def roll_out(office, directory, version):
    (directory / "firmware").write_bytes(content(version, 100_000))
    await office.publish("fleet.config", {"version": version}, confirm=True)
    await office.send_file("firmware.stable", directory / "firmware")


async def check_new_kiosk(ticket, directory, version):
    async with spokes(ticket, "kiosk") as (kiosk,), kiosk.subscribe("fleet.config", since="last") as events:
        assert await events.settle(TIMEOUT) == "complete"
        assert (await anext(events)).detail == {"version": version}
        (directory / "received").unlink(missing_ok=True)
        await kiosk.receive_file("firmware.stable", directory / "received", timeout=TIMEOUT)
    assert (directory / "received").read_bytes() == content(version, 100_000)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["sales.*", ">"])
async def test_a_full_store_with_a_forgotten_group_serves_a_new_kiosk(config, tmp_path, pattern):
    async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
        await forget_a_group(office, pattern)
        await until(lambda: "forgotten" in hub.router.groups.rows())
        health = Health(hub.router.metrics.registry.collect, lambda: None)
        health.evaluate(0, 0)
        for version in 1, 2:
            await roll_out(office, tmp_path, version)
            await send_readings(office, hub, 15)
        await check_new_kiosk(hub.ticket, tmp_path, 2)
        prefix = "" if pattern == ">" else "sales."
        deleted = sum(topic.first for name, topic in hub.router.store.topics.items() if name.startswith(prefix))
        await until(lambda: MetricValues(hub)("name_lost_total") == deleted > 0)
        (alert,) = (one for one in health.evaluate(10, 10)["alerts"] if one["name"] == "NameLoses")
        assert "forgotten" in str(alert)
    async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
        await send_readings(office, hub, 15)
        await check_new_kiosk(hub.ticket, tmp_path, 2)


@pytest.mark.slow
async def test_a_last_value_may_be_larger_than_each_devices_history(config):
    prices = "p" * (CAPACITY // 12)
    async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
        await office.publish("prices", prices + "1", confirm=True)
        await send_readings(office, hub, 20)
        await office.publish("prices", "the same row")
        await office.publish("prices", prices + "2", confirm=True)
        await send_readings(office, hub, 5)
        assert await read(hub, "prices", "last") == ([prices + "2"], "complete")
        assert hub.router.store.topics["prices"].first >= 1
