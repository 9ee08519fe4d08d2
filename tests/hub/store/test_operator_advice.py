"""A store that cannot be opened says why and what to do, and `broker store` warns of a file that is out of date."""

import contextlib
import shutil
import sqlite3

import pytest

from broker.cli.app import main
from broker.errors import StoreError
from tests.hub.store.rig import publish_all, store_set_aside
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import a_hub

STALE = "is not the store that the hub last ran with"


async def start_error(**config):
    with pytest.raises(StoreError) as caught:
        async with a_hub(**config):
            pass
    assert '"memory"' not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize("page", [0, 2])
async def test_a_start_from_a_damaged_file_advises_a_restore(tmp_path, page):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", [1])
    with (tmp_path / "topics.db").open("r+b") as file:
        file.seek(page * 4_096)
        file.write(bytes(4_096))
    assert "put a backup there" in await start_error(data=tmp_path)


@pytest.mark.parametrize("free", [0, 1 << 30])
async def test_an_io_error_on_a_full_disk_says_that_it_is_full(tmp_path, monkeypatch, free):
    def connect(*_, **__):
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMSIZE
        raise error

    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(sqlite3, "connect", connect)
    message = await start_error(data=tmp_path)
    assert ("the disk is full" in message, "backup" in message) == (not free, False)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["memory", pytest.param("redis", marks=pytest.mark.system)])
async def test_the_store_command_warns_if_the_hub_last_ran_with_another_engine(tmp_path, capsys, engine):
    data, is_redis = tmp_path / "data", engine == "redis"
    async with a_hub(data=data) as hub:
        await publish_all(hub, "t", [1])
        assert main(["store", str(data), "--check"]) == 0
    assert main(["store", str(data), "--check"]) == 0
    assert STALE not in capsys.readouterr().err
    redis = RedisServer(tmp_path / "redis", *DURABLE) if is_redis else contextlib.nullcontext()
    with redis as server, store_set_aside(data):
        async with a_hub(data=data, store={"engine": server.url if is_redis else engine}) as hub:
            await publish_all(hub, "t", [2])
    for options in ([], ["--check"], ["--copy", str(tmp_path / "backup.db")]):
        assert main(["store", str(data), *options]) == 0
        warning = " ".join(capsys.readouterr().err.split())
        assert (STALE in warning, "Redis" in warning) == (True, is_redis)


@pytest.mark.system
async def test_a_start_from_a_damaged_record_in_redis_advises_a_restore(tmp_path):
    with RedisServer(tmp_path / "redis", *DURABLE) as server:
        config = {"data": tmp_path / "data", "store": {"engine": server.url}}
        async with a_hub(**config) as hub:
            await publish_all(hub, "t", [1])
        server.client.hset("broker:log:topics", "t", "\0")
        assert "restore Redis from a backup" in await start_error(**config)
