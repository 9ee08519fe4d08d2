"""The interface between a receiver, which chooses and installs files, and the ways to fetch their pieces."""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from broker.errors import FileError
from broker.protocol.files import STALL_TIMEOUT, FileList, Piece, Transfer
from broker.protocol.topics.positions import Origin
from broker.runtime.tasks import in_background
from broker.spoke.files.follower import Follower
from broker.spoke.files.results import Progress
from broker.spoke.files.search import list_files
from broker.spoke.files.stalled import StalledPart
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime

__all__ = ["Choose", "Context", "ExchangeFetcher", "Fetcher", "Replays", "Unavailable", "longest_silence"]

MAX_REPLAYS: Final = 2
"""The replays from one offset of a transfer after which it counts as damaged."""

Choose = Callable[[FileList], list[Transfer]]
"""Returns the files to fetch while the installer runs."""


class Unavailable(FileError):
    """The newest file cannot be had until somebody sends one again."""


@dataclass(frozen=True)
class Context:
    """The state and callbacks that a receiver shares with its fetchers."""

    runtime: SpokeRuntime
    topic: str
    path: Path
    target: Target
    stalled: StalledPart
    goal: Callable[[], Transfer | None]
    send_receipt: Callable[[], None]
    """Sends the current receipt. The hub accepts it only from a spoke that follows the topic or subscribes to it."""
    log_once: Callable[[int, str], None]

    def append(self, piece: Piece) -> bool:
        """Add a piece to its part. Return False if it is damaged, or an earlier one is missing. This blocks."""
        overlap = self.target.parts.get(piece.sha256, 0) - piece.offset
        if overlap < 0 or (data := piece.decode()) is None:
            return False
        self.stalled.give_way([piece])
        goal = self.goal()
        self.target.append(piece.sha256, piece.size, data[overlap:], goal.sha256 if goal else "")
        return True

    def not_retained(self, files: FileList, result: str = "") -> Unavailable:
        result = result or f"{self.path} is unchanged"
        return Unavailable(
            f"the hub no longer has a whole file of {self.topic}, so {result}; send the file again\n"
            f"unless it was purged, first raise its limit\n{files.retention}"
        )


def longest_silence(patience: float | None, expects_pieces: bool) -> float | None:
    """Return the seconds without a piece after which the hub is asked again, or None for no limit."""
    if patience is None and expects_pieces:
        return STALL_TIMEOUT + 1  # the hub then lists the transfer as stalled
    return patience


