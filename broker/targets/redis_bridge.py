"""A spoke that carries events out to Redis and in from it, by Pub/Sub or by a stream.

Of the bridges of one name the holder of a lease works, from positions that Redis keeps. Outwards, events and position
are one script, so nothing is doubled. Inwards, the position follows the hub's acknowledgement, and what comes twice has
one ``meta.id``. Nothing circles: what has a ``meta.author`` is not taken in, and what has this bridge's id is not taken
out. Not here: the command (cli/bridge.py).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import orjson

from broker.errors import CallTimeout, Closed, EventTooLarge, FrameError, NotJson, TopicError
from broker.protocol.codec import encode
from broker.protocol.topics.patterns import matches
from broker.redis.channels import RedisChannels
from broker.redis.lease import FENCE, Lease
from broker.redis.server import Argument, Missed, RedisFails, Server, pauses, script, unwrap_group
from broker.redis.stream import END, KEY, PAGE_BYTES, PAGE_EVENTS, StreamPosition, read
from broker.targets.redis import event_of

if TYPE_CHECKING:
    from broker.spoke import Spoke, Subscription

__all__ = ["Bridge"]

log = logging.getLogger("broker.bridge")

T = TypeVar("T")

INBOX_BYTES: Final = 16 * 1_048_576
"""What came by Pub/Sub and waits for the hub. What comes beyond it is dropped."""
ENTRY_BYTES: Final = 200
"""What each of them costs beside its text."""
WARN_AGAIN: Final = 10.0
LOOK: Final = 1.0
"""Seconds after which the outward position is written although no event came."""

# Batches are numbered. Redis has this one already, or has forgotten the one before: then the term ends.
_OUT: Final = f"""{FENCE}
local behind = ARGV[2] - (redis.call('HGET', KEYS[2], 'batch') or 0)
if behind ~= 1 then return behind < 1 end
for i = 5, #ARGV, 2 do
  if ARGV[4] == '0' then redis.call('PUBLISH', ARGV[i], ARGV[i + 1])
  else redis.call('XADD', KEYS[3], 'MAXLEN', ARGV[4], '*', 'event', ARGV[i + 1]) end
