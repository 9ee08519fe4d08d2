"""The coverage of a broadcast with real spokes, at hubs that restart and in a cluster without Redis."""

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.hub.topics import replies
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.rig import TOPIC, counts, devices, missing, publish, reaches, saved_in  # noqa: F401 - devices is a fixture
from tests.rig import a_hub, until

# ruff: noqa: F811
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_devices_die_close_and_return(devices, carrier, tmp_path, monkeypatch):
    monkeypatch.setattr(replies, "MAX_LISTED_DEPARTED", 0)  # a new subscriber is not told of the publishers
    async with a_hub(data=tmp_path) as hub:
        await devices.start(hub, "stays", "closes", "replays", "skips", carrier=carrier)
        await devices.start(hub, "keyless", has_key=False, carrier=carrier)
        await publish(hub, carrier=carrier)
        await reaches(hub, received=5)
        await devices.kill(hub, "replays", "skips", "keyless")
        await devices.stop("closes")
        await reaches(hub, received=4)
        await publish(hub, carrier=carrier)
        await reaches(hub, received=1, offline=3)
        await devices.start(hub, "skips", "new", carrier=carrier)
        await devices.start(hub, "replays", since="last", carrier=carrier)
        await devices.start(hub, "keyless", has_key=False, since="last", carrier=carrier)
        await reaches(hub, received=3, missed=1, late=1)
        assert set(missing(hub)) == {"skips"}
        await devices.stop()


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_restart_changes_nobodys_status(devices, tmp_path, is_killed):
    data, file = tmp_path / "data", tmp_path / "data/subscribers.json"
    async with a_hub(data=data) as hub:
        await devices.start(hub, "stays", "reboots", "had", "dead", "closes", "never-back")
        await devices.kill(hub, "dead")
        await devices.stop("closes")
        await publish(hub)
        await reaches(hub, received=4, offline=1)
        await devices.start(hub, "late")
        await devices.kill(hub, "had")
        await reaches(hub, received=4, offline=1, late=1)
        await until(lambda: [saved_in(file).count(f'"status":"{one}"') for one in ("received", "late")] == [4, 1])
        await until(lambda: missing(hub)["dead"] >= 1)
        at_the_kill = saved_in(file)
    if is_killed:
        file.write_text(at_the_kill)
    await devices.stop("reboots", "never-back")
    async with a_hub(data=data) as hub:
        await until(lambda: counts(hub))
        assert missing(hub).keys() == {"dead"}
        assert missing(hub)["dead"] >= 1
        await devices.start(hub, "reboots")
        await until(lambda: len(hub.router.sessions) == 3)
        await asyncio.sleep(0.2)  # for reports, which must change nothing
        assert counts(hub) == {"received": 4, "offline": 1, "late": 1}
        await publish(hub)
        await reaches(hub, received=3, offline=3)
        assert missing(hub).keys() == {"dead", "had", "never-back"}
        await devices.stop()


async def test_offline_subscribers_saved_without_a_visit_may_have_closed_and_are_not_counted(devices, tmp_path):
    saved = [{"node_id": name * 64, "name": name, "patterns": [TOPIC], "offline_since": 1e9} for name in "ab"]
    (tmp_path / "subscribers.json").write_text(json.dumps({"subscribers": saved, "final": True, "version": 1}))
    async with a_hub(data=tmp_path) as hub:
        await devices.start(hub, "c", "d")
        await publish(hub)
        await reaches(hub, received=2)
        await devices.stop()


async def test_a_lone_subscriber_at_two_hubs_makes_no_broadcast(devices, tmp_path):
    key = ext.generate_secret()
    async with two_hubs(tmp_path) as (a, b), AsyncExitStack() as stack:
        for hub in (a, b):
            spoke = await stack.enter_async_context(connect(hub.ticket, secret=key))
            await (await stack.enter_async_context(spoke.subscribe("lone"))).settle()
            await spoke.publish("lone", confirm=True)
        await devices.start(a, "c")
        await devices.start(b, "d")
        await publish(a)
        await reaches(a, b, received=2)
        assert counts(a, b, topic="lone") == {}
        await devices.stop()


async def test_a_cluster_counts_each_device_once_wherever_it_goes(devices, tmp_path):
    async with two_hubs(tmp_path) as (a, b):
        await devices.start(a, "moves")
        await devices.start(b, "stays")
        await publish(a)
        await reaches(a, b, received=2)
        await devices.start(a, "skips", "closes", "had")
        await devices.start(a, "keyless", has_key=False)
        await devices.kill(a, "moves", "skips", "closes", "keyless")
        await publish(b)
        await reaches(a, b, received=2, offline=4)
        await devices.kill(a, "had")
        await devices.start(b, "moves", "closes", since="last")
        await devices.start(b, "keyless", has_key=False, since="last")
        await devices.stop("closes")
        await devices.start(b, "skips", "had")
        await reaches(b, received=4, missed=1)
        assert counts(a) == {}
        await devices.kill(b, "moves")
        await publish(a)
        await reaches(a, b, received=4, offline=1)
        await devices.start(a, "moves", since="last")
        await reaches(a, b, received=5)
        await devices.start(a, "closes")
        await reaches(a, b, received=5, missed=1)
        await devices.stop()


PROGRAMS = {
    "raises": """
async def main():
    async with broker.connect(sys.argv[1], name="raises") as spoke, spoke.subscribe("fleet.config") as events:
        await anext(events)
        raise OSError
broker.run(main())
""",
    "blocking": """
with broker.Client(sys.argv[1], name="blocking") as client, client.subscribe("fleet.config") as events:
    next(events)
    raise OSError
""",
    "unclosed": """
client = broker.Client(sys.argv[1], name="unclosed")
next(events := client.subscribe("fleet.config"))
raise OSError
""",
}


async def test_a_program_that_an_event_crashes_is_missed_and_a_command_whose_reader_has_left_is_not(devices):
    async with a_hub() as hub:
        await devices.start(hub, "stays")
        commands = [("-c", f"import sys, broker\n{text}", hub.ticket) for text in PROGRAMS.values()]
        read, write = os.pipe()
        commands.append(("-m", "broker", "sub", hub.ticket, TOPIC))
        children = [await asyncio.create_subprocess_exec(sys.executable, *one, stdout=write) for one in commands]
        os.close(write)
        await until(lambda: len(hub.router.receipts.coverage.listings) == 5, 60)
        os.close(read)
        await publish(hub)
        assert await asyncio.gather(*(child.wait() for child in children)) == [1, 1, 1, 0]
        await until(lambda: not hub.router.sessions.by_node.keys() - {devices.node_id("stays")})
        await publish(hub)
        await reaches(hub, received=1, offline=3)
        assert set(missing(hub)) == set(PROGRAMS)
