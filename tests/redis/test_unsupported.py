"""Redis Cluster and old versions are named when they refuse a command, and still serve what they can."""

import socket
import subprocess
from contextlib import aclosing

import pytest

from broker.hub.store import StoreError
from broker.redis import RedisFails, Server
from broker.redis.server import script
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import a_hub

pytestmark = pytest.mark.system

CLUSTER = ("cluster-enabled yes",)


async def refusal(url, command):
    async with aclosing(Server(url)) as client:
        with pytest.raises(RedisFails) as caught:
            await client.execute(command)
    return caught.value


@pytest.mark.parametrize(
    ("setting", "suffix"),
    [
        ("", "/1"),
        ("", "?protocol=3"),
        ('rename-command HELLO ""', ""),
        ("user limited on >secret ~* +@all -info -ping", ""),
    ],
)
async def test_a_cluster_is_named_whatever_the_url_and_the_permissions(tmp_path, setting, suffix):
    with RedisServer(tmp_path / "redis", *CLUSTER, setting) as server:
        url = f"redis://limited:secret@127.0.0.1:{server.port}" if "limited" in setting else server.url
        error = await refusal(url + suffix, ("GET", "a"))
    assert ("Redis Cluster is not supported" in str(error), error.retryable) == (True, False)


async def test_a_cluster_still_publishes_and_its_passing_failures_are_retried(tmp_path):
    with RedisServer(tmp_path / "redis", *CLUSTER, "busy-reply-threshold 1") as server:
        async with aclosing(Server(server.url)) as client:
            assert await client.execute(("PUBLISH", "t", "1")) == 0
            with server.full():
                assert (await refusal(server.url, script("#!lua\nreturn 1", []))).retryable
            async with client.connection() as busy:
                await client.send(busy, [script("while true do end", [])])
                error = await refusal(server.url, ("PUBLISH", "t", "1"))
    assert ("BUSY" in str(error), error.retryable) == (True, True)


async def test_a_replica_without_its_primary_is_not_taken_for_a_cluster(server, dead_port):
    server.client.config_set("replica-serve-stale-data", "no")
    server.client.execute_command("REPLICAOF", "127.0.0.1", dead_port("127.0.0.1", socket.SOCK_STREAM))
    error = await refusal(server.url, ("GET", "a"))
    assert ("Link with MASTER is down" in str(error), error.retryable) == (True, True)


async def test_a_server_that_does_not_say_what_it_is_keeps_its_own_error(tmp_path):
    with RedisServer(tmp_path / "redis", 'rename-command HELLO ""', 'rename-command INFO ""') as server:
        error = await refusal(server.url, ("GET",))
    assert "wrong number of arguments" in str(error)


@pytest.fixture
def redis_6(tmp_path, monkeypatch):
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", tmp_path / "conda", "redis-server=6.2"], check=True)
    monkeypatch.setattr("tests.redis.servers.PROGRAM", tmp_path / "conda/bin/redis-server")
    with RedisServer(tmp_path / "redis", *DURABLE) as server:
        yield server


@pytest.mark.extended
@pytest.mark.timeout(300)
async def test_redis_6_is_too_old_for_a_hub_but_still_publishes(tmp_path, redis_6):
    for unsafe in (False, True):
        with pytest.raises(StoreError, match=r"version 6\.2\.\d+ is too old: Redis 7 or later is needed"):
            await a_hub(data=tmp_path / "hub", store={"engine": redis_6.url, "unsafe": unsafe}).__aenter__()
    async with aclosing(Server(redis_6.url)) as client:
        assert await client.execute(("PUBLISH", "t", "1")) == 0
