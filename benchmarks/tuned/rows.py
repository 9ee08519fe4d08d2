"""The table of tuned rows. A row's name begins with that of its benchmark."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.ordinary.rows import DELAY, RATE, Row

__all__ = ["native_rows", "transport_rows"]

Rows = Iterator[tuple[str, Row]]


class _Table:
    """Makes rows that share a table and their systems. They use streams, or a busy topic could move to gossip."""

    def __init__(self, name: str, *always: str, peers: tuple[str, ...] = ("before",)) -> None:
        self._template = Row("", "", peers, "", 0, {}, tunes_gc=True, table=name, always=always, carrier="stream")

    def row(self, description: str, scenario: str, messages: int, result: str, *details: str, **arguments: Any) -> Row:
        return self._template._replace(
            description=description,
            scenario=scenario,
            messages=messages,
            result=result,
            details=details,
            arguments=arguments,
        )


def native_rows(subscribers: Sequence[int], processes: int) -> Rows:
    """Yield the rows that compare the hub's event loops."""
    row = _Table("native", "ours", peers=("threaded", "threaded-asyncio", "before")).row
    for count in subscribers:
        text = f"Deliveries to {count} native subscribers"
        messages = max(2_000, min(40_000, 2_000_000 // count))
        arguments = {"subscribers": count, "processes": processes}
        yield f"native{count}", row(text, "native:fan_out", messages, RATE, "server_us", **arguments)


def transport_rows() -> Rows:
    """Yield the rows that compare iroh with WebSocket, as root also under packet loss, and ``/ws`` with bare hubs."""
    row = _Table("transports", "ours", "websocket").row
    routed = {"direct": False, "replicas": 1}
    rows = {
        "call1": row("A call through the hub", "calls", 600, DELAY, "p99_ms", inflight=1, **routed),
        "call64": row("Calls through the hub, 64 in flight", "calls", 6_000, RATE, inflight=64, **routed),
        "fanout": row("Deliveries to 20 subscribers", "fan_out", 5_000, RATE, subscribers=20, processes=1),
        "connect": row("From connecting to the first response", "hub:first_response", 5, DELAY),
    }
    for name, one in rows.items():
        yield f"transports-{name}", one
        if os.geteuid() == 0:
            lossy = one._replace(description="The same with 1 % loss", messages=max(5, one.messages // 3), lossy=True)
            yield f"transports-{name}-loss", lossy
    yield "transports-memory", row("Hub memory per idle spoke", "hub:memory", 300, "kib")
    row = _Table("websocket", "websocket", "bare-aiohttp", "bare-picows", peers=()).row
    yield "transports-bare-call", row("A call through the hub", "calls", 600, DELAY, "server_us", inflight=1, **routed)
    row = _Table("websocket", "websocket", "bare-websockets", peers=()).row
    text = "Deliveries to 500 clients that only count"
    yield "transports-bare-fanout", row(text, "websocket:fan_out", 96, RATE, subscribers=500)
