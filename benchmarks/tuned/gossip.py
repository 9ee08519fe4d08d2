"""The scenarios of gossip: speed against bare iroh-gossip, the hub's cost, the choice of ``auto``, and gap repair."""

from __future__ import annotations

import asyncio
import os
import subprocess
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from benchmarks.delivery import count_errors
from benchmarks.ordinary import roles
from benchmarks.ordinary.client import Address
from benchmarks.ordinary.participant import Context, Participant
from benchmarks.ordinary.scenarios import Result, result
from benchmarks.ordinary.turn import Measurement, Turn
from benchmarks.processes import KILL_WITH_PARENT, CpuMeter, split_evenly
from benchmarks.tuned.hub import Probe
from benchmarks.tuned.native import EVENT_BYTES, Count, count, counted_result
from broker import SpokeOptions, connect

__all__ = ["auto", "broadcast", "build_bare", "cost", "repair"]

BARE_CRATE = Path(__file__).parents[1] / "bare_gossip"
BUILD_SECONDS = 1_800.0
CONNECT_TIMEOUT = 60.0
SPOKE_PROCESSES = 2
WARM_UP_EVENTS, WARM_UP_RATE, SETTLE_SECONDS = 200, 50, 2.0
"""The warm-up, as in bare_gossip. A new swarm takes seconds to form its tree."""
COST_RATE = 20
"""Events per second while the hub's cost is measured. A delivery takes 0.15 to 0.3 ms of CPU time, so 200 spokes on two
cores manage at most twice this rate. On saturated cores late events are repaired, which distorts the result."""
GAP_RATE = 1_000


def build_bare() -> Path:
    """Build the bare iroh-gossip program and return its path. The first build takes minutes, later ones seconds."""
    target = os.environ.get("CARGO_TARGET_DIR") or str(BARE_CRATE / "target")
    manifest = str(BARE_CRATE / "Cargo.toml")
    subprocess.run(
        ["cargo", "build", "--quiet", "--locked", "--release", "--manifest-path", manifest],
        env={**os.environ, "CARGO_TARGET_DIR": target},
        check=True,
        timeout=BUILD_SECONDS,
    )
    return Path(target) / "release" / "bare_gossip"


def broadcast(turn: Turn, messages: int, *, spokes: int, rate: int = 0, native: bool = False) -> Result:
    """Publish to a swarm, ``rate`` events a second or at full speed."""
    if turn.system_name == "bare-gossip":
        return _run_bare(turn, messages, spokes, rate)
    turn.start_server(durable=False)
    if native:
        receivers = _spawn(turn, spokes, count, subscribe=partial(_subscribe_natively, skip=_warm_up_events(messages)))
    else:
        receivers = _spawn(turn, spokes, roles.subscribe, pattern="t.0", timed=bool(rate))
    measured = turn.measure(_warm_up(turn, messages, rate), receivers, messages * spokes, Probe.counters)
    return _result(measured, messages) | {"delivered_percent": 100 * measured.received / (messages * spokes)}


def cost(turn: Turn, messages: int, *, spokes: int) -> Result:
    """Measure the hub's CPU time and bytes per event, minus what it uses in the same time while idle."""
    turn.start_server(durable=False)
    receivers = _spawn(turn, spokes, roles.subscribe, pattern="t.0")
    senders = _warm_up(turn, messages, COST_RATE)
    sent, cpu = turn.ask_hub(Probe.counters)["bytes"], CpuMeter(turn.server.pid)
    time.sleep(idle_seconds := messages / COST_RATE / 2)
    idle_cpu, idle_bytes = cpu.lap()["all"], turn.ask_hub(Probe.counters)["bytes"] - sent
    measured = turn.measure(senders, receivers, messages * spokes, Probe.counters)
    periods = measured.seconds / idle_seconds
    return _result(measured, messages) | {
        "event_us": (measured.cpu_seconds["server"] - idle_cpu * periods) / messages * 1e6,
        "event_bytes": (measured.hub["bytes"] - idle_bytes * periods) / messages,
    }


