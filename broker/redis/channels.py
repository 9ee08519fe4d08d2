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

__all__ = ["Channels"]

QUIET: Final = 5.0
"""Seconds of silence after which the server is asked whether it is there; after as many more it is not."""
TURN: Final = 64
"""Events that are heard before the program's other tasks have a turn."""


class Channels:
    """``hear(data, channel)`` gets each message once. One connection hears; publishing takes another."""

    _hears: AbstractConnection

    def __init__(self, server: Server, hear: Callable[[bytes, str], None], missed: Callable[[Missed], None]) -> None:
        self._server, self._hear, self._missed = server, hear, missed
        self.live: dict[str, None] = {}
        """Channels and globs that the server matches, at this point of what it says."""
        self._heard = 0
        """What the server has said, in messages."""
        self._sure = time.monotonic()
        """When it last said anything."""
        self._deaf_since: float | None = None
        self._in_doubt = False
        self._told, self._answered = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def hearing(self) -> AsyncIterator[None]:
        """For as long as one connection lasts. It begins without channels."""
        try:
            async with self._server.connection() as self._hears:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(job) for job in (self._read(), self._watch())]
                    yield
                    for task in tasks:
                        task.cancel()
                await self._hears.disconnect(nowait=True)  # whoever has it next would get these channels
        finally:
            self.live.clear()
            self._deaf_since = self._deaf_since or self._sure

    async def listen(self, patterns: Iterable[str]) -> None:
        """Returns when the server knows them, and no others. A glob may match more than its pattern."""
        wanted = dict.fromkeys(pattern.replace(">", "*") for pattern in patterns)
        came = [name for name in wanted if name not in self.live]
        left = [name for name in self.live if name not in wanted]
        for command, names in (("SUBSCRIBE", came), ("UNSUBSCRIBE", left)):
            if names:
                await self._server.say(self._hears, [(f"P{command}" if "*" in one else command, one) for one in names])
        while self.live.keys() != wanted.keys():
            self._told.clear()
            await self._told.wait()
        since, self._deaf_since = self._deaf_since, None
        if since is not None and wanted:
            seconds = time.monotonic() - since
            self._missed(Missed(f"{self._server.name} was not heard for {seconds:.1f} s: what came meanwhile is lost"))

    async def send(self, events: list[tuple[str, bytes]]) -> None:
        """After a failure it is given the same again, and does not send them twice: some may have arrived."""
        if self._in_doubt:
            self._missed(Missed(f"{len(events)} events were on their way to {self._server.name}, and may be lost"))
        else:
            self._in_doubt = True
            await self._server.ask_all([("PUBLISH", *event) for event in events])
        self._in_doubt = False

    async def finish(self) -> None:
        """Returns when all that was published has been heard."""
        self._answered.clear()
        await self._server.say(self._hears, [("PING", "end")])
        await self._answered.wait()

    async def _read(self) -> None:
        """All that the server says, in order."""
        while True:
            said = await self._hears.read_response(True, math.inf, disconnect_on_error=False, push_request=True)
            self._heard += 1
            self._sure = time.monotonic()
            match said:
                case [b"message", channel, data]:
                    self._hear(data, _text(channel))
                case [b"pmessage", glob, channel, data]:
                    if self._is_first(_text(glob), _text(channel)):
                        self._hear(data, _text(channel))
                case [b"subscribe" | b"psubscribe", name, _]:
                    self.live[_text(name)] = None
                    self._told.set()
                case [b"unsubscribe" | b"punsubscribe", name, _]:
                    self.live.pop(_text(name), None)
                    self._told.set()
                case b"end" | [b"pong", b"end"]:
                    self._answered.set()
            if self._heard % TURN == 0:
                await asyncio.sleep(0)

    async def _watch(self) -> None:
        """The deadline of all that is waited for on this connection: it has none of its own, as events may come first,
        any number of them."""
        heard, asked = self._heard, False
        while True:
            await asyncio.sleep(QUIET)
            silent, heard = heard == self._heard, self._heard
            if silent and asked:
                raise TimeoutError(f"it has said nothing for {QUIET:g} s, though it was asked")
            if asked := silent:
                await self._server.say(self._hears, [("PING",)])

    def _is_first(self, glob: str, channel: str) -> bool:
        """The server sends an event once for its channel and once for each glob that matches: one of them counts."""
        globs = (name for name in self.live if "*" in name and fnmatchcase(channel, name))
        return channel not in self.live and glob == next(globs, None)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")
