"""A device's connection to each system, with that system's usual asyncio client. All reconnect and resume."""

from __future__ import annotations

import asyncio
import random
import ssl
import uuid
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import cache, partial
from typing import Any, cast

import aiomqtt
import nats
import orjson
from nats.js.api import DeliverPolicy

from benchmarks.old.history import device_secret
from broker import SpokeOptions, Will, connect, keys
from broker.errors import CallError
from broker.protocol.backoff import backoff_delay

__all__ = ["BACKEND", "CLIENTS", "CONFIG", "SALES", "TIMEOUT", "WILL", "Client"]

BACKEND, CONFIG, SALES = "backend", "fleet.config", "sales.*"
TIMEOUT = 300.0
"""Seconds for any one step of the benchmark."""
WILL = {"id": -1}
RETRY_SECONDS = 2.0
MQTT_KEEP_ALIVE = 20
"""Mosquitto drops a silent client after one and a half times this, as the hub does over WebSocket."""
CONSUMER_HEARTBEAT = 20
"""The hub's ping interval. With the default of 5 s, a large fleet replaces its consumers faster than NATS can."""

_dial_turns = asyncio.Lock()


async def _wait_for_turn(*_: object) -> None:
    """Wait until this process has the time for another TCP dial, whether or not the server has answered the last.

    If thousands began together, they would all time out while they wait for the processor, which real devices do not
    share.
    """
    async with _dial_turns:
        await asyncio.sleep(0)


@cache
def _tls(ca: str) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=ca)


class Client:
    """A device, which follows the configuration from its last value, or the backend, which reads new readings."""

    def __init__(self, job: dict[str, Any], name: str, on_message: Callable[[Any], None]) -> None:
        self.job, self.name, self.on_message = job, name, on_message
        self.is_backend = name == BACKEND
        self.topic = SALES if self.is_backend else CONFIG

    async def start(self) -> None:
        """Connect and subscribe."""
        raise NotImplementedError

    async def publish(self, topic: str, message: Any) -> None:
        """Publish, and wait for the server's acknowledgement."""
        raise NotImplementedError

    async def ping(self) -> None:
        """Make one round trip to the server, unless the connection fails."""
        raise NotImplementedError

    def status(self) -> tuple[int, str]:
        """Return the number of connections so far, and the verdict if the system has any."""
        raise NotImplementedError


class OurClient(Client):
    async def start(self) -> None:
        job, self._stack = self.job, AsyncExitStack()
        secret = keys.load(job["key"]) if self.is_backend else device_secret(self.name)
        # The backend reconnects eagerly, so that its own backoff does not count as the devices'.
        eager: dict[str, Any] = {"backoff_most": 0.2, "dial_timeout": 2} if self.is_backend else {}
        options = SpokeOptions(hub_ca=job["ca"], **eager, **job.get("options", {}))
        will = Will(f"sales.{self.name}", WILL) if job.get("wills") else None
        self._spoke = await connect(
            job["address"], name=self.name, secret=secret, options=options, will=will, timeout=TIMEOUT
        )
        since: Any = None if self.is_backend else "last"
        self._events = await self._stack.enter_async_context(self._spoke.subscribe(self.topic, since=since))
        self._reader = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for event in self._events:
            self.on_message(event.detail)

    async def publish(self, topic: str, message: Any) -> None:
        await self._spoke.publish(topic, message, id=uuid.uuid4().hex, confirm=True, timeout=TIMEOUT)

    async def ping(self) -> None:
        with suppress(CallError):
            await self._spoke.call("hub.dials", timeout=TIMEOUT)

    def status(self) -> tuple[int, str]:
        return self._spoke.counts()["connects"], self._events.verdict.partition("(")[0]


class OurWebSocketClient(OurClient):
    async def start(self) -> None:
        await super().start()
        dialler: Any = self._spoke._link._dialler
        dial = dialler._dial

        async def dial_in_turn(ticket: object) -> None:
            await _wait_for_turn()
            if self._spoke._link.conn is None:  # an earlier dial may have succeeded meanwhile
                await dial(ticket)

        dialler._dial = dial_in_turn


