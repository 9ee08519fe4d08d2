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


def member_positions(pacing: Pacing, key: tuple[str, str]) -> dict[int, int]:
    """Return how far each member that a publisher still waits for has reported its events."""
    members = pacing._sequences[key].members if key in pacing._sequences else {}
    return {peer: member.seq for peer, member in members.items() if not member.left_behind}
