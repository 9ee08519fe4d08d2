"""Keeps a path at a topic's newest file.

Arriving pieces only go into parts (target.py). Whenever a transfer ends, lacks a piece or falls silent, the receiver
asks the hub which file is the newest, installs it if its part is whole, and otherwise replays the pieces that it lacks.
So all receivers of a hub end with the same file, in whatever order the events reach them.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from base64 import b64decode
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from broker.errors import CallError, CallTimeout, Closed, FileError
from broker.events import Event
from broker.protocol.files import STALL_TIMEOUT, FileList, Piece, Transfer
from broker.protocol.topics.positions import Origin, Positions
from broker.runtime.files import describe_error
from broker.spoke.files.results import Progress, ReceivedFile
from broker.spoke.files.search import list_files
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.subscription import Subscription

__all__ = ["Receiver", "receiving"]

log = logging.getLogger("broker.spoke")

T = TypeVar("T")

QUEUE_BYTES: Final = 8 * 1024 * 1024
"""The bytes of pieces that wait for the disk before the hub is asked to pause."""
QUEUE_EVENTS: Final = 4_096
PIECES_PER_WRITE: Final = 32
MAX_REPLAYS: Final = 2
"""The replays from one offset of a transfer after which it counts as damaged."""
BEHIND_INTERVAL: Final = 1.0
"""Seconds without a piece after which a hub that was catching up is asked again."""
LAG_TIMEOUT: Final = 10.0
"""Seconds to wait until the hub has a last piece that came from another hub's swarm."""


class _Unavailable(FileError):
    """The newest file cannot be had until somebody sends one again."""


@asynccontextmanager
async def receiving(runtime: SpokeRuntime, topic: str, path: Path) -> AsyncIterator[Receiver]:
    """Open a path for receiving a topic's files."""
    receiver = Receiver(runtime, topic, path)
    async with receiver.cleanup:
        await receiver.start()
        yield receiver


