"""A Redis server with replicas and a sentinel."""

from contextlib import ExitStack

import pytest

from tests.cli.processes import eventually
from tests.redis.servers import DURABLE, PASSWORD, RedisServer

ENGINE = "broker.hub.store.redis"


def online(server):
    return str(server.client.info("replication")).count("online")


@pytest.fixture
def replicas(server, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{ENGINE}.STOP_TIMEOUT", 0)
    server.client.config_set("repl-diskless-sync", "no")  # after a diskless sync, a replica lags for a second
    with ExitStack() as stack:
        settings = *DURABLE, "repl-diskless-sync no", f"replicaof 127.0.0.1 {server.port}"
        both = [stack.enter_context(RedisServer(tmp_path / name, *settings)) for name in ("one", "other")]
        eventually(lambda: online(server) == 2)
        yield both


@pytest.fixture
def sentinel(server, replicas, tmp_path):
    rules = f"monitor m 127.0.0.1 {server.port} 1", f"auth-pass m {PASSWORD}", "down-after-milliseconds m 3000"
    with RedisServer(tmp_path / "sentinel", *(f"sentinel {one}" for one in rules), sentinel=True) as sentinel:
        eventually(lambda: [one["master-link-status"] for one in sentinel.client.sentinel_slaves("m")] == ["ok"] * 2)
        yield sentinel


def url_of(sentinel):
    return f"redis+sentinel://:{PASSWORD}@127.0.0.1:{sentinel.port}/m?sentinel_password={PASSWORD}"
