"""Responds to repair requests, in which the hub or another spoke asks this spoke to resend events that it has missed.

A hub is sent this spoke's own events as plain frames, and other publishers' events as the signed batches in which they
arrived. Another swarm member (peer_repair.py) is sent signed batches only. Responses are limited in size and rate, and
the requester asks again for the rest.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from broker import _gossip_ext as ext
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import MAX_FRAME_BYTES, encode
from broker.protocol.messages import RepairMessage, SignedBatch
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.verdict import Repair
from broker.spoke.component import Component
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.link import Link
from broker.spoke.topics.publisher import Publisher

__all__ = ["RepairResponder", "Requester"]

log = logging.getLogger("broker.spoke")

MAX_RESPONSE_BYTES: Final = 262_144
"""The most bytes of events in one response to a request to resend missed events."""
MAX_BYTES_PER_SECOND: Final = 8 * 1024 * 1024
"""The rate limit on all events that a spoke resends to the hub or to other spokes that missed them. The hub of a topic
with a thousand members keeps asking whichever one responds."""


class Requester(NamedTuple):
    """The functions for replying to the hub or gossip swarm member that has asked for missed events.

    ``send`` returns False if the send queue is full. ``control``, if present, sends a control message that is not
    dropped while the connection lasts.
    """

    send: Callable[[list[bytes]], bool]
    control: Callable[[str, Any], None] | None = None
    max_frame_bytes: int = MAX_FRAME_BYTES
    """The largest frame, in bytes, that the hub or spoke asking for missed events accepts."""


class RepairResponder(Component):
    """Resends the events that the hub or another spoke has missed, from this spoke's publish buffer or its cache of
    gossip messages. It also accepts the signed batches of events that are resent to this spoke.

    Args:
        open_batch: Verifies a signed batch and returns its publisher, epoch, first sequence number and events.
    """

    def __init__(
        self, link: Link, swarms: SpokeSwarms, publisher: Publisher, *, open_batch: Callable[..., Any] = ext.open_batch
    ) -> None:
        self._link = link
        self._swarms = swarms
        self._publisher = publisher
        self._open_batch = open_batch
        self._send = link.send_topics
        self._control = link.control
        self.controls = {"topic.repair": self.on_hub_request, "topic.batch": self.on_batch}
        self._tokens = float(MAX_BYTES_PER_SECOND)
        self._refilled_at = 0.0
        self.counts: Counter[str] = Counter()
        self._ask_outboxes: Callable[[Repair], int] = lambda repair: repair.last

    def consult(self, ask_outboxes: Callable[[Repair], int]) -> None:
        """Leave events to the spoke's outboxes. The function returns the number up to which they lack a range."""
        self._ask_outboxes = ask_outboxes

    def on_hub_request(self, detail: Any) -> None:
        """Respond to the hub's request (``topic.repair``) to resend a range of events that it lacks."""
        repair = RepairMessage.read(detail).range
        hub = Requester(self._send, self._control, self._link.max_frame_bytes)
        publication = self._publisher.publication_of(repair.topic, repair.epoch)
        if publication is None or publication.publisher != repair.publisher:
            # The hub acknowledges what a publisher calls lost, and an outbox would then delete it.
            last = self._ask_outboxes(repair) if repair.publisher == self._link.node_id else repair.last
            if repair.first <= last:
                self.respond(hub, repair._replace(last=last))
        elif self._admit_request():
            self._send_own_events(hub, repair, publication)

    def respond(self, requester: Requester, repair: Repair) -> None:
        """Answer a request for missed events with the cached signed gossip messages that hold them, and with
        ``topic.lost`` for the ranges that are not cached."""
        if self._admit_request():
            self._send_batches(requester, repair)

    def _admit_request(self) -> bool:
        self.counts["repairs_asked"] += 1
        now = self._link.clock.monotonic()
        self._tokens = min(MAX_BYTES_PER_SECOND, self._tokens + (now - self._refilled_at) * MAX_BYTES_PER_SECOND)
        self._refilled_at = now
        allowed = self._tokens > 0
        self.counts["repairs_refused"] += not allowed
        return allowed

    def _send_own_events(self, requester: Requester, repair: Repair, publication: Publication) -> None:
        """Resend the requested range of events that this spoke itself published, and send ``topic.lost`` for those that
        it no longer holds."""
        last = min(repair.last, publication.next_seq - 1)
        runs = publication.runs(repair.first, last, MAX_RESPONSE_BYTES)
        at = repair.first
        for first, frames in runs:
            self._send_lost(requester, repair, at, first - 1)
            at = first + len(frames)
            if not self._send_frames(requester, frames):
                return
        if not runs or not publication.runs(at, last):  # else the rest did not fit
            self._send_lost(requester, repair, at, last)

    def _send_batches(self, requester: Requester, repair: Repair) -> None:
        batches = self._swarms.batches(*repair, MAX_RESPONSE_BYTES)
        at = repair.first
        size = 0
        for data in batches:
            if not (held := self._ranges_in_batch(repair, data)):
                continue  # the batch has only references to the requested events
            size += len(data)
            for a, b in held:
                self._send_lost(requester, repair, at, a - 1)
                at = max(at, b + 1)
            batch = {"topic": repair.topic, "data": b64encode(data).decode()}
            if not self._send_frames(
                requester, split_message("topic.batch", batch, requester.max_frame_bytes, cut=("data",), first=MORE)
            ):
                return
        if size <= MAX_RESPONSE_BYTES // 2:  # else there may be more that did not fit
            self._send_lost(requester, repair, at, repair.last)

    def _ranges_in_batch(self, repair: Repair, data: bytes) -> list[tuple[int, int]]:
        """Return the ranges of requested sequence numbers whose events a signed gossip message (``data``) holds in
        full, rather than by hash only."""
        _, _, first, frames = self._open_batch(repair.topic, data, self._swarms.hubs(repair.topic))
        ranges: list[tuple[int, int]] = []
        for seq, frame in enumerate(frames, first):
            if isinstance(frame, tuple) or not repair.first <= seq <= repair.last:
                continue
            if ranges and ranges[-1][1] == seq - 1:
                ranges[-1] = (ranges[-1][0], seq)
            else:
                ranges.append((seq, seq))
        return ranges

    def _send_frames(self, requester: Requester, frames: list[bytes]) -> bool:
        if not requester.send(frames):
            return False
        self._tokens -= sum(map(len, frames))
        self.counts["repairs_answered"] += len(frames)
        return True

    def _send_lost(self, requester: Requester, repair: Repair, first: int, last: int) -> None:
        if first > last:
            return
        lost = repair._replace(first=first, last=last).to_json()
        if requester.control is not None:
            requester.control("topic.lost", lost)
        else:
            requester.send([encode("topic.lost", lost)])

    def on_batch(self, detail: Any) -> None:
        """Handle ``topic.batch``: a signed batch of events that the hub resends because this spoke missed them."""
        self.accept_batch(detail)

    def accept_batch(self, detail: Any) -> tuple[str, str, str] | None:
        """Verify the signature of a resent batch of events (``topic.batch``), and deliver the events to the
        subscriptions. Return its topic, publisher and epoch, or None if it is invalid."""
        message = SignedBatch.read(detail)
        topic = message.topic
        data = message.data
        try:
            opened = self._open_batch(topic, b64decode(data, validate=True), self._swarms.hubs(topic))
        except ValueError as error:
            self.counts["bad_batches"] += 1
            log.warning("%s: dropped an invalid batch in a repair response: %s", topic, error)
            return None
        self._swarms.accept_batch(topic, *opened)
        return topic, opened[0], opened[1]
