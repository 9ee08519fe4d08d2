"""The table of tuned rows. A row's name begins with that of its benchmark."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.ordinary.rows import DELAY, RATE, Row

__all__ = ["GOSSIP_PARTS", "gossip_rows", "hub_rows", "store_rows", "transport_rows"]

GOSSIP_PARTS = ("flat", "latency", "cost", "auto", "repair")
LOOPS = ("ours", "threaded", "threaded-asyncio", "before")
GOSSIP_DELIVERIES = 800_000
"""The deliveries at full speed. They last several seconds; a shorter run mostly measures queues filling up."""

Rows = Iterator[tuple[str, Row]]


class _Table:
    """Makes rows that share a table, their systems and a carrier. With ``auto``, a busy topic could move to gossip."""

    def __init__(self, name: str, *always: str, peers: tuple[str, ...] = ("before",), carrier: str = "stream") -> None:
        self._template = Row("", "", peers, "", 0, {}, tunes_gc=True, table=name, always=always, carrier=carrier)

    def row(self, description: str, scenario: str, messages: int, result: str, *details: str, **arguments: Any) -> Row:
        return self._template._replace(
            description=description,
            scenario=scenario,
            messages=messages,
            result=result,
            details=details,
            arguments=arguments,
        )


def hub_rows(subscribers: Sequence[int], processes: int, spokes: int) -> Rows:
    """Yield the rows of native, cost and scrape."""
    row = _Table("native", "bare", peers=(*LOOPS, "nats", "nats-asyncio")).row
    for count in subscribers:
        text, messages = f"Deliveries to {count} native subscribers", max(2_000, min(40_000, 2_000_000 // count))
        arguments = {"subscribers": count, "processes": processes}
        yield f"native{count}", row(text, "native:fan_out", messages, RATE, "server_us", **arguments)
    row = _Table("cost", peers=LOOPS).row
    for count in (10, 100, 1_000):
        text = f"Hub CPU time per event, {count:,} native subscribers"
        arguments = {"subscribers": count, "processes": 4 if count > 100 else 1, "rate": 160, "burst": 16}
        yield f"cost{count}", row(text, "native:fan_out", 480, "event_us", "python_thread_us", **arguments)
    row = _Table("scrape", peers=LOOPS).row
    for labels in ("few", "all"):
        text = f"A scrape blocks a hub with {spokes:,} spokes and {labels} labels in use"
        yield f"scrape-{labels}", row(text, "hub:scrape", 100, "held_ms", "answer_ms", spokes=spokes, labels=labels)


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


def store_rows() -> Rows:
    row = _Table("store", "ours", "memory").row
    yield "store-delay", row("Delivery at 45 events/s", "events", 150, DELAY, rate=45)
    yield "store-lag", row("Lag of the hub's event loop under full load, p99", "store:loop_lag", 60_000, "lag_ms")
    row = _Table("store", "ours").row
    yield "store-start", row("Start-up with a full store", "store:start_up", 10_000_000, "full_ms", "empty_ms")


def gossip_rows(spokes: Sequence[int], cost_spokes: Sequence[int]) -> Rows:
    """Yield the rows of gossip. The second word of a name is one of GOSSIP_PARTS."""
    row, most = _Table("gossip", "ours", "bare-gossip", carrier="gossip").row, max(spokes)
    for count in spokes:
        flat = "gossip:broadcast", GOSSIP_DELIVERIES // count, RATE, "delivered_percent"
        yield f"gossip-flat{count}", row(f"Deliveries to {count} subscribers", *flat, spokes=count)
        yield f"gossip-flat{count}-native", row("The same to native subscribers", *flat, spokes=count, native=True)
    text = f"Delivery to {most} subscribers at 100 events/s"
    yield "gossip-latency", row(text, "gossip:broadcast", 500, DELAY, "p99_ms", spokes=most, rate=100)
    row = _Table("gossip", "ours", "stream", carrier="gossip").row
    for count in cost_spokes:
        text = f"Hub CPU time per event above idle, {count} subscribers"
        yield f"gossip-cost{count}", row(text, "gossip:cost", 400, "event_us", "event_bytes", spokes=count)
    row, auto = _Table("gossip", "ours", carrier="auto").row, ("gossip:auto", 300, "gossip_percent")
    for count in cost_spokes:
        text = f"Events that auto sends by gossip if streams to {count} exceed the uplink"
        yield f"gossip-auto{count}", row(text, *auto, spokes=count, limited=True)
    yield "gossip-auto-default", row("The same if they fit", *auto, spokes=min(cost_spokes), limited=False)
    row, repair = _Table("gossip", "ours", carrier="gossip").row, ("gossip:repair", 1_000, "repair_ms")
    for count in (1, 2 * most):
        text = f"Repair of a gap at {count} of {2 * most} subscribers"
        yield f"gossip-repair{count}", row(text, *repair, "repairs", "merged", spokes=2 * most, affected=count)
