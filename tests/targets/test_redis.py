"""Runs the event target contract against a real redis-server, and tests what is specific to Redis: several targets on
one server, globs that match too much, other clients on a channel, and broken connections."""

# ruff: noqa: F811 - fixtures of a rig
from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar

import pytest

from broker.errors import ConnectionLost, FrameError
from broker.protocol.codec import encode
from broker.targets import CLOSE, ERROR, Event, create_redis_event_target
from tests.rig import until
from tests.targets.contract import EventTargetContract
from tests.targets.rig import (
    TIMEOUT,
    EventRecorder,
    TargetPair,
    a_client,
    count_busy_connections,
    dispatch,
    redis_subscriptions,
    server,  # noqa: F401 - a fixture
)


@pytest.mark.system
class TestRedis(EventTargetContract):
    options: ClassVar[dict[str, Any]] = {}
    history = 0

    @pytest.fixture(autouse=True)
    def _server(self, server: Path) -> None:
        self.server = server

    def make(self) -> AbstractAsyncContextManager[TargetPair]:
        return self.single_target()

    @asynccontextmanager
    async def single_target(self) -> AsyncIterator[TargetPair]:
        async with (
            a_client(self.server, **self.options) as client,
            create_redis_event_target(client, history=self.history) as target,
        ):
            yield TargetPair(target, target)


class TestRedisWithResp2AndDecodedResponses(TestRedis):
    options: ClassVar = {"protocol": 2, "decode_responses": True, "health_check_interval": 1}


class TestRedisStreams(TestRedis):
    options: ClassVar = {"decode_responses": True}
    history = 10_000


class TestRedisByUrl(TestRedis):
    @asynccontextmanager
    async def single_target(self) -> AsyncIterator[TargetPair]:
        async with create_redis_event_target(f"unix://{self.server}", history=self.history) as target:
            yield TargetPair(target, target)


class TestRedisStreamsByUrl(TestRedisByUrl):
    history = 10_000


