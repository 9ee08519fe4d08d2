"""The author's side of topics: what was published and how far the hub has it.

``publish`` puts the event into its topic's publication (protocol/topics/publication.py) and returns its place in the
sequence; one pass a loop turn sends what is new. What the hub has not acknowledged is kept, in bounds, and sent again
after a reconnect, starting from what the hub says it has.

A topic that this spoke hears a swarm of goes there and not to the hub, which hears it too. Between the two ways nothing
overtakes: to the swarm only when the hub has acknowledged what went to it, and back by sending it again all that it has
not acknowledged. While the hub is away the swarm goes on alone. Not here: how frames get to the hub (link.py) and into
a swarm (swarms.py).

Events that the hub refuses are either sent again or reported (refusals.py), never both. Until a caller is told, a new
connection tries them again. Once one is told they are dropped, and the topic continues in a new epoch.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple, Protocol

from broker.errors import AccessDenied, BrokerError, CallTimeout, Closed, EventTooLarge, TopicError
from broker.protocol.messages import AckMessage
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.publication import Publication, PublicationLimits
from broker.protocol.wire import GROUPS_CAPABILITY
from broker.runtime.owner_loop import Caller
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.link.link import Link
from broker.spoke.topics.outbox import Outbox, Outboxes, wake_all
from broker.spoke.topics.refusals import Refusal, Refusals, Share, error_for

__all__ = ["Published", "Publisher", "SwarmSender", "check_carrier"]

log = logging.getLogger("broker.spoke")

MAX_SEND_BATCH = 256
"""Events a crossing of the border: enough that its cost does not count, few enough that a lane of 1 MiB takes them."""

SWARM_ACK_TIMEOUT = 4.0
"""Seconds without an acknowledgement of what went into a swarm; a hub holds them back for a slow subscriber's 2 s."""
SWARM_BAR_SECONDS = 30.0
"""Seconds for which the events then go to the hub alone: the swarm's members may have a reason not to take them."""
MAX_LISTED_TOPICS = 5
"""Topics that a warning names; of the others it says how many they are."""
RECHECK_TIMEOUT = 5.0
"""Seconds for the hub to answer whether it still refuses a topic. Without an answer the refusal stands."""
REFUSAL_CODES = ("BAD_TOPIC", "RESERVED_TOPIC", "ACCESS_DENIED")
CARRIERS = ("auto", "stream", "gossip", "datagram")


def check_carrier(carrier: str) -> None:
    """ValueError for one that there is not."""
    if carrier not in CARRIERS:
        raise ValueError(f"carrier {carrier!r} is not there; {', '.join(CARRIERS)} are")


class SwarmSender(Protocol):
    """The swarms that this spoke hears."""

    def is_open(self, topic: str) -> bool:
        """Whether a topic's events go into its swarm."""

    def publish(self, topic: str, epoch: str, first_seq: int, frames: list[bytes]) -> bool:
        """False: there is no room; `Publisher.look` follows when there is."""

    def message_bytes(self, topic: str) -> int:
        """The bytes of events that fill a gossip message."""

    def max_event_bytes(self, topic: str) -> int:
        """The largest event that the swarm carries; the hub gets a larger one by stream too."""


class Published(NamedTuple):
    """The place of an event in its author's sequence on that topic."""

    epoch: str
    seq: int


