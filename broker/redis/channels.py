"""Sends and receives events over Redis Pub/Sub, with one channel for each topic.

Redis stores nothing, and does not report what a subscriber missed. Encoding and retries are up to the callers,
targets/redis.py and targets/redis_bridge.py.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from broker.redis.server import Missed, Server

if TYPE_CHECKING:
    from redis.asyncio.connection import AbstractConnection

__all__ = ["RedisChannels", "check_channel_prefix"]

log = logging.getLogger("broker.targets")

PING_INTERVAL: Final = 5.0
"""Seconds of silence after which a Pub/Sub subscriber pings the Redis server. After as many more, the connection counts
as dead."""
YIELD_EVERY: Final = 64
"""The number of received Redis Pub/Sub messages after which the reader yields to other asyncio tasks."""


def check_channel_prefix(server: Server, prefix: str, *, uses_pubsub: bool) -> None:
    """Raise ValueError for a channel prefix that cannot be used. Warn if there is none and the URL names a database,
    because Pub/Sub ignores that."""
    if not re.fullmatch(r"[\w.:/-]*", prefix):
        raise ValueError(f"a channel prefix must consist of letters, digits and . : / _ -; got {prefix!r}")
    if prefix and not uses_pubsub:
        raise ValueError("a channel prefix applies only to Pub/Sub; with a history, choose the stream's key instead")
    if uses_pubsub and server.database and not prefix:
        log.warning(
            "%s: Pub/Sub ignores the database number, so users of the other databases exchange events with this one; "
            "to keep them apart, set a channel prefix",
            server.name,
        )


class RedisChannels:
    """A Redis Pub/Sub client that calls ``on_event(data, topic)`` once for each message, and ``on_missed`` after an
    outage.

    It receives on one connection and publishes on others. The name of a topic's channel is ``prefix`` and the topic.
    """

    _subscriber: AbstractConnection

    def __init__(
        self,
        server: Server,
        on_event: Callable[[bytes, str], None],
        on_missed: Callable[[Missed], None],
        prefix: str = "",
    ) -> None:
        self._server = server
        self._on_event = on_event
        self._on_missed = on_missed
        self.prefix = prefix
        self.subscribed: dict[str, None] = {}
        """The channels and globs whose subscription the Redis server has confirmed, as of the last message read."""
        self._received = 0
        """The number of messages received from the Redis server on the Pub/Sub connection."""
        self._last_received_at = time.monotonic()
        """The monotonic time of the last message from the Redis server."""
        self._disconnected_since: float | None = None
        """The monotonic time of the last message before an outage that `listen` has yet to report."""
        self._in_doubt = False
        """Whether Redis has not confirmed the last batch of `send`, so that any part of it may have been published."""
        self._subscriptions_changed = asyncio.Event()
        self._ping_answered = asyncio.Event()

    @asynccontextmanager
    async def receiving(self) -> AsyncIterator[None]:
        """Hold one Redis Pub/Sub connection for receiving, at first without subscriptions, for the duration of the
        block."""
        try:
            async with self._server.connection() as self._subscriber:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(job) for job in (self._read(), self._watch_liveness())]
                    yield
                    for task in tasks:
                        task.cancel()
                await self._subscriber.disconnect(nowait=True)  # its next user would inherit the subscriptions
        finally:
            self.subscribed.clear()
            self._disconnected_since = self._disconnected_since or self._last_received_at

    async def listen(self, patterns: Iterable[str]) -> None:
        """Subscribe to exactly these topic patterns, and wait for the Redis server's confirmation. A glob may match
        more than its pattern."""
        wanted = dict.fromkeys(self.prefix + pattern.replace(">", "*") for pattern in patterns)
        added = [name for name in wanted if name not in self.subscribed]
        removed = [name for name in self.subscribed if name not in wanted]
        for command, names in (("SUBSCRIBE", added), ("UNSUBSCRIBE", removed)):
            if names:
                await self._server.send(
                    self._subscriber, [(f"P{command}" if "*" in one else command, one) for one in names]
                )
        while self.subscribed.keys() != wanted.keys():
            self._subscriptions_changed.clear()
            await self._subscriptions_changed.wait()
        since = self._disconnected_since
        self._disconnected_since = None
        if since is not None and wanted:
            seconds = time.monotonic() - since
            self._on_missed(
                Missed(f"{self._server.name} was disconnected for {seconds:.1f} s; events from then are lost")
            )

    async def send(self, events: list[tuple[str, bytes]]) -> None:
        """Publish a batch of events on Redis Pub/Sub.

        After a failure the caller passes the same batch again, which is then reported as possibly lost and not resent,
        because some of it may have arrived.
        """
        if self._in_doubt:
            self._on_missed(Missed(f"{len(events)} events were being sent to {self._server.name} and may be lost"))
        else:
            self._in_doubt = True
            await self._server.execute_all([("PUBLISH", self.prefix + topic, data) for topic, data in events])
        self._in_doubt = False

    async def finish(self) -> None:
        """Wait until this client has received all events that were published on its Redis channels so far."""
        self._ping_answered.clear()
        await self._server.send(self._subscriber, [("PING", "end")])
        await self._ping_answered.wait()

    async def _read(self) -> None:
        """Process the messages on the Redis Pub/Sub connection in order, until the connection fails."""
        while True:
            message = await self._subscriber.read_response(True, math.inf, disconnect_on_error=False, push_request=True)
            self._received += 1
            self._last_received_at = time.monotonic()
            match message:
                case [b"message", channel, data]:
                    self._on_event(data, _text(channel).removeprefix(self.prefix))
                case [b"pmessage", glob, channel, data]:
                    if self._is_first_match(_text(glob), _text(channel)):
                        self._on_event(data, _text(channel).removeprefix(self.prefix))
                case [b"subscribe" | b"psubscribe", name, _]:
                    self.subscribed[_text(name)] = None
                    self._subscriptions_changed.set()
                case [b"unsubscribe" | b"punsubscribe", name, _]:
                    self.subscribed.pop(_text(name), None)
                    self._subscriptions_changed.set()
                case b"end" | [b"pong", b"end"]:
                    self._ping_answered.set()
            if self._received % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    async def _watch_liveness(self) -> None:
        """Ping the Redis server whenever it is silent, and raise TimeoutError if it stays so.

        This is the only deadline on the receiving connection, because any number of events may precede a reply.
        """
        received = self._received
        pinged = False
        while True:
            await asyncio.sleep(PING_INTERVAL)
            silent = received == self._received
            received = self._received
            if silent and pinged:
                raise TimeoutError(f"it has not responded for {PING_INTERVAL:g} s after a PING")
            if pinged := silent:
                await self._server.send(self._subscriber, [("PING",)])

    def _is_first_match(self, glob: str, channel: str) -> bool:
        """Return whether ``glob`` is the first of this client's Redis subscriptions that matches ``channel``.

        Redis sends a copy of an event for each matching subscription, and only the first one's is delivered. A
        subscription to the channel itself comes before all globs.
        """
        globs = (name for name in self.subscribed if "*" in name and fnmatchcase(channel, name))
        return channel not in self.subscribed and glob == next(globs, None)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")
