"""Kept topics: acknowledged events beside Redis Streams that sync each write, what the disk costs fan-out and the loop,
and a start with a full store. The files are in TMPDIR, so that is the disk that is measured."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import orjson

from benchmarks.processes import Process, Worker, WorkerIO
from benchmarks.redis_peer import KEY, _client
from benchmarks.servers import start_server
from benchmarks.table import SummaryRow, format_ratio
from broker import Hub, HubConfig, connect
from broker.hub import store
from broker.hub.store.sqlite import FILE, SqliteStore
from broker.protocol.codec import encode

__all__ = ["measure", "summary_rows"]

DETAIL = "x" * 254
"""256 bytes of JSON."""
UNDER_WAY = (50, 500)
SECONDS, PINGS, STORED = 1.5, 150, 10_000_000
TOPICS, RUN = 100, 100
"""Of the full store."""
Order = dict[str, Any]


# The participants.


async def hub(job: Order, io: WorkerIO) -> None:
    """Asked, it watches for a turn how late its loop is."""

    async def watch(order: Order) -> Order:
        late, end = [], time.perf_counter() + order["seconds"]
        while (before := time.perf_counter()) < end:
            await asyncio.sleep(0.002)
            late.append(time.perf_counter() - before - 0.002)
        return {"value": quantiles(late, n=100, method="inclusive")[98] * 1e3}

    config = {"open": True, "http": "", "data": job["data"], "topics": {"carrier": "stream"}}
    async with Hub(HubConfig.model_validate(config)) as running:
        await io.serve(watch, ticket=running.ticket)


async def _rate(order: Order, batch: Callable[[int], Awaitable[None]]) -> Order:
    count, began = 0, time.perf_counter()
    while (took := time.perf_counter() - began) < order["seconds"]:
        await batch(order["under_way"])
        count += order["under_way"]
    return {"value": count / took}


async def author(job: Order, io: WorkerIO) -> None:
    async with connect(job["ticket"]) as spoke:

        async def batch(count: int) -> None:
            for _ in range(count):
                await spoke.publish(KEY, DETAIL)
            await spoke.flush(60)

        await io.serve(lambda order: _rate(order, batch))


async def pinger(job: Order, io: WorkerIO) -> None:
    """One event through each hub in turn, so that both meet the same machine."""
    async with contextlib.AsyncExitStack() as stack:
        ways = {}
        for name, ticket in job["tickets"].items():
            spoke, other = [await stack.enter_async_context(connect(ticket)) for _ in range(2)]
            ways[name] = spoke, await stack.enter_async_context(other.subscribe("ping", since="start"))

        async def ping(_order: Order) -> Order:
            took: dict[str, list[float]] = {name: [] for name in ways}
            for name, (spoke, pings) in [*ways.items()] * PINGS:
                await asyncio.sleep(0.01)
                began = time.perf_counter()
                await spoke.publish("ping", DETAIL)
                await anext(pings)
                took[name].append(time.perf_counter() - began)
            return {name: {"value": median(seconds) * 1e6} for name, seconds in took.items()}

        await io.serve(ping)


async def redis_author(job: Order, io: WorkerIO) -> None:
    client = _client(job)
    await client.config_set("appendfsync", "always", "auto-aof-rewrite-percentage", "0", "appendonly", "yes")
    while (await client.info("persistence"))["aof_rewrite_in_progress"]:  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0.05)

    async def batch(count: int) -> None:
        async with client.pipeline(transaction=False) as pipe:
            for _ in range(count):
                pipe.xadd(KEY, {"d": orjson.dumps(DETAIL)})
            await pipe.execute()

    await io.serve(lambda order: _rate(order, batch))


# The run.


async def measure(
    files: dict[str, str], directory: Path, rounds: int, scale: float, tell: Callable[[Order], None]
) -> None:
    def note(what: str, system: str, result: Order) -> None:
        tell(
            {
                "figure": "kept",
                "what": what,
                "system": system,
                **result,
                "load": [round(one, 2) for one in os.getloadavg()],
            }
        )

    async with contextlib.AsyncExitStack() as stack:

        async def worker(role: str, system: str = "kept", **job: Any) -> Worker:
            one = await Worker.of({"system": system, "role": role, **job}, directory / "log")
            stack.push_async_callback(one.end)
            return one

        hubs = {"disk": await worker("hub", data=str(directory / "kept")), "memory": await worker("hub", data=None)}
        authors = {name: await worker("author", ticket=one.ready["ticket"]) for name, one in hubs.items()}
        pings = await worker("pinger", tickets={name: one.ready["ticket"] for name, one in hubs.items()})
        server = await start_server("redis", files, directory, stack)
        authors["redis"] = await worker("redis_author", "kept-redis", **server.reach)
        orders = [{"under_way": count, "seconds": SECONDS} for count in UNDER_WAY]
        for _ in range(rounds):
            for order in orders:
                for name in ("disk", "redis"):
                    note(f"rate {order['under_way']}", name, await authors[name].ask(order))
            for name, one in hubs.items():
                one.tell(orders[-1])
                await authors[name].ask(orders[-1])
                note("late", name, await one.answer())
            for name, result in (await pings.ask({})).items():
                note("latency", name, result)
    _fill(directory / "full", events := int(STORED * scale))
    for name in ("full", "empty") * rounds:
        note("start", name, {"value": await _start(directory / name), "events": events})


def _fill(data: Path, events: int) -> None:
    """Small events, to spare the disk: a start reads none of them."""
    data.mkdir(0o700)
    who, epoch, each = "a" * 64, "0" * 16, events // TOPICS // RUN * RUN
    with contextlib.closing(SqliteStore(data / FILE)) as full:
        for topic in (f"t.{number}" for number in range(TOPICS)):
            frames = [encode(topic, 0)] * RUN
            rest = RUN, RUN * len(frames[0]), 1, time.time(), 0.0, frames
            batch = store.WriteBatch(
                topics={topic: store.TopicRow(next=each, size=each * len(frames[0]))},
                runs=[store.StoredRun(topic, place, who, epoch, place + 1, *rest) for place in range(0, each, RUN)],
                sequences={(topic, who, epoch): store.SequenceRow(1, each, 0, each - 1, 1)},
            )
            full.write(batch)


async def _start(data: Path) -> float:
    """Seconds from the command to its word that it is ready. Then it is killed."""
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


def summary_rows(lines: Sequence[Order]) -> Iterator[SummaryRow]:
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

    for count in UNDER_WAY:
        name = f"acknowledged events/s on disk, {count} in flight"
        yield compare(name, f"rate {count}", ("disk", "redis"), "Redis Streams", ",.0f")
    yield compare("delivery p50, us, durable topic", "latency", ("disk", "memory"), "in memory", ".0f")
    yield compare("event loop lag p99, ms, durable topic", "late", ("disk", "memory"), "in memory", ".1f")
    name = f"seconds until ready with {turns[-1]['events']:,} stored events"
    yield compare(name, "start", ("full", "empty"), "empty store", ".2f")
