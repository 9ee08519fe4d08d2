"""`Backlog`: the events that were published before a listener stops, and that have not reached its queue yet.

They wait at the hub if the listener has fallen behind. Only the hub knows them, so it is asked as in
`Subscription.settle`. Its answer fixes the end of the backlog, so that a busy publisher cannot prolong the wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from broker.protocol.reports.positions import SequenceKey
from broker.protocol.topics.handshake import Phase
from broker.spoke.topics.subscription import Subscription

__all__ = ["Backlog"]

POLL_INTERVAL: Final = 0.005
"""Seconds between checks whether the hub has answered, and whether the backlog has arrived."""


class Backlog:
    """The backlog of one subscription. Creating it asks the hub which events exist."""

    def __init__(self, events: Subscription) -> None:
        self._events, handshake = events, events.handshake
        self._requests: set[str] = set()
        self._was_asked = events._owner.connected and not events._ended
        if self._was_asked and handshake.phase is not Phase.ASSUMED:
            earlier = set(handshake.open_requests)  # the reply to a resume comes only when the hub has sent everything
            events._owner.resubscribe(events)
            self._requests = handshake.open_requests - earlier
        self._ends: dict[SequenceKey, int] | None = None
        """The last sequence number of each publisher of which events were missing when the hub answered."""

    @property
    def is_known(self) -> bool:
        """Whether `count` covers all events, because the hub has answered or never had the subscription."""
        phase = self._events.handshake.phase
        if phase is Phase.ASSUMED:  # this hub gives no answer, but has been sending unless it was asked to pause
            return self._was_asked and not self._events.paused
        return phase is Phase.UNCONFIRMED or self._ends is not None

    def count(self) -> int:
        """Count the events of the backlog that are missing, or wait behind a missing one."""
        ends = self._find_ends() if self._ends is None else self._ends
        verdicts = ((self._events.verdict_of(key), end) for key, end in ends.items())
        return sum(max(end - one.missing[0][0] + 1, 0) for one, end in verdicts if one is not None and one.missing)

    async def wait(self, deadline: float, *, is_read: bool) -> None:
        """Wait for the hub's answer and, if the subscription ``is_read`` meanwhile, until the backlog is in its queue.
        ``deadline`` is a time of the event loop."""
        events = self._events

        def is_answered() -> bool:
            return self._was_asked and self._requests.isdisjoint(events.handshake.open_requests)

        async def wait_until(condition: Callable[[], bool]) -> None:
            while not (events._ended or condition()) and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL)

        await wait_until(lambda: is_answered() or not (self._was_asked and events._owner.connected))
        if is_answered():
            self._ends = self._find_ends()
        if is_read:
            await wait_until(lambda: not self.count())

    def _find_ends(self) -> dict[SequenceKey, int]:
        return {(one.topic, one.author, one.epoch): one.known for one in self._events.verdicts if one.missing}
