"""Sends and receives events as datagrams, which are sent once and are neither acknowledged nor repaired.

Datagrams have no sequence numbers, so verdicts do not cover them.
"""

from __future__ import annotations

from typing import Any, Final

from broker.errors import FrameError, TopicError
from broker.events import Event
from broker.protocol.codec import decode, encode
from broker.protocol.topics.patterns import check_topic
from broker.spoke.link.link import Link
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.publisher import Published

__all__ = ["UNSEQUENCED", "SpokeDatagrams"]

UNSEQUENCED: Final = Published("", 0)
"""The return value of ``publish`` for a datagram, which has no epoch or sequence number."""


class SpokeDatagrams:
    """Publishes a spoke's datagrams, passes received ones to its subscriptions, and counts both."""

    def __init__(self, link: Link, subscriptions: SubscriptionManager) -> None:
        self._link = link
        self._subscriptions = subscriptions
        self.sent = self.unsent = self.received = self.bad = 0

    def publish(self, topic: str, detail: Any, extra_meta: dict[str, Any] | None = None) -> Published:
        """Send an event as a datagram. It is dropped if the hub is disconnected or the QUIC send buffer is full.

        Raises EventTooLarge, with the limit of the network path, if it does not fit.
        """
        check_topic(topic)
        meta = {"author": self._link.node_id, "ts": int(self._link.clock.time() * 1000)}
        if extra_meta:
            meta |= extra_meta
        if self._link.send_datagram(encode(topic, detail, meta)):
            self.sent += 1
        else:
            self.unsent += 1
        return UNSEQUENCED

    def on_datagram(self, payload: bytes) -> None:
        """Deliver a datagram from the hub. A malformed one is only counted, since it does not justify closing the
        connection."""
        try:
            message = decode(payload)
            check_topic(message.type)
        except (FrameError, TopicError):
            self.bad += 1
            return
        self.received += 1
        received_meta = message.meta or {}
        meta = {key: value for key, value in received_meta.items() if key not in ("epoch", "seq")}
        event = Event(message.type, message.detail, {**meta, "carrier": "datagram"})
        self._subscriptions.on_datagram(event)

    def counts(self) -> dict[str, int]:
        """Return the numbers of datagrams sent, unsent, received and malformed, keyed by counter name.

        ``datagrams_unsent`` counts those dropped for lack of a hub or of buffer space, and ``datagrams_bad`` malformed
        ones.
        """
        return {
            "datagrams_sent": self.sent,
            "datagrams_unsent": self.unsent,
            "datagrams_received": self.received,
            "datagrams_bad": self.bad,
        }
