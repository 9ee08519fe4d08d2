"""A device's boot costs the hub the same number of bytecodes in a fleet ten times as large, or ten times as old."""

import asyncio
import time
from pathlib import Path

import pytest

import broker
from benchmarks.work.meter import Meter, VirtualLoop
from benchmarks.work.system import System
from broker.hub.topics import replies

pytestmark = pytest.mark.slow


async def boot(system, topic):
    spoke = await system.connect("device")
    assert (await anext(await system.subscribe(spoke, since="last"))).detail == "config"
    await spoke.publish(topic, 0, confirm=True)
    return spoke


async def count_work(system, devices, days):
    async with system.running():
        for _ in range(days):
            admin = await system.connect("admin")
            await admin.publish("t.config", "config", confirm=True)
            await admin.close()
            await (await boot(system, "sales.0")).close()
    async with system.running():
        for number in range(devices):
            await (await boot(system, f"sales.{number}")).close()
        async with (await system.connect("backend")).subscribe("sales.*"):
            for number in range(devices):
                await boot(system, f"sales.{number}")
            await asyncio.sleep(3)  # virtual seconds, in which the devices send their reports
            counts = []
            for _ in range(3):  # the hub's periodic work may fall into some
                system.meter.totals.clear()
                with system.meter.counting():
                    await (await boot(system, "sales.0")).close()
                    await asyncio.sleep(0.001)
                counts.append(system.meter.totals["hub", "bytecodes"])
    return min(counts)


def test_a_boot_and_shutdown_cost_the_same_in_a_larger_or_older_fleet(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(replies, "MAX_LISTED_DEPARTED", 2)

    def work(devices, days):
        meter = Meter(Path(broker.__file__).parent)
        with asyncio.Runner(loop_factory=lambda: VirtualLoop(meter)) as runner, monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", runner.get_loop().time)
            return runner.run(count_work(System(tmp_path_factory.mktemp("hub"), meter), devices, days))

    base = work(6, 6)
    assert base > 0
    assert (work(60, 6), work(6, 60)) == pytest.approx((base, base), rel=0.02)
