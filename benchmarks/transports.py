"""Compares iroh with WebSocket, and the hub's ``/ws`` with bare WebSocket hubs, all with TLS.

As root, the first comparison is repeated in a network namespace whose loopback drops 1 % of the packets. The worker
roles are in ours.py and websocket_peer.py.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.hub_cost import fan_out
from benchmarks.load import WARM_UP_CALLS
from benchmarks.processes import CpuMeter, Worker
from benchmarks.servers import Server
from benchmarks.table import SummaryRow, format_ratio
from broker.lab.network import run_command

__all__ = ["measure", "summary_rows"]

Start = Callable[..., Awaitable[Worker]]
Turn = Callable[[], Awaitable[dict[str, Any]]]

TRANSPORTS = ("iroh", "websocket")
CLIENTS, IDLE, SUBSCRIBERS = 500, 300, 20
P50, MANY_CLIENTS, MEMORY = "call p50, us", f"deliveries/s, {CLIENTS} clients that count", "KiB per idle spoke"
LOSSY = ", 1 % loss"
BASELINES = {P50: "bare_aiohttp", MANY_CLIENTS: "bare_websockets"}
"""For each measurement, the bare hub that the summary table compares ``/ws`` with."""


def _hub(name: str) -> tuple[str, str]:
    """Return the worker system and role that run the hub for a transport or a bare hub."""
    return ("websocket", "hub") if name in TRANSPORTS else ("websocket-peer", name)


class _TransportBench:
    def __init__(self, job: dict[str, str], log: Path, rounds: int, emit: Callable[[dict[str, Any]], None]) -> None:
        self._job, self._log, self._rounds, self._emit = job, log, rounds, emit
        self._lossy = "namespace" in job

    @asynccontextmanager
    async def _workers(self) -> AsyncIterator[Start]:
        async with AsyncExitStack() as stack:

            async def start(system: str, role: str, **job: Any) -> Worker:
                worker = await Worker.launch({"system": system, "role": role, **self._job, **job}, self._log)
                stack.push_async_callback(worker.kill)
                return worker

            yield start

    async def _run_rounds(self, turns: Mapping[str, Turn], rounds: int = 0, **descriptions: str) -> None:
        """Measure the systems in turn, and emit the median of each key in ``descriptions``."""
        results = [{name: await turn() for name, turn in turns.items()} for _ in range(rounds or self._rounds)]
        if any(one.get("missing") or one.get("faults") for turn in results for one in turn.values()):
            raise RuntimeError(f"events are missing or out of order: {results}")
        load = [round(one, 2) for one in os.getloadavg()]
        for key, what in descriptions.items():
            for name in turns:
                values = [round(turn[name][key], 1) for turn in results]
                line = {"figure": "transports", "system": name, "what": what + LOSSY * self._lossy}
                self._emit({**line, "value": median(values), "value_turns": values, "load": load})

    async def calls(self, count: int, *bare: str) -> None:
        """Measure calls. Each transport has its own hub, because a shared hub would balance calls over providers."""

        async def turn(hub: Worker, caller: Worker, calls: int, inflight: int) -> dict[str, Any]:
            cpu = CpuMeter(hub.pid)
            result = await caller.request({"calls": calls, "inflight": inflight})
            return {**result, "cpu": cpu.lap()["all"] / (calls + WARM_UP_CALLS) * 1e6}

        async with self._workers() as start:
            turns, firsts, first = {}, {}, await start("websocket", "first")
            for name in (*TRANSPORTS, *bare):
                hub = await start(*_hub(name))
                ticket = hub.ready["websocket" if name in bare else name]
                _, caller = await asyncio.gather(*(start("driven", role, ticket=ticket) for role in ("answer", "call")))
                turns[name], firsts[name] = partial(turn, hub, caller), partial(first.request, {"ticket": ticket})
            alone = {name: partial(one, count, 1) for name, one in turns.items()}
            await self._run_rounds(alone, p50_us=P50, p99_us="call p99, us", cpu="hub CPU per call, us")
            await self._run_rounds(
                {transport: partial(turns[transport], 10 * count, 64) for transport in TRANSPORTS},
                per_second="calls/s, 64 in flight",
            )
            await self._run_rounds({transport: firsts[transport] for transport in TRANSPORTS}, ms="first response, ms")

    async def fanout(self, what: str, names: Sequence[str], system: str, roles: Sequence[str], **job: int) -> None:
        async with self._workers() as start:
            turns = {}
            for name in names:
                hub = await start(*_hub(name))
                ticket = hub.ready[name if name in TRANSPORTS else "websocket"]
                publisher, readers = await asyncio.gather(
                    *(start(system, role, ticket=ticket, **job) for role in roles)
                )
                turns[name] = partial(fan_out, Server(hub, {}), publisher, [readers], job["events"])
            await self._run_rounds(turns, per_second=what)

    async def fanout_to_spokes(self, events: int) -> None:
        what = f"deliveries/s, {SUBSCRIBERS} Python subscribers"
        await self.fanout(what, TRANSPORTS, "driven", ("publish", "subscribe"), subscribers=SUBSCRIBERS, events=events)

    async def memory(self) -> None:
        async def turn(transport: str) -> dict[str, Any]:
            async with self._workers() as start:
                hub = await start("websocket", "hub")
                await start(
                    "driven", "idle", ticket=hub.ready[transport], subscribers=20
                )  # exclude one-time allocations
                before = hub.rss
                await start("driven", "idle", ticket=hub.ready[transport], subscribers=IDLE)
                return {"kib": (hub.rss - before) / IDLE / 1024}

        await self._run_rounds({transport: partial(turn, transport) for transport in TRANSPORTS}, 1, kib=MEMORY)


@contextmanager
def _lossy() -> Iterator[str]:
    namespace = f"transports{os.getpid()}"
    run_command("ip", "netns", "add", namespace)
    try:
        run_command("ip", "-n", namespace, "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "1")
        chain = "chain arriving { type filter hook input priority 0; numgen random mod 100 < 1 drop; }"
        run_command("ip", "netns", "exec", namespace, "nft", f"table inet loss {{ {chain}; }}")
        yield namespace
    finally:
        run_command("ip", "netns", "delete", namespace, check=False)


async def measure(files: dict[str, str], log: Path, rounds: int, emit: Callable[[dict[str, Any]], None]) -> None:
    os.environ["SSL_CERT_FILE"] = files["ca"]
    run = _TransportBench(files, log, rounds, emit)
    await run.calls(600, "bare_aiohttp", "bare_picows")
    hubs = ("websocket", "bare_websockets")
    await run.fanout(MANY_CLIENTS, hubs, "websocket-peer", ("dispatch", "count"), subscribers=CLIENTS, events=96)
    await run.fanout_to_spokes(5_000)
    await run.memory()
    if os.geteuid() == 0:
        with _lossy() as namespace:
            run = _TransportBench({**files, "namespace": namespace}, log, rounds, emit)
            await run.calls(200)
            await run.fanout_to_spokes(2_000)


def summary_rows(lines: Sequence[dict[str, Any]]) -> Iterator[SummaryRow]:
    """Yield one row for each measurement with the values of all systems, then the ratios of ``/ws`` to bare hubs."""
    table: dict[str, dict[str, float]] = {}
    for line in lines:
        if line.get("figure") == "transports":
            table.setdefault(line["what"], {})[line["system"]] = line["value"]
    for what, row in table.items():
        yield SummaryRow(what, ", ".join(f"{name} {value:,.0f}" for name, value in row.items()))
    for what, peer in BASELINES.items():
        if {"websocket", peer} <= table.get(what, {}).keys():
            ours, theirs = table[what]["websocket"], table[what][peer]
            yield SummaryRow(f"/ws: {what}", f"{ours:,.0f}", f"{theirs:,.0f} ({peer})", format_ratio(ours, theirs))
