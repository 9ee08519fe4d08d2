"""Tracks a publisher's ``flush`` calls at a cost that grows neither with their number nor with the number of topics.

Each flush records only the topics published on since the flush before it. It is complete when those are acknowledged
and that flush is complete, so an acknowledgement has to be compared with the oldest flush only.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import NamedTuple, Protocol

__all__ = ["Flushes"]


class SendBuffer(Protocol):
    """The part of a topic's send buffer that a flush needs."""

    def is_settled(self, seq: int) -> bool:
        """Return whether the hub has acknowledged or refused the events up to ``seq``."""


class _Flush(NamedTuple):
    done: asyncio.Future[bool]
    wanted: dict[SendBuffer, int]


class Flushes:
    """The waiting ``flush`` calls of one publisher, oldest first."""

    def __init__(self) -> None:
        self.unclaimed: dict[SendBuffer, int] = {}
        """By send buffer, the newest sequence number for which no flush waits yet. The publisher adds to it."""
        self.waiting: deque[_Flush] = deque()

    def begin(self) -> asyncio.Future[bool]:
        """Return a future that is set to True when all events published so far are settled. Pass it to `abandon` if
        the wait ends in another way."""
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.waiting.append(_Flush(done, self.unclaimed))
        self.unclaimed = {}
        self.advance()
        return done

    def advance(self) -> None:
        """Complete the flushes whose events are all settled."""
        while self.waiting:
            done, wanted = self.waiting[0]
            while wanted:
                box, seq = wanted.popitem()
                if not box.is_settled(seq):
                    wanted[box] = seq
                    return
            self.waiting.popleft()
            if not done.done():
                done.set_result(True)

    def abandon(self, done: asyncio.Future[bool]) -> None:
        """Remove a flush that no longer waits, and leave its unsettled events to the next one."""
        for at, flush in enumerate(self.waiting):
            if flush.done is done:
                del self.waiting[at]
                heir = self.waiting[at].wanted if at < len(self.waiting) else self.unclaimed
                # Settled send buffers may have been evicted, and would pile up behind a topic that stays stuck.
                heir.update({box: seq for box, seq in flush.wanted.items() if not box.is_settled(seq)} | heir)
                return

    def fail(self) -> None:
        """Set the future of every waiting flush to False, because nothing more will be acknowledged."""
        for done, _ in self.waiting:
            if not done.done():
                done.set_result(False)
