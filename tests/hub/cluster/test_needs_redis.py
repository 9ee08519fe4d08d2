"""A cluster needs one Redis, and a member of a cluster without one becomes a single hub only on request."""

import asyncio
import time
from functools import partial

import pytest

from broker import Hub, connect
from broker.config import HubConfig
from broker.errors import ConfigError, Refused, StoreError
from broker.hub.store import redis
from broker.hub.store.redis_scripts import FORMAT, PREFIX
from tests.cli.processes import broker
from tests.hub.cluster.rig import FAST, add_former_member, cluster_invite
from tests.redis.in_memory_rig import MemoryRedis, on_redis
from tests.rig import TIMEOUT, a_hub, details, take


async def start(**config):
    async with Hub(HubConfig(**FAST, **config)):
        pass


async def test_a_hub_without_redis_cannot_join_and_creates_no_store(tmp_path):
    async with a_hub(**on_redis()) as first:
        invite = cluster_invite(first)
        with pytest.raises(ConfigError, match=r"(?s)a cluster needs Redis.*--move-to"):
            await start(data=tmp_path, join=invite)
        await start(**on_redis(tmp_path), join=invite)


@pytest.mark.parametrize(
    ("store", "error"),
    [(dict, r"(?s)needs Redis.*--move-to"), (on_redis, r"(?s)different Redis.*store.engine")],
)
async def test_a_hub_with_another_store_cannot_be_joined(store, error):
    async with a_hub(**store()) as first:
        with pytest.raises(Refused, match=error):
            await start(**on_redis(server="other"), join=cluster_invite(first))
        assert not first.router.cluster.others


@pytest.mark.parametrize("engine", ["sqlite", "memory"])
async def test_a_former_member_runs_alone_once_it_denies_the_others(tmp_path, engine):
    config = {"data": tmp_path, "store": {"engine": engine}}
    async with a_hub(**config) as hub, connect(hub.ticket) as spoke, spoke.subscribe("t", since="start") as events:
        await spoke.publish("t", 1, confirm=True)
        await take(events, 1)
        assert await events.settle(TIMEOUT) == "complete"
        positions = events.positions()
    other = add_former_member(tmp_path)
    with pytest.raises(ConfigError, match=rf"(?s)--move-to.*admission.deny: {other}"):
        await start(**config)

    for rules in {"deny": [other]}, {}:  # the step is needed only once
        async with a_hub(**config, admission=rules) as hub, connect(hub.ticket) as spoke:
            assert not hub.router.cluster.has_other_hubs
            async with spoke.subscribe("t", since=positions) as events:
                assert await events.settle(TIMEOUT) == "unknown"
            if engine == "sqlite":
                async with spoke.subscribe("t", since="start") as events:
                    assert details(await take(events, 1)) == [1]


@pytest.mark.slow
async def test_check_refuses_what_the_start_would(tmp_path):
    await start(data=tmp_path)
    other = add_former_member(tmp_path)
    (config := tmp_path / "hub.toml").write_text("open = true")
    check = partial(asyncio.to_thread, broker, "check", config, "--data", tmp_path)
    refused = await check()
    assert (refused.returncode, refused.stderr.rstrip().endswith(other)) == (2, True)
    assert (await check(BROKER_ADMISSION_DENY=other)).returncode == 0
    assert "remove --join" in (await check(BROKER_JOIN="@invite")).stderr


async def test_a_log_of_format_3_is_taken_over_once_its_hubs_have_stopped(tmp_path, monkeypatch, caplog):
    with MemoryRedis() as server:
        config = {"data": tmp_path, "store": {"engine": server.url}}
        async with a_hub(**config) as hub, connect(hub.ticket) as spoke:
            await spoke.publish("t", 1, confirm=True)
        server.execute("HSET", f"{PREFIX}:head", "format", 3)
        server.execute("ZADD", f"{PREFIX}:hubs", int(time.time() * 1000), "old")
        with monkeypatch.context() as patch:
            patch.setattr(redis, "HUB_TIMEOUT", -redis.HEARTBEAT_INTERVAL)
            with pytest.raises(StoreError, match=r"a hub of 0\.7\.0 or earlier is running"):
                await start(**config)
        assert server.execute("HGET", f"{PREFIX}:head", "format") == b"3"

        server.execute("ZADD", f"{PREFIX}:hubs", 0, "old", int(time.time() * 1000), hub.node_id)  # both were killed
        async with a_hub(**config) as hub, connect(hub.ticket) as spoke, spoke.subscribe("t", since="start") as events:
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([1], "complete")
        assert server.execute("HGET", f"{PREFIX}:head", "format") == str(FORMAT).encode()
