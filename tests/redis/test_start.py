"""A hub that starts before Redis is ready, or with many topics in it."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker.errors import StoreError
from tests.redis.servers import PASSWORD
from tests.rig import TIMEOUT, a_hub, details, spokes, take, until

pytestmark = pytest.mark.system


async def test_a_hub_waits_for_a_redis_that_is_down_and_then_loading(tmp_path, server, caplog):
    server.client.mset({f"key{number}": "x" * 2000 for number in range(100)})
    server.client.config_set("rdbcompression", "no")
    server.client.bgrewriteaof()
    await until(lambda: not server.client.info("persistence")["aof_rewrite_in_progress"])
    server.kill()
    server.add_settings("key-load-delay 40000", "loading-process-events-interval-bytes 1024")
    async with AsyncExitStack() as stack:
        hub = a_hub(data=tmp_path / "hub", store={"engine": server.url})
        starting = asyncio.create_task(stack.enter_async_context(hub))
        await until(lambda: "waiting up to 30 s for Redis at redis://127.0.0.1" in caplog.text)
        await asyncio.to_thread(server.start)
        async with spokes((await starting).ticket, "s") as [spoke]:
            await spoke.publish("t", 1, confirm=True)
    assert any("waiting up to 600 s" in line and "is loading" in line for line in caplog.messages)


async def test_a_redis_that_stays_down_or_refuses_the_login_is_named(tmp_path, server, monkeypatch):
    with pytest.raises(StoreError, match=r"Redis at .*invalid username-password[^\n]*$"):
        await a_hub(data=tmp_path / "hub", store={"engine": server.url.replace(PASSWORD, "wrong")}).__aenter__()
    server.kill()
    monkeypatch.setattr("broker.hub.store.opening.START_TIMEOUT", 0.2)
    with pytest.raises(StoreError, match=rf"Redis at redis://127.0.0.1:{server.port}: .*\nwaited 0.2 s"):
        await a_hub(data=tmp_path / "hub", store={"engine": server.url}).__aenter__()


async def test_a_hub_runs_on_a_url_that_asks_for_resp3(tmp_path, server):
    config = {"data": tmp_path / "hub", "store": {"engine": f"{server.url}?protocol=3"}}
    for number in range(2):
        async with a_hub(**config) as hub, spokes(hub.ticket, "s") as [spoke]:
            await spoke.publish("t", number, confirm=True)


async def test_a_restart_does_not_ask_redis_once_for_each_topic(tmp_path, server):
    config, topics = {"data": tmp_path / "hub", "store": {"engine": server.url}}, 1000
    async with a_hub(**config) as hub, spokes(hub.ticket, "s") as [spoke]:
        for number in range(topics):
            await spoke.publish(f"t.{number}", number)
        await spoke.flush(TIMEOUT)
    server.client.config_resetstat()
    async with a_hub(**config) as hub:
        assert server.client.info("stats")["total_reads_processed"] < topics / 2
        async with spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t.999", since="start") as events:
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([999], "complete")
