"""The Redis client: Sentinel, slow links, and servers that it cannot use."""

import asyncio
from contextlib import ExitStack, aclosing, suppress

import pytest

from broker.redis import RedisFails, Server
from broker.redis.server import script
from tests.redis.rig import a_sentinel, url_of
from tests.redis.servers import PASSWORD, RedisServer
from tests.rig import TIMEOUT

pytestmark = pytest.mark.system


async def port_of(client):
    return int((await client.execute(("CONFIG", "GET", "port")))[1])


async def test_busy_and_idle_connections_leave_a_former_primary_that_is_still_up(tmp_path, server):
    with ExitStack() as stack:
        other = stack.enter_context(RedisServer(tmp_path / "other"))
        hung = stack.enter_context(a_sentinel(tmp_path / "hung", server))
        outdated = stack.enter_context(a_sentinel(tmp_path / "outdated", server))
        informed = stack.enter_context(a_sentinel(tmp_path / "informed", other, "sentinel config-epoch main 1"))
        informed.kill()
        stack.enter_context(hung.frozen())
        async with aclosing(Server(url_of(hung, outdated, informed))) as client, asyncio.timeout(TIMEOUT):
            assert await asyncio.gather(*(port_of(client) for _ in range(3))) == [server.port] * 3
            blocked = asyncio.create_task(client.execute_all([("BLPOP", "nothing", 0)], blocks=TIMEOUT))
            while not server.client.info("clients")["blocked_clients"]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            informed.start()
            with pytest.raises(RedisFails, match="promoted another primary") as caught:
                await blocked
            assert caught.value.retryable
            assert await asyncio.gather(*(port_of(client) for _ in range(3))) == [other.port] * 3


async def test_a_sentinel_takes_a_user_name_and_its_refusals_are_reported(tmp_path, server):
    with a_sentinel(tmp_path / "sentinel", server, "user watcher on >secret +@all") as sentinel:
        async with aclosing(
            Server(url_of(sentinel, login="sentinel_username=watcher&sentinel_password=secret"))
        ) as one:
            assert await port_of(one) == server.port
        for url, reason, retryable in [
            (url_of(sentinel, login="sentinel_password=mistaken"), "invalid username-password", False),
            (url_of(sentinel, name="mian"), "No such master", True),
            (url_of(server), "not a sentinel", True),
        ]:
            async with aclosing(Server(url)) as client:
                with pytest.raises(RedisFails, match=reason) as caught:
                    await client.execute(("PING",))
            assert caught.value.retryable == retryable
            assert not any(secret in str(caught.value) for secret in (PASSWORD, "mistaken"))


@pytest.mark.alone
async def test_a_command_may_take_longer_than_the_timeout_while_it_makes_progress(server, monkeypatch):
    monkeypatch.setattr("broker.redis.server.REPLY_TIMEOUT", 2.0)
    value = bytes(range(256)) * 200_000

    async def carry(source, sink):
        with suppress(ConnectionError):
            while data := await source.read(65536):
                sink.write(data)
                await asyncio.sleep(len(data) / 16e6)
        sink.close()

    async def join(reader, writer):
        answers, commands = await asyncio.open_connection("127.0.0.1", server.port)
        await asyncio.gather(carry(reader, commands), carry(answers, writer))

    async with (
        asyncio.TaskGroup() as group,
        await asyncio.start_server(lambda *ends: group.create_task(join(*ends)), "127.0.0.1", 0) as link,
        aclosing(Server(f"redis://:{PASSWORD}@127.0.0.1:{link.sockets[0].getsockname()[1]}")) as client,
    ):
        assert await client.execute_all([("SET", "large", value), ("STRLEN", "large")]) == [b"OK", len(value)]
        assert server.client.get("large") == value
        with server.frozen(), pytest.raises(RedisFails, match="no answer within 2 s"):
            await client.execute(("PING",))


@pytest.mark.parametrize("command", [script("return 1", ["a", "b"]), ("GET", "a")])
async def test_redis_cluster_is_named_as_unsupported(tmp_path, command):
    with RedisServer(tmp_path / "redis", "cluster-enabled yes") as server:
        async with aclosing(Server(server.url)) as client:
            with pytest.raises(RedisFails, match="Redis Cluster is not supported") as caught:
                await client.execute(command)
    assert not caught.value.retryable
