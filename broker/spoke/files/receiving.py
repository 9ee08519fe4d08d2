"""Keeps a path at a topic's newest file.

Arriving pieces only go into parts (target.py). Whenever a transfer ends, lacks a piece or falls silent, the receiver
asks the hub which file is the newest. That becomes its *goal*: it replaces the path if its part is whole, and otherwise
it fetches the pieces that it lacks. So all receivers of a hub end with the same file, in whatever order the events
reach them. A goal whose pieces are on their way is finished first, or a slow device might never get any file.

The pieces come from an exchange (follower.py) or, where that is not possible or has failed, as the topic's events.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import logging
import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from broker.errors import BrokerError, CallError, CallTimeout, Closed, ConnectionLost, FileError
from broker.events import Event
from broker.protocol.files import STALL_TIMEOUT, FileList, Piece, Transfer
from broker.protocol.reports.files import FileReceipt
from broker.protocol.topics.positions import Origin, Positions
from broker.runtime.tasks import in_background
from broker.spoke.files.assembly import PIECES_PER_WRITE
from broker.spoke.files.follower import Follower
from broker.spoke.files.results import Installer, Progress, ReceivedFile
from broker.spoke.files.search import list_files
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.subscription import Subscription

__all__ = ["Receiver", "follow", "receiving"]

log = logging.getLogger("broker.spoke")

QUEUE_BYTES: Final = 8 * 1024 * 1024
"""The bytes of pieces that wait for the disk before the hub is asked to pause."""
QUEUE_EVENTS: Final = 4_096
MAX_REPLAYS: Final = 2
"""The replays from one offset of a transfer after which it counts as damaged."""
BEHIND_INTERVAL: Final = 1.0
"""Seconds without a piece after which a hub that was catching up is asked again."""
LAG_TIMEOUT: Final = 10.0
"""Seconds to wait until the hub has a last piece that came from another hub's swarm."""
RESTORED_INTERVAL: Final = 30.0
"""Seconds after which a hub is asked again whether an operator has accepted its loss of events."""
MAX_PAST_GOALS: Final = 64


class _Unavailable(FileError):
    """The newest file cannot be had until somebody sends one again."""


@asynccontextmanager
async def receiving(
    runtime: SpokeRuntime, topic: str, path: Path, install: Installer | None = None
) -> AsyncIterator[Receiver]:
    """Open a path for receiving a topic's files."""
    receiver = Receiver(runtime, topic, path, install)
    async with receiver.cleanup:
        await receiver.start()
        yield receiver


async def follow(
    runtime: SpokeRuntime, topic: str, path: Path, install: Installer | None, progress: Progress | None
) -> None:
    """Receive a topic's files until the spoke closes."""
    try:
        async with receiving(runtime, topic, path, install) as receiver:
            while True:
                await receiver.receive(until_changed=True, timeout=None, progress=progress)
    except BrokerError:
        if not runtime.is_ending:
            raise


