"""A cluster of the last release, with or without Redis, becomes one of the current release."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest

from broker.errors import ConfigError, Refused, StoreError
from tests import releases
from tests.cli.processes import broker
from tests.compatibility.cluster_rig import invite, publish, read, run_old_members, stop
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import cluster_invite
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.rig import a_hub, until

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(releases.BUILD_TIMEOUT)]


@pytest.fixture
def release():
    return releases.environment(releases.LAST)


async def start(**config):
    async with a_hub(**config):
        pass


async def test_a_cluster_without_redis_moves_the_store_of_one_member(release, server, tmp_path):  # noqa: F811
    first, second, join, positions = await run_old_members(release, tmp_path)
    a, b, store = tmp_path / "a", tmp_path / "b", {"engine": server.url}
    for config in {"data": a}, {"data": b}, {"data": b, "join": join}:
        with pytest.raises(ConfigError, match="--move-to"):
            await start(**config)

    moved = await asyncio.to_thread(broker, "store", a, "--move-to", server.url)
    assert (moved.returncode, "several hubs" in moved.stdout + moved.stderr) == (0, True)
    with pytest.raises(ConfigError, match=r"topics\.db would not be in use"):
        await start(data=b, store=store, join=join)
    copy = shutil.copytree(b, tmp_path / "copy")
    for file in b.glob("topics.db*"):
        file.unlink()

    async with a_hub(data=a, store=store) as one, AsyncExitStack() as later:
        loss = one.router.store.last_loss
        two = await later.enter_async_context(a_hub(data=b, store=store, join=join))
        assert two.router.store.last_loss == loss > 0, "a member that starts late would undo an acceptance"
        await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())
        await publish(second["ticket"], 3)
        for ready in first, second:  # the old tickets still work
            assert (await read(ready["ticket"], 3))[:2] == ([1, 2, 3], "unknown")
        assert (await read(first["ticket"], 1, positions))[:2] == ([3], "unknown")

    async with a_hub(data=copy, admission={"deny": [first["node_id"]]}) as single:
        assert (await read(single.ticket, 3))[:2] == ([1, 2, "only at b"], "unknown")


async def test_a_cluster_on_redis_stops_once_and_keeps_everything(release, server, tmp_path):  # noqa: F811
    a, b, store = tmp_path / "a", tmp_path / "b", {"engine": server.url}
    async with hub_process(a, env=release, store__engine=server.url) as (old_a, first):
        join = await invite(first, a)
        async with hub_process(b, env=release, store__engine=server.url, join=join) as (old_b, second):
            await publish(second["ticket"], 1)
            *_, positions = await read(first["ticket"], 1)
            await stop(old_b)
        with pytest.raises(StoreError, match=r"a hub of 0\.7\.0 or earlier is running"):
            await start(data=b, store=store, join=join)
        await publish(first["ticket"], 2)
        await stop(old_a)

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(a_hub(data=b, store=store, join=join))
        old = await asyncio.to_thread(broker, "hub", "--open", "--data", a, BROKER_STORE_ENGINE=server.url, **release)
        assert (old.returncode != 0, "newer format" in old.stderr) == (True, True)
        one = await stack.enter_async_context(a_hub(data=a, store=store))
        await until(one.router.sessions.hubs)
        assert (await read(second["ticket"], 2))[:2] == ([1, 2], "complete")
        assert (await read(second["ticket"], 1, positions))[:2] == ([2], "complete")


async def test_hubs_of_the_two_releases_cannot_join_each_other(release, server, tmp_path):  # noqa: F811
    store = {"engine": server.url}
    async with hub_process(tmp_path / "old", env=release) as (_, old):
        with pytest.raises(Refused, match=r"0\.7\.0 or earlier"):
            await start(data=tmp_path / "new", store=store, join=await invite(old, tmp_path / "old"))
    async with a_hub(data=tmp_path / "new", store=store) as new:
        flags = "--open", "--http", "off", "--data", tmp_path / "other", "--join", cluster_invite(new)
        joined = await asyncio.to_thread(broker, "hub", *flags, **release)
        assert (joined.returncode != 0, "0.7.0 or earlier" in joined.stderr) == (True, True)
        assert not new.router.cluster.others
