"""A hub on the simulated disk of tests/hub/store/disk.c loses power while it stores outcomes, and its
member dies too."""

import asyncio

import pytest

from broker import connect
from tests.faults.hub_process import hub_process
from tests.groups.rig import drop_connection, publish, row, stage
from tests.hub.store.disk import cut_power, failing_disk
from tests.rig import FAST, TIMEOUT, details, take

pytestmark = pytest.mark.slow

JOBS = range(40)
"""The jobs to publish. The odd ones always fail."""


async def work(events, stored):
    async for event in events:
        if event.detail % 2:
            event.retry()
        await event.ack()
        stored(event.detail)


async def settled_in(data):
    """Return how many jobs a restarted hub finds settled, and check that exactly the failed ones are dead letters."""
    cut_power(data)
    async with stage({"grace": 0}, data=data) as (hub, admin), admin.subscribe("hub.dead.w", since="start") as letters:
        settled = len(JOBS) - row(hub)["waiting"]
        assert await letters.settle(TIMEOUT) == "complete"
        assert details(await take(letters, letters.queued)) == list(JOBS[1:settled:2])
        async with admin.subscribe("jobs", group="w") as events:
            rest = await take(events, len(JOBS) - settled)
            await rest[-1].ack()
            assert (details(rest), rest[0].redelivered) == (list(JOBS[settled:]), True)
            assert await events.settle(TIMEOUT) == "complete"
    return settled


@pytest.mark.timeout(120)
@pytest.mark.parametrize("step", [5, 6, 21, 22])
async def test_an_outcome_is_atomic_and_a_confirmed_one_is_durable(tmp_path, step):
    """This holds at any step. The chosen ones are before and after the sync of the first outcome and of the first dead
    letter."""
    data, confirmed = tmp_path / "data", []
    async with (
        hub_process(data, env=failing_disk(tmp_path), groups__max_attempts=1) as (hub, ready),
        connect(ready["ticket"], options=FAST) as spoke,
        spoke.subscribe("jobs", group="w") as events,
    ):
        await publish(spoke, JOBS)
        (data / "die").write_text(str(step))
        working = asyncio.create_task(work(events, confirmed.append))
        await asyncio.wait_for(hub.wait(), TIMEOUT)
        working.cancel()
        drop_connection(spoke)
    assert await settled_in(data) - len(confirmed) in (0, 1)
