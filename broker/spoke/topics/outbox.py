"""The topics of an author. Of each: what it published, what of that is still to go, who waits for room. Of all of them:
which wait for the hub, who waits for those, and which make room for others.

Not here: when something goes and which way (publisher.py), and what is kept for whom (protocol/topics/publication.py).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import Final

from broker.protocol.gossip.batching import BatchDelay
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.retained import MAX_RETAINED_BYTES, MAX_RETAINED_DURABLE_BYTES, RetentionBudget
from broker.runtime.clock import Timer
from broker.spoke.topics.refusals import Origins, Refusal

__all__ = ["MAX_TOPICS", "Outbox", "Outboxes"]

MAX_TOPICS: Final = 10_000
"""Topics of one spoke at a time; each keeps its newest events for a hub that lost its memory."""
MAX_UNACKED_BYTES: Final = 256 * 1024 * 1024
"""Unacknowledged events of all topics together. One topic fills a 32nd of it, so a few slow ones block no others."""


class Outbox:
    """State that the publisher changes; what it can tell by itself are its methods."""

    __slots__ = (
        "acked_at",
        "by_swarm",
        "counted_bytes",
        "gossiped",
        "held_from",
        "holding",
        "live",
        "next_for_swarm",
        "origins",
        "publication",
        "rechecking",
        "refusal",
        "refused",
        "stream_only",
        "streamed",
        "swarm_barred_until",
        "timer",
        "unsent",
        "waiters",
        "window",
    )  # fmt: skip

    def __init__(self, publication: Publication) -> None:
        self.publication = publication
        # Bounded by the publication: only unacknowledged or retained events are ever in here.
        self.unsent: deque[bytes] = deque()
        self.live = False
        self.by_swarm = False
        """``unsent`` is for the stream; what is for the swarm begins at ``next``."""
        self.next_for_swarm = 1
        self.gossiped = 0
        """The newest that a swarm was given."""
        self.streamed = 0
        """The newest of those that went by stream too."""
        self.window: int | None = None
        """Events that may be in the swarm unacknowledged while the hub is there."""
        self.holding = BatchDelay()
        """Of what is in the swarm."""
        self.timer: Timer | None = None
        """For what is held."""
        self.stream_only = False
        """So its author wants it."""
        self.acked_at = self.swarm_barred_until = 0.0
        self.held_from: int | None = None
        """What is numbered from here on waits for the swarm, until the hub has all that went by stream."""
        self.waiters: deque[asyncio.Future[None]] = deque()
        self.refused: str | None = None
        """The hub's reason, while it refuses this topic."""
        self.refusal: Refusal | None = None
        """The refusal of the unacknowledged events, as long as nobody has been told of it."""
        self.rechecking = False
        """Whether the hub has yet to answer if it still refuses this topic."""
        self.origins = Origins()
        self.counted_bytes = 0
        """This topic's part of `Outboxes.unacked_bytes`."""

    def is_ready(self) -> bool:
        """Whether another event need not wait; if the hub does not take it, it need not either."""
        return self.refused is not None or not self.publication.full

    def advance_swarm(self, seq: int) -> None:
        """The swarm has had everything up to this number."""
        self.next_for_swarm = seq + 1
        if self.publication.gossiped_offline is not None:
            self.publication.gossiped_offline = seq

    def batching_delay(self, newest: int, message_bytes: int, now: float) -> float:
        """Seconds for which what is next for the swarm, up to ``newest``, waits for more to go with it. What fills a
        message, as far as the mean size of what is not acknowledged tells, does not."""
        publication = self.publication
        if (newest + 1 - self.next_for_swarm) * publication.unacked_bytes >= message_bytes * publication.unacked:
            return 0.0
        return self.holding.delay(now)


class Outboxes(dict[str, Outbox]):
    """By topic, at most `MAX_TOPICS`."""

    def __init__(self) -> None:
        super().__init__()
        self.unacked: dict[Outbox, None] = {}
        """Those of whose events some are not acknowledged."""
        self._idle: OrderedDict[str, None] = OrderedDict()
        """Those that may be forgotten, oldest first: the others, and what the hub does not take."""
        self.waiters: deque[asyncio.Future[None]] = deque()
        """Callers that wait for room for another topic, or for `full` to end."""
        self.unacked_bytes = 0
        self._retained = RetentionBudget(MAX_RETAINED_BYTES)
        self._retained_durable = RetentionBudget(MAX_RETAINED_DURABLE_BYTES)
        self._flushes: dict[asyncio.Future[None], dict[Outbox, int]] = {}
        """Who waits for acknowledgements, and up to which number of each topic still."""

    @property
    def full(self) -> bool:
        return self.unacked_bytes >= MAX_UNACKED_BYTES

    @property
    def half_full(self) -> bool:
        return self.unacked_bytes >= MAX_UNACKED_BYTES // 2

    @property
    def flushing(self) -> bool:
        return bool(self._flushes)

    def retain(self, box: Outbox, *, durable: bool) -> None:
        """Count a topic's acknowledged events against the budget for their kind."""
        (self._retained if durable else self._retained_durable).remove(box.publication)
        (self._retained_durable if durable else self._retained).update(box.publication)

    def refresh(self, box: Outbox) -> None:
        """It has its first open event, something of it was acknowledged, or the hub has another mind about it."""
        publication = box.publication
        if self.get(publication.topic) is not box:
            return  # forgotten
        self._count(box, publication.unacked_bytes)
        box.origins.forget(publication.acked, publication.next_seq)
        if publication.unacked:
            self.unacked[box] = None
        else:
            self.unacked.pop(box, None)
        if publication.unacked and box.refused is None:
            self._idle.pop(publication.topic, None)
        elif publication.topic not in self._idle:
            self._idle[publication.topic] = None
            wake_all(self.waiters)
        for done, wanted in self._flushes.items():
            if box in wanted and (publication.acked >= wanted[box] or box.refused is not None):
                del wanted[box]
                if not (wanted or done.done()):
                    done.set_result(None)

    def evict_idle(self) -> bool:
        """For another topic: the one that has had nothing open for longest is forgotten. False: all have."""
        while len(self) >= MAX_TOPICS and self._idle:
            self.remove(next(iter(self._idle)))
        return len(self) < MAX_TOPICS

    def remove(self, topic: str) -> None:
        """Drop a topic with all its events."""
        box = self.pop(topic)
        self.unacked.pop(box, None)
        self._idle.pop(topic, None)
        self._count(box, 0)
        self._retained.remove(box.publication)
        self._retained_durable.remove(box.publication)

    def _count(self, box: Outbox, size: int) -> None:
        self.unacked_bytes += size - box.counted_bytes
        if size < box.counted_bytes and not self.full:
            wake_all(self.waiters)
        box.counted_bytes = size

    async def wait_acknowledged(self, timeout: float | None) -> bool:
        """Returns when everything is acknowledged that is published by now and that the hub takes. False: that will
        not be. TimeoutError."""
        wanted = {box: box.publication.next_seq - 1 for box in self.unacked if box.refused is None}
        if not wanted:
            return True
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._flushes[done] = wanted
        try:
            async with asyncio.timeout(timeout):
                await done
        finally:
            del self._flushes[done]
        return not wanted

    def release_waiters(self) -> None:
        """Nothing more will be acknowledged: whoever waits goes on."""
        for box in self.values():
            wake_all(box.waiters)
        wake_all(self.waiters)
        for done in self._flushes:
            if not done.done():
                done.set_result(None)


def wake_all(waiters: deque[asyncio.Future[None]]) -> None:
    while waiters:
        if not (waiter := waiters.popleft()).done():
            waiter.set_result(None)