class Receiver:
    """Receives one topic's files at one path. Create it with `receiving`."""

    def __init__(self, runtime: SpokeRuntime, topic: str, path: Path, install: Installer | None) -> None:
        self._runtime, self._topic, self._path, self._installer = runtime, topic, path, install
        self._target, self.cleanup = Target(path), AsyncExitStack()
        self._subscribed = AsyncExitStack()
        self._events: Subscription | None = None
        """The subscription, unless the follower brings the pieces."""
        self._follower = Follower(runtime, topic, self._target)
        self._pause: asyncio.Timeout | None = None
        """The timeout of the current wait for a piece."""
        self._must_ask = False
        name = hashlib.sha256(bytes(self._target.given)).hexdigest()[:16]
        self._receipt = FileReceipt(topic, name, has_installer=install is not None)
        self._goal: Transfer | None = None
        self._past_goals = deque[Origin](maxlen=MAX_PAST_GOALS)
        self._last_goal_at = 0.0
        self._attempted: Origin | None = None
        """The transfer for which the installer has run last."""
        self.has_failed = False
        """Whether that run has failed."""
        self._following: set[str] = set()
        """The hashes of the unfinished files that the subscription is known to bring in full."""
        self._broken: set[str] = set()
        """The hashes of the files of which it has left out a piece."""
        self._replays: tuple[object, int] = None, 0
        """The start of the last replay, and how often that was asked for."""
        self._finished: Origin | None = None
        """The last piece that has ended a transfer, until the hub has been asked about it."""
        self._replaced: ReceivedFile | None = None
        """The file with which the current call of `receive` has replaced the path."""
        self._logged = ""

    async def start(self) -> None:
        self.cleanup.push_async_callback(self._target.release)
        self.cleanup.push_async_callback(lambda: self._subscribed.aclose())
        self.cleanup.callback(self._follower.stop)
        await self._target.run(self._refresh)

    async def receive(self, *, until_changed: bool, timeout: float | None, progress: Progress | None) -> ReceivedFile:
        """Return when the path has the newest file or, with ``until_changed``, when it has been replaced."""
        limit, self._replaced = asyncio.timeout(timeout), None
        try:
            async with limit:
                return await self._receive(until_changed, progress)
        except TimeoutError:
            if not limit.expired():
                raise
            if self._replaced and self._receipt.is_installed:  # it was only waiting for an overlapping transfer
                return self._replaced
            if self._installer and self._goal and self._attempted != _origin(self._goal):
                self._report(self._goal, is_installed=False)
            kept = "; what has arrived is kept for the next attempt" if self._target.parts else ""
            raise CallTimeout(
                f"no file of {self._topic} was installed at {self._path} in {timeout:g} s{kept}"
            ) from None

    async def _receive(self, until_changed: bool, progress: Progress | None) -> ReceivedFile:
        awaited = set[str]()
        while True:
            files = await self._ask()
            newest, sending = files.newest, files.with_state("sending")
            if files.is_behind:
                self._log_once(logging.INFO, f"the hub is catching up on {self._topic} with another hub; waiting")
                with suppress(_Unavailable):
                    await self._follow(sending, files)
                await self._read(progress, expects_pieces=True, patience=BEHIND_INTERVAL)
                continue
            if self._replaced is None:
                awaited |= {one.sha256 for one in sending}
            is_kept = self._keeps_own_file(files)
            must_ask = await self._advance(files, None if is_kept else newest, progress)
            if until_changed and self._replaced:
                return self._replaced
            if must_ask:
                continue
            lacking = [self._goal] if self._goal and not self._has(self._goal) else []
            wanted = lacking if lacking and lacking[0].sha256 in self._following else sending or lacking
            # A transfer that ran beside the newest file will replace it. One that began later need not be waited for.
            is_final = not (until_changed or lacking or any(one.sha256 in awaited for one in sending))
            try:
                if not wanted:
                    self._check_stalled(files, set() if self._replaced else awaited)
                if is_final and is_kept:
                    return ReceivedFile(
                        (await self._target.run(self._path.stat)).st_size, self._target.sha256, "", False
                    )
                if is_final and newest is not None:
                    return ReceivedFile(newest.size, newest.sha256, newest.author, self._replaced is not None)
                await self._follow(wanted, files)
            except _Unavailable as error:
                if not until_changed:
                    raise FileError(str(error)) from None
                self._log_once(logging.ERROR, str(error).replace("\n", ". "))
                wanted, awaited = [], set()
            if not wanted and not until_changed:
                self._log_once(logging.INFO, f"{self._topic} has no file yet; waiting for one")
            await self._read(progress, expects_pieces=bool(wanted), patience=RESTORED_INTERVAL if is_kept else 0.0)

    async def _ask(self) -> FileList:
        """Return the hub's files as of a moment after the subscription began, and look at the path again."""
        while True:
            events, self._must_ask = None if await self._uses_follower() else await self._subscription(), False
            files = await self._list_files()
            if self._follower.is_active if events is None else not events._ended:
                await self._target.run(self._refresh)
                if events is None:
                    self._following = self._follower.coming
                return files

    async def _uses_follower(self) -> bool:
        if await self._follower.start():
            self._events = None
            await self._subscribed.aclose()
            self._runtime.reporter.report_file(self._receipt)
        return self._follower.is_active

    async def _list_files(self, **query: Any) -> FileList:
        after, self._finished = self._finished, None
        if after is not None:
            with suppress(CallError):  # a hub that has restarted may never have it
                return await list_files(self._runtime, self._topic, LAG_TIMEOUT, after=list(after), **query)
        return await list_files(self._runtime, self._topic, math.inf, **query)

    def _has(self, transfer: Transfer) -> bool:
        """Return whether a file need not be fetched. The installer may have moved it away."""
        return transfer.sha256 == self._target.sha256 or _origin(transfer) == self._attempted

    def _is_whole(self, transfer: Transfer) -> bool:
        return self._has(transfer) or self._target.has(transfer)

    def _is_coming(self, transfer: Transfer) -> bool:
        """Return whether all pieces of a followed file have arrived or are on their way."""
        if transfer.sha256 not in self._following:
            return False
        # The summary comes last, because it visits every sequence of the subscription.
        return self._is_whole(transfer) or self._events is None or not self._events.summary.lost

    def _keeps_own_file(self, files: FileList) -> bool:
        """Return whether the device's file may be newer than the hub's, and if so log why."""
        if (newest := files.newest) is None or not (self._target.sha256 or self._attempted) or self._has(newest):
            return False
        if files.is_restored or self._last_goal_at < files.lost_at:
            self._past_goals.clear()  # an operator decides, or has decided
        if files.is_restored:
            why = "the hub's store was restored or has lost events, so its file may be older"
        elif _origin(newest) in list(self._past_goals)[:-1]:
            why = "this hub has only an older one"
        else:
            return False
        self._log_once(logging.WARNING, f"{self._path} keeps its file: {why}; send the right file to {self._topic}")
        return True

    async def _advance(self, files: FileList, newest: Transfer | None, progress: Progress | None) -> bool:
        """Choose the goal, and install it if its part is whole. Return whether ``files`` is out of date after that."""
        goal, events = self._goal, self._events
        listed = {one.sha256 for one in (*files.transfers, goal) if one and one.state != "stalled"}
        self._follower.keep(listed)
        await self._target.run(self._target.keep, listed - {self._target.sha256})
        self._following &= listed
        if files.newest is not None and not self._has(files.newest):
            self._report(files.newest, is_installed=False)
        if newest is None:
            self._goal = None
            return False
        while events is not None and events.queued and not self._is_whole(newest):  # the answer has waited behind these
            await self._write_queued(events, [], progress)
        if goal is None or self._has(goal) or self._is_whole(newest) or not self._is_coming(goal):
            self._goal = goal = newest
        if _origin(goal) not in self._past_goals:
            self._past_goals.append(_origin(goal))
            self._last_goal_at, self._logged = goal.at, ""
        if not self._is_whole(goal):
            return False
        file = ReceivedFile(goal.size, goal.sha256, goal.author, not self._has(goal))
        self._following.discard(goal.sha256)
        if file.changed:
            if not await self._target.run(self._target.replace, goal.sha256):
                log.warning("%s: the file does not match its hash, and is fetched again", self._topic)
                self._follower.use_events()
                return True
            self._replaced, self._replays, self._follower.prefers_events = file, (None, 0), False
            self._follower.report(progress)
        if must_install := self._installer is not None and self._attempted != _origin(goal):
            if file.changed or self._attempted:  # the repeat at each start must not withdraw the receipt
                self._report(goal, is_installed=False, is_installing=True)
            await self._install(file)
            self._attempted = _origin(goal)
        self._report(goal, is_installed=not self.has_failed)
        return must_install or goal is not newest

    async def _install(self, file: ReceivedFile) -> None:
        """Run the installer. Meanwhile the next file goes into its part, because a full queue would delay others."""
        async with in_background(self._call_installer(file)) as installing:
            if self._events is None:
                async with in_background(self._fetch_ahead()):
                    await asyncio.wait([installing])
            while not installing.done():
                self._must_ask = False
                with suppress(FileError):  # it must not interrupt the installer, and recurs when that file is fetched
                    await self._read(None, expects_pieces=False)
            self.has_failed = not installing.result()

    async def _fetch_ahead(self) -> None:
        """Follow newer files during an install. An error recurs afterwards."""
        while await self._uses_follower():
            files = await self._list_files()
            newest = [] if self._keeps_own_file(files) else files.with_state("finished")
            self._want([*newest, *files.with_state("sending")])
            await self._follower.wait(None, None)

    def _want(self, wanted: list[Transfer]) -> None:
        self._follower.want([self._goal, *wanted] if self._goal and self._target.has(self._goal) else wanted)

    async def _call_installer(self, file: ReceivedFile) -> bool:
        assert self._installer is not None
        try:
            if inspect.isawaitable(result := await asyncio.to_thread(self._installer, file)):
                await result
        except (Exception, SystemExit) as error:
            log.error("%s was not installed: %s", self._path, error, exc_info=not isinstance(error, CallError))
            return False
        finally:
            self._must_ask = True
            if self._pause is not None and not self._pause.expired():
                self._pause.reschedule(0)
        return True

    def _report(self, one: Transfer, *, is_installed: bool, is_installing: bool = False) -> None:
        events: dict[str, Any] = {"author": one.author, "epoch": one.epoch, "first": one.first}
        receipt = replace(
            self._receipt, **events, last=one.last, is_installed=is_installed, is_installing=is_installing
        )
        if receipt != self._receipt:
            self._receipt = receipt
            self._runtime.reporter.report_file(receipt)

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
            "unless the file was purged, change that and send the file again"
        )

    async def _follow(self, wanted: list[Transfer], files: FileList) -> None:
        """Fetch the pieces that are missing, unless they are on their way."""
        if self._events is None:
            self._want(wanted)
            return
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
        is_unseen = all(one.state == "finished" and one.sha256 not in self._target.parts for one in starts)
        if is_unseen and self._events.summary.received:
            await self._subscribed.aclose()  # or the hub would first send the older files that wait for a slow link
        await self._subscribe({self._topic: positions | {one.publisher: (one.epoch, one.seq) for one in origins}})
        self._following, self._broken = {one.sha256 for one in starts}, set()

    async def _subscription(self) -> Subscription:
        """Return the subscription. Each connection has a new one: a resume would bring every file that was missed."""
        while self._events is None or self._events._ended:
            if self._events is not None and not isinstance(self._events._error, ConnectionLost):
                raise self._events._error or Closed("the spoke was closed")
            while self._events is not None and self._events.queued:
                await self._write_queued(self._events, [], None)
            self._following, self._replays, self._finished = set(), (None, 0), None
            await self._subscribe(None)
        return self._events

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
        self._events._resumes = False
        former, self._subscribed = self._subscribed, AsyncExitStack()
        async with former:
            await self._subscribed.enter_async_context(self._events)
        with suppress(ConnectionLost):
            await self._events.wait_registered()
        self._runtime.reporter.report_file(self._receipt)

    async def _read(self, progress: Progress | None, *, expects_pieces: bool, patience: float = 0.0) -> None:
        """Write arriving pieces into their parts, until there is a reason to ask the hub or a pause of ``patience``."""
        if self._events is None:
            await self._follower.wait(progress, patience or (STALL_TIMEOUT + 1 if expects_pieces else None))
            return
        former, events = self._events, await self._subscription()
        while events is former and not self._must_ask:
            try:
                async with asyncio.timeout(patience or (STALL_TIMEOUT + 1 if expects_pieces else None)) as self._pause:
                    try:
                        first = await anext(events)
                    finally:
                        self._pause = None
            except (StopAsyncIteration, ConnectionLost):
                return
            except TimeoutError:
                if not (patience or self._must_ask) and await events.settle() != "pending" and not events.queued:
                    self._following.clear()  # nothing more is on its way
                return
            expects_pieces |= await self._write_queued(events, [first], progress)

    async def _write_queued(self, events: Subscription, batch: list[Event], progress: Progress | None) -> bool:
        """Write a batch and some queued events after it. Return whether they had a useful piece."""
        batch += [await anext(events) for _ in range(min(events.queued, PIECES_PER_WRITE))]
        try:
            must_ask, latest = await self._target.run(self._write, batch)
        except FileError:
            self._following.clear()
            raise
        self._must_ask |= must_ask
        if latest is not None and progress is not None:
            progress(self._target.parts.get(latest.sha256, 0), latest.size)
        return latest is not None

    def _refresh(self, *, to_write: bool = False) -> None:
        if self._target.open(to_write=to_write):
            self._following.clear()
        if not to_write:
            self._target.refresh()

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
            if latest is None:
                self._refresh(to_write=True)
            skip, data = target.parts.get(piece.sha256, 0) - piece.offset, piece.decode()
            if skip < 0 or data is None:
                must_ask |= piece.sha256 not in self._broken
                self._broken = {*list(self._broken)[-PIECES_PER_WRITE:], piece.sha256}
                self._following.discard(piece.sha256)
            else:
                target.append(piece.sha256, piece.size, data[skip:], self._goal.sha256 if self._goal else "")
                self._following.add(piece.sha256)
                latest = piece
        return must_ask, latest

    def _log_once(self, level: int, message: str) -> None:
        if message != self._logged:
            self._logged = message
            log.log(level, "%s", message)


def _origin(transfer: Transfer) -> Origin:
    return Origin(transfer.author, transfer.epoch, transfer.first)
