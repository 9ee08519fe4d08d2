"""Which ways of leaving a ``connect`` block publish the will."""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress

import pytest
import typer

from broker import Will, connect
from broker.runtime.signals import Interrupted, Stopped
from tests.rig import a_hub, details, spokes, take


@pytest.mark.parametrize(
    ("error", "fires"),
    [
        (OSError("the sensor is gone"), True),
        (ExceptionGroup("tasks failed", [ValueError()]), True),
        (SystemExit(1), True),
        (SystemExit("no sensor"), True),
        (None, False),
        (SystemExit(), False),
        (SystemExit(0), False),
        (typer.Exit(), False),
        (asyncio.CancelledError(), False),
        (KeyboardInterrupt(), False),
        (Interrupted(signal.SIGINT), False),
        (Stopped(signal.SIGTERM), False),
    ],
    ids=repr,
)
async def test_the_will_is_published_after_a_crash_only(error, fires):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "watcher") as (watcher,),
        watcher.subscribe("state.door") as states,
        watcher.subscribe("hub.presence.*") as presence,
    ):
        await presence.settle()
        with suppress(*[type(error)] * (error is not None)):
            async with connect(hub.ticket, will=Will("state.door", "unknown", after=0)) as door:
                await door.publish("state.door", "locked")
                if error is not None:
                    raise error
        assert [one["online"] for one in details(await take(presence, 2))] == [True, False]
        await watcher.publish("state.door", "end")
        expected = ["locked", "unknown", "end"] if fires else ["locked", "end"]
        assert details(await take(states, len(expected))) == expected
