"""The contract, held by the target of a real redis-server, and what is Redis's own: several targets that hear each
other, globs that match too much, strangers on a channel, and connections that end.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar

import pytest
from redis.asyncio import Redis

from broker.errors import ConnectionLost, FrameError
from broker.protocol.codec import encode
from broker.targets import CLOSE, ERROR, Event, create_redis_event_target
from tests.rig import until
from tests.targets.contract import EventTargetContract
from tests.targets.links import PATIENCE, Ear, Link, dispatch


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The socket of a redis-server that keeps nothing."""
    folder = tmp_path_factory.mktemp("redis")
    path = folder / "s"
    command = ["redis-server", "--port", "0", "--unixsocket", str(path), "--save", "", "--dir", str(folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if b"ready to accept connections" in line.lower():
                break
        yield path
        process.terminate()


@asynccontextmanager
async def a_client(server: Path, **options: Any) -> AsyncIterator[Redis]:
    async with Redis(unix_socket_path=str(server), **options) as client:
        yield client


@pytest.mark.system
class TestRedis(EventTargetContract):
    options: ClassVar[dict[str, Any]] = {}
    history = 0

    @pytest.fixture(autouse=True)
    def _server(self, server: Path) -> None:
        self.server = server

    def make(self) -> AbstractAsyncContextManager[Link]:
        return self.link_of_one()

    @asynccontextmanager
    async def link_of_one(self) -> AsyncIterator[Link]:
        async with (
            a_client(self.server, **self.options) as client,
            create_redis_event_target(client, history=self.history) as target,
        ):
            yield Link(target, target)


class TestRedisDecodingInTheOldProtocol(TestRedis):
    options: ClassVar = {"protocol": 2, "decode_responses": True, "health_check_interval": 1}


class TestRedisStreams(TestRedis):
    options: ClassVar = {"decode_responses": True}
    history = 10_000


class TestRedisByUrl(TestRedis):
    @asynccontextmanager
    async def link_of_one(self) -> AsyncIterator[Link]:
        async with create_redis_event_target(f"unix://{self.server}", history=self.history) as target:
            yield Link(target, target)


class TestRedisStreamsByUrl(TestRedisByUrl):
    history = 10_000


@pytest.mark.system
class TestTargetsOfOneServer:
    async def test_all_hear_what_one_dispatches_each_once(self, server: Path) -> None:
        async with (
            a_client(server) as client,
            create_redis_event_target(client) as one,
            create_redis_event_target(client) as two,
        ):
            ears = [Ear(two, "orders.created"), Ear(two, "orders.*"), Ear(two, "orders.>"), Ear(two, ">")]
            own = Ear(two, "ready")
            await dispatch(two, Event("ready"))
            await own.hears()  # by then the server knows of all of them
            for number in range(100):
                await dispatch(one, Event("orders.created", number))
            await dispatch(one, Event("orders.a.b", 100))
            await ears[3].hears(102)
            assert [ear.details for ear in ears[:2]] == [list(range(100))] * 2
            assert [ear.details for ear in ears[2:]] == [list(range(101)), [None, *range(101)]]

    async def test_who_listens_no_more_is_not_sent_anything(self, server: Path) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            ears = [Ear(target, "a.*", "b"), Ear(target, "a.*")]
            await until(lambda: len(target._way.subscribed) == 2)
            target.remove_event_listener("a.*", ears[0])
            target.remove_event_listener("b", ears[0])
            await until(lambda: len(target._way.subscribed) == 1)
            assert await client.publish("b", b"") == 0
            assert await client.publish("a.b", encode("a.b", 1)) == 1
            assert (await ears[1].hears())[0].detail == 1
            assert ears[0].events == []

    @pytest.mark.parametrize("junk", [b"\xff", b"{", b"[]", b'{"detail":1}', b'{"type":"other"}'])
    async def test_what_a_stranger_publishes_is_an_error_and_not_the_end(self, server: Path, junk: bytes) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            ear, errors = Ear(target, "t"), Ear(target, ERROR)
            await until(lambda: target._way.subscribed)
            await client.publish("t", junk)
            await client.publish("t", encode("t", 1))
            assert (await ear.hears())[0].detail == 1
            assert [type(error) for error in errors.details] == [FrameError]

    async def test_local_types_of_strangers_reach_nobody(self, server: Path) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            every, closes, errors = Ear(target, ">"), Ear(target, CLOSE), Ear(target, ERROR)
            await until(lambda: target._way.subscribed)
            await client.publish(CLOSE, encode(CLOSE, "forged"))
            await client.publish("t", encode("t", None))
            await every.hears()
            assert (len(every.events), closes.events, len(errors.events)) == (1, [], 1)

    @pytest.mark.parametrize("kind", ["pubsub", "normal"])
    async def test_a_broken_connection_is_the_end_and_says_so(self, server: Path, kind: str) -> None:
        """The client would mend either by itself: what was published meanwhile is missing, or comes twice."""
        async with a_client(server) as other, a_client(server) as client, create_redis_event_target(client) as target:
            ear, errors, closes = Ear(target, "t"), Ear(target, ERROR), Ear(target, CLOSE)
            await dispatch(target, Event("t", 0))
            await ear.hears()
            if kind == "normal":
                await other.client_pause(1_000, all=False)  # publishing waits; hearing does not
                target.dispatch_event(Event("t", 1))
                await until(lambda: len(client.connection_pool._in_use_connections) == 2)
            await other.client_kill_filter(_type=kind, skipme=True)
            [close] = await closes.hears()
            assert (close.detail.code, close.detail.remote) == (None, True)
            assert [type(error) for error in errors.details] == [ConnectionLost]
            with pytest.raises(ConnectionLost, match="events may be missing"):
                target.dispatch_event(Event("t", 2))
            await other.client_unpause()
            assert await client.ping(), "the client is the caller's, and goes on"

    async def test_what_the_server_forbids_is_the_end_and_says_so(self, server: Path) -> None:
        async with a_client(server) as other:
            await other.acl_setuser("limited", enabled=True, passwords=["+x"], categories=["+@all"], channels=["mine"])
            async with a_client(server, username="limited", password="x") as client:
                for act in ("listen", "dispatch"):
                    target = create_redis_event_target(client)
                    closes = Ear(target, CLOSE)
                    if act == "listen":
                        Ear(target, "theirs")
                    else:
                        target.dispatch_event(Event("theirs"))
                    [close] = await closes.hears()
                    assert "permissions" in str(close.detail.error)

    @pytest.mark.parametrize("publishes", [True, False])
    async def test_a_server_that_stands_still_has_a_deadline(
        self, server: Path, monkeypatch: pytest.MonkeyPatch, publishes: bool
    ) -> None:
        monkeypatch.setattr("broker.redis." + ("server.ANSWER" if publishes else "channels.QUIET"), 0.2)
        async with a_client(server) as client:
            target = create_redis_event_target(client)
            ear, closes = Ear(target, "t"), Ear(target, CLOSE)
            await dispatch(target, Event("t"))
            await ear.hears()
            process = (await client.info("server"))["process_id"]
            os.kill(process, signal.SIGSTOP)
            try:
                if publishes:
                    target.dispatch_event(Event("t"))
                [close] = await closes.hears()
                assert (
                    "no answer within 0.2 s" if publishes else "it has said nothing for 0.2 s"
                ) in close.detail.reason
            finally:
                os.kill(process, signal.SIGCONT)

    async def test_the_client_gets_its_connections_back_as_they_were(self, server: Path) -> None:
        async with a_client(server) as client:
            async with create_redis_event_target(client) as target:
                Ear(target, "t", "u.*")
                await until(lambda: len(target._way.subscribed) == 2)
            assert (await client.pubsub_channels(), await client.pubsub_numpat()) == ([], 0)


async def test_nobody_there_is_the_end_and_says_so(tmp_path: Path) -> None:
    async with a_client(tmp_path / "none") as client:
        target = create_redis_event_target(client)
        async with asyncio.timeout(PATIENCE):
            [close] = await Ear(target, CLOSE).hears()
        assert isinstance(close.detail.error, ConnectionLost)
        await target.close()


async def test_a_server_that_says_nothing_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes connections and bytes, and never answers."""
    monkeypatch.setattr("broker.redis.server.REPLY_TIMEOUT", 0.2)

    async def hold(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with await asyncio.start_unix_server(hold, tmp_path / "s"), a_client(tmp_path / "s") as client:
        [close] = await Ear(create_redis_event_target(client), CLOSE).hears()
        assert isinstance(close.detail.error, ConnectionLost)
