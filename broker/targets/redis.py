"""The target of a Redis server: each target of one server hears what any of them dispatches.

An event is the wire's JSON, ``{"type", "detail", "meta"?}``. This file has the listeners, the queue and the tries; the
two ways through Redis are redis/channels.py and redis/stream.py. Not here: verdicts, which are a hub's.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, Literal, Self

from broker.errors import BrokerError, ConnectionLost, FrameError
from broker.protocol.codec import MAX_FRAME_BYTES, decode, encode
from broker.protocol.wire import CloseCode
from broker.redis.channels import RedisChannels
from broker.redis.server import RedisFails, Server, pauses, unwrap_group
from broker.redis.stream import END, KEY, START, RedisStream
from broker.runtime.owner_loop import OwnerLoop
from broker.targets.event_target import (
    CLOSE,
    DRAIN,
    ERROR,
    LOCAL_TYPES,
    Close,
    Event,
    Listener,
    Listeners,
    after_the_end,
    check_event,
    too_large,
)

if TYPE_CHECKING:
    from redis.asyncio import Redis

__all__ = ["RedisEventTarget", "create_redis_event_target", "event_of"]

log = logging.getLogger("broker.targets")

QUEUE_BYTES: Final = 1_048_576
"""Events that the server has not taken yet. An empty queue takes any single one."""


class RedisEventTarget:
    """See :func:`create_redis_event_target`."""

    def __init__(
        self, client: str | Redis, *, history: int = 0, since: Literal["start"] | None = None, stream: str = KEY
    ) -> None:
        if type(history) is not int or history < 0:
            raise ValueError(f"history {history!r}: the number of events that Redis keeps, or 0 for Pub/Sub")
        if since not in (None, "start") or (not history and (since or stream != KEY)):
            raise ValueError("since is None or 'start'; since and stream need a history, as Pub/Sub keeps nothing")
        self._server = server = Server(client)
        self._way = (
            RedisStream(server, self._hear, self._tell, key=stream, length=history, since=START if since else END)
            if history
            else RedisChannels(server, self._hear, self._tell)
        )
        self._reconnects = isinstance(client, str) or history > 0
        self._pauses: Iterator[float] | None = None
        """While Redis fails."""
        self._listeners = Listeners()
        self._wanted = set[str]()
        self._queue: list[tuple[str, bytes]] = []
        self._batch: list[tuple[str, bytes]] = []
        """What is being sent."""
        self._queued = 0
        self._refused = False
        self._work = asyncio.Event()
        self._ending: Close | None = None
        self._close: Close | None = None
        self._owner = OwnerLoop("this event target").claim()
        self._runner = asyncio.create_task(self._run(), name="redis-event-target")

    @property
    def closed(self) -> Close | None:
        """How it ended, or None while it lives."""
        return self._close

    def add_event_listener(self, type: str, listener: Listener) -> None:
        self._owner.call(partial(self._add, type, listener))

    def remove_event_listener(self, type: str, listener: Listener) -> None:
        self._owner.call(partial(self._remove, type, listener))

    def _add(self, type: str, listener: Listener) -> None:
        new = type not in self._listeners
        if not self._listeners.add(type, listener):
            return
        if type == CLOSE and self._close is not None:
            listener(Event(CLOSE, self._close))
        if new and type not in LOCAL_TYPES:
            self._wanted.add(type)
            self._work.set()

    def _remove(self, type: str, listener: Listener) -> None:
        if self._listeners.remove(type, listener) and type not in self._listeners and type not in LOCAL_TYPES:
            self._wanted.remove(type)
            self._work.set()

    def dispatch_event(self, event: Event, *, reliable: bool = True) -> bool:
        """As every target's. ``reliable`` changes nothing: Redis has one way."""
        return self._owner.call(partial(self._dispatch, event)) if self._owner.is_foreign() else self._dispatch(event)

    def _dispatch(self, event: Event) -> bool:
        check_event(event)
        if self._ending is not None or self._close is not None:
            raise after_the_end(self._close)
        payload = encode(event.type, event.detail, event.meta)
        if len(payload) > MAX_FRAME_BYTES:
            raise too_large(event.type, len(payload), MAX_FRAME_BYTES)
        if self._queued and self._queued + len(payload) > QUEUE_BYTES:
            self._refused = True
            return False
        self._queue.append((event.type, payload))
        self._queued += len(payload)
        self._work.set()
        return True

    async def close(self, code: int = CloseCode.NORMAL, reason: str = "") -> None:
        """Ends it when the server has taken what was dispatched, and the listeners have heard what was theirs of it. A
        second call changes nothing."""
        if self._owner.is_foreign():
            return await self._owner.run_anywhere(partial(self.close, code, reason), may_wait=True)
        if self._ending is None:
            self._ending = Close(code, reason, remote=False, error=None)
            self._work.set()
        await asyncio.wait([self._runner])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _run(self) -> None:
        close = Close(CloseCode.INTERNAL, "cancelled", remote=False, error=ConnectionLost("the target was cancelled"))
        try:
            close = await self._keep_trying()
        finally:
            self._close = close
            self._queue, self._batch = [], []
            await self._server.aclose()
            if close.error is not None:
                self._tell(close.error)
            self._listeners.emit(Event(CLOSE, close))

    async def _keep_trying(self) -> Close:
        while True:
            try:
                async with self._way.receiving():
                    return await self._write()
            except Exception as errors:
                error = unwrap_group(errors)
            if not (isinstance(error, RedisFails) and error.retryable and self._reconnects) or self._ending:
                why, left = str(error), len(self._batch) + len(self._queue)
                unsent = f"\n{left} that were dispatched here may not have arrived" if left else ""
                what = f"the connection to Redis was lost, and events may be missing: {why}{unsent}"
                return Close(None, why, remote=True, error=ConnectionLost(what, reason=why))
            if self._pauses is None:
                self._pauses = pauses()
                self._tell(error)
            await asyncio.sleep(next(self._pauses))

    async def _write(self) -> Close:
        """Tells the server what is listened for, then what was dispatched: who listened by then hears it."""
        while True:
            self._work.clear()
            if not self._batch:
                self._batch, self._queue = self._queue, []
            await self._way.listen(self._wanted)
            if self._batch:
                await self._way.send(self._batch)
            self._queued -= sum(len(payload) for _, payload in self._batch)
            self._batch, self._pauses = [], None
            if self._refused and self._queued <= QUEUE_BYTES // 2:
                self._refused = False
                self._listeners.emit(Event(DRAIN))
            if self._queue:
                continue
            if self._ending is not None:
                await self._way.finish()
                return self._ending
            await self._work.wait()

    def _hear(self, data: bytes, channel: str | None = None) -> None:
        try:
            event = event_of(data, channel)
        except FrameError as error:
            self._listeners.emit(Event(ERROR, error))
        else:
            self._listeners.emit(event)

    def _tell(self, error: BrokerError) -> None:
        if ERROR not in self._listeners:
            log.warning("%s", error)
        self._listeners.emit(Event(ERROR, error))


def event_of(data: bytes, channel: str | None) -> Event:
    """Of a channel, or of a stream. Anybody may write anything there: FrameError."""
    event = Event(*decode(data))
    if channel not in (None, event.type) or event.type in LOCAL_TYPES:
        where = "in the stream" if channel is None else f"on the channel {channel[:80]!r}"
        raise FrameError(f"an event of type {event.type[:80]!r} {where}", close_code=CloseCode.BAD_MESSAGE)
    return event


def create_redis_event_target(
    client: str | Redis, *, history: int = 0, since: Literal["start"] | None = None, stream: str = KEY
) -> RedisEventTarget:
    """The target of a URL, or of a ``redis.asyncio.Redis``, which stays the caller's.

    Events go by Pub/Sub; with ``history`` by the Redis Stream ``stream``, which keeps so many, and ``since="start"``
    begins with those. It connects by itself, and again after a break: ``ERROR`` tells of that (``RedisFails``) and of
    each gap (``Missed``). A refusal ends it, and so does the first break of Pub/Sub on the caller's client."""
    return RedisEventTarget(client, history=history, since=since, stream=stream)
