"""`LogBacklog`: what backlog.py does for a stopping listener, if that listener reads the hub's log."""

from __future__ import annotations

import asyncio

from broker.events import Event
from broker.protocol.log.progress import LogProgress
from broker.spoke.topics.backlog import POLL_INTERVAL, Backlog
from broker.spoke.topics.subscription import Subscription

__all__ = ["LogBacklog", "request_backlog"]


class LogBacklog:
    """The events that wait in the log for a listener that stops. Creating it asks the hub where the log ends."""

    def __init__(self, events: Subscription, progress: LogProgress[Event]) -> None:
        self._events, self._progress = events, progress
        events._owner.resubscribe(events)

    @property
    def is_known(self) -> bool:
        """Whether `count` covers all events, because the hub has answered."""
        return self._events._owner.connected and self._progress.answered >= self._progress.asked

    def count(self) -> int:
        """Count the events of the backlog that have not arrived."""
        return self._progress.waiting

    async def wait(self, deadline: float, *, is_read: bool) -> None:
        """Wait for the hub's answer and, if the subscription ``is_read`` meanwhile, until the backlog is in its queue.
        ``deadline`` is a time of the event loop."""
        events = self._events
        while events._owner.connected and not events._ended and asyncio.get_running_loop().time() < deadline:
            if self.is_known and (self._progress.has_reached_head or not is_read):
                return
            await asyncio.sleep(POLL_INTERVAL)


def request_backlog(events: Subscription) -> Backlog | LogBacklog:
    """Ask the hub which events wait for a subscription, and return the object that tracks their arrival."""
    progress = getattr(events, "progress", None)  # only a subscription to the log has it
    return Backlog(events) if progress is None else LogBacklog(events, progress)
