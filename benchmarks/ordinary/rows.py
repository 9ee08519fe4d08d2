"""The table of rows: what each measures, for which systems, and at which size."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.ordinary.systems import PEERS

__all__ = ["DELAY", "ORDINARY", "RATE", "Row", "make_rows"]

ORDINARY = "ordinary"
STORES = ("jetstream", "redis")
CALLERS = ("nats", "redis")
RATE, DELAY = "per_second", "p50_ms"


class Row(NamedTuple):
    """One comparison of systems."""

    description: str
    result: str
    """The key of the value that is compared, such as RATE or DELAY."""
    peers: tuple[str, ...]
    """The systems that take part if ``--systems`` names them. In an ordinary row, so do all our variants."""
    scenario: str
    """A function of scenarios.py, or ``module:function`` in benchmarks.tuned. It gets ``arguments``."""
    messages: int
    arguments: dict[str, Any]
    tunes_gc: bool = False
    """Whether the clients of all systems raise the garbage collector's threshold, as ``broker.run`` does."""
    details: tuple[str, ...] = ()
    """The keys of further values, each of which has a line in the table."""
    table: str = ORDINARY
    """A row of any other table is a tuned one."""
    always: tuple[str, ...] = ()
    """The systems that take part whatever ``--systems`` says."""
    carrier: str = ""
    lossy: bool = False
    """Whether the row runs in a network namespace whose loopback drops 1 % of the packets."""


def make_rows(
    inflight: Sequence[int] = (1, 64), subscribers: Sequence[int] = (100,), processes: int = 1
) -> dict[str, Row]:
    """Return the rows by name, with calls for each of ``inflight`` and fan-out for each of ``subscribers``."""
    rows = {}
    for name, route, direct in (("call", "", True), ("routed", " through the hub", False)):
        for count in inflight:
            arguments: dict[str, Any] = {"inflight": count, "direct": direct}
            description = f"Calls to 2 replicas{route}, {count} in flight"
            rows[f"{name}{count}"] = Row(
                description, RATE, CALLERS, "calls", 3_000 if count == 1 else 15_000, arguments
            )

    def events(description: str, messages: int, **arguments: Any) -> Row:
        row = Row(description, RATE, PEERS, "events", messages, arguments)
        return row._replace(result=DELAY, details=("p99_ms",)) if "rate" in arguments else row

    def stored(description: str, scenario: str, messages: int, **arguments: Any) -> Row:
        return Row(description, RATE, STORES, scenario, messages, arguments)

    rows |= {
        "one": events("1 publisher, 1 subscriber", 30_000),
        "one-paced": events("The same at 200 events/s", 400, rate=200),
        "topics": events("20 publishers with 50 topics each, 1 subscriber", 30_000, publishers=20, topics=50),
        "topics-paced": events("The same at 1,000 events/s in all", 4_000, publishers=20, topics=50, rate=50),
        "topics-shared": events("20 publishers, each on all 1,000 topics", 40_000, publishers=20, topics=1_000),
        "broadcast": events("Deliveries to 50 subscribers", 3_000, subscribers=50),
        "broadcast-paced": events("The same at 20 events/s", 40, subscribers=50, rate=20),
        "large": events("Events of 64 KiB, 1 subscriber", 2_000, padding=65_536 - 250),
    }
    for count in subscribers:
        arguments = {"subscribers": count, "processes": processes}
        messages = max(1_000, min(20_000, 400_000 // count))
        rows[f"fanout{count}"] = Row(
            f"Fan-out to {count}, equal settings", RATE, CALLERS, "fan_out", messages, arguments, tunes_gc=True
        )
    return rows | {
        "ack1": stored("Acknowledged publishes, one at a time", "acknowledged", 600, tasks=1),
        "ack50": stored("Acknowledged publishes from 50 tasks", "acknowledged", 10_000, tasks=50),
        "group": stored("4 workers of a group, backlog on 1 topic", "group", 20_000, topics=1),
        "group-topics": stored("The same on 1,000 topics", "group", 20_000, topics=1_000),
        "replay": stored("Replay of 1 topic after a restart", "replay", 40_000, topics=1),
        "replay-topics": stored("The same for 1,000 topics", "replay", 30_000, topics=1_000),
        "first": Row("A program that imports, connects, publishes and exits", DELAY, STORES, "first", 5, {}),
    }
