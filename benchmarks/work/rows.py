"""The workloads whose work is counted. Most are small versions of the ordinary row of the same name."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

__all__ = ["ROWS", "Counts", "Row"]

Counts = dict[str, dict[str, float]]
"""The counts of one row, by role and by what was counted."""


class Row(NamedTuple):
    """One workload. Each sender sends ``messages`` events or calls, and pauses after each ``burst`` of events."""

    scenario: Literal["events", "handlers", "calls", "group", "replay"]
    messages: int
    burst: int = 1
    pause: float = 0.0
    senders: int = 1
    """The number of publishers, or of calls in flight."""
    receivers: int = 1
    topics: int = 1
    """The number of topics of each publisher. With ``shared``, all publishers use the same ones."""
    shared: bool = False
    confirm: bool = False
    waits: bool = False
    """Whether the handlers yield to the event loop."""
    padding: int = 0

    def units(self, role: str) -> int:
        """Return what a role's totals are divided by: deliveries for subscribers, and otherwise messages."""
        return self.messages * self.senders * (self.receivers if role == "subscriber" else 1)


ROWS: Final = {
    "one": Row("events", 3_000, burst=100, pause=0.002),
    "one-paced": Row("events", 400, pause=0.005),
    "topics": Row("events", 1_000, burst=100, pause=0.012, senders=4, topics=50),
    "topics-paced": Row("events", 60, pause=0.02, senders=20, topics=10),
    "topics-shared": Row("events", 400, burst=100, pause=0.03, senders=5, topics=200, shared=True),
    "broadcast": Row("events", 1_000, burst=100, pause=0.002, receivers=10),
    "broadcast-slow": Row("events", 10, pause=5.0, receivers=20),
    "large": Row("events", 200, burst=4, pause=0.003, padding=65_286),
    "ack1": Row("events", 400, receivers=0, confirm=True),
    "handler": Row("handlers", 1_000, burst=100, pause=0.002),
    "handler-waits": Row("handlers", 1_000, burst=100, pause=0.002, waits=True),
    "routed1": Row("calls", 400, receivers=2),
    "routed64": Row("calls", 15, senders=64, receivers=2),
    "routed64-waits": Row("calls", 15, senders=64, receivers=2, waits=True),
    "group": Row("group", 1_000, burst=100, pause=0.002, receivers=4),
    "replay": Row("replay", 3_000, burst=100, pause=0.002),
}
