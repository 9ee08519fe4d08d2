"""A spoke that is cancelled because another task ends the program leaves a will if the program has crashed."""

import asyncio
import sys
from contextlib import suppress

import pytest

from broker import Spoke, Will, connect
from tests.rig import TIMEOUT, a_hub, details, spokes, take

WILL = Will("state", "unknown", after=0)


async def exit_from_a_task(ticket, status):
    async def leave():
        sys.exit(status)

    async with connect(ticket, will=WILL) as spoke:
        await spoke.call("hub.spokes")
        await asyncio.create_task(leave())


async def raise_beside_run(ticket, error):
    spoke = Spoke(will=WILL)
    # A KeyboardInterrupt from a gathered task is raised twice, and the second one leaves the spoke's task unfinished.
    serving = asyncio.create_task(spoke.run(ticket))
    await spoke.wait_connected(TIMEOUT)
    await spoke.call("hub.spokes")
    assert not serving.done()
    raise error


@pytest.mark.parametrize(
    ("main", "ending", "fires"),
    [
        (exit_from_a_task, 1, True),
        (exit_from_a_task, 0, False),
        (raise_beside_run, OSError, True),
        (raise_beside_run, KeyboardInterrupt, False),
        (raise_beside_run, asyncio.CancelledError, False),
    ],
)
async def test_the_exception_that_ends_the_program_decides(main, ending, fires):
    def program():
        with suppress(SystemExit, OSError, KeyboardInterrupt, asyncio.CancelledError):
            asyncio.run(main(hub.ticket, ending))

    async with (
        a_hub() as hub,
        spokes(hub.ticket, "watcher") as (watcher,),
        watcher.subscribe("state") as states,
        watcher.subscribe("hub.presence.*") as presence,
    ):
        await presence.settle()
        await asyncio.to_thread(program)
        assert [one["online"] for one in details(await take(presence, 2))] == [True, False]
        await watcher.publish("state", "end")
        assert details(await take(states, 1)) == ["unknown" if fires else "end"]
