"""Fetches a topic's files through a subscription to its events, where an exchange is not possible or has failed."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from typing import Any, Final

from broker.errors import CallError, Closed, ConnectionLost, FileError
from broker.events import Event
from broker.protocol.files import FileList, Piece, Transfer
from broker.protocol.topics.positions import Origin, Positions
from broker.spoke.files.fetcher import Choose, Context, Fetcher, Replays, longest_silence
from broker.spoke.files.results import Progress
from broker.spoke.files.search import list_files
from broker.spoke.topics.subscription import Subscription

__all__ = ["EventFetcher"]

QUEUE_BYTES: Final = 8 * 1024 * 1024
"""The bytes of pieces that wait for the disk before the hub is asked to pause."""
QUEUE_EVENTS: Final = 4_096
EVENTS_PER_WRITE: Final = 32
MAX_BROKEN: Final = 32
LAG_TIMEOUT: Final = 10.0
"""Seconds to wait until the hub has a last piece that came from another hub's swarm."""


class EventFetcher(Fetcher):
    """Writes every arriving piece into its part, and has the hub replay those that are missing."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._events: Subscription | None = None
        self._subscribed = AsyncExitStack()
        self._replays = Replays(context)
        self._broken: set[str] = set()
        """The hashes of the files of which the subscription has left out a piece."""
        self._finished: Origin | None = None
        """The last piece that has ended a transfer, until the hub has been asked about it."""
        self._must_ask = False
        self._silence: asyncio.Timeout | None = None
        """The timeout of the current wait for a piece."""

    async def ask(self) -> FileList | None:
        events = await self._subscription()
        self._must_ask = False
        files = await self._list_files()
        if events._ended:
            return None
        await self._target.run(self.refresh)
        return files

    async def _request(self, transfers: list[Transfer], files: FileList) -> None:
        lacking = [one for one in transfers if one.sha256 != self._target.sha256]
        if all(one.sha256 in self.coming for one in lacking):
            return
        starts = self._replays.plan(lacking, files)
        newest = (await self._list_files(positions=True)).positions or {}
        before_starts = sorted(one.origin(seq - 1) for one, seq in starts.items())
        positions = newest | {one.publisher: (one.epoch, one.seq) for one in before_starts}
        is_unseen = all(one.state == "finished" and one.sha256 not in self._target.parts for one in starts)
        if is_unseen and self._events is not None and self._events.summary.received:
            await self._subscribed.aclose()  # or the hub would first send the older files that wait for a slow link
        await self._subscribe({self._context.topic: positions})
        self.coming = {one.sha256 for one in starts}
        self._broken = set()

    async def wait(self, progress: Progress | None, *, expects_pieces: bool, patience: float | None = None) -> None:
        former = self._events
        events = await self._subscription()
        while events is former and not self._must_ask:
            try:
                first = await self._next(events, longest_silence(patience, expects_pieces))
            except (StopAsyncIteration, ConnectionLost):
                return
            except TimeoutError:
                has_stalled = patience is None and not self._must_ask
                if has_stalled and await events.settle() != "pending" and not events.queued:
                    self.coming.clear()  # nothing more is on its way
                return
            expects_pieces |= await self._write_queued(events, [first], progress)

    async def fetch_during(self, installing: asyncio.Future[Any], choose: Choose) -> None:
        """Keep reading, because a full queue would delay the sender."""
        installing.add_done_callback(lambda _: self.interrupt())
        while not installing.done():
            self._must_ask = False
            with suppress(FileError):
                await self.wait(None, expects_pieces=False)

    def on_replaced(self, progress: Progress | None) -> None:
        self._replays.reset()

    async def stop(self) -> None:
        self._events = None
        await self._subscribed.aclose()

    def has_lost_pieces(self) -> bool:
        return self._events is not None and self._events.summary.lost > 0

    async def write_backlog(self, progress: Progress | None) -> bool:
        if self._events is None or not self._events.queued:
            return False
        await self._write_queued(self._events, [], progress)
        return True

    async def _list_files(self, **query: Any) -> FileList:
        context = self._context
        after = self._finished
        self._finished = None
        if after is not None:
            with suppress(CallError):  # a hub that has restarted may never have it
                return await list_files(context.runtime, context.topic, LAG_TIMEOUT, after=list(after), **query)
        return await super()._list_files(**query)

    async def _subscription(self) -> Subscription:
        """Return the subscription. Each connection has a new one: a resume would bring every file that was missed."""
        while self._events is None or self._events._ended:
            if self._events is not None and not isinstance(self._events._error, ConnectionLost):
                raise self._events._error or Closed("the spoke was closed")
            while await self.write_backlog(None):
                pass
            self.coming = set()
            self._replays.reset()
            self._finished = None
            await self._subscribe(None)
        return self._events

    async def _subscribe(self, since: Positions | None) -> None:
        """Replace the subscription. The two overlap, so that the spoke stays in the topic's swarm."""
        subscriptions = self._context.runtime.subscriptions
        self._events = Subscription(
            (self._context.topic,),
            since=since,
            policy="block",
            patience=None,
            bound=QUEUE_EVENTS,
            max_bytes=QUEUE_BYTES,
            owner=subscriptions,
            gap_patience=subscriptions.repair_delays,
        )
        self._events._resumes = False
        former = self._subscribed
        self._subscribed = AsyncExitStack()
        async with former:
            await self._subscribed.enter_async_context(self._events)
        with suppress(ConnectionLost):
            await self._events.wait_registered()
        self._context.send_receipt()

    async def _next(self, events: Subscription, timeout: float | None) -> Event:
        async with asyncio.timeout(timeout) as self._silence:
            try:
                return await anext(events)
            finally:
                self._silence = None

    def interrupt(self) -> None:
        """End `wait`. Cancelling it could lose the events that it has taken from the queue."""
        self._must_ask = True
        if self._silence is not None and not self._silence.expired():
            self._silence.reschedule(0)

    async def _write_queued(self, events: Subscription, batch: list[Event], progress: Progress | None) -> bool:
        """Write a batch and some queued events after it. Return whether they had a useful piece."""
        batch += [await anext(events) for _ in range(min(events.queued, EVENTS_PER_WRITE))]
        try:
            latest = await self._target.run(self._write, batch)
        except FileError:
            self.coming.clear()
            raise
        if latest is not None and progress is not None:
            progress(self._target.parts.get(latest.sha256, 0), latest.size)
        return latest is not None

    def _write(self, events: list[Event]) -> Piece | None:
        """Write the pieces among some events, and return the last that was written. This blocks."""
        context = self._context
        latest = None
        for event in events:
            if not event.reliable or (piece := Piece.of(event.detail)) is None:
                context.log_once(logging.WARNING, f"{context.topic} has events that are not pieces of a file")
                continue
            if piece.is_last:
                self._must_ask = True
                self._finished = Origin(event.author, event.meta["epoch"], event.seq)
            if piece.sha256 == self._target.sha256:
                continue
            if latest is None:
                self._open(to_write=True)
            if context.append(piece):
                self.coming.add(piece.sha256)
                latest = piece
            else:
                self._note_broken(piece.sha256)
        return latest

    def _note_broken(self, sha256: str) -> None:
        if sha256 not in self._broken:
            self._must_ask = True
        self._broken = {*list(self._broken)[-MAX_BROKEN:], sha256}
        self.coming.discard(sha256)
