"""Events by Redis Pub/Sub: a topic is a channel. Redis keeps nothing, and does not say what somebody missed.

Not here: what an event is, and when to try again (targets/redis.py, bridge.py).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from broker.redis.server import Missed, Server

if TYPE_CHECKING:
    from redis.asyncio.connection import AbstractConnection

__all__ = ["RedisChannels"]

PING_INTERVAL: Final = 5.0
"""Seconds of silence after which the server is asked whether it is there; after as many more it is not."""
YIELD_EVERY: Final = 64
"""Events that are heard before the program's other tasks have a turn."""


class RedisChannels:
    """``hear(data, channel)`` gets each message once. One connection hears; publishing takes another."""

    _subscriber: AbstractConnection

    def __init__(
        self, server: Server, on_event: Callable[[bytes, str], None], on_missed: Callable[[Missed], None]
    ) -> None:
        self._server, self._on_event, self._on_missed = server, on_event, on_missed
        self.subscribed: dict[str, None] = {}
        """Channels and globs that the server matches, at this point of what it says."""
        self._received = 0
        """What the server has said, in messages."""
        self._last_received_at = time.monotonic()
        """When it last said anything."""
        self._disconnected_since: float | None = None
        self._in_doubt = False
        self._subscriptions_changed, self._ping_answered = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def receiving(self) -> AsyncIterator[None]:
        """For as long as one connection lasts. It begins without channels."""
        try:
            async with self._server.connection() as self._subscriber:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(job) for job in (self._read(), self._watch_liveness())]
                    yield
                    for task in tasks:
                        task.cancel()
                await self._subscriber.disconnect(nowait=True)  # whoever has it next would get these channels
        finally:
            self.subscribed.clear()
            self._disconnected_since = self._disconnected_since or self._last_received_at

    async def listen(self, patterns: Iterable[str]) -> None:
        """Returns when the server knows them, and no others. A glob may match more than its pattern."""
        wanted = dict.fromkeys(pattern.replace(">", "*") for pattern in patterns)
        came = [name for name in wanted if name not in self.subscribed]
        left = [name for name in self.subscribed if name not in wanted]
        for command, names in (("SUBSCRIBE", came), ("UNSUBSCRIBE", left)):
            if names:
                await self._server.send(
                    self._subscriber, [(f"P{command}" if "*" in one else command, one) for one in names]
                )
        while self.subscribed.keys() != wanted.keys():
            self._subscriptions_changed.clear()
            await self._subscriptions_changed.wait()
        since, self._disconnected_since = self._disconnected_since, None
        if since is not None and wanted:
            seconds = time.monotonic() - since
            self._on_missed(
                Missed(f"{self._server.name} was not heard for {seconds:.1f} s: what came meanwhile is lost")
            )

    async def send(self, events: list[tuple[str, bytes]]) -> None:
        """After a failure it is given the same again, and does not send them twice: some may have arrived."""
        if self._in_doubt:
            self._on_missed(Missed(f"{len(events)} events were on their way to {self._server.name}, and may be lost"))
        else:
            self._in_doubt = True
            await self._server.execute_all([("PUBLISH", *event) for event in events])
        self._in_doubt = False

    async def finish(self) -> None:
        """Returns when all that was published has been heard."""
        self._ping_answered.clear()
        await self._server.send(self._subscriber, [("PING", "end")])
        await self._ping_answered.wait()

    async def _read(self) -> None:
        """All that the server says, in order."""
        while True:
            said = await self._subscriber.read_response(True, math.inf, disconnect_on_error=False, push_request=True)
            self._received += 1
            self._last_received_at = time.monotonic()
            match said:
                case [b"message", channel, data]:
                    self._on_event(data, _text(channel))
                case [b"pmessage", glob, channel, data]:
                    if self._is_first_match(_text(glob), _text(channel)):
                        self._on_event(data, _text(channel))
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
        """The deadline of all that is waited for on this connection: it has none of its own, as events may come first,
        any number of them."""
        heard, asked = self._received, False
        while True:
            await asyncio.sleep(PING_INTERVAL)
            silent, heard = heard == self._received, self._received
            if silent and asked:
                raise TimeoutError(f"it has said nothing for {PING_INTERVAL:g} s, though it was asked")
            if asked := silent:
                await self._server.send(self._subscriber, [("PING",)])

    def _is_first_match(self, glob: str, channel: str) -> bool:
        """The server sends an event once for its channel and once for each glob that matches: one of them counts."""
        globs = (name for name in self.subscribed if "*" in name and fnmatchcase(channel, name))
        return channel not in self.subscribed and glob == next(globs, None)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")
