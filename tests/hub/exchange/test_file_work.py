"""A file costs the same work on a topic ten times as old, and the search for files costs other topics next to none."""

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest

import broker
from benchmarks.work.meter import Meter, VirtualLoop
from benchmarks.work.system import System
from broker.hub import files
from broker.protocol.files import MAX_READS
from broker.runtime.clock import SystemClock
from broker.runtime.tasks import in_background
from tests.rig import TIMEOUT
from tests.spoke.files.rig import TOPIC, a_rig, content, pieces, publish

pytestmark = pytest.mark.slow


class LoopWithoutThreads(VirtualLoop):
    def run_in_executor(self, _executor, work, *arguments):
        done = self.create_future()
        done.set_result(work(*arguments))
        return done


@pytest.fixture
def run(tmp_path_factory, monkeypatch):
    """Return a function that runs a scenario on a new system, in virtual time."""

    def run(scenario, *arguments):
        meter = Meter(Path(broker.__file__).parent)
        directory = tmp_path_factory.mktemp("hub")
        with asyncio.Runner(loop_factory=lambda: LoopWithoutThreads(meter)) as runner, monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", runner.get_loop().time)
            patch.setattr(time, "time", lambda: time.monotonic() + 1.8e9)
            patch.setattr(time, "clock_gettime", lambda _clock: time.monotonic())
            patch.setattr(SystemClock, "monotonic", staticmethod(time.monotonic))
            patch.setattr(SystemClock, "time", staticmethod(time.time))
            return runner.run(scenario(System(directory, meter), directory, *arguments))

    return run


async def publish_in_new_run(system, details):
    sender = await system.connect("sender")
    await publish(sender, details)
    await sender.close()


async def count_send(system, directory, runs):
    """Count the work for a file's send, download and receipt. Half of the earlier runs are from before a restart."""
    async with system.running():
        for seed in range(runs // 2):
            await publish_in_new_run(system, pieces(content(seed, 10)))
    async with system.running():
        for seed in range(runs // 2):
            await publish_in_new_run(system, pieces(content(seed, 10)))
        device = await system.connect("device")
        counts = []
        async with in_background(device.follow_file(TOPIC, directory / "received")):
            await asyncio.sleep(3)
            for seed in range(3):  # periodic work may fall into some
                (directory / "sent").write_bytes(content(seed, 20_000))
                sender = await system.connect("sender")
                system.meter.totals.clear()
                with system.meter.counting():
                    await sender.send_file(TOPIC, directory / "sent")
                    assert len((await sender.receipts(TOPIC, timeout=TIMEOUT)).received) == 1
                    await sender.close()
                counts.append(Counter(system.meter.totals))
    kinds = ("hub", "bytecodes"), ("hub", "SQL"), ("sender", "bytecodes"), ("device", "bytecodes")
    return {kind: min(one[kind] for one in counts) for kind in kinds}


def test_a_send_costs_the_same_on_a_topic_ten_times_as_old(run, monkeypatch):
    monkeypatch.setattr(files, "MAX_HEADS", 5)
    young = run(count_send, 12)
    assert all(young.values())
    assert run(count_send, 120) == pytest.approx(young, rel=0.02)


def test_a_search_reaches_its_limit_if_each_event_has_its_own_run(run):
    async def scenario(system, _directory):
        async with system.running():
            first = await system.connect("sender")

            async def search():
                answer = await first.call("hub.files", {"topic": TOPIC})
                return [one["size"] for one in answer["transfers"]], answer["is_cut"]

            await publish(first, pieces(content(1, 10)))
            for _ in range(MAX_READS - 1):
                await publish_in_new_run(system, ["other"])
            assert await search() == ([10], False)
            for _ in range(10):
                await publish_in_new_run(system, ["other"])
                assert await search() == ([], True)
            await publish_in_new_run(system, pieces(content(2, 20)))
            assert await search() == ([20], False)
            await publish(first, pieces(content(3, 30)))  # the oldest run continues
            assert await search() == ([30], False)

    run(scenario)


async def test_retention_reads_an_ordinary_topic_at_most_once_until_it_changes(tmp_path):
    async with a_rig(tmp_path, data=tmp_path / "data") as rig:
        await publish(rig.sender, ["reading"])
    async with a_rig(tmp_path, data=tmp_path / "data") as rig:
        store = rig.hub.router.store

        async def find_file():
            if (search := store.retention.find_file(store.topics[TOPIC])) is None:
                return "no read"
            found = asyncio.Future()
            store.query(search, found.set_result)
            return await found

        await find_file()
        assert await find_file() == "no read"
        await publish(rig.sender, pieces(content(1, 2_000)))
        assert [(await find_file()).start, (await find_file()).start] == [1, 1]
