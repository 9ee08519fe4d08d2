"""On a shared log, a subscription gets the events of all hubs in the log's order."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.store import shared_store
from broker.protocol.gossip import mode as modes
from tests.redis.rig import SECRET, partitioned, place
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.fixture
async def two(server):
    """Two linked hubs, and a worker at each."""
    async with AsyncExitStack() as stack:
        config = {"store": {"engine": server.url}, "cluster": {"secret": SECRET}}
        hubs = [await stack.enter_async_context(a_hub(**config)) for _ in range(2)]
        await until(lambda: all(hub.router.sessions.hubs() for hub in hubs))
        yield hubs, [await stack.enter_async_context(connect(place(hub), options=FAST)) for hub in hubs]


@pytest.mark.parametrize("mode", ["stream", "gossip"])
async def test_devices_at_both_hubs_follow_the_log_when_publishers_race(two, mode, monkeypatch):
    monkeypatch.setattr(modes, "RETURN_DELAY", 3_600)
    hubs, workers = two
    await workers[0].publish("t", "first", confirm=True)
    async with (
        spokes(place(hubs[0]), "a") as [a],
        spokes(place(hubs[1]), "b") as [b],
        a.subscribe("t", since="start") as at_a,
        b.subscribe("t", since="start") as at_b,
    ):
        assert [details(await take(one, 1)) for one in (at_a, at_b)] == [["first"]] * 2
        states = [hub.router.topics.by_name["t"] for hub in hubs]
        if mode == "gossip":
            for hub, state in zip(hubs, states, strict=True):
                hub.router.swarms.open(state)
            await until(lambda: all(state.gossip_subscribers for state in states))
        for turn in range(20):
            await asyncio.gather(*(one.publish("t", [turn, at], confirm=True) for at, one in enumerate(workers)))
        async with a.subscribe("t", since="start", carrier="log") as log:
            logged = details(await take(log, 41))[1:]
        assert [details(await take(one, 40)) for one in (at_a, at_b)] == [logged] * 2
        assert [one.verdict for one in (at_a, at_b)] == ["complete"] * 2


async def test_an_event_waits_for_an_earlier_one_that_its_hub_has_not_heard_of(two, monkeypatch):
    monkeypatch.setattr(shared_store, "POLL_INTERVAL", 3_600)
    hubs, (near, far) = two
    await near.publish("t", 0, confirm=True)
    async with near.subscribe("t", since="last") as events:
        await take(events, 1)
        with partitioned(*hubs):
            await far.publish("t", 1, confirm=True)
            await near.publish("t", 2, confirm=True)
            assert details(await take(events, 2)) == [1, 2]


async def test_a_device_that_moves_to_another_hub_catches_up_in_order(two):
    hubs, workers = two
    await workers[0].publish("t", 0, confirm=True)
    async with spokes(hubs[0].ticket, "device") as [device], device.subscribe("t", since="last") as events:
        await take(events, 1)
        (own,) = [hub for hub in hubs if device.node_id in hub.router.sessions.by_node]
        (other,) = [hub for hub in hubs if hub is not own]
        async with spokes(place(other), "w0", "w1") as workers:
            own.close()
            for version in range(1, 6):
                await workers[version % 2].publish("t", version, confirm=True)
            assert details(await take(events, 5)) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("outage", ["kill", "freeze"])
async def test_delivery_goes_on_without_redis_except_to_subscribers_of_last_values(two, server, outage, caplog):
    hubs, (near, far) = two
    await near.publish("t", 0, confirm=True)
    async with (
        far.subscribe("t", since="start") as events,
        spokes(place(hubs[1]), "kiosk") as [kiosk],
        kiosk.subscribe("t", since="last") as values,
        AsyncExitStack() as stack,
    ):
        await take(values, 1)
        await take(events, 1)
        await events.settle(TIMEOUT)
        if outage == "kill":
            server.kill()
            stack.callback(server.start)
        else:
            stack.enter_context(server.frozen())
        await near.publish("t", 1)
        assert details(await take(events, 1)) == [1]
        await kiosk.call("hub.topics")
        assert not values.queued
        assert "may get t in another order" in caplog.text
        assert sum(MetricValues(hub)("limited_total", limit="commit_wait") for hub in hubs) > 0
        await stack.aclose()
        assert details(await take(values, 1)) == [1]


async def test_a_log_reader_starts_with_the_value_that_another_hub_has_just_acknowledged(two, monkeypatch):
    monkeypatch.setattr(shared_store, "POLL_INTERVAL", 3_600)
    _, (near, far) = two
    for version in range(5):
        await near.publish("t", version, confirm=True)
        async with far.subscribe("t", since="last", carrier="log") as log:
            assert details(await take(log, 1)) == [version]


async def test_a_file_that_another_hub_has_acknowledged_is_the_newest(two, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_store, "POLL_INTERVAL", 3_600)
    _, (near, far) = two
    for version in range(5):
        (tmp_path / "new").write_text(str(version))
        await far.send_file("t", tmp_path / "new")
        await near.receive_file("t", tmp_path / "installed", timeout=TIMEOUT)
        assert (tmp_path / "installed").read_text() == str(version)
