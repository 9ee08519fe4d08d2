"""Answers to those who ask this spoke for events. To a hub: its own as they are, those of others as the signed batches
in which they came. To another member of the swarm (members.py): signed batches alone. In bounds: what is left is asked
again.

Not here: what this spoke asks for itself (subscriptions.py).
"""

from __future__ import annotations

import binascii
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
"""Of one answer."""
MAX_BYTES_PER_SECOND: Final = 8 * 1024 * 1024
"""Of all answers: the hub of a topic with a thousand members asks whoever answers."""


class Requester(NamedTuple):
    """The way to whoever asked. ``send`` says False when it is full; ``control``, where there is one, loses nothing
    while the connection lasts."""

    send: Callable[[list[bytes]], bool]
    control: Callable[[str, Any], None] | None = None
    max_frame_bytes: int = MAX_FRAME_BYTES
    """Bytes of a frame that it takes."""


class RepairResponder(Component):
    """``open_batch`` checks a batch's signature and takes it apart."""

    def __init__(
        self, link: Link, swarms: SpokeSwarms, publisher: Publisher, *, open_batch: Callable[..., Any] = ext.open_batch
    ) -> None:
        self._link, self._swarms, self._publisher, self._open_batch = link, swarms, publisher, open_batch
        self._send, self._control = link.send_topics, link.control
        self.controls = {"topic.repair": self.on_hub_request, "topic.batch": self.on_batch}
        self._tokens, self._refilled_at = float(MAX_BYTES_PER_SECOND), 0.0
        self.counts: Counter[str] = Counter()

    def on_hub_request(self, detail: Any) -> None:
        """``topic.repair`` of the hub."""
        wanted, hub = RepairMessage.read(detail).range, Requester(self._send, self._control, self._link.max_frame_bytes)
        publication = self._publisher.publication_of(wanted.topic, wanted.epoch)
        if publication is None or publication.publisher != wanted.publisher:
            self.respond(hub, wanted)
        elif self._admit_request():
            self._send_own_events(hub, wanted, publication)

    def respond(self, requester: Requester, wanted: Repair) -> None:
        """Answers with signed batches alone, and with ``topic.lost`` for what is in none that is kept here."""
        if self._admit_request():
            self._send_batches(requester, wanted)

    def _admit_request(self) -> bool:
        self.counts["repairs_asked"] += 1
        may = self._may_respond(self._link.clock.monotonic())
        self.counts["repairs_refused"] += not may
        return may

    def _may_respond(self, now: float) -> bool:
        self._tokens = min(MAX_BYTES_PER_SECOND, self._tokens + (now - self._refilled_at) * MAX_BYTES_PER_SECOND)
        self._refilled_at = now
        return self._tokens > 0

    def _send_own_events(self, asker: Requester, wanted: Repair, publication: Publication) -> None:
        """What is between the runs was given up, or is here no more."""
        last = min(wanted.last, publication.next_seq - 1)
        runs = publication.runs(wanted.first, last, MAX_RESPONSE_BYTES)
        at = wanted.first
        for first, frames in runs:
            self._send_lost(asker, wanted, at, first - 1)
            at = first + len(frames)
            if not self._send_frames(asker, frames):
                return
        if not runs or not publication.runs(at, last):  # else the rest did not fit
            self._send_lost(asker, wanted, at, last)

    def _send_batches(self, asker: Requester, wanted: Repair) -> None:
        batches = self._swarms.batches(*wanted, MAX_RESPONSE_BYTES)
        at, size = wanted.first, 0
        for data in batches:
            if not (held := self._ranges_in_batch(wanted, data)):
                continue  # it names what is wanted, and has none of it
            size += len(data)
            for a, b in held:
                self._send_lost(asker, wanted, at, a - 1)
                at = max(at, b + 1)
            batch = {"topic": wanted.topic, "data": b64encode(data).decode()}
            if not self._send_frames(
                asker, split_message("topic.batch", batch, asker.max_frame_bytes, cut=("data",), first=MORE)
            ):
                return
        if size <= MAX_RESPONSE_BYTES // 2:  # else there may be more that did not fit
            self._send_lost(asker, wanted, at, wanted.last)

    def _ranges_in_batch(self, wanted: Repair, data: bytes) -> list[tuple[int, int]]:
        """The ranges of whole events in a batch, cut to what is wanted."""
        _, _, first, frames = self._open_batch(wanted.topic, data, self._swarms.hubs(wanted.topic))
        found: list[tuple[int, int]] = []
        for seq, frame in enumerate(frames, first):
            if isinstance(frame, tuple) or not wanted.first <= seq <= wanted.last:
                continue
            if found and found[-1][1] == seq - 1:
                found[-1] = (found[-1][0], seq)
            else:
                found.append((seq, seq))
        return found

    def _send_frames(self, asker: Requester, frames: list[bytes]) -> bool:
        if not asker.send(frames):
            return False
        self._tokens -= sum(map(len, frames))
        self.counts["repairs_answered"] += len(frames)
        return True

    def _send_lost(self, asker: Requester, wanted: Repair, a: int, b: int) -> None:
        if a > b:
            return
        lost = wanted._replace(first=a, last=b).to_json()
        if asker.control is not None:
            asker.control("topic.lost", lost)
        else:
            asker.send([encode("topic.lost", lost)])

    def on_batch(self, detail: Any) -> None:
        """``topic.batch``: the answer of a member, passed on or its own."""
        self.accept_batch(detail)

    def accept_batch(self, detail: Any) -> tuple[str, str, str] | None:
        """The same. Topic, author and epoch of a batch that holds."""
        said = SignedBatch.read(detail)
        topic, data = said.topic, said.data
        try:
            opened = self._open_batch(topic, b64decode(data, validate=True), self._swarms.hubs(topic))
        except (ValueError, binascii.Error) as error:
            self.counts["bad_batches"] += 1
            log.warning("%s: a batch that was sent for a repair does not hold: %s", topic, error)
            return None
        self._swarms.accept_batch(topic, *opened)
        return topic, opened[0], opened[1]
