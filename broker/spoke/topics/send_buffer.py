"""A publisher's send state: one `SendBuffer` for each topic, and the `SendBuffers` table with their shared limits.

publisher.py decides when events are sent and by which route. protocol/topics/publication.py holds the events.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from broker.errors import BrokerError, Closed
from broker.protocol.text import format_count
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.retained import MAX_RETAINED_BYTES, MAX_RETAINED_DURABLE_BYTES, RetentionBudget
from broker.spoke.topics.refusals import Origins, Refusal

__all__ = ["MAX_TOPICS", "SendBuffer", "SendBuffers", "SwarmSender"]

MAX_TOPICS: Final = 10_000
"""The most topics for which a publishing spoke keeps a send buffer. Each buffer also holds its topic's newest
events, so that they can be resent to a hub that has restarted."""
MAX_UNACKED_BYTES: Final = 256 * 1024 * 1024
"""The most bytes of published events, over all topics of a spoke, that may wait for the hub's acknowledgement. One
topic can use only 1/32 of this, so a few slow topics do not block the others."""
MAX_LISTED_TOPICS: Final = 5
"""The most topics that are named in a closing spoke's warning about unacknowledged events. The rest are
only counted."""


class SwarmSender(Protocol):
    """The interface through which the publisher sends events into the gossip swarms that its spoke has joined."""

    def carried(self, topic: str, epoch: str, acked: int) -> int:
        """Return the number up to which an open swarm has had this spoke's events."""

    def is_open(self, topic: str) -> bool:
        """Return whether this spoke can send a topic's events to its gossip swarm now."""

    def publish(self, topic: str, epoch: str, first_seq: int, frames: list[bytes]) -> bool:
        """Hand consecutive events to a topic's gossip swarm for broadcast. Return False if its queue is full.

        `Publisher.update_route` is called when the queue has capacity again.
        """


@dataclass(eq=False, repr=False, slots=True)
class SendBuffer:
    """The send state of one topic at its publisher: unsent events, the current route, and waiting callers.

    `Publisher` changes its attributes directly.
    """

    publication: Publication
    # Bounded by the publication: only unacknowledged or retained events are ever in here.
    unsent: deque[tuple[int, bytes]] = field(default_factory=deque)
    """The events still to be sent by stream, each with its position among all events of the publisher."""
    live: bool = False
    """Whether this topic's events may be sent on the current connection to the hub. After a connect, they wait
    until the hub has said from which sequence number to continue."""
    by_swarm: bool = False
    """Whether this topic's events are sent to its gossip swarm, because there is no hub."""
    next_for_swarm: int = 1
    """The sequence number of the next event to hand to the swarm, while ``by_swarm``."""
    gossiped: int = 0
    """The highest sequence number of this topic's events that was sent by gossip."""
    stream_only: bool = False
    """Whether the program's latest publish on this topic asked to send only to the hub, never by gossip
    (``carrier="stream"``)."""
    keyed: bool = False
    """Whether the topic has had an event with a key."""
    acked_bytes: int = 0
    """The total bytes of this topic's events that no longer wait for an acknowledgement."""
    waiters: list[asyncio.Future[None]] = field(default_factory=list)
    refused: str | None = None
    """The hub's reason for refusing events published on this topic, or None if it accepts them."""
    refusal: Refusal | None = None
    """The record of this topic's unacknowledged events that the hub refused, kept until the program has been told
    of them."""
    rechecking: bool = False
    """Whether the publisher is waiting for the hub to say if it still refuses events on this topic."""
    origins: Origins = field(default_factory=Origins)
    confirming: OrderedDict[int, asyncio.Future[None]] = field(default_factory=OrderedDict)
    """The futures of the ``publish(confirm=True)`` calls that wait for the hub, by rising sequence number."""
    given_up: tuple[int, BrokerError] | None = None
    """The newest unacknowledged event that can never be sent to the hub, and why."""
    full_until: int = 0
    """The newest event at the hub's last notice that the topic waits for consumer groups to make room."""
    counted_bytes: int = 0
    """This topic's current share of `SendBuffers.unacked_bytes`, the total size of the published events that the hub
    has not acknowledged."""

    @property
    def waits_for_groups(self) -> bool:
        """Whether the hub holds events back until consumer groups have acknowledged earlier ones."""
        return self.publication.acked < self.full_until

    def resend(self, first: int, frames: Iterable[bytes]) -> None:
        """Replace the unsent events with ``frames``, which are the buffered events from sequence number ``first``
        on."""
        self.unsent = deque(zip(self.publication.orders_from(first), frames, strict=False))

    def is_settled(self, seq: int) -> bool:
        """Return whether the hub has acknowledged or refused the events up to ``seq``."""
        return self.publication.acked >= seq or self.refused is not None

    def is_ready(self) -> bool:
        """Return whether ``publish`` can stop waiting: the buffer has capacity, or the hub refuses the topic."""
        return self.refused is not None or not self.publication.full

    def confirm_acknowledged(self) -> None:
        """Wake the callers that wait for events which the hub has now acknowledged."""
        confirming = self.confirming
        while confirming and next(iter(confirming)) <= self.publication.acked:
            if not (confirmation := confirming.popitem(last=False)[1]).done():
                confirmation.set_result(None)

    def fail_confirming(self, seqs: Iterable[int], error: Callable[[], BrokerError]) -> list[asyncio.Future[None]]:
        """Raise an error to the callers that wait for these events, and return the futures of those that were told."""
        waiting = [self.confirming.pop(seq) for seq in list(seqs) if seq in self.confirming]
        told = [confirmation for confirmation in waiting if not confirmation.done()]
        for confirmation in told:
            confirmation.set_exception(error())
        return told

    def advance_swarm(self, seq: int) -> None:
        """Record that all events up to sequence number ``seq`` were handed to the topic's gossip swarm."""
        self.next_for_swarm = seq + 1
        self.publication.gossiped_offline = seq  # these may now be evicted


