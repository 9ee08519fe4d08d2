"""``broker bridge`` as a process between a hub and a redis-server, while one of the three fails."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import re
import signal

import aiohttp
import pytest

from broker.protocol.codec import encode
from broker.redis.stream import KEY
from broker.targets import Event, create_redis_event_target
from tests.cli.processes import broker
from tests.redis.bridge_rig import (
    acknowledge_nothing,
    scene,  # noqa: F401 - a fixture
    wait_for_state,
)
from tests.redis.servers import PASSWORD, LossyProxy
from tests.rig import a_hub, details, take, until
from tests.targets.rig import EventRecorder

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def print_logs(tmp_path):
    """Print what each bridge and Redis have logged. Most failures are timeouts, whose traceback shows no cause."""
    yield
    for log in sorted([*tmp_path.glob("stderr-*"), *tmp_path.glob("redis/*log*")]):
        print(f"--- {log.relative_to(tmp_path)}\n{log.read_text(errors='replace')}")  # noqa: T201


async def stopped(bridge):
    bridge.process.terminate()
    row = await wait_for_state(bridge, "stopped")
    assert await asyncio.to_thread(bridge.end) == 0
    assert (PASSWORD in bridge.errors, "Traceback" in bridge.errors) == (False, False), bridge.errors
    return row


@pytest.mark.parametrize("history", [0, 100], ids=["pubsub", "stream"])
async def test_one_topic_goes_both_ways_without_a_loop(scene, server, history):
    bridge = await scene.bridge("--out", ">", "--in", ">", "--history", history)
    server.client.publish("in.t", "junk")
    server.client.xadd(KEY, {"event": "junk"})
    async with create_redis_event_target(server.url, history=history) as target:
        ear = EventRecorder(target, "in.t")
        for turn in (0, 2, 4):
            target.dispatch_event(Event("in.t", turn))
            assert details(await take(scene.events, 1)) == [turn]
            await scene.spoke.publish("in.t", turn + 1)
            assert details(await take(scene.events, 1)) == [turn + 1]
            await ear.wait_for(turn + 2)
        row = await stopped(bridge)
    assert (ear.details, ear.events[1].meta["author"]) == (list(range(6)), scene.spoke.node_id)
    assert (row["in"], row["bad"], row["lost"]) == (3, 1, 0)


async def test_a_payload_without_detail_is_logged(scene, server):
    bridge = await scene.bridge("--in", "in.>")
    server.client.publish("in.t", '{"type": "in.t", "id": "1", "payload": 7}')
    assert details(await take(scene.events, 1)) == [None]
    await stopped(bridge)
    assert 'has "payload"' in bridge.errors


async def test_a_channel_prefix_applies_in_both_directions(scene, server):
    await scene.bridge("--out", "out.>", "--in", "in.>", "--channel-prefix", "staging:")
    async with create_redis_event_target(server.url, channel_prefix="staging:") as target:
        outward, inward = EventRecorder(target, "out.*"), EventRecorder(target, "in.t")
        server.client.publish("in.t", encode("in.t", "without the prefix"))
        target.dispatch_event(Event("in.t", 1))
        await inward.wait_for()
        assert details(await take(scene.events, 1)) == [1]
        await scene.publish([2])
        await outward.wait_for()
    assert outward.details == [2]


async def test_a_restarted_bridge_resumes_and_sends_nothing_older(scene):
    await scene.publish([0])
    scene.add([0])
    await stopped(await scene.bridge())
    await scene.publish([1, 2])
    scene.add([1, 2])
    await scene.bridge()
    assert (await scene.out(2), await scene.came_in(2)) == ([1, 2], [1, 2])


@pytest.mark.parametrize("stop_signal", [signal.SIGKILL, signal.SIGSTOP])
async def test_of_two_bridges_one_works_and_the_other_takes_over(scene, stop_signal):
    first = await scene.bridge()
    second = await scene.bridge(first="waiting")
    scene.add(range(900))
    await scene.publish(range(900))
    first.process.send_signal(stop_signal)
    await scene.publish(range(900, 1000))
    scene.add(range(900, 1000))
    await wait_for_state(second, "working")
    if stop_signal == signal.SIGSTOP:
        first.process.send_signal(signal.SIGCONT)
        await wait_for_state(first, "waiting")
    await scene.publish([1000])
    assert (await scene.out(1000), await scene.came_in(999)) == (list(range(1001)), list(range(1000)))


async def test_redis_killed_full_slow_and_emptied(scene, server):
    bridge = await scene.bridge()
    with server.full():
        await scene.publish(range(100))
        await until(lambda: "maxmemory" in bridge.errors)
    await scene.publish(range(100, 200))
    server.kill()
    await scene.publish(range(200, 300))
    server.start()
    await scene.out(299)
    with server.frozen():
        await scene.publish(range(300, 400))
        await until(lambda: "is over" in bridge.errors)
    assert await scene.out(399) == list(range(400))
    scene.add([0])
    assert await scene.came_in(0) == [0]
    server.kill()
    await scene.publish([400])
    server.start(empty=True)
    scene.add([1])
    assert (await scene.out(400), (await scene.came_in(1))[-1]) == ([400], 1)
    assert (await stopped(bridge))["gaps"] > 0
    assert "was emptied" in bridge.errors


async def test_a_batch_whose_answer_was_lost_goes_out_once(scene, server):
    async with (line := LossyProxy()).to(server) as url, scene.inside(url, 100):
        line.cut_at = b"once"
        await scene.publish(["once"])
        await scene.out("once")
        await scene.publish(["last"])
        assert (await scene.out("last"), line.cuts) == (["once", "last"], 1)


async def test_a_bridge_that_has_lost_its_lease_writes_nothing(scene, server, monkeypatch, caplog):
    monkeypatch.setattr("broker.redis.lease.TERM_SECONDS", 600)
    async with scene.inside(server.url, 100):
        server.client.set("broker:bridge:b:lease", "another")
        await scene.publish([1])
        await until(lambda: "is over" in caplog.text)
        assert server.client.xlen(KEY) == 0


async def test_inbound_events_that_overflow_the_queue_are_counted(scene, server, monkeypatch, caplog):
    monkeypatch.setattr("broker.targets.redis_bridge.INBOX_BYTES", 1000)
    async with scene.inside(server.url, 0) as bridge:
        for number in range(100):
            server.client.publish("in.t", encode("in.t", number))
        await until(lambda: bridge.counts["in"] + bridge.counts["lost"] == 100)
        assert len(await take(scene.events, bridge.counts["in"])) < 100
    assert "does not keep up" in caplog.text


@pytest.mark.parametrize("direction", ["--out", "--in"])
async def test_denied_access_ends_the_bridge(server, start, direction):
    async with a_hub(access={"scopes": {"nobodys": {}}}) as hub:
        bridge = start("bridge", hub.ticket, server.url, direction, "t", "--history", 9)
        if direction == "--in":
            await wait_for_state(bridge, "working")
            server.client.xadd(KEY, {"event": encode("t", 1)})
        assert (await asyncio.to_thread(bridge.end), "ACCESS_DENIED" in bridge.errors) == (1, True), bridge.errors


@pytest.mark.extended
@pytest.mark.parametrize(("history", "status"), [(0, 3), (100, 0)], ids=["pubsub", "stream"])
async def test_a_bridge_fails_if_it_stops_with_events_that_nobody_keeps(scene, server, monkeypatch, history, status):
    acknowledge_nothing(monkeypatch)
    bridge = await scene.bridge("--in", "in.>", "--history", history, "--drain-timeout", 0)
    async with create_redis_event_target(server.url, history=history) as target:
        target.dispatch_event(Event("in.t", 1))
        await take(scene.events, 1)
    assert await asyncio.to_thread(bridge.end, signal.SIGTERM) == status
    assert ("closed with 1 event that the hub has not acknowledged" in bridge.errors) == bool(status), bridge.errors
    assert "closing with 1 unacknowledged event" in bridge.errors


async def test_sighup_stops_a_bridge_in_order(scene):
    bridge = await scene.bridge()
    assert await asyncio.to_thread(bridge.end, signal.SIGHUP) == 129
    assert [row["event"] for row in bridge.rest()] == ["stopped"]


async def test_the_bridge_serves_its_metrics(scene):
    bridge = await scene.bridge("--in", "in.>", "--history", 100, "--http", "127.0.0.1:0")
    scene.add(range(3))
    await scene.came_in(2)
    (url,) = re.findall(r"http://\S+/metrics", bridge.errors)
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        assert "broker_spoke_events_published_total 3.0\n" in await response.text()


async def test_an_unreachable_redis_is_reported_immediately(scene, server):
    server.kill()
    bridge = scene.start("bridge", scene.ticket, server.url, "--in", "t", "--log-level", "debug")
    assert await asyncio.to_thread(bridge.end) == 3
    assert (f"127.0.0.1:{server.port}" in bridge.errors, PASSWORD in bridge.errors) == (True, False)


def test_a_bridge_with_nothing_to_carry_is_wrong_usage():
    done = broker("bridge", "no-ticket", "unix:///none")
    assert (done.returncode, "--out" in done.stderr) == (2, True)
