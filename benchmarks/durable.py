"""The benchmark ``store``: what the disk adds to delivery latency, event loop lag and start-up time.

The files are in TMPDIR, so that disk is measured.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks.processes import Process, Worker, WorkerIO
from benchmarks.table import SummaryRow, format_ratio
from broker import Hub, HubConfig, connect
from broker.hub import store
from broker.hub.store.sqlite import FILE, SqliteStore
from broker.protocol.codec import encode

__all__ = ["measure", "summary_rows"]

DETAIL = "x" * 254
"""A payload whose JSON has 256 bytes."""
IN_FLIGHT = 500
SECONDS, PINGS, STORED_EVENTS = 1.5, 150, 10_000_000
TOPICS, RUN_EVENTS = 100, 100
"""The number of topics in the full store, and the number of events in each stored run."""
Message = dict[str, Any]


# Worker roles.


async def hub(job: Message, io: WorkerIO) -> None:
    """Run a hub that, on request, measures the p99 lag of its event loop in milliseconds."""

    async def watch(request: Message) -> Message:
        lags, end = [], time.perf_counter() + request["seconds"]
        while (before := time.perf_counter()) < end:
            await asyncio.sleep(0.002)
            lags.append(time.perf_counter() - before - 0.002)
        return {"value": quantiles(lags, n=100, method="inclusive")[98] * 1e3}

    config = {"open": True, "http": "", "data": job["data"], "topics": {"carrier": "stream"}}
    async with Hub(HubConfig.model_validate(config)) as running:
        await io.serve(watch, ticket=running.ticket)


async def publisher(job: Message, io: WorkerIO) -> None:
    """On request, load the hub with batches of events, each of which waits for its acknowledgement."""
    async with connect(job["ticket"]) as spoke:

        async def load(request: Message) -> Message:
            end = time.perf_counter() + request["seconds"]
            while time.perf_counter() < end:
                for _ in range(IN_FLIGHT):
                    await spoke.publish("bench.events", DETAIL)
                await spoke.flush(60)
            return {}

        await io.serve(load)


async def pinger(job: Message, io: WorkerIO) -> None:
    """Measure delivery latency by sending one event through each hub in turn, so that both see the same load."""
    async with contextlib.AsyncExitStack() as stack:
        clients = {}
        for name, ticket in job["tickets"].items():
            spoke, other = [await stack.enter_async_context(connect(ticket)) for _ in range(2)]
            clients[name] = spoke, await stack.enter_async_context(other.subscribe("ping", since="start"))

        async def ping(request: Message) -> Message:
            took: dict[str, list[float]] = {name: [] for name in clients}
            for name, (spoke, pings) in [*clients.items()] * PINGS:
                await asyncio.sleep(0.01)
                began = time.perf_counter()
                await spoke.publish("ping", DETAIL)
                await anext(pings)
                took[name].append(time.perf_counter() - began)
            return {name: {"value": median(seconds) * 1e6} for name, seconds in took.items()}

        await io.serve(ping)


# The benchmark, which runs in the main process.


async def measure(directory: Path, rounds: int, scale: float, emit: Callable[[Message], None]) -> None:
    def report(what: str, system: str, result: Message) -> None:
        emit(
            {
                "figure": "kept",
                "what": what,
                "system": system,
                **result,
                "load": [round(one, 2) for one in os.getloadavg()],
            }
        )

    async with contextlib.AsyncExitStack() as stack:

        async def worker(role: str, **job: Any) -> Worker:
            one = await Worker.launch({"system": "kept", "role": role, **job}, directory / "log")
            stack.push_async_callback(one.stop)
            return one

        hubs = {"disk": await worker("hub", data=str(directory / "kept")), "memory": await worker("hub", data=None)}
        publishers = {name: await worker("publisher", ticket=one.ready["ticket"]) for name, one in hubs.items()}
        pings = await worker("pinger", tickets={name: one.ready["ticket"] for name, one in hubs.items()})
        request = {"seconds": SECONDS}
        for _ in range(rounds):
            for name, one in hubs.items():
                one.send(request)
                await publishers[name].request(request)
                report("late", name, await one.receive())
            for name, result in (await pings.request({})).items():
                report("latency", name, result)
    _fill_store(directory / "full", events := int(STORED_EVENTS * scale))
    for name in ("full", "empty") * rounds:
        report("start", name, {"value": await _time_start_up(directory / name), "events": events})


def _fill_store(data: Path, events: int) -> None:
    """Create a store with ``events`` events. They are small to save disk space; start-up does not read them."""
    data.mkdir(0o700)
    node_id, epoch, each = "a" * 64, "0" * 16, events // TOPICS // RUN_EVENTS * RUN_EVENTS
    with contextlib.closing(SqliteStore(data / FILE)) as full:
        for topic in (f"t.{number}" for number in range(TOPICS)):
            frames = [encode(topic, 0)] * RUN_EVENTS
            rest = RUN_EVENTS, RUN_EVENTS * len(frames[0]), 1, time.time(), 0.0, frames
            batch = store.WriteBatch(
                topics={topic: store.TopicRow(next=each, size=each * len(frames[0]))},
                runs=[
                    store.StoredRun(topic, index, node_id, epoch, index + 1, *rest)
                    for index in range(0, each, RUN_EVENTS)
                ],
                sequences={(topic, node_id, epoch): store.SequenceRow(1, each, 0, each - 1, 1)},
            )
            full.write(batch)


async def _time_start_up(data: Path) -> float:
    """Start a hub on ``data``, kill it once it reports that it is ready, and return the seconds that took."""
    command = sys.executable, "-m", "broker", "hub", "--data", str(data), "--http", "off", "--json"
    began = time.perf_counter()
    process = (await Process.start(*command, log=data.parent / "log", stdout=asyncio.subprocess.PIPE)).process
    try:
        assert process.stdout is not None
        assert b'"ready"' in await asyncio.wait_for(process.stdout.readline(), 60)
        return time.perf_counter() - began
    finally:
        process.kill()
        await process.wait()


def summary_rows(lines: Sequence[Message]) -> Iterator[SummaryRow]:
    """Yield the rows of the summary table for durable topics; none if their benchmark did not finish."""
    turns = [line for line in lines if line["figure"] == "kept"]
    if not any(line["system"] == "empty" for line in turns):
        return

    def compare(name: str, what: str, systems: tuple[str, str], baseline_name: str, spec: str) -> SummaryRow:
        ours, baseline = (
            median(one["value"] for one in turns if (one["what"], one["system"]) == (what, system))
            for system in systems
        )
        return SummaryRow(
            name, format(ours, spec), f"{baseline:{spec}} ({baseline_name})", format_ratio(ours, baseline)
        )

    yield compare("delivery p50, us, durable topic", "latency", ("disk", "memory"), "in memory", ".0f")
    yield compare("event loop lag p99, ms, durable topic", "late", ("disk", "memory"), "in memory", ".1f")
    name = f"seconds until ready with {turns[-1]['events']:,} stored events"
    yield compare(name, "start", ("full", "empty"), "empty store", ".2f")
