"""Hub processes with a Redis store, while a hub or Redis is killed, frozen or replaced."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import signal
from contextlib import ExitStack

import pytest

from broker import Hub, HubConfig, connect
from broker.admin import Admin
from broker.errors import CallTimeout, ConfigError, ValidationFailed
from tests.redis.hubs_rig import (
    at,
    handle,
    hubs,  # noqa: F401 - a fixture
    publish,
)
from tests.redis.logs import leader
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.rig import TIMEOUT, details, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def history(hub, count):
    async with at(hub) as spoke, spoke.subscribe("jobs", since="start") as events:
        return details(await take(events, count)), await events.settle(TIMEOUT)


async def test_redis_killed_nothing_is_acknowledged_and_then_all_is(hubs, server):
    hub = await hubs.start("a")
    async with at(hub) as spoke, spoke.subscribe("jobs") as live, spoke.subscribe("jobs", group="w") as work:
        await publish(spoke, range(10))
        server.kill()
        with pytest.raises(CallTimeout):
            await publish(spoke, range(10, 20), 0.5)
        assert details(await take(live, 20)) == list(range(20))
        server.start()
        await spoke.flush()
        await publish(spoke, range(20, 30))
        with server.full():
            assert await handle(work, 30) == list(range(30))
    hub.end(signal.SIGKILL)
    assert await history(await hubs.start("a"), 30) == (list(range(30)), "complete")


async def test_after_redis_restarts_empty_its_events_are_reported_as_lost(hubs, server):
    hub = await hubs.start("a")
    async with at(hub) as spoke:
        async with spoke.subscribe("jobs", group="w") as work:
            await publish(spoke, range(10))
            await handle(work, 4)
        server.kill()
        server.start(empty=True)
        await until(lambda: "has lost all" in hub.errors and leader(server))
        await publish(spoke, range(10, 15))
    hub.end(signal.SIGKILL)
    hub = await hubs.start("a")
    assert await history(hub, 5) == (list(range(10, 15)), "lost([1, 10])")
    async with at(hub) as spoke, spoke.subscribe("jobs", group="w") as work:
        assert (await handle(work, 5), work.verdict) == (list(range(10, 15)), "lost(6)")


async def test_redis_failed_over_by_a_sentinel_loses_nothing(hubs, server, tmp_path):
    rules = f"monitor m 127.0.0.1 {server.port} 1", f"auth-pass m {PASSWORD}", "down-after-milliseconds m 2000"
    with ExitStack() as stack:
        stack.enter_context(RedisServer(tmp_path / "replica", *DURABLE, f"replicaof 127.0.0.1 {server.port}"))
        await until(lambda: server.client.info().get("slave0", {}).get("state") == "online")
        watch = stack.enter_context(RedisServer(tmp_path / "s", *(f"sentinel {one}" for one in rules), sentinel=True))
        await until(lambda: watch.client.sentinel_slaves("m"))
        hubs.url = f"redis+sentinel://:{PASSWORD}@127.0.0.1:{watch.port}/m?sentinel_password={PASSWORD}"
        hub = await hubs.start("a")
        async with at(hub) as spoke, spoke.subscribe("jobs", group="w") as work:
            await publish(spoke, range(10))
            assert await handle(work, 5) == list(range(5))
            server.kill()
            await publish(spoke, range(10, 20))
            assert await handle(work, 15) == list(range(5, 20))
        hub.end(signal.SIGKILL)
        assert await history(await hubs.start("a"), 20) == (list(range(20)), "complete")


async def test_a_hub_refuses_unsafe_settings_and_to_run_without_an_identity(hubs, server):
    server.client.config_set("appendfsync", "everysec")
    assert await asyncio.to_thread((refused := hubs.begin("a")).end) != 0
    assert "`appendfsync always`" in refused.errors
    assert (await hubs.start("a", BROKER_STORE_UNSAFE="true")).ticket
    with pytest.raises(ConfigError, match="--key"):
        await Hub(HubConfig(open=True, http="", store={"engine": server.url})).__aenter__()


async def test_a_hub_of_another_cluster_is_refused_until_it_can_replace_the_first(hubs):
    first = await hubs.start("a")
    async with at(first) as spoke, spoke.subscribe("jobs", group="w") as work:
        await publish(spoke, range(2000))
        await handle(work, 3)
    assert await asyncio.to_thread((refused := hubs.begin("b")).end) == 2
    assert "another cluster" in refused.errors
    assert await asyncio.to_thread(first.end, signal.SIGTERM) == 0
    second = await hubs.start("b")
    assert await history(second, 2000) == (list(range(2000)), "complete")
    async with at(second) as spoke, spoke.subscribe("jobs", group="w") as work:
        assert await handle(work, 2) == [3, 4]


@pytest.mark.parametrize("stop_signal", [signal.SIGKILL, signal.SIGSTOP])
async def test_members_at_two_hubs_share_a_group_and_survive_its_coordinator(hubs, server, stop_signal):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    async with at(b) as far, far.subscribe("jobs", group="w") as far_work:
        async with at(a) as near, near.subscribe("jobs", group="w") as near_work:
            await asyncio.gather(publish(near, range(30)), publish(far, range(30, 60)))
            handled = await handle(near_work, 10) + await handle(far_work, 10)
        [begun] = await take(far_work, 1)
        a.process.send_signal(stop_signal)
        await publish(far, range(60, 70))
        await begun.ack()
        handled += [begun.detail, *await handle(far_work, 49)]
        assert (sorted(handled), leader(server)) == (list(range(70)), b.ready["node_id"])
        assert await far_work.settle(TIMEOUT) == "complete"
    if stop_signal == signal.SIGSTOP:
        a.process.send_signal(signal.SIGCONT)
    else:
        a = await hubs.start("a")
    async with at(a) as near, near.subscribe("jobs", group="w") as near_work:
        await publish(near, [70])
        assert await handle(near_work, 1) == [70]
    assert sorted((await history(a, 71))[0]) == list(range(71))


async def test_dead_letters_that_a_retry_left_out_stay_open_after_a_failover(hubs):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    async with at(b) as far:
        async with far.subscribe("jobs", group="w") as work:
            await publish(far, range(3))
            for _ in range(3):
                (await take(work, 1))[0].reject()
            assert await work.settle(TIMEOUT) == "complete"
        assert await Admin(far).retry_dead_letters("w", [1]) == 1
        await asyncio.to_thread(a.end, signal.SIGTERM)
        async with far.subscribe("jobs", group="w") as work:
            assert await handle(work, 1) == [1]
            assert await work.settle(TIMEOUT) == "complete"
            assert await Admin(far).retry_dead_letters("w") == 2
            assert await handle(work, 2) == [0, 2]


async def test_large_events_dead_letters_and_administration_pass_through_another_hub(hubs):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    large = [f'{number}"ü' * 200_000 for number in range(4)]
    async with at(b) as far, far.subscribe("hub.dead.w") as letters:
        async with far.subscribe("jobs", group="w", concurrency=4) as work:
            await publish(far, large)
            assert await handle(work, 4) == large
            with pytest.raises(ValidationFailed, match="has members"):
                await far.call("hub.name", {"name": "w", "forget": True})
        await publish(far, ["poison"])
        with pytest.raises(KeyError):
            async with far.subscribe("jobs", group="w") as work:
                raise KeyError(await take(work, 1))
        assert details(await take(letters, 1)) == ["poison"]
        while "'dead': 1" not in str(await far.call("hub.names")):
            pass
        assert (await far.call("hub.name", {"name": "w", "retryDead": True}))["retried"] == 1
        await asyncio.to_thread(a.end, signal.SIGTERM)
        async with far.subscribe("jobs", group="w") as work:
            assert await handle(work, 1) == ["poison"]


async def test_a_group_member_and_a_publisher_move_before_the_coordinator_stops(hubs):
    old = await hubs.start("a")
    new = await hubs.start("b", joins=old)
    async with connect(old.ticket, timeout=TIMEOUT) as spoke, spoke.subscribe("jobs", group="w") as work:
        await publish(spoke, [0])
        [held] = await take(work, 1)
        stopping, last = asyncio.create_task(asyncio.to_thread(old.end, signal.SIGTERM)), 0
        while not stopping.done():
            assert spoke.connected
            await spoke.publish("jobs", last := last + 1)
            await asyncio.sleep(0.02)
        assert (stopping.result(), spoke.hub_node_id) == (0, new.ready["node_id"])
        await held.ack()
        assert await handle(work, last) == list(range(1, last + 1))
