"""What one device does costs a hub the same in a fleet ten times as large, in executed lines and in written bytes."""

import json

import pytest

from tests.hub.fleet_size_rig import (
    CONFIG,
    SMALL,
    a_fleet,
    check_that_no_step_visits_the_fleet,
)
from tests.hub.reports.rig import saved_in
from tests.rig import a_hub, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


async def test_no_step_of_a_device_visits_the_fleet(tmp_path):
    async with a_hub(data=tmp_path, topics={"max_block": 60}, **CONFIG) as hub:
        await check_that_no_step_visits_the_fleet(hub)


async def test_no_step_of_a_device_writes_another_devices_record(tmp_path):
    async def saved(number, *are_online):
        def states():
            rows = json.loads(saved_in(tmp_path / "subscribers.json"))["subscribers"]
            return tuple(row["offline_since"] is None for row in rows if row["name"] == f"k{number}")

        await until(lambda: states() == are_online)

    async with a_hub(data=tmp_path, **CONFIG) as hub, a_fleet(hub) as fleet:
        await fleet.grow(SMALL)
        await saved(await fleet.enrol(), True)
        before = {path: path.read_text() for name in ("admissions.*", "subscribers.*") for path in tmp_path.glob(name)}
        await saved(number := await fleet.enrol(), True)
        await fleet.cut(number)
        await saved(number, False)
        await fleet.connect(number)
        await saved(number, False, True)
        written = "".join(path.read_text().removeprefix(text) for path, text in before.items())
        assert [one for one, node_id in fleet.node_ids.items() if node_id in written] == [number]