class _Flush(NamedTuple):
    done: asyncio.Future[bool]
    wanted: dict[SendBuffer, int]


class Flushes:
    """The waiting ``flush`` calls of one publisher, oldest first.

    Their cost grows neither with their number nor with the number of topics. Each flush records only the topics
    published on since the flush before it. It is complete when those are acknowledged and that flush is complete, so an
    acknowledgement has to be compared with the oldest flush only.
    """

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


class SendBuffers(dict[str, SendBuffer]):
    """A publisher's send buffers by topic, at most `MAX_TOPICS`, with the byte limits and waiting callers
    that they share."""

    def __init__(self) -> None:
        super().__init__()
        self.unacked: dict[SendBuffer, None] = {}
        """The send buffers of the topics that have events which the hub has not acknowledged."""
        self._idle: OrderedDict[str, None] = OrderedDict()
        """The topics whose send buffers may be evicted, oldest first: those that the hub has fully acknowledged or
        refuses."""
        self.waiters: list[asyncio.Future[None]] = []
        """The futures of the ``publish`` calls that wait because the limit on topics, or on unacknowledged bytes over
        all topics, is reached."""
        self.unacked_bytes = 0
        self._retained = RetentionBudget(MAX_RETAINED_BYTES)
        self._retained_durable = RetentionBudget(MAX_RETAINED_DURABLE_BYTES)
        self.flushes = Flushes()

    @property
    def full(self) -> bool:
        return self.unacked_bytes >= MAX_UNACKED_BYTES

    @property
    def half_full(self) -> bool:
        return self.unacked_bytes >= MAX_UNACKED_BYTES // 2

    def add(self, publication: Publication) -> SendBuffer:
        """Create the send buffer of a topic that has had no events yet."""
        box = self[publication.topic] = SendBuffer(publication)
        self._idle[publication.topic] = None
        if self.waiters:
            wake_all(self.waiters)
        return box

    def on_published(self, box: SendBuffer, seq: int, size: int) -> None:
        """Account for a topic's new event of ``size`` bytes."""
        box.counted_bytes += size
        self.unacked_bytes += size
        self.flushes.unclaimed[box] = seq
        if box not in self.unacked:
            self.unacked[box] = None
            self._idle.pop(box.publication.topic, None)

    def describe_unacked(self) -> str:
        """Return a list of the unacknowledged events that were not refused, for the log; empty if there are none."""
        left = [box.publication for box in self.unacked if box.refused is None]
        named = [f"topic {one.topic!r}, seq {one.acked + 1} to {one.next_seq - 1}" for one in left[:MAX_LISTED_TOPICS]]
        if len(left) > MAX_LISTED_TOPICS:
            named.append(format_count(len(left) - MAX_LISTED_TOPICS, "more topic"))
        return "; ".join(named)

    def retain(self, box: SendBuffer, *, durable: bool) -> None:
        """Charge a topic's acknowledged events, which are kept for resending, to a memory budget that topics share.
        Durable topics have one budget, and all other topics have another."""
        (self._retained if durable else self._retained_durable).remove(box.publication)
        (self._retained_durable if durable else self._retained).update(box.publication)

    def refresh(self, box: SendBuffer) -> None:
        """Update the shared accounting after one topic's send buffer has changed, and wake the ``publish`` and
        ``flush`` calls that can now continue.

        The accounting covers the unacknowledged bytes, and which topics are idle. Call this after an
        acknowledgement, and when the hub starts or stops refusing the topic.
        """
        publication = box.publication
        if self.get(publication.topic) is not box:
            return  # it has been removed
        self._count(box, publication.unacked_bytes)
        box.origins.forget(publication.acked, publication.next_seq)
        if box.confirming:
            box.confirm_acknowledged()
        if unacked := publication.unacked:
            self.unacked[box] = None
        else:
            self.unacked.pop(box, None)
            self.flushes.unclaimed.pop(box, None)
        # A topic that waits for no acknowledgement may be evicted, which makes room for a caller with a new topic.
        if unacked and box.refused is None:
            self._idle.pop(publication.topic, None)
        elif publication.topic not in self._idle:
            self._idle[publication.topic] = None
            if self.waiters:
                wake_all(self.waiters)
        if self.flushes.waiting:
            self.flushes.advance()

    def evict_idle(self) -> bool:
        """Evict the send buffers of the longest-idle topics to make space for a new topic, and return whether there is
        space now."""
        while len(self) >= MAX_TOPICS and self._idle:
            self.remove(next(iter(self._idle)))
        return len(self) < MAX_TOPICS

    def remove(self, topic: str) -> None:
        """Discard a topic's send buffer with all its events."""
        box = self.pop(topic)
        self.unacked.pop(box, None)
        self.flushes.unclaimed.pop(box, None)
        self._idle.pop(topic, None)
        self._count(box, 0)
        self._retained.remove(box.publication)
        self._retained_durable.remove(box.publication)

    def _count(self, box: SendBuffer, size: int) -> None:
        """Set a topic's share of `unacked_bytes` to ``size``, and wake the callers that a smaller total lets go on."""
        self.unacked_bytes += size - box.counted_bytes
        if size < box.counted_bytes:
            box.acked_bytes += box.counted_bytes - size
            if self.waiters and not self.full:
                wake_all(self.waiters)
        box.counted_bytes = size

    async def wait_acknowledged(self) -> bool:
        """Wait until the hub has acknowledged or refused every event published so far.

        Returns False if the publisher was closed first.
        """
        done = self.flushes.begin()
        try:
            return await done
        except asyncio.CancelledError:
            self.flushes.abandon(done)
            raise

    def release_waiters(self) -> None:
        """Wake every waiting caller, because the publisher is closed and nothing more will be acknowledged."""
        for box in self.values():
            wake_all(box.waiters)
            box.fail_confirming(
                box.confirming,
                lambda: Closed(
                    "the spoke was closed before the hub had acknowledged the event, which may have arrived"
                ),
            )
        wake_all(self.waiters)
        self.flushes.fail()


def wake_all(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
    waiters.clear()
