"""Follows the events that the jobs of consumer groups have published through one spoke (see handlers/results.py).

A job is acknowledged only after its events, and only that makes room in an ``until_acked`` topic. So the spoke asks the
hub for an *overdraft* for them (hub/topics/holding.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Set
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker.errors import AccessDenied, BrokerError, Closed
from broker.runtime.owner_loop import Caller, OwnerLoop
from broker.spoke.handlers.results import Results, current_results
from broker.spoke.link.link import Link
from broker.spoke.topics.send_buffer import SendBuffer, SendBuffers

__all__ = ["PublishedResults"]

TOPIC_BYTES: Final = 512
"""The bytes of a frame that are allowed for each topic that ``topic.flush`` names."""


@dataclass(eq=False, slots=True)
class _BufferedResults:
    """The `TopicResults` in one send buffer, between the sequence numbers ``first`` and ``last``.

    Attributes:
        wait_for: The wait for them.
        callers: The tasks and threads that have published them.
    """

    box: SendBuffer
    wait_for: Callable[[_BufferedResults, Results], Awaitable[None]]
    first: int
    last: int = 0
    callers: set[Caller] = field(default_factory=set)

    @property
    def topic(self) -> str:
        return self.box.publication.topic

    @property
    def is_acknowledged(self) -> bool:
        return self.box.publication.acked >= self.last and self.failure() is None

    def add(self, seq: int, caller: Caller) -> None:
        self.last = seq
        self.callers.add(caller)

    def failure(self) -> BrokerError | None:
        box = self.box
        if box.given_up is not None and self.first <= box.given_up[0]:
            return box.given_up[1]
        if box.refused is not None and box.publication.acked < self.last:
            return AccessDenied(f"{self.topic}: {box.refused.removeprefix(f'{AccessDenied.code}: ')}")
        return None

    def wait(self, results: Results) -> Awaitable[None]:
        return self.wait_for(self, results)


class _Overdraft(NamedTuple):
    """The newest event of a topic that a job needs stored, and whether the job's own group reads that topic."""

    last: int
    is_own: bool


class PublishedResults:
    """Adds a publisher's events to the `Results` of their jobs, and waits for them.

    Args:
        hurry: Has the publisher send a ``topic.flush``.
        on_told: Takes a buffer and its callers, whose refusal a job's failure has reported.
    """

    def __init__(
        self,
        link: Link,
        boxes: SendBuffers,
        hurry: Callable[[], None],
        on_told: Callable[[SendBuffer, Set[Caller]], None],
    ) -> None:
        self._link = link
        self._boxes = boxes
        self._hurry = hurry
        self._on_told = on_told
        self.owner = OwnerLoop("the spoke through which the job has published")
        self.overdrafts: dict[SendBuffer, _Overdraft] = {}
        self.is_closed = False

    def add(self, box: SendBuffer, seq: int, caller: Caller, *, is_confirmed: bool) -> None:
        """Record an event that the current context has published. Its caller waits itself if it ``is_confirmed``."""
        for results in current_results():
            if not is_confirmed:
                if (events := results.topics.get(box)) is None:
                    events = results.begin_topic(box, _BufferedResults(box, self._wait, seq))
                events.add(seq, caller)
            self._ask_for_overdraft(box, is_own=results.is_own(box.publication.topic))

    def _ask_for_overdraft(self, box: SendBuffer, *, is_own: bool) -> None:
        if self._link.hub_is_plain:
            return
        was_own = box in self.overdrafts and self.overdrafts[box].is_own
        self.overdrafts[box] = _Overdraft(box.publication.next_seq - 1, is_own or was_own)
        self._hurry()

    def flush_detail(self) -> dict[str, list[str]]:
        """Return the detail of a ``topic.flush`` that asks for the overdrafts which are still needed."""
        self.overdrafts = {box: one for box, one in self.overdrafts.items() if not box.is_settled(one.last)}
        detail: dict[str, list[str]] = {}
        for box in list(self.overdrafts)[-max(1, self._link.max_frame_bytes // TOPIC_BYTES) :]:
            detail.setdefault("own" if self.overdrafts[box].is_own else "results", []).append(box.publication.topic)
        return detail

    async def _wait(self, events: _BufferedResults, results: Results) -> None:
        """Do what `Results.wait` does for one topic, from any event loop."""
        box = events.box
        if events.is_acknowledged:
            return None
        if self.owner.is_foreign():
            return await self.owner.run(partial(self._wait, events, results))
        self._hurry()
        while not (box.is_settled(events.last) or self.is_closed):
            for one in self._full_own_topics(box, results):
                self._ask_for_overdraft(one, is_own=True)
            box.waiters.append(waiter := asyncio.get_running_loop().create_future())
            await waiter
        if (error := events.failure()) is not None:
            self._on_told(box, events.callers)
            raise copy(error)
        if box.publication.acked < events.last:
            raise Closed(f"{box.publication.topic}: the spoke was closed before the hub had acknowledged the events")
        return None

    def _full_own_topics(self, box: SendBuffer, results: Results) -> list[SendBuffer]:
        """Return the full topics of a job's group for which its events wait: their own, or any that may share a key."""
        if not box.waits_for_groups:
            return []
        ahead = self._boxes.unacked if box.keyed else [box]
        return [one for one in ahead if one.waits_for_groups and results.is_own(one.publication.topic)]
