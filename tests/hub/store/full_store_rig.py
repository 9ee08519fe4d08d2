"""An office that fills a small store and rolls out firmware, and a kiosk that boots afterwards."""

from tests.rig import TIMEOUT, spokes, until
from tests.spoke.files_rig import content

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