class _Inbox(asyncio.Queue[aiomqtt.Message]):
    """Delivers at once. aiomqtt also acknowledges messages on a connection that it has reported as timed out."""

    def __init__(self, on_message: Callable[[Any], None], maxsize: int) -> None:
        super().__init__(maxsize)
        self._on_message = on_message

    def put_nowait(self, item: aiomqtt.Message) -> None:
        self._on_message(orjson.loads(item.payload))


class MosquittoClient(Client):
    async def start(self) -> None:
        self._connected, self._connects = asyncio.Event(), 0
        self._reader = asyncio.create_task(self._read())
        await self._connected.wait()

    def _backoff(self, attempt: int) -> float:
        if self.is_backend:
            return 0.2
        if not self.job.get("like_spoke"):
            return random.uniform(0, RETRY_SECONDS)
        options = SpokeOptions()
        return backoff_delay(random.uniform, attempt, options.backoff_first, options.backoff_most)

    async def _read(self) -> None:
        attempt = 0
        while True:
            self._client = aiomqtt.Client(
                "127.0.0.1",
                self.job["port"],
                identifier=self.name,
                clean_session=False,
                keepalive=self.job.get("keep_alive", MQTT_KEEP_ALIVE),
                tls_context=_tls(self.job["ca"]),
                queue_type=cast(Any, partial(_Inbox, self.on_message)),
            )
            with suppress(aiomqtt.MqttError):
                async with self._client:
                    if not self._connects:  # the session keeps it
                        await self._client.subscribe(self.topic.replace(".", "/").replace("*", "+"), qos=1)
                    self._connects += 1
                    attempt = 0
                    self._connected.set()
                    await anext(self._client.messages)  # raises when the connection ends
            self._connected.clear()
            await asyncio.sleep(self._backoff(attempt))
            attempt += 1
            await _wait_for_turn()

    async def publish(self, topic: str, message: Any) -> None:
        while await self._connected.wait():
            with suppress(aiomqtt.MqttError):
                await self._client.publish(topic.replace(".", "/"), orjson.dumps(message), qos=1, retain=True)
                return
            await asyncio.sleep(0.2)

    async def ping(self) -> None:
        with suppress(aiomqtt.MqttError):
            await self._client.unsubscribe("none")

    def status(self) -> tuple[int, str]:
        return self._connects, ""


class JetStreamClient(Client):
    async def start(self) -> None:
        self._client = await nats.connect(
            f"tls://127.0.0.1:{self.job['port']}",
            tls=_tls(self.job["ca"]),
            max_reconnect_attempts=-1,
            reconnect_time_wait=1 if self.is_backend else int(RETRY_SECONDS),
            connect_timeout=30,
            disconnected_cb=_wait_for_turn,
            error_cb=_wait_for_turn,
        )
        self._streams = self._client.jetstream(timeout=30)

        async def on_message(message: Any) -> None:
            self.on_message(orjson.loads(message.data))

        # A durable consumer would not be sent the configuration again at a boot.
        await self._streams.subscribe(
            self.topic,
            cb=on_message,
            ordered_consumer=True,
            deliver_policy=DeliverPolicy.NEW if self.is_backend else DeliverPolicy.LAST,
            idle_heartbeat=CONSUMER_HEARTBEAT,
        )

    async def publish(self, topic: str, message: Any) -> None:
        headers = {"Nats-Msg-Id": uuid.uuid4().hex}
        while True:
            with suppress(nats.errors.Error):
                await self._streams.publish(topic, orjson.dumps(message), RETRY_SECONDS, headers=headers)
                return
            await asyncio.sleep(0.2)

    async def ping(self) -> None:
        with suppress(nats.errors.Error):
            await self._client.flush()

    def status(self) -> tuple[int, str]:
        return 1 + self._client.stats["reconnects"], ""


CLIENTS = {
    "websocket": OurWebSocketClient,
    "iroh": OurClient,
    "mosquitto": MosquittoClient,
    "jetstream": JetStreamClient,
}