def auto(turn: Turn, messages: int, *, spokes: int, limited: bool) -> Result:
    """Publish through a hub that chooses the carrier. A ``limited`` uplink carries half of what streams would need."""
    topics = {"uplink_bytes": spokes * COST_RATE * EVENT_BYTES // 2} if limited else {}
    turn.start_server(durable=False, topics=topics)
    receivers = _spawn(turn, spokes, roles.subscribe, pattern="t.0")
    measured = turn.measure(_warm_up(turn, messages, COST_RATE), receivers, messages * spokes, Probe.counters)
    return _result(measured, messages)


def repair(turn: Turn, gap: int, *, spokes: int, affected: int) -> Result:
    """Drop ``gap`` events at some subscribers, and time the slowest repair from the arrival of the next event."""
    turn.start_server(durable=False)
    receivers = _spawn(turn, affected, _subscribe_with_gap, gap=gap)
    receivers += _spawn(turn, spokes - affected, roles.subscribe, pattern="t.0")
    measured = turn.measure(_warm_up(turn, gap + 1, GAP_RATE), receivers, (gap + 1) * spokes, Probe.counters)
    return _result(measured, gap + 1) | {"repair_ms": max(measured.delays, default=0) * 1e3}


def _spawn(turn: Turn, spokes: int, role: Any, **arguments: Any) -> list[Participant]:
    shares = split_evenly(spokes, SPOKE_PROCESSES)
    return [turn.spawn("subscriber", partial(role, connections=share, **arguments)) for share in shares]


def _warm_up_events(messages: int) -> int:
    return min(messages, WARM_UP_EVENTS)


def _warm_up(turn: Turn, messages: int, rate: int) -> Sequence[Participant]:
    """Start the publisher once all subscribers are there, and return it when it has sent the warm-up events."""

    async def publish(context: Context) -> None:
        client, warm_up = await context.connect(), range(-_warm_up_events(messages), 0)
        await roles.send_events(client, ids=warm_up, topics=["t.0"], rate=min(rate or WARM_UP_RATE, WARM_UP_RATE))
        await asyncio.sleep(SETTLE_SECONDS)
        await context.wait_for_start()
        await roles.send_events(client, ids=range(messages), topics=["t.0"], rate=rate)

    turn.wait_until_ready()
    publisher = turn.spawn("publisher", publish)
    turn.wait_until_ready()
    return [publisher]


def _result(measured: Measurement, messages: int) -> Result:
    hub = measured.hub | {"gossip_percent": 100 * measured.hub["by_gossip"] / messages}
    if measured.counts:
        return counted_result(measured, messages) | hub
    return result(measured, count_errors(measured.inboxes["subscriber"], 1, messages, 1)) | hub


def _run_bare(turn: Turn, messages: int, spokes: int, rate: int) -> Result:
    """Run bare iroh-gossip. It promises no delivery, so what it loses is a figure and not an error."""
    command = [*KILL_WITH_PARENT, turn.files["bare_gossip"], *map(str, (spokes, messages, EVENT_BYTES, rate))]
    report: Result = orjson.loads(subprocess.check_output(command, timeout=turn.seconds_left))
    return report | {
        "per_second": report["received"] / report["seconds"],
        "delivered_percent": 100 * report["received"] / report["expected"],
    }


async def _subscribe_natively(address: Address, *, skip: int) -> Count:
    """Count the events after the first ``skip``. They are not decoded, so their sequence numbers show the order."""
    received, subscribed = 0, asyncio.Event()

    async def read() -> None:
        nonlocal received
        connection = connect(address.server, options=SpokeOptions(counts_gossip=True), timeout=CONNECT_TIMEOUT)
        async with connection as spoke, spoke.subscribe("t.0") as events:
            await events.settle(CONNECT_TIMEOUT)
            subscribed.set()
            async for run in events.runs():
                if run[0].seq != received + 1:
                    raise RuntimeError(f"event {run[0].seq} came after event {received}")
                received += len(run)

    def count_events() -> int:
        if reader.done():
            reader.result()
        return max(0, received - skip)

    reader = asyncio.create_task(read())
    await subscribed.wait()
    return count_events


async def _subscribe_with_gap(context: Context, *, connections: int, gap: int) -> None:
    """Run subscribers that drop the ids below ``gap`` when they first arrive, as if the network had lost them."""

    async def read(subscribed: asyncio.Event) -> None:
        record, arrivals = context.open_inbox(), dict[int, float]()

        def receive(topic: str, publisher: str, epoch: str, seq: int, run: Any, *rest: Any, **more: Any) -> None:
            if gap in arrivals:
                deliver(topic, publisher, epoch, seq, run, *rest, **more)
                return
            for offset, event in enumerate(run):
                if (id := event.detail["id"]) in arrivals or not 0 <= id < gap:
                    deliver(topic, publisher, epoch, seq + offset, [event], *rest, **more)
                arrivals[id] = time.monotonic()

        events: Any
        async with connect(context.address.server, timeout=CONNECT_TIMEOUT) as spoke, spoke.subscribe("t.0") as events:
            await events.settle(CONNECT_TIMEOUT)
            deliver, events.receive = events.receive, receive
            subscribed.set()
            async for event in events:
                record(event.detail)
                if event.detail["id"] == gap:
                    context.records.delays.append(time.monotonic() - arrivals[gap])

    async with asyncio.TaskGroup() as tasks:
        for _ in range(connections):
            tasks.create_task(read(subscribed := asyncio.Event()))
            await subscribed.wait()
        context.report_ready()