class Replays:
    """Finds the events from which files continue, and gives up if they never get further."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._last: list[Origin] = []
        self._repeats = 0

    def plan(self, transfers: list[Transfer], files: FileList) -> dict[Transfer, int]:
        """Return the first missing event of each transfer that the hub can complete, or raise `Unavailable`."""
        context = self._context
        starts = {one: one.seq_at(context.target.parts.get(one.sha256, 0)) for one in transfers}
        starts = {one: seq for one, seq in starts.items() if seq >= one.oldest}
        if not starts:
            raise context.not_retained(files)
        origins = sorted(one.origin(seq) for one, seq in starts.items())
        self._repeats = self._repeats + 1 if origins == self._last else 1
        self._last = origins
        if self._repeats > MAX_REPLAYS:
            raise Unavailable(f"the file on {context.topic} is damaged, so {context.path} is unchanged; send it again")
        return starts

    def reset(self) -> None:
        self._last = []


class Fetcher(ABC):
    """One way to bring pieces into parts. A receiver calls `ask`, `want` and `wait` in a loop."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._target = context.target
        self.coming: set[str] = set()
        """The hashes of the files that are known to arrive in full without another `want`."""

    @abstractmethod
    async def ask(self) -> FileList | None:
        """Return the hub's files, and look at the path again. Return None if `wait` might miss a later change."""

    async def want(self, transfers: list[Transfer], files: FileList) -> None:
        """Fetch the missing pieces of some of the hub's files unless they are on their way, or raise `Unavailable`."""
        if new := [one for one in transfers if not (self._target.has(one) or one.sha256 in self.coming)]:
            await self._target.run(self._check_room, new)
        await self._request(transfers, files)

    def _check_room(self, transfers: list[Transfer]) -> None:
        """Fail before the download, since a device with a full disk may try again every minute. This blocks."""
        self._open(to_write=True)
        for one in transfers:
            self._target.check_room(one)

    @abstractmethod
    async def _request(self, transfers: list[Transfer], files: FileList) -> None:
        """Do the work of `want`, for files that fit on the disk."""

    @abstractmethod
    async def wait(self, progress: Progress | None, *, expects_pieces: bool, patience: float | None = None) -> None:
        """Return when there is a reason to ask the hub, at the latest after ``patience`` seconds without a piece."""

    @abstractmethod
    def interrupt(self) -> None:
        """End the current `wait` within a few seconds."""

    @abstractmethod
    async def fetch_during(self, installing: asyncio.Future[Any], choose: Choose) -> None:
        """Fetch newer files until the installer has ended. An error does not interrupt it, and recurs afterwards."""

    @abstractmethod
    def on_replaced(self, progress: Progress | None) -> None:
        """Note that a file has replaced the path."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop fetching. The fetcher can be used again."""

    def subscribed(self) -> AbstractContextManager[None]:
        """Return a context in which the hub accepts a receipt."""
        return nullcontext()

    def has_lost_pieces(self) -> bool:
        """Return whether a file in `coming` may stay incomplete after all."""
        return False

    async def write_backlog(self, progress: Progress | None) -> bool:
        """Write some of the pieces that arrived before the hub's answer. Return False if there are none."""
        return False

    def refresh(self) -> None:
        """Look at the path again. This blocks."""
        try:
            self._open(to_write=False)
            self._target.refresh()
        except Exception:
            self._target.forget()  # no receipt may rest on an earlier look
            raise

    def _open(self, *, to_write: bool) -> None:
        has_other_parts = self._target.open(to_write=to_write)
        if has_other_parts:
            self.coming.clear()

    async def _list_files(self, **query: Any) -> FileList:
        return await list_files(self._context.runtime, self._context.topic, math.inf, **query)


class ExchangeFetcher(Fetcher):
    """Fetches through the exchanges of a `Follower`."""

    def __init__(self, context: Context, follower: Follower) -> None:
        super().__init__(context)
        self._follower = follower

    async def start(self) -> bool:
        """Wait for a hub, and return whether exchanges are possible there."""
        if await self._follower.start():
            self._context.send_receipt()
        return self._follower.is_active

    async def ask(self) -> FileList | None:
        files = await self._list_files()
        if not self._follower.is_active:
            return None
        await self._target.run(self.refresh)
        self.coming = self._follower.coming
        return files

    async def _request(self, transfers: list[Transfer], files: FileList) -> None:
        if self._context.stalled.sha256:
            await self._target.run(self._context.stalled.give_way, transfers)
        goal = self._context.goal()
        offered = [goal] if goal and self._target.has(goal) else []
        self._follower.want([*offered, *transfers])

    async def wait(self, progress: Progress | None, *, expects_pieces: bool, patience: float | None = None) -> None:
        await self._follower.wait(progress, longest_silence(patience, expects_pieces))

    def interrupt(self) -> None:
        self._follower.interrupt()

    async def fetch_during(self, installing: asyncio.Future[Any], choose: Choose) -> None:
        async with in_background(self._fetch_ahead(choose)):
            await asyncio.wait([installing])

    async def _fetch_ahead(self, choose: Choose) -> None:
        while await self.start():
            files = await self._list_files()
            await self.want(choose(files), files)
            await self.wait(None, expects_pieces=False)

    def on_replaced(self, progress: Progress | None) -> None:
        self._follower.report(progress)

    async def stop(self) -> None:
        self._follower.stop()