class Receiver:
    """Receives one topic's files at one path. Create it with `receiving`."""

    def __init__(self, runtime: SpokeRuntime, topic: str, path: Path) -> None:
        self._runtime, self._topic, self._path = runtime, topic, path
        self._target, self._disk_lock, self.cleanup = Target(path), threading.Lock(), AsyncExitStack()
        self._subscribed = AsyncExitStack()
        self._events: Subscription | None = None
        self._confirmed: dict[tuple[str, str, str], tuple[int, int]] = {}
        self._following: set[str] = set()
        """The hashes of the unfinished files that the subscription is known to bring in full."""
        self._broken: set[str] = set()
        """The hashes of the files of which it has left out a piece."""
        self._replays: tuple[object, int] = None, 0
        """The start of the last replay, and how often that was asked for."""
        self._finished: Origin | None = None
        """The last piece that has ended a transfer, until the hub has been asked about it."""
        self._installed: ReceivedFile | None = None
        """The file with which the current call of `receive` has replaced the path."""
        self._logged = ""

    async def start(self) -> None:
        self.cleanup.push_async_callback(self._on_disk, self._target.close)
        self.cleanup.push_async_callback(lambda: self._subscribed.aclose())
        await self._on_disk(self._target.open)

    async def receive(self, *, until_changed: bool, timeout: float | None, progress: Progress | None) -> ReceivedFile:
        """Return when the path has the newest file. With ``until_changed``, that must be another than it has now."""
        limit, self._installed = asyncio.timeout(timeout), None
        try:
            async with limit:
                return await self._receive(until_changed, progress)
        except TimeoutError:
            if not limit.expired():
                raise
            if self._installed is not None:  # it was only waiting for an overlapping transfer
                return self._installed
            kept = "; what has arrived is kept for the next attempt" if self._target.parts else ""
            raise CallTimeout(f"no file of {self._topic} reached {self._path} in {timeout:g} s{kept}") from None

    async def _receive(self, until_changed: bool, progress: Progress | None) -> ReceivedFile:
        if self._events is None:
            await self._subscribe(None)
        awaited = set[str]()
        while True:
            files = await self._list_files()
            newest, sending = files.newest, files.with_state("sending")
            if files.is_behind:
                self._log_once(logging.INFO, f"the hub is catching up on {self._topic} with another hub; waiting")
                with suppress(_Unavailable):
                    await self._follow(sending, files)
                await self._read(progress, expects_pieces=True, patience=BEHIND_INTERVAL)
                continue
            if self._installed is None:
                awaited |= {one.sha256 for one in sending}
            await self._install(files)
            changed = self._installed is not None
            is_current = newest is not None and newest.sha256 == self._target.sha256
            # A transfer that ran beside the installed one will replace it. One that began later need not be waited for.
            is_final = changed if until_changed else not any(one.sha256 in awaited for one in sending)
            wanted = sending or ([] if newest is None or is_current else [newest])
            try:
                if not wanted:
                    self._check_stalled(files, set() if changed else awaited)
                if newest is not None and is_current and is_final:
                    return ReceivedFile(newest.size, newest.sha256, newest.author, changed)
                await self._follow(wanted, files)
            except _Unavailable as error:
                if not until_changed:
                    raise FileError(str(error)) from None
                self._log_once(logging.ERROR, str(error).replace("\n", ". "))
                wanted, awaited = [], set()
            if not wanted and not until_changed:
                self._log_once(logging.INFO, f"{self._topic} has no file yet; waiting for one")
            await self._read(progress, expects_pieces=bool(wanted))

    async def _list_files(self, **query: Any) -> FileList:
        after, self._finished = self._finished, None
        if after is not None:
            with suppress(CallError):  # a hub that has restarted may never have it
                return await list_files(self._runtime, self._topic, LAG_TIMEOUT, after=list(after), **query)
        return await list_files(self._runtime, self._topic, math.inf, **query)

    async def _install(self, files: FileList) -> None:
        """Install the newest file if its part is whole, send the receipt for it, and delete the needless parts."""
        target, newest = self._target, files.newest
        await self._on_disk(target.refresh)
        if newest is not None and newest.sha256 != target.sha256 and target.parts.get(newest.sha256, -1) >= newest.size:
            if await self._on_disk(target.install, newest.sha256):
                self._installed = ReceivedFile(newest.size, newest.sha256, newest.author, True)
                self._replays = None, 0
            else:
                log.warning("%s: the file does not match its hash, and is fetched again", self._topic)
                self._following.discard(newest.sha256)
        if newest is not None and newest.sha256 == target.sha256:
            key = self._topic, newest.author, newest.epoch
            self._confirmed.clear()
            self._confirmed[key] = newest.first, newest.seq_at(newest.size)
            self._runtime.reporter.report_now(key)
        listed = {one.sha256 for one in files.transfers if one.state != "stalled"} - {target.sha256}
        await self._on_disk(target.keep, listed)
        self._following &= listed

    def _check_stalled(self, files: FileList, awaited: set[str]) -> None:
        """Report why there is nothing to receive, if that is a fault."""
        for one in files.with_state("stalled"):
            message = f"{one.author[:10]} stopped halfway through sending a file to {self._topic}; send the file again"
            if one.sha256 in awaited or (files.newest is None and not files.is_cut):
                raise _Unavailable(f"{self._path} is unchanged: {message}")
            self._log_once(logging.WARNING, message)
        if files.newest is None and files.is_cut:
            raise self._not_retained(files)

    def _not_retained(self, files: FileList) -> _Unavailable:
        return _Unavailable(
            f"the hub no longer has a whole file of {self._topic}, so {self._path} is unchanged\n{files.retention}\n"
            "retain more, and send the file again"
        )

    async def _follow(self, wanted: list[Transfer], files: FileList) -> None:
        """Have the hub replay the pieces that are missing, unless they are on their way."""
        starts = {
            one: one.seq_at(self._target.parts.get(one.sha256, 0))
            for one in wanted
            if one.sha256 != self._target.sha256
        }
        if all(one.sha256 in self._following for one in starts):
            return
        starts = {one: seq for one, seq in starts.items() if seq >= one.oldest}
        if not starts:
            raise self._not_retained(files)
        origins = sorted(Origin(one.author, one.epoch, seq - 1) for one, seq in starts.items())
        self._replays = origins, self._replays[1] + 1 if self._replays[0] == origins else 1
        if self._replays[1] > MAX_REPLAYS:
            raise _Unavailable(f"the file on {self._topic} is damaged, so {self._path} is unchanged; send it again")
        positions = (await self._list_files(positions=True)).positions or {}
        await self._subscribe({self._topic: positions | {one.publisher: (one.epoch, one.seq) for one in origins}})
        self._following, self._broken = {one.sha256 for one in starts}, set()

    async def _subscribe(self, since: Positions | None) -> None:
        """Replace the subscription. The two overlap, so that the spoke stays in the topic's swarm."""
        subscriptions = self._runtime.subscriptions
        self._events = Subscription(
            (self._topic,),
            since=since,
            policy="block",
            patience=None,
            bound=QUEUE_EVENTS,
            max_bytes=QUEUE_BYTES,
            owner=subscriptions,
            gap_patience=subscriptions.repair_delays,
        )
        self._events._confirmed = self._confirmed
        former, self._subscribed = self._subscribed, AsyncExitStack()
        async with former:
            await self._subscribed.enter_async_context(self._events)
        await self._events.wait_registered()

    async def _read(self, progress: Progress | None, *, expects_pieces: bool, patience: float = 0.0) -> None:
        """Write arriving pieces into their parts, until there is a reason to ask the hub or a pause of ``patience``."""
        events, must_ask = self._events, False
        assert events is not None
        while not must_ask:
            try:
                async with asyncio.timeout(patience or (STALL_TIMEOUT + 1 if expects_pieces else None)):
                    batch = [await anext(events)]
            except StopAsyncIteration:
                raise Closed("the spoke was closed") from None
            except TimeoutError:
                if not patience and await events.settle() != "pending" and not events.queued:
                    self._following.clear()  # nothing more is on its way
                return
            batch += [await anext(events) for _ in range(min(events.queued, PIECES_PER_WRITE))]
            must_ask, latest = await self._on_disk(self._write, batch)
            expects_pieces |= latest is not None
            if latest is not None and progress is not None:
                progress(self._target.parts.get(latest.sha256, 0), latest.size)

    def _write(self, events: list[Event]) -> tuple[bool, Piece | None]:
        """Write the pieces among some events. Return whether to ask the hub, and the last piece that was written."""
        target, must_ask, latest = self._target, False, None
        for event in events:
            if not event.reliable or (piece := Piece.of(event.detail)) is None:
                self._log_once(logging.WARNING, f"{self._topic} has events that are not pieces of a file")
                continue
            if piece.is_last:
                must_ask, self._finished = True, Origin(event.author, event.meta["epoch"], event.seq)
            if piece.sha256 == target.sha256:
                continue
            skip, data = target.parts.get(piece.sha256, 0) - piece.offset, _decode(piece)
            if skip < 0 or data is None:
                must_ask |= piece.sha256 not in self._broken
                self._broken = {*list(self._broken)[-PIECES_PER_WRITE:], piece.sha256}
                self._following.discard(piece.sha256)
            else:
                target.append(piece.sha256, piece.size, data[skip:])
                self._following.add(piece.sha256)
                latest = piece
        return must_ask, latest

    async def _on_disk(self, work: Callable[..., T], *args: Any) -> T:
        def locked() -> T:
            with self._disk_lock:  # a cancelled call's thread may still run
                return work(*args)

        try:
            return await asyncio.to_thread(locked)
        except OSError as error:
            raise FileError(f"{self._path} cannot be replaced: {describe_error(error, self._path)}") from None

    def _log_once(self, level: int, message: str) -> None:
        if message != self._logged:
            self._logged = message
            log.log(level, "%s", message)


def _decode(piece: Piece) -> bytes | None:
    """Return a piece's bytes, or None if they are not as many as it says."""
    with suppress(ValueError):
        if len(data := b64decode(piece.data)) == min(piece.step, piece.size - piece.offset):
            return data
    return None
