"""A restart, of the hub or of a program, fires no will of a live spoke and gives no running key to a second worker."""

import asyncio
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from broker import SpokeOptions, Will, connect
from broker import _gossip_ext as ext
from broker.protocol.timeouts import RECONNECT_TIME
from tests.groups.rig import device, is_connected, presence, stored
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, details, take, until

SENSOR = """
import asyncio, sys
from broker import Will, connect, run

async def main():
    async with connect(sys.argv[1], name=sys.argv[2] or None, will=Will("state", "unknown", after=0)) as spoke:
        await spoke.call("hub.spokes")
        print(spoke.node_id, flush=True)
        await asyncio.Event().wait()

run(main())
"""


@asynccontextmanager
async def sensor_process(hub, name):
    """Yield the NodeId of a sensor and a function that kills it, so that its connection falls silent."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", SENSOR, hub.ticket, name, stdout=-1)

    async def kill():
        if process.returncode is None:
            process.send_signal(signal.SIGKILL)
            await process.wait()

    try:
        yield (await asyncio.wait_for(process.stdout.readline(), TIMEOUT)).decode().strip(), kill
    finally:
        await kill()


def test_the_hub_waits_longer_than_a_default_spoke_can_stay_away():
    options = SpokeOptions()
    assert options.dial_timeout + options.backoff_most < RECONNECT_TIME


async def test_a_restarted_hub_publishes_no_will_of_a_spoke_that_reconnects(tmp_path):
    async with AsyncExitStack() as stack:
        async with a_hub(data=tmp_path) as hub:
            sensor = await stack.enter_async_context(connect(hub.ticket, will=Will("state", "gone", after=0)))
            await sensor.call("hub.spokes")
        async with a_hub(data=tmp_path) as hub:
            await until(lambda: sensor.counts()["connects"] == 2)
            assert await stored(hub, "state", "start") == []
            assert await presence(hub) == {sensor.node_id: True}
            await sensor.close()


async def test_after_a_hub_restart_only_keys_from_before_it_wait_for_an_absent_member(tmp_path):
    config, secret = {"data": tmp_path, "groups": {"grace": 0}}, ext.generate_secret()
    async with AsyncExitStack() as stack:
        async with a_hub(**config) as hub:
            absent = await stack.enter_async_context(a_peer(hub.ticket, secret=secret))
            absent.send("topic.join", {"member": "m", "name": "g", "topics": ["jobs"]})
            absent.send("topic.handled", {"member": "m", "ref": 1, "only": True})
            await absent.receive("topic.standing")
            async with connect(hub.ticket) as spoke:
                await spoke.publish("jobs", "running", key="old")
                await spoke.publish("jobs", "no key")
                await spoke.flush()
            ((running, *_),) = (await absent.receive("topic.work"))["events"]
        async with (
            a_hub(**config) as hub,
            connect(hub.ticket, options=FAST) as spoke,
            spoke.subscribe("jobs", group="g") as work,
        ):
            await spoke.publish("jobs", "behind the running one", key="old")
            await spoke.publish("jobs", "new key", key="new")
            assert details(await take(work, 2)) == ["no key", "new key"]
            async with a_peer(hub.ticket, secret=secret) as back:
                back.send("topic.join", {"member": "m", "name": "g", "topics": ["jobs"]})
                back.send("topic.handled", {"member": "m", "ref": 2, "done": [running], "only": True, "leaves": True})
                assert details(await take(work, 1)) == ["behind the running one"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["door", ""])
async def test_a_killed_and_restarted_sensor_leaves_no_will_and_one_presence(name):
    async with a_hub(limits={"idle_timeout": 2}) as hub, sensor_process(hub, name) as (old, kill):
        await kill()
        async with connect(hub.ticket, name=name or None, will=Will("state", "unknown")) as new:
            await new.publish("state", "locked")
            await new.flush()
            await until(lambda: not is_connected(hub, old))
            assert details(await stored(hub, "state", "start")) == ["locked"]
            assert await presence(hub) == {new.node_id: True}


async def test_a_sensor_that_is_restarted_with_its_hub_replaces_its_past_run(tmp_path):
    async with a_hub(data=tmp_path) as hub, device(hub, "door", after=600):
        pass
    async with a_hub(data=tmp_path) as hub, device(hub, "door", "another detail", after=600) as new:
        assert await presence(hub) == {new: True}
        assert await stored(hub, "state", "start") == []


@pytest.mark.parametrize("names", [("a", "b"), ("same", "same"), ("same",) * 4])
async def test_devices_that_share_a_will_topic_keep_all_their_wills(names):
    async with a_hub() as hub, connect(hub.ticket) as spoke, spoke.subscribe("state") as wills:
        stacks = [AsyncExitStack() for _ in names]
        node_ids = [await one.enter_async_context(device(hub, name)) for one, name in zip(stacks, names, strict=True)]
        for stack, node_id in zip(stacks, node_ids, strict=True):
            await stack.aclose()
            assert [event.meta["will"] for event in await take(wills, 1)] == [node_id]
        assert await presence(hub) == dict.fromkeys(node_ids, False)


@pytest.mark.slow
async def test_a_device_that_was_alive_beside_a_newer_one_keeps_its_will_when_it_is_killed():
    async with (
        a_hub(limits={"idle_timeout": 2}) as hub,
        sensor_process(hub, "same") as (first, kill),
        connect(hub.ticket, name="same", will=Will("state", "unknown")) as second,
        second.subscribe("state") as wills,
    ):
        await wills.settle(TIMEOUT)
        (peer,) = hub.router.sessions.by_node[first]
        received = hub.router.transport.stats(peer).bytes_received
        await until(lambda: hub.router.transport.stats(peer).bytes_received > received)
        await kill()
        assert [event.meta["will"] for event in await take(wills, 1)] == [first]


async def test_another_device_does_not_replace_a_dead_one():
    async with a_hub() as hub:
        async with device(hub, "a", after=600) as dead:
            pass
        await until(lambda: not is_connected(hub, dead))
        async with device(hub, "b") as other:
            assert await presence(hub) == {dead: True, other: True}


@pytest.mark.slow
async def test_last_values_show_one_presence_for_all_runs_of_a_program(tmp_path):
    whole_history = {"retention": {"hub.presence.*": {"events": 10}}}
    for _ in range(2):
        async with a_hub(data=tmp_path, topics=whole_history) as hub:
            for _ in range(2):
                async with connect(hub.ticket, name="cron", presence=True) as run:
                    node_id = run.node_id
                assert await presence(hub) == {node_id: False}
            history = await stored(hub, "hub.presence.*", "start")
    assert len(history) == 8
