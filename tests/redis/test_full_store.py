"""A full store on Redis deletes history before last values and newest files."""

import pytest

from broker.hub.store import retention
from tests.hub.store.full_store_rig import (
    CAPACITY,
    check_new_kiosk,
    forget_a_group,
    roll_out,
    send_readings,
    test_a_full_store_with_a_forgotten_group_serves_a_new_kiosk,  # noqa: F401 - tests that run again here
    test_a_last_value_may_be_larger_than_each_devices_history,  # noqa: F401 - tests that run again here
)
from tests.redis.rig import SECRET, place
from tests.rig import a_hub, spokes, until
from tests.spoke.files.rig import content

pytestmark = pytest.mark.system


@pytest.fixture
def config(server, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    return {"data": tmp_path / "data", "store": {"engine": server.url, "bytes": CAPACITY}}


async def test_a_hub_that_deletes_nothing_serves_a_new_kiosk_and_warns_a_sender(config, tmp_path, caplog):
    config = {"store": config["store"], "cluster": {"secret": SECRET}}
    async with a_hub(**config) as leader:
        await until(lambda: leader.router.store.retention.is_active)
        async with a_hub(**config) as other, spokes(place(leader), "office") as (office,):
            await until(other.router.sessions.hubs)
            await forget_a_group(office, ">")
            await roll_out(office, tmp_path, 1)
            async with spokes(place(other), "device") as (device,):
                await send_readings(device, leader, 15)
                await check_new_kiosk(place(other), tmp_path, 1)
                (file := tmp_path / "file").write_bytes(content(2, 250_000))
                await office.send_file("firmware.large", file)
                assert "the newest files" not in caplog.text
                file.write_bytes(content(3, 100_000))
                await device.send_file("firmware.canary", file)
                assert "firmware.canary: sending" in caplog.text