class Publisher(Component):
    """All publications of one spoke, each made by ``publication``. ``caller`` returns the origin of a call."""

    def __init__(
        self,
        link: Link,
        swarms: SwarmSender,
        *,
        publication: Callable[..., Publication] = Publication,
        caller: Callable[[], Caller] = lambda: None,
    ) -> None:
        self._link, self._swarms, self._publication, self._caller = link, swarms, publication, caller
        self._send, self._clock = link.send_topics, link.clock
        self.controls = {"topic.ack": self.on_ack}
        self._limits = PublicationLimits(max_event_bytes=link.max_frame_bytes)
        self._boxes = Outboxes()
        self._connected = False
        self.hub_acknowledges = True
        """Whether the hub does."""
        self._hub_supports_ttl = True
        self._store_failure: HubRefusal | None = None
        self._pump_due = False
        self._sending: dict[str, Outbox] = {}
        """Publications that have something to send."""
        self._refusals = Refusals()
        self._leaving = self._closed = False
        """Takes no more events; sends none either."""
        self.published = self.given_up = self.gone = 0

    async def publish(
        self,
        topic: str,
        detail: Any,
        *,
        timeout: float | None,
        stream_only: bool = False,
        id: str | None = None,
        extra_meta: dict[str, Any] | None = None,
    ) -> Published:
        """Waits while the topic's buffer is full (the hub is away, or holds publishers back). ``more``: its meta."""
        if extra_meta and "ttl" in extra_meta and not self._hub_supports_ttl:
            raise TopicError(f"{topic}: this hub knows no ttl; it takes a newer one", code="NOT_KEPT")
        boxes = self._boxes
        while True:
            box = boxes.get(topic) or await self._open(topic, timeout)
            if self._leaving:
                raise Closed("the spoke was closed")
            if box.refused is not None:
                await self._recheck(box, timeout)
                continue
            if box.stream_only is not stream_only:
                box.stream_only = stream_only
                self.update_route(topic)
            if box.publication.full:
                await self._wait(box.waiters, box.is_ready, f"event on {topic}", timeout)
            elif (
                boxes.full and box.publication.gossiped_offline is None
            ):  # without a hub, a swarm's topic makes its own room
                await self._wait(boxes.waiters, lambda: not boxes.full, f"event on {topic}", timeout)
            else:
                break
        publication = box.publication
        seq = publication.next_seq
        frame = publication.publish(detail, int(self._clock.time() * 1000), id, extra_meta=extra_meta)
        caller, origins = self._caller(), box.origins
        if not origins or origins[-1][1] is not caller:
            origins.append((seq, caller))
            self._refusals.on_publish(caller)
        box.counted_bytes += len(frame)
        boxes.unacked_bytes += len(frame)
        if box not in boxes.unacked:
            boxes.refresh(box)
        if not box.by_swarm:
            box.unsent.append(frame)
        self.published += 1
        self._schedule(box)
        return Published(publication.epoch, seq)

    async def flush(self, timeout: float | None) -> None:
        """Wait until the hub has acknowledged or refused everything published so far. See `Spoke.flush`."""
        settled: bool | None = None
        with self._refusals.flushing() as reported_meanwhile, suppress(TimeoutError):
            settled = await self._boxes.wait_acknowledged(timeout)
        if refused := self._take_refusals() + reported_meanwhile:
            raise error_for(refused)
        if settled is None:
            raise self._timeout_error(
                f"the hub has not acknowledged {self.unacknowledged} events within {timeout} s; "
                "they are kept and go on being sent while this spoke runs"
            )
        if not settled:
            raise Closed(f"the spoke was closed before the hub had acknowledged {self.unacknowledged} events")

    def report_failure(self, topic: str, error: BrokerError) -> None:
        """Have the next flush report that one event was not published, because its own caller has moved on."""
        reason = error if isinstance(error, EventTooLarge) else str(error)
        self._refusals.add(Refusal(topic, reason, Counter[Caller]([None])))

    def raise_unreported(self) -> None:
        """Raise for the refusals that the program has not been told of."""
        if refused := self._refusals.unreported():
            raise error_for(refused)

    async def finish(self) -> None:
        """Takes no more events, and returns when the hub has acknowledged those that it took."""
        self._leaving = True
        if not self._closed:
            await self._boxes.wait_acknowledged(None)

    def _timeout_error(self, message: str) -> CallTimeout:
        if self._store_failure is not None:
            message += f"\nthe hub's store fails: {self._store_failure.message}"
        return CallTimeout(message, details={"unacknowledged": self.unacknowledged})

    @property
    def unacknowledged(self) -> int:
        return sum(box.publication.unacked for box in self._boxes.unacked if box.refused is None)

    # What the link tells it.

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """Tells the hub how far each publication is; its answer (topic.ack) says where to go on. A hub that does not
        acknowledge is sent everything once, from the first event not yet sent."""
        acknowledges, max_frame_bytes = "topic.ack" in hub.registration.capabilities, hub.max_frame_bytes
        self._connected, self.hub_acknowledges = True, acknowledges
        self._hub_supports_ttl, self._store_failure = GROUPS_CAPABILITY in hub.registration.capabilities, None
        self._limits = replace(self._limits, max_event_bytes=max_frame_bytes)
        if self._boxes.flushing:  # it has stopped waiting for the refused events, and will report them
            for box in [box for box in self._boxes.unacked if box.refused is not None]:
                self._drop_refused(box)
        for box in self._boxes.values():
            self._apply_size_limit(box, max_frame_bytes)
            box.live = not acknowledges
            self._lift_refusal(box)  # the hub, or its rules, may be different
            box.by_swarm, box.held_from, box.publication.gossiped_offline = False, None, None
            if acknowledges:
                box.unsent.clear()
                self._send_head(box)
            else:
                self._schedule(box)

    def _send_head(self, box: Outbox) -> None:
        head = {**box.publication.head(), "acked": box.publication.acked}
        self._link.control("topic.head", head | ({"gossip": box.gossiped} if box.gossiped else {}))

    def on_hub_disconnected(self) -> None:
        self._connected = False
        self._sending.clear()
        for topic, box in self._boxes.items():
            box.live, box.window = False, None
            self._end_recheck(box)
            self.update_route(topic)

    def on_ack(self, detail: Any) -> None:
        said = AckMessage.read(detail)
        box, seq, window = self._boxes.get(said.topic), said.seq, said.window and max(0, said.window)
        if box is None or said.epoch != box.publication.epoch:
            return
        if not box.live and box.refusal is None:
            self._lift_refusal(box)
            self._resume(box, seq)
        box.window = window
        if box.by_swarm:
            box.holding.on_ack(seq, self._clock.monotonic())
        if box.publication.ack(seq) or window == 0:  # 0: it has heard all that it let go, and others have not
            box.acked_at = self._clock.monotonic()
            if self._store_failure is not None and self._store_failure.about == said.topic:
                self._store_failure = None
        self._boxes.retain(box, durable=bool(said.durable))
        if box.refusal is not None:  # these events were accepted before the refusal
            self._record_refusal(box)
        self._on_capacity_freed(box)
        if box.by_swarm or box.held_from is not None:
            self._schedule(box)

    def _resume(self, box: Outbox, seq: int) -> None:
        resume = box.publication.resume(seq)
        box.unsent, box.live = deque(resume.frames), True
        if resume.gone is not None and resume.gone[1] > box.publication.acked:
            self._report_unsendable(box, max(resume.gone[0], box.publication.acked + 1), resume.gone[1])
        self.update_route(box.publication.topic)
        self._schedule(box)

    def _report_unsendable(self, box: Outbox, a: int, b: int) -> None:
        """The swarm had them while the hub was away, and this spoke has them no more."""
        self.gone += b - a + 1
        log.warning(
            "%s: events %d to %d were published while the hub was away, and are no longer here to be sent to it; "
            "what no other spoke has of them is lost to late subscribers",
            *(box.publication.topic, a, b),
        )

    def update_route(self, topic: str) -> None:
        """The swarm of a topic is heard, is heard no more, or has room again."""
        if (box := self._boxes.get(topic)) is None:
            return
        swarm = self._swarms.is_open(topic) and not box.stream_only and self.hub_acknowledges
        swarm = swarm and (self._clock.monotonic() >= box.swarm_barred_until or not self._connected)
        if not swarm and box.by_swarm:
            self._switch_to_stream(box)
        elif swarm and not self._connected and not box.by_swarm:
            self._switch_to_swarm(box, max(box.publication.acked, box.gossiped) + 1)
        elif swarm and box.live and not box.by_swarm:
            if box.held_from is None:
                box.held_from = box.publication.next_seq
        elif not swarm:
            box.held_from = None
        box.publication.gossiped_offline = box.next_for_swarm - 1 if box.by_swarm and not self._connected else None
        self._on_capacity_freed(box)
        self._schedule(box)

    def _switch_to_swarm(self, box: Outbox, first: int) -> None:
        box.by_swarm, box.held_from, box.next_for_swarm, box.streamed = True, None, first, 0
        box.acked_at = self._clock.monotonic()
        box.unsent.clear()
        box.holding.reset()

    def _switch_to_stream(self, box: Outbox) -> None:
        """What the hub did not hear by the swarm comes again, in order."""
        box.by_swarm = False
        publication = box.publication
        runs = publication.runs(publication.acked + 1, publication.next_seq - 1) if box.live else []
        box.unsent = deque(frame for _, frames in runs for frame in frames)

    def check_swarm_acks(self, topic: str) -> None:
        """Comes after a rest. A hub that does not acknowledge what the swarm has may not take it from there: batches of
        an author that comes back with its clock set back, say, are old news to whoever knew it before."""
        if (box := self._boxes.get(topic)) is None:
            return
        now = self._clock.monotonic()
        if self._connected and box.by_swarm and box.publication.unacked and now - box.acked_at >= SWARM_ACK_TIMEOUT:
            log.warning("%s: the hub does not acknowledge what goes into the swarm; it goes by stream now", topic)
            box.swarm_barred_until = now + SWARM_BAR_SECONDS
        self.update_route(topic)

    def newest_gossiped(self, topic: str) -> tuple[str, int] | None:
        """Epoch and number of the newest event that the topic's swarm was given; None if it was given none."""
        box = self._boxes.get(topic)
        return (box.publication.epoch, box.gossiped) if box is not None and box.gossiped else None

    def is_acknowledged(self, topic: str) -> bool:
        """Whether the hub has all that was published on a topic."""
        return (box := self._boxes.get(topic)) is None or not box.publication.unacked

    def publication_of(self, topic: str, epoch: str) -> Publication | None:
        """What was published on a topic in this epoch."""
        box = self._boxes.get(topic)
        return box.publication if box is not None and box.publication.epoch == epoch else None

    def on_refusal(self, complaint: HubRefusal) -> None:
        """Handle the hub's refusal of a topic. It names no event, so all unacknowledged ones count as refused."""
        code, message, topic, action = complaint
        if code == "STORE_FAILS":
            self._store_failure = complaint
        if code in REFUSAL_CODES and action in (None, "publish") and (box := self._boxes.get(topic)) is not None:
            first, box.refused, box.rechecking = box.refused is None, f"{code}: {message}", False
            box.unsent.clear()
            self._sending.pop(topic, None)
            wake_all(box.waiters)
            self._boxes.refresh(box)
            if first:
                self._record_refusal(box)
            if self._boxes.half_full:  # refused events must not fill the buffer that all topics share
                self._drop_refused(box)

    def close(self) -> None:
        """What waits for more to go with it goes; whoever waits is told; nothing is sent any more, and the log has what
        the hub may not have."""
        if self._closed:
            return
        for topic, box in self._boxes.items():
            box.holding.reset()
            if box.by_swarm:
                self._sending[topic] = box
        self._pump()
        self._leaving = self._closed = True
        self._boxes.release_waiters()
        if refused := self._refusals.unreported():
            log.warning("this spoke ends, and no flush has reported these refused events: %s", error_for(refused))
        if left := [box.publication for box in self._boxes.unacked if box.refused is None]:
            named = [f"{one.topic} {one.acked + 1} to {one.next_seq - 1}" for one in left[:MAX_LISTED_TOPICS]]
            others = [f"{len(left) - MAX_LISTED_TOPICS} more topics"] if len(left) > MAX_LISTED_TOPICS else []
            log.warning(
                "this spoke ends; events that the hub has not acknowledged and that may be lost: %d (%s)",
                *(self.unacknowledged, ", ".join(named + others)),
            )

    def on_hub_writable(self) -> None:
        """The path has room again."""
        self._pump()

    # Refusals.

    def _record_refusal(self, box: Outbox) -> None:
        """Record a refused topic's unacknowledged events, replacing an earlier record of them."""
        self._withdraw_refusal(box)
        publication = box.publication
        if box.refused is not None and publication.unacked:
            callers = box.origins.callers(publication.acked + 1, publication.next_seq - 1)
            box.refusal = Refusal(publication.topic, box.refused, callers)
            self._refusals.add(box.refusal)

    def _withdraw_refusal(self, box: Outbox) -> None:
        if box.refusal is not None:
            self._refusals.withdraw(box.refusal)
            box.refusal = None

    def _lift_refusal(self, box: Outbox) -> None:
        if box.refused is not None:
            box.refused = None
            self._withdraw_refusal(box)
            self._end_recheck(box)
            self._boxes.refresh(box)

    def _drop_refused(self, box: Outbox) -> Outbox:
        """Drop a topic's refused events, if it has any, and return its outbox.

        That begins a new epoch, so subscribers see no gap for events that the hub never accepted.
        """
        if not box.publication.unacked:
            return box
        topic = box.publication.topic
        box.live, box.by_swarm, box.held_from = False, False, None  # a timer may still refer to it
        self._sending.pop(topic, None)
        self._boxes.remove(topic)
        new = self._new_box(topic)
        new.refused = box.refused
        self._boxes.refresh(new)
        return new

    def _take_refusals(self, topic: str | None = None) -> list[Share]:
        """Return the refusals to report to the current caller, and drop their events."""
        shares = self._refusals.take(self._caller(), topic)
        for refusal, _ in shares:
            if (box := self._boxes.get(refusal.topic)) is not None and box.refusal is refusal:
                self._drop_refused(box)
        return shares

    async def _recheck(self, box: Outbox, timeout: float | None) -> None:
        """Ask the hub whether it still refuses a topic, and raise AccessDenied unless it has stopped."""
        box = self._drop_refused(box)
        if self._connected and self.hub_acknowledges and not box.rechecking:
            box.rechecking, box.live = True, False
            self._send_head(box)
        with suppress(CallTimeout):
            wait = RECHECK_TIMEOUT if timeout is None else min(timeout, RECHECK_TIMEOUT)
            await self._wait(box.waiters, lambda: not box.rechecking, "event", wait)
        if box.refused is not None:
            topic = box.publication.topic
            earlier = self._take_refusals(topic)
            raise AccessDenied(f"{topic}: {box.refused}" + (f"\nearlier, {error_for(earlier)}" if earlier else ""))

    def _end_recheck(self, box: Outbox) -> None:
        if box.rechecking:
            box.rechecking = False
            wake_all(box.waiters)

    # Inside.

    async def _open(self, topic: str, timeout: float | None) -> Outbox:
        check_topic(topic)
        await self._wait(self._boxes.waiters, self._boxes.evict_idle, f"topic, {topic},", timeout)
        if (other := self._boxes.get(topic)) is not None:
            return other  # somebody else waited too
        box = self._new_box(topic)
        box.live = self._connected
        self.update_route(topic)
        return box

    def _new_box(self, topic: str) -> Outbox:
        epoch = self._link.rng.randbytes(8).hex()
        box = self._boxes[topic] = Outbox(self._publication(topic, self._link.node_id, epoch, self._limits))
        return box

    def _apply_size_limit(self, box: Outbox, most: int) -> None:
        """What is numbered already and too large for this hub can go nowhere: its author is told, and its subscribers
        by the hole in the sequence."""
        gone = box.publication.set_max_event_bytes(most)
        if not gone:
            return
        box.unsent = deque(frame for frame in box.unsent if len(frame) <= most)
        self.given_up += len(gone)
        (seq, size), others = gone[0], len(gone) - 1
        also = f" (and {others} more)" if others else ""
        error = EventTooLarge(
            f"{box.publication.topic}: event {seq}{also} of {size} bytes was published before this hub was there, "
            f"which takes {most}; it is given up and subscribers see it lost. "
            "Raise limits.max_frame_bytes there, or send a reference to the data.",
            size=size,
            limit=most,
        )
        log.warning("%s", error)
        callers = Counter[Caller]()
        for seq, _ in gone:
            callers.update(box.origins.callers(seq, seq))
        self._refusals.add(Refusal(box.publication.topic, error, callers))
        self._on_capacity_freed(box)

    async def _wait(
        self, waiters: deque[asyncio.Future[None]], ready: Callable[[], bool], what: str, timeout: float | None
    ) -> None:
        """Who waited looks at everything again afterwards: the topic may have been forgotten, or this spoke leaves."""

        def over() -> bool:
            return self._leaving or ready()

        if over():
            return
        try:
            async with asyncio.timeout(timeout):
                while not over():
                    waiters.append(waiter := asyncio.get_running_loop().create_future())
                    await waiter
        except TimeoutError:
            raise self._timeout_error(
                f"no room for another {what} within {timeout} s: {self.unacknowledged} wait for the "
                "hub's acknowledgement; it is away, or a slow subscriber holds publishers back"
            ) from None

    def _on_capacity_freed(self, box: Outbox) -> None:
        if box.waiters and not box.publication.full:
            wake_all(box.waiters)
        self._boxes.refresh(box)

    def _schedule(self, box: Outbox) -> None:
        """What a turn of the loop publishes is sent in one go."""
        if box.by_swarm or box.held_from is not None or (self._connected and box.live and box.unsent):
            self._sending[box.publication.topic] = box
            if not self._pump_due:
                self._pump_due = True
                self._clock.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        if self._closed:
            return
        for topic, box in list(self._sending.items()):
            if not self._pump_one(box):
                return
            del self._sending[topic]

    def _pump_one(self, box: Outbox) -> bool:
        """False when the path is full; ``hub_drained`` comes when it has room."""
        if box.held_from is not None:
            if box.publication.acked + 1 >= box.held_from or box.window == 0:  # 0: the hub holds the rest back
                self._switch_to_swarm(box, box.publication.acked + 1)
            elif not self._pump_stream(box, len(box.unsent) - (box.publication.next_seq - box.held_from)):
                return False
        if box.by_swarm:
            self._pump_swarm(box)
            return True
        return box.held_from is not None or self._pump_stream(box, len(box.unsent))

    def _pump_swarm(self, box: Outbox) -> None:
        """What has no room waits for `look`, what is beyond the window for an acknowledgement, and while those are late
        (protocol/gossip/batching.py) what fills no message for that or for a moment."""
        publication, topic, before = box.publication, box.publication.topic, box.next_for_swarm
        newest, now = publication.next_seq - 1, self._clock.monotonic()
        if self._connected and box.window is not None:
            newest = min(newest, publication.acked + box.window)
            if box.next_for_swarm <= newest and (
                wait := box.batching_delay(newest, self._swarms.message_bytes(topic), now)
            ):
                if box.timer is None:
                    box.timer = self._clock.call_later(wait, self._on_batching_timer, box)
                return
        while box.next_for_swarm <= newest:
            last = min(newest, box.next_for_swarm + MAX_SEND_BATCH - 1)
            for first, frames in publication.runs(box.next_for_swarm, last):
                if not self._swarms.publish(topic, publication.epoch, first, frames):
                    box.advance_swarm(first - 1)
                    return
                box.gossiped = first + len(frames) - 1
                self._send_large(box, first, frames)
            box.advance_swarm(last)
        if box.next_for_swarm != before:
            box.holding.on_sent(box.next_for_swarm - 1, now)
            self._on_capacity_freed(box)

    def _on_batching_timer(self, box: Outbox) -> None:
        box.timer = None
        self._schedule(box)

    def _send_large(self, box: Outbox, first: int, frames: list[bytes]) -> None:
        """The swarm only names these. Each goes behind all that is not acknowledged: a hub that has left the swarm
        would take it across the gap. The hub asks for what finds no room here."""
        publication = box.publication
        most = self._swarms.max_event_bytes(publication.topic)
        if not self._connected or max(map(len, frames)) <= most:
            return
        last = max(seq for seq, frame in enumerate(frames, first) if len(frame) > most)
        for begin, run in publication.runs(max(publication.acked, box.streamed) + 1, last):
            for seq, frame in enumerate(run, begin):
                if not self._send([frame]):
                    return
                box.streamed = seq

    def _pump_stream(self, box: Outbox, most: int) -> bool:
        unsent = box.unsent
        while most > 0:
            batch = list(islice(unsent, min(MAX_SEND_BATCH, most)))
            most -= len(batch)
            if not self._connected or not self._send(batch):
                return False
            for _ in batch:
                unsent.popleft()
            if not self.hub_acknowledges:
                box.publication.ack(box.publication.next_seq - 1 - len(unsent))
                self._boxes.retain(box, durable=False)
                self._on_capacity_freed(box)
        return True
