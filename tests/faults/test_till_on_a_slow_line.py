"""A till with three topics goes through outages and kills on 256 kbit/s. A group gets its events once and in order."""

import asyncio
import sys
from random import Random

import pytest

from broker import connect, keys
from tests.faults import busy_till
from tests.faults.slow_line import behind_a_line
from tests.rig import until
from tests.spoke.outboxes.rig import online

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]

FAULTS = [(False, 35), (True, 0), (False, 16), (True, 3), (True, 0), (False, 1), (True, 12), (True, 0)]
"""Whether the till is killed, and the seconds of an outage. A connection survives all outages but the first.

tests/sim/test_outboxes.py tries many more combinations.
"""
PATIENCE = 120


class Till:
    def __init__(self, folder, ticket):
        self._folder = folder
        self._ticket = ticket
        self._first = -busy_till.MAX_EVENTS
        self.added = []
        self.interrupted = set()
        """The events whose ``add`` may have been under way at a kill."""

    async def boot(self):
        self._first += busy_till.MAX_EVENTS
        command = sys.executable, "-P", busy_till.__file__, self._ticket, str(self._first)
        self._process = await asyncio.create_subprocess_exec(*command, cwd=self._folder, stdout=asyncio.subprocess.PIPE)
        self.added.append(int(await self._process.stdout.readline()))

    async def kill(self):
        self._process.kill()
        self.added += map(int, (await self._process.stdout.read()).split())
        self.interrupted.add(self.added[-1] + 1)
        await self._process.wait()

    async def restart(self):
        await self.kill()
        await self.boot()


async def run_faults(till, line, handled):
    rng = Random(1)
    for is_killed, outage in FAULTS:
        await until(lambda count=len(handled): len(handled) > count, PATIENCE)  # noqa: B008 - the till is sending again
        await asyncio.sleep(rng.uniform(0, 4))
        line.cut = outage > 0
        if is_killed:
            await till.restart()
        await asyncio.sleep(outage)
        line.cut = False


@pytest.mark.parametrize("transport", ["iroh", "websocket"])
async def test_a_group_gets_each_event_once_and_in_order(tmp_path, transport):
    handled = []

    async def work(events):
        async for event in events:
            handled.append(event.detail)  # noqa: PERF401 - the test watches the list grow

    async with (
        behind_a_line(transport, data=tmp_path / "hub") as (hub, line, ticket),
        connect(hub.ticket) as office,
        office.subscribe("*.till", group="ledger", since="start") as events,
        asyncio.TaskGroup() as tasks,
    ):
        worker = tasks.create_task(work(events))
        till = Till(tmp_path, ticket)
        await till.boot()
        try:
            await run_faults(till, line, handled)
        finally:
            await till.kill()
        assert len(handled) > len(till.added) / 2, "most events must cross the slow line"
        async with online(hub.ticket, tmp_path / "outbox.db", keys.load(tmp_path / "till.key")) as (_, outbox):
            outbox.add("shift.till", "closed", key="till")
            await until(lambda: handled[-1] == "closed", PATIENCE)
        worker.cancel()
    handled.pop()
    assert handled == sorted(set(handled))
    assert [number for number in handled if number not in till.interrupted] == till.added