end
return redis.call('HSET', KEYS[2], 'batch', ARGV[2], 'out', ARGV[3])
"""
_IN: Final = f"{FENCE}return redis.call('HSET', KEYS[2], 'in', ARGV[2])"


class _TermOver(Exception):
    """Another bridge may be working, or Redis has gone back: the positions are to be read anew."""


class Bridge:
    """``tell`` hears ``working`` and ``waiting`` as they change."""

    def __init__(
        self,
        spoke: Spoke,
        server: Server,
        *,
        name: str,
        outward: Sequence[str],
        inward: Sequence[str],
        history: int = 0,
        stream: str = KEY,
        tell: Callable[[str], Awaitable[None]],
    ) -> None:
        self._spoke, self._server, self._tell = spoke, server, tell
        self._outward, self._inward, self._history, self._stream = outward, inward, history, stream
        self._key, self._mark = f"broker:bridge:{name}", f"redis:{name}:"
        self._lease = Lease(server, f"{self._key}:lease", secrets.token_hex(8))
        self._channels = RedisChannels(server, self._hear, self._missed)
        self._inbox: deque[tuple[bytes, str]] = deque()
        self._inbox_bytes = 0
        self._came, self._listening = asyncio.Event(), asyncio.Event()
        self._taking_in = asyncio.Lock()
        self._batch = 0
        self._out_at, self._in_at = b"null", END
        """As Redis has them; they count when it has come back empty."""
        self._quiet: dict[str, float] = {}
        self.counts = Counter({"out": 0, "in": 0, "lost": 0, "gaps": 0, "bad": 0})
        """Events; ``gaps`` are losses of which nobody knows the size."""

    async def run(self) -> None:
        """Until it is cancelled, or hub or Redis refuse."""
        try:
            while True:
                if not await self._insist(self._lease.acquire):
                    await self._tell("waiting")
                    while not await self._insist(self._lease.acquire):
                        await self._lease.wait_poll_interval()
                try:
                    await self._term()
                except* _TermOver:
                    log.warning("the lease in %s is over: the bridge asks for it again", self._server.name)
        finally:
            if self._inbox:
                self._missed(Missed(f"{len(self._inbox)} events still waited for the hub", count=len(self._inbox)))
            await self._lease.release()

    async def drain(self) -> None:
        """Takes no more in, and returns when nothing that was would come twice."""
        await self._taking_in.acquire()

    async def _term(self) -> None:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            group.create_task(self._keep_lease())
            asking = partial(self._server.execute, ("HMGET", self._key, "batch", "out", "in"))
            batch, out_at, in_at = await self._insist(asking)
            self._batch, self._out_at = int(batch or 0), out_at or self._out_at
            if self._outward:
                subscription = self._spoke.subscribe(*self._outward, since=orjson.loads(self._out_at))
                events = await stack.enter_async_context(subscription)
                group.create_task(self._carry_out(events, placed := asyncio.Event()))
                await placed.wait()
            if self._inward and self._history:
                self._in_at = StreamPosition(*orjson.loads(in_at)) if in_at else self._in_at
                await self._take_page(wait=False)
                group.create_task(self._follow_stream())
            elif self._inward:
                self._listening.clear()
                group.create_task(self._insist(self._listen))
                group.create_task(self._empty_inbox())
                await self._listening.wait()
            await self._tell("working")

    async def _keep_lease(self) -> None:
        await self._lease.hold()
        raise _TermOver

    async def _insist(self, work: Callable[[], Awaitable[T]]) -> T:
        """Tries until Redis does it, or refuses."""
        waits = pauses()
        while True:
            try:
                return await work()
            except Exception as errors:
                if not isinstance(error := unwrap_group(errors), RedisFails) or not error.retryable:
                    raise
                self._warn("fails", f"{error}; the bridge goes on trying")
            await asyncio.sleep(next(waits))

    async def _write(self, text: str, *words: Argument, grows: bool) -> None:
        head = "#!lua\n" if grows else "#!lua flags=allow-oom\n"
        command = script(head + text, [self._lease.key, self._key, self._stream], self._lease.token, *words)
        if await self._insist(partial(self._server.execute, command)) is None:
            raise _TermOver

    # Out.

    async def _carry_out(self, events: Subscription, placed: asyncio.Event) -> None:
        """``placed``: Redis has a position, so whatever comes from now on will go out."""
        lost, why, words = 0, "", list[Argument]()
        await events.settle(LOOK)
        while True:
            if events.placed:
                if words or not placed.is_set() or orjson.dumps(events.positions()) != self._out_at:
                    await self._send(words, events)
                placed.set()
            words = await self._gather(events)
            if (more := events.summary.lost - lost) > 0:  # of which the subscription tells the log
                lost += more
                self.counts["lost"] += more
            if why != events.why:
                why = events.why
                self._missed(Missed(f"events may be missing on their way out: {why}"))

    async def _gather(self, events: Subscription) -> list[Argument]:
        """Topic and payload of each event that is there, or comes soon."""
        words, size = list[Argument](), 0
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOK):
                async for event in events:
                    if not str(event.meta.get("id")).startswith(self._mark):
                        words += event.type, (payload := encode(event.type, event.detail, event.meta))
                        size += len(payload)
                    if not events.queued or size >= PAGE_BYTES or len(words) >= 2 * PAGE_EVENTS:
                        return words
                raise Closed("the bridge's spoke was closed")
        return words

    async def _send(self, words: list[Argument], events: Subscription) -> None:
        at = orjson.dumps(events.positions())
        await self._write(_OUT, self._batch + 1, at, self._history, *words, grows=bool(self._history and words))
        self._batch, self._out_at = self._batch + 1, at
        self.counts["out"] += len(words) // 2

    # In.

    async def _follow_stream(self) -> None:
        while True:
            await self._take_page(wait=True)

    async def _take_page(self, *, wait: bool) -> None:
        page = await self._insist(partial(read, self._server, self._stream, self._in_at, wait=wait))
        if not self._lease.held:
            raise _TermOver
        if wait and page.position == self._in_at:
            return
        async with self._taking_in:
            if page.missed is not None:
                self._missed(page.missed)
            for id, data in page.entries:
                await self._take_in(data, None, id.decode())
            await self._flush()
            self._in_at = page.position
            await self._write(_IN, orjson.dumps(list(page.position)), grows=False)

    async def _flush(self) -> None:
        while True:
            try:
                return await self._spoke.flush()
            except CallTimeout as error:
                self._warn("hub", str(error))

    async def _listen(self) -> None:
        async with self._channels.receiving():
            await self._channels.listen(self._inward)
            self._listening.set()
            await asyncio.Future[Any]()

    def _hear(self, data: bytes, channel: str) -> None:
        if not self._lease.held or not self._wants(channel):
            return
        if self._inbox_bytes + len(data) > INBOX_BYTES:
            self.counts["lost"] += 1
            self._warn("full", f"the hub does not keep up with Pub/Sub: {self.counts['lost']} events are lost so far")
            return
        self._inbox.append((data, channel))
        self._inbox_bytes += len(data) + ENTRY_BYTES
        self._came.set()

    async def _empty_inbox(self) -> None:
        while True:
            self._came.clear()
            async with self._taking_in:
                while self._inbox:
                    await self._take_in(*self._inbox[0], secrets.token_hex(8))
                    self._inbox_bytes -= len(self._inbox.popleft()[0]) + ENTRY_BYTES
            await self._came.wait()

    def _wants(self, topic: str) -> bool:
        return any(matches(pattern, topic) for pattern in self._inward)

    async def _take_in(self, data: bytes, channel: str | None, id: str) -> None:
        try:
            event = event_of(data, channel)
            if self._wants(event.type) and "author" not in (event.meta or ()):
                await self._spoke.publish(event.type, event.detail, id=self._mark + id)
                self.counts["in"] += 1
        except (FrameError, TopicError, EventTooLarge, NotJson) as error:
            self.counts["bad"] += 1
            where = f"the entry {id}" if channel is None else f"a message on {channel[:80]!r}"
            self._warn("bad", f"{where} is left out ({self.counts['bad']} so far): {error}")

    def _missed(self, missed: Missed) -> None:
        self.counts.update({"gaps": 1} if missed.count is None else {"lost": missed.count})
        log.warning("%s", missed)

    def _warn(self, kind: str, message: str) -> None:
        """Of what may happen thousands of times."""
        if (now := time.monotonic()) >= self._quiet.get(kind, now):
            self._quiet[kind] = now + WARN_AGAIN
            log.warning("%s", message)
