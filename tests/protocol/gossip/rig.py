"""Access to the internal state of the gossip state machines, for tests of their bounds and invariants."""

from __future__ import annotations

from typing import Any

from broker.protocol.gossip.batching import BatchDelay
from broker.protocol.gossip.pacing import Key, Pacing


def tracked_messages(delay: BatchDelay) -> int:
    """Return the number of unacknowledged messages whose send time is remembered."""
    return len(delay._in_flight)


def paced_sequence(pacing: Pacing, key: Key) -> Any:
    """Return the flow-control state of one sequence."""
    return pacing._sequences[key]