@pytest.mark.system
class TestTargetsOfOneServer:
    async def test_every_listener_receives_each_event_once(self, server: Path) -> None:
        async with (
            a_client(server) as client,
            create_redis_event_target(client) as one,
            create_redis_event_target(client) as two,
        ):
            recorders = [
                EventRecorder(two, "orders.created"),
                EventRecorder(two, "orders.*"),
                EventRecorder(two, "orders.>"),
                EventRecorder(two, ">"),
            ]
            own = EventRecorder(two, "ready")
            await dispatch(two, Event("ready"))
            await own.wait_for()  # the server now has all the subscriptions
            for number in range(100):
                await dispatch(one, Event("orders.created", number))
            await dispatch(one, Event("orders.a.b", 100))
            await recorders[3].wait_for(102)
            assert [recorder.details for recorder in recorders[:2]] == [list(range(100))] * 2
            assert [recorder.details for recorder in recorders[2:]] == [list(range(101)), [None, *range(101)]]

    async def test_removing_the_last_listener_unsubscribes_at_redis(self, server: Path) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            recorders = [EventRecorder(target, "a.*", "b"), EventRecorder(target, "a.*")]
            await until(lambda: len(redis_subscriptions(target)) == 2)
            target.remove_event_listener("a.*", recorders[0])
            target.remove_event_listener("b", recorders[0])
            await until(lambda: len(redis_subscriptions(target)) == 1)
            assert await client.publish("b", b"") == 0
            assert await client.publish("a.b", encode("a.b", 1)) == 1
            assert (await recorders[1].wait_for())[0].detail == 1
            assert recorders[0].events == []

    @pytest.mark.parametrize("junk", [b"\xff", b"{", b"[]", b'{"detail":1}', b'{"type":"other"}'])
    async def test_a_malformed_message_emits_an_error_and_keeps_the_target_open(
        self, server: Path, junk: bytes
    ) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            recorder, errors = EventRecorder(target, "t"), EventRecorder(target, ERROR)
            await until(lambda: redis_subscriptions(target))
            await client.publish("t", junk)
            await client.publish("t", encode("t", 1))
            assert (await recorder.wait_for())[0].detail == 1
            assert [type(error) for error in errors.details] == [FrameError]

    async def test_a_payload_without_detail_is_logged_once(
        self, server: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            recorder = EventRecorder(target, "t")
            await until(lambda: redis_subscriptions(target))
            for _ in range(2):
                await client.publish("t", b'{"type": "t", "id": "1", "payload": 7}')
            await until(lambda: recorder.details == [None, None])
            assert caplog.text.count('has "payload"') == 1

    async def test_local_types_published_by_other_clients_are_not_emitted(self, server: Path) -> None:
        async with a_client(server) as client, create_redis_event_target(client) as target:
            every, closes, errors = (
                EventRecorder(target, ">"),
                EventRecorder(target, CLOSE),
                EventRecorder(target, ERROR),
            )
            await until(lambda: redis_subscriptions(target))
            await client.publish(CLOSE, encode(CLOSE, "forged"))
            await client.publish("t", encode("t", None))
            await every.wait_for()
            assert (len(every.events), closes.events, len(errors.events)) == (1, [], 1)

    @pytest.mark.parametrize("kind", ["pubsub", "normal"])
    async def test_a_broken_connection_closes_the_target_with_an_error(self, server: Path, kind: str) -> None:
        """The client could reconnect silently, but events published meanwhile would then be lost or duplicated."""
        async with a_client(server) as other, a_client(server) as client, create_redis_event_target(client) as target:
            recorder, errors, closes = (
                EventRecorder(target, "t"),
                EventRecorder(target, ERROR),
                EventRecorder(target, CLOSE),
            )
            await dispatch(target, Event("t", 0))
            await recorder.wait_for()
            if kind == "normal":
                await other.client_pause(1_000, all=False)  # pauses publishing, but not receiving
                target.dispatch_event(Event("t", 1))
                await until(lambda: count_busy_connections(client) == 2)
            await other.client_kill_filter(_type=kind, skipme=True)
            [close] = await closes.wait_for()
            assert (close.detail.code, close.detail.remote) == (None, True)
            assert [type(error) for error in errors.details] == [ConnectionLost]
            with pytest.raises(ConnectionLost, match="events may be missing"):
                target.dispatch_event(Event("t", 2))
            await other.client_unpause()
            assert await client.ping(), "the caller's client remains usable"

    async def test_an_acl_refusal_closes_the_target_with_an_error(self, server: Path) -> None:
        async with a_client(server) as other:
            await other.acl_setuser("limited", enabled=True, passwords=["+x"], categories=["+@all"], channels=["mine"])
            async with a_client(server, username="limited", password="x") as client:
                for act in ("listen", "dispatch"):
                    target = create_redis_event_target(client)
                    closes = EventRecorder(target, CLOSE)
                    if act == "listen":
                        EventRecorder(target, "theirs")
                    else:
                        target.dispatch_event(Event("theirs"))
                    [close] = await closes.wait_for()
                    assert "permissions" in str(close.detail.error)

    @pytest.mark.parametrize("publishes", [True, False])
    async def test_a_frozen_server_times_out(
        self, server: Path, monkeypatch: pytest.MonkeyPatch, publishes: bool
    ) -> None:
        monkeypatch.setattr("broker.redis." + ("server.REPLY_TIMEOUT" if publishes else "channels.PING_INTERVAL"), 0.2)
        async with a_client(server) as client:
            target = create_redis_event_target(client)
            recorder, closes = EventRecorder(target, "t"), EventRecorder(target, CLOSE)
            await dispatch(target, Event("t"))
            await recorder.wait_for()
            process = (await client.info("server"))["process_id"]
            os.kill(process, signal.SIGSTOP)
            try:
                if publishes:
                    target.dispatch_event(Event("t"))
                [close] = await closes.wait_for()
                assert (
                    "no answer within 0.2 s" if publishes else "it has not responded for 0.2 s"
                ) in close.detail.reason
            finally:
                os.kill(process, signal.SIGCONT)

    async def test_closing_leaves_no_subscriptions_on_the_callers_client(self, server: Path) -> None:
        async with a_client(server) as client:
            async with create_redis_event_target(client) as target:
                EventRecorder(target, "t", "u.*")
                await until(lambda: len(redis_subscriptions(target)) == 2)
            assert (await client.pubsub_channels(), await client.pubsub_numpat()) == ([], 0)


@pytest.mark.slow
async def test_a_missing_server_closes_the_target_with_an_error(tmp_path: Path) -> None:
    async with a_client(tmp_path / "none") as client:
        target = create_redis_event_target(client)
        async with asyncio.timeout(TIMEOUT):
            [close] = await EventRecorder(target, CLOSE).wait_for()
        assert isinstance(close.detail.error, ConnectionLost)
        await target.close()


async def test_a_server_that_never_answers_closes_the_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server accepts connections and reads, but never answers."""
    monkeypatch.setattr("broker.redis.server.REPLY_TIMEOUT", 0.2)

    async def hold(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    # With a timeout of its own, redis-py can swallow ours in its handshake, and then waits for its own.
    path = tmp_path / "s"
    async with await asyncio.start_unix_server(hold, path), a_client(path, socket_timeout=None) as client:
        [close] = await EventRecorder(create_redis_event_target(client), CLOSE).wait_for()
        assert isinstance(close.detail.error, ConnectionLost)
