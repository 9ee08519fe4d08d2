"""``broker bench``: puts load on a hub from this machine, and reports throughput and latency.

The spokes that answer the calls and receive the events run in child processes (bench_worker.py).
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any

import orjson
import typer
from rich.progress import Progress
from rich.text import Text

from broker import Spoke
from broker.cli.options import (
    Carrier,
    CarrierOption,
    ClientOptions,
    ConnectTimeout,
    Json,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    RelaysOption,
    TicketArgument,
)
from broker.cli.output import counting_bar, join_lines, labelled
from broker.cli.running import run
from broker.discovery.ticket_file import read_ticket
from broker.errors import BrokerError, CallError, ConnectError, UsageError

__all__ = ["bench", "percentiles"]

WORKER = (sys.executable, "-P", "-m", "broker.cli.bench_worker")
WORKER_READY_SECONDS = 60.0
QUIET_SECONDS = 10.0
"""Seconds without a delivery after which the benchmark counts the remaining events as missing. It is also the
subscribers' ``max_block``, because the benchmark measures how fast all of them receive everything."""
OVERHEAD_BYTES = len(orjson.dumps({"n": 1_000_000, "t": time.monotonic_ns(), "x": ""}))


def bench(
    ticket: TicketArgument,
    calls: Annotated[
        int, typer.Option("--calls", metavar="N", min=0, help="Number of calls to make; 0 skips the calls.")
    ] = 10_000,
    inflight: Annotated[
        int, typer.Option("--inflight", metavar="N", min=1, max=1_024, help="Number of concurrent calls.")
    ] = 64,
    events: Annotated[
        int, typer.Option("--events", metavar="N", min=0, help="Number of events to publish; 0 skips the events.")
    ] = 20_000,
    subscribers: Annotated[
        int, typer.Option("--subscribers", metavar="N", min=1, max=5_000, help="Number of subscribers.")
    ] = 10,
    size: Annotated[
        int, typer.Option("--size", metavar="N", min=1, max=1_000_000, help="Size of each event's payload in bytes.")
    ] = 256,
    carrier: CarrierOption = "auto",
    native: Annotated[
        bool, typer.Option("--native", help="Count events in Rust without decoding them, to measure only the hub.")
    ] = False,
    processes: Annotated[
        int,
        typer.Option("--processes", metavar="N", min=1, max=64, help="Number of processes that run the subscribers."),
    ] = 1,
    direct: Annotated[
        bool, typer.Option("--direct", help="Let calls use a direct connection that bypasses the hub.")
    ] = False,
    json: Json = False,
    connect_timeout: ConnectTimeout = 10.0,
    relay: RelaysOption = None,
    relay_ca: RelayCaOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Measure the throughput, latency and losses of calls and events through a hub."""
    if carrier == "datagram":
        raise UsageError(
            "bench must count every event, and nobody acknowledges a datagram; use --carrier auto, stream or gossip"
        )
    common = ClientOptions.start(
        json=json,
        connect_timeout=connect_timeout,
        relay=relay,
        relay_ca=relay_ca,
        log_level=log_level,
        log_format=log_format,
    )
    load = _Benchmark(
        read_ticket(ticket),
        calls,
        inflight,
        events,
        subscribers,
        size,
        carrier,
        native,
        min(processes, subscribers),
        direct,
    )
    return run(load.run(common))


@dataclass
class _Benchmark:
    """One run of ``broker bench``: it measures calls first and then events."""

    ticket: str
    calls: int
    inflight: int
    events: int
    subscribers: int
    size: int
    carrier: Carrier
    native: bool
    processes: int
    direct: bool
    token: str = field(default_factory=lambda: secrets.token_hex(4))

    async def run(self, common: ClientOptions) -> int:
        ca = str(common.relay_ca) if common.relay_ca else None
        self._hub = {"ticket": self.ticket, "relays": common.relays, "relay_ca": ca}
        result: dict[str, Any] = {"event": "bench"}
        async with common.connect(self.ticket, "broker bench") as spoke:
            with counting_bar(quiet=common.json) as bar:
                if self.calls:
                    result["calls"] = await self._measure_calls(spoke, bar)
                if self.events:
                    result["events"] = await self._measure_events(spoke, bar)
        await common.print_result(result, lambda: _format_result(result))
        return 0

    # Calls.

    async def _measure_calls(self, spoke: Spoke, bar: Progress) -> dict[str, Any]:
        operation = f"bench.echo.{self.token}"
        bar_task = bar.add_task("calls", total=self.calls)
        async with _workers([{"role": "answer", "operation": operation, "direct": self.direct, **self._hub}]):
            seconds: list[float] = []
            failures: dict[str, int] = {}
            left = iter(range(self.calls))
            value = {"x": "x" * 150}  # about 200 B with the envelope

            async def caller() -> None:
                for _ in left:
                    began = time.perf_counter()
                    try:
                        await spoke.call(operation, value)
                    except CallError as error:
                        failures[error.code] = failures.get(error.code, 0) + 1
                    else:
                        seconds.append(time.perf_counter() - began)
                    bar.advance(bar_task)

            began = time.perf_counter()
            async with asyncio.TaskGroup() as group:
                for _ in range(self.inflight):
                    group.create_task(caller())
            total = time.perf_counter() - began
        return {
            "calls": self.calls,
            "inflight": self.inflight,
            "seconds": round(total, 4),
            "per_second": round(self.calls / total),
            **({"direct": spoke.direct_counts()["asked"]} if self.direct else {}),
            "failed": failures,
            **percentiles(seconds, "us", 1e6),
        }

    # Events.

    async def _measure_events(self, spoke: Spoke, bar: Progress) -> dict[str, Any]:
        topic = f"bench.{self.token}"
        shares = [
            self.subscribers // self.processes + (n < self.subscribers % self.processes) for n in range(self.processes)
        ]
        jobs = [
            {
                "role": "subscribe",
                **self._hub,
                "topic": topic,
                "subscribers": share,
                "events": self.events,
                "native": self.native,
                "carrier": self.carrier,
                "quiet": QUIET_SECONDS,
            }
            for share in shares
        ]
        bar_task = bar.add_task("events", total=self.events)
        async with _workers(jobs) as workers:
            began = time.perf_counter()
            await self._publish(spoke, topic, bar, bar_task)
            published = time.perf_counter() - began
            await spoke.flush(WORKER_READY_SECONDS)
            carrier = spoke.carrier(topic)
            reports = [await _read_line(worker) for worker in workers]
        return self._summary(reports, began, published, carrier)

    async def _publish(self, spoke: Spoke, topic: str, bar: Progress, bar_task: Any) -> None:
        size = max(0, self.size - OVERHEAD_BYTES)
        for number in range(self.events):
            filler = secrets.token_urlsafe(size)[:size]  # the hub would compress repeated text to almost nothing
            detail = {"n": number, "t": time.monotonic_ns(), "x": filler}
            await spoke.publish(topic, detail, carrier=self.carrier)
            if number % 256 == 255:
                bar.advance(bar_task, 256)
                await asyncio.sleep(0)

    def _summary(
        self, reports: Sequence[dict[str, Any]], began: float, published: float, carrier: str
    ) -> dict[str, Any]:
        # perf_counter is CLOCK_MONOTONIC on Linux, one clock for all processes of a machine.
        seconds = max(max(report["ended"] for report in reports) - began, published)
        deliveries = sum(report["received"] for report in reports)
        latencies = [one for report in reports for one in report["latencies"]]
        return {
            "events": self.events,
            "subscribers": self.subscribers,
            "size": self.size,
            "carrier": carrier,
            "native": self.native,
            "processes": self.processes,
            "seconds": round(seconds, 4),
            "published_per_second": round(self.events / published),
            "deliveries": deliveries,
            "deliveries_per_second": round(deliveries / seconds),
            "missing": self.events * self.subscribers - deliveries,
            "verdicts": sorted({status for report in reports for status in report["verdicts"]}),
            **percentiles(latencies, "ms", 1e3),
        }


def percentiles(seconds: Sequence[float], unit: str, factor: float) -> dict[str, float | None]:
    """Return p50, p90, p99 and the maximum of some durations, multiplied by ``factor``, under keys that end in
    ``unit``."""
    ordered = sorted(seconds)
    if not ordered:
        return {}
    picks = {f"p{p}_{unit}": ordered[min(len(ordered) - 1, len(ordered) * p // 100)] for p in (50, 90, 99)}
    picks[f"max_{unit}"] = ordered[-1]
    return {name: round(value * factor, 3) for name, value in picks.items()}


def _format_result(result: dict[str, Any]) -> Text:
    lines = list[Text]()
    if (calls := result.get("calls")) is not None:
        lines.append(
            labelled(
                "calls",
                f"{calls['per_second']:,}/s with {calls['inflight']} in flight; "
                f"p50 {calls.get('p50_us', 0):,.0f} us, p99 {calls.get('p99_us', 0):,.0f} us; "
                f"failed: {calls['failed'] or 'none'}",
            )
        )
    if (events := result.get("events")) is not None:
        lines.append(
            labelled(
                "events",
                f"{events['deliveries_per_second']:,} deliveries/s to {events['subscribers']} subscribers "
                f"({events['published_per_second']:,} published/s of {events['size']} B); "
                f"missing: {events['missing'] or 'none'}",
            )
        )
        if "p50_ms" in events:
            span = f"from publish to reader p50 {events['p50_ms']} ms, p99 {events['p99_ms']} ms (under this load)"
            lines.append(labelled("", span))
    return join_lines(lines)


@asynccontextmanager
async def _workers(jobs: Sequence[dict[str, Any]]) -> AsyncIterator[list[Process]]:
    """Start one worker process for each job, wait until all are ready, and stop them when the block ends."""
    workers: list[Process] = []
    try:
        for job in jobs:
            worker = await asyncio.create_subprocess_exec(*WORKER, stdin=PIPE, stdout=PIPE, limit=64 << 20)
            workers.append(worker)  # immediately, so that it is stopped even if the next one fails to start
            assert worker.stdin is not None
            # The ticket may contain a secret, so the job goes to stdin and not into an argument that `ps` would show.
            worker.stdin.write(orjson.dumps(job) + b"\n")
            await worker.stdin.drain()
        for worker in workers:
            async with asyncio.timeout(WORKER_READY_SECONDS):
                await _read_line(worker)
        yield workers
    finally:
        for worker in workers:
            if worker.returncode is None:
                worker.terminate()
            await worker.wait()


async def _read_line(worker: Process) -> dict[str, Any]:
    """Return a worker's next line. It writes one when it is ready, and one with its result."""
    assert worker.stdout is not None
    line = await worker.stdout.readline()
    if not line:
        raise ConnectError(f"a bench process ended early, with status {await worker.wait()}")
    value: dict[str, Any] = orjson.loads(line)
    if "error" in value:
        raise BrokerError(f"a bench process failed: {value['error']}")
    return value
