"""``broker sub --carrier log``."""

import asyncio

import pytest

from tests.cli.processes import broker, rows
from tests.log.rig import publish, stage

pytestmark = pytest.mark.slow


async def test_it_prints_the_log_and_fails_if_events_are_lost(tmp_path):
    async with stage(data=tmp_path) as (hub, app):
        await publish(app, range(4))
        await app.publish("a.x", "expired", ttl=0)
        await app.flush()
        options = "--carrier", "log", "--since", "start", "--count", 5, "--check", "--json"
        done = await asyncio.to_thread(broker, "sub", hub.ticket, "a.*", *options)
    *events, verdict = rows(done.stdout)
    assert [event["detail"] for event in events] == [0, 1, 2, 3]
    assert (done.returncode, verdict["received"], verdict["verdict"]) == (1, 4, "lost(1)")
