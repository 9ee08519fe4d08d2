"""A hub on the disk of tests/hub/store/disk.c loses its power while it stores outcomes, and its member goes with it."""

import asyncio

import pytest

from broker import connect
from tests.faults.hub_process import hub_process
from tests.groups.test_consumer_groups import publish, row, stage
from tests.hub.store.disk import cut_power, failing_disk
from tests.rig import FAST, PATIENCE, details, take

JOBS = range(40)
"""The odd ones fail, for good."""


async def work(events, stored):
    async for event in events:
        if event.detail % 2:
            event.retry()
        await event.done()
        stored(event.detail)


async def settled_in(data):
    """How many jobs a hub finds settled there. Each of them that failed is one dead letter, and no other is."""
    cut_power(data)
    async with stage({"grace": 0}, data=data) as (hub, admin), admin.subscribe("hub.dead.w", since="start") as letters:
        settled = len(JOBS) - row(hub)["waiting"]
        assert await letters.settle(PATIENCE) == "complete"
        assert details(await take(letters, letters.queued)) == list(JOBS[1:settled:2])
        async with admin.subscribe("jobs", name="w") as events:
            rest = await take(events, len(JOBS) - settled)
            await rest[-1].done()
            assert (details(rest), rest[0].again) == (list(JOBS[settled:]), True)
            assert await events.settle(PATIENCE) == "complete"
    return settled


@pytest.mark.timeout(120)
@pytest.mark.parametrize("step", [5, 6, 21, 22])
async def test_an_outcome_is_whole_or_not_there_and_a_confirmed_one_is_there(tmp_path, step):
    """It holds at any step. These are on both sides of the sync of the first outcome, and of the first dead letter."""
    data, confirmed = tmp_path / "data", []
    async with (
        hub_process(data, env=failing_disk(tmp_path), names__tries=1) as (hub, ready),
        connect(ready["ticket"], options=FAST) as spoke,
        spoke.subscribe("jobs", name="w") as events,
    ):
        await publish(spoke, JOBS)
        (data / "die").write_text(str(step))
        working = asyncio.create_task(work(events, confirmed.append))
        await asyncio.wait_for(hub.wait(), PATIENCE)
        working.cancel()
        spoke._link.disconnect("it would take seconds to notice")
    assert await settled_in(data) - len(confirmed) in (0, 1)
