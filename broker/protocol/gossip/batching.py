"""Decides when a publisher delays its next gossip message to collect more events: while the hub is late to acknowledge.

A swarm that is slower than its publisher (on busy machines) delivers each message later than the one before. Messages
then overlap, which breaks iroh-gossip's broadcast tree, and repairing the tree adds more work. One message with all
events that have accumulated costs little more than one with a single event.

Rules:
1. A message is late once it has been unacknowledged for twice the fastest acknowledgement time plus `ACK_SLACK`. A
   distant hub is therefore not mistaken for a late one.
2. While a message is late, the next one waits until that is acknowledged, but at most `MAX_DELAY` after the last one
   was sent. A full message need not wait; the publisher checks that itself.

The limit on unacknowledged events is in pacing.py. The extension also batches for a few milliseconds under load
(gossip_ext/src/wire/pace.rs).
"""

from __future__ import annotations

import math
from typing import Final

__all__ = ["ACK_SLACK", "MAX_DELAY", "MAX_TRACKED_MESSAGES", "BatchDelay"]

ACK_SLACK: Final = 0.005
"""Seconds of tolerance before a gossip publisher considers the hub's acknowledgement late, and starts to delay its
messages.

It allows for the hub's batching of acknowledgements and for scheduling jitter.
"""
MAX_DELAY: Final = 0.05
"""The most seconds that a publisher delays a gossip message to collect more events. It is less than iroh-gossip takes
to suspect a loss."""
MAX_TRACKED_MESSAGES: Final = 64
"""The most unacknowledged gossip messages whose send time a publisher remembers. Only the oldest is checked for
lateness."""


class BatchDelay:
    """Computes how long a publisher delays its next gossip message on one topic. ``now`` is monotonic time
    in seconds."""

    __slots__ = ("_in_flight", "_min_ack_time", "_sent_at")

    def __init__(self) -> None:
        self._in_flight: list[tuple[int, float]] = []
        self._sent_at = 0.0
        self._min_ack_time = math.inf

    def on_sent(self, seq: int, now: float) -> None:
        """Record that all events up to sequence number ``seq`` have been sent by gossip."""
        self._sent_at = now
        if len(self._in_flight) < MAX_TRACKED_MESSAGES:
            self._in_flight.append((seq, now))

    def on_ack(self, seq: int, now: float) -> None:
        """Record that the hub has acknowledged all events up to ``seq``."""
        sent_at = None
        while self._in_flight and self._in_flight[0][0] <= seq:
            sent_at = self._in_flight.pop(0)[1]
        if sent_at is not None:
            self._min_ack_time = min(self._min_ack_time, now - sent_at)

    def reset(self) -> None:
        """Forget the messages in flight and the measured acknowledgement time, because the path to the hub may have
        changed."""
        self._in_flight.clear()
        self._min_ack_time = math.inf

    def delay(self, now: float) -> float:
        """Return the seconds that the publisher's next gossip message should wait unless an acknowledgement arrives
        first; 0 to send it now."""
        if not self._in_flight or now - self._in_flight[0][1] <= 2 * self._min_ack_time + ACK_SLACK:  # rule 1
            return 0.0
        return min(MAX_DELAY, max(0.0, self._sent_at + MAX_DELAY - now))  # rounding can exceed MAX_DELAY
