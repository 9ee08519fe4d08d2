"""Iroh beside WebSocket, and ``/ws`` beside bare hubs; all with TLS. As root the comparison is made again in
a network namespace whose loopback loses packets. Not here: the participants (ours.py, websocket_peer.py)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.load import WARM_CALLS
from benchmarks.measure import fan_out
from benchmarks.processes import Cpu, Worker
from benchmarks.servers import Server
from benchmarks.table import SummaryRow, format_ratio
from broker.lab.network import run_command

__all__ = ["measure", "summary_rows"]

Start = Callable[..., Awaitable[Worker]]
Turn = Callable[[], Awaitable[dict[str, Any]]]

WAYS = ("iroh", "websocket")
CLIENTS, IDLE, SUBSCRIBERS = 500, 300, 20
P50, CROWD, MEMORY = "call p50, us", f"deliveries/s, {CLIENTS} clients that count", "KiB an idle spoke"
LOSSY = ", 1 % loss"
BASELINES = {P50: "bare_aiohttp", CROWD: "bare_websockets"}
"""For each measurement, the bare hub that the summary table compares ``/ws`` with."""


def _hub(name: str) -> tuple[str, str]:
    """System and role."""
    return ("websocket", "hub") if name in WAYS else ("websocket-peer", name)


async def _kill(worker: Worker) -> None:
    """Hundreds of goodbyes take longer than what is measured."""
    with suppress(ProcessLookupError):
        worker.process.kill()
    await worker.process.wait()


class _Run:
    def __init__(self, job: dict[str, str], log: Path, rounds: int, tell: Callable[[dict[str, Any]], None]) -> None:
        self._job, self._log, self._rounds, self._tell = job, log, rounds, tell
        self._lossy = "namespace" in job

    @asynccontextmanager
    async def _workers(self) -> AsyncIterator[Start]:
        async with AsyncExitStack() as stack:

            async def start(system: str, role: str, **job: Any) -> Worker:
                worker = await Worker.of({"system": system, "role": role, **self._job, **job}, self._log)
                stack.push_async_callback(_kill, worker)
                return worker

            yield start

    async def _turns(self, turns: Mapping[str, Turn], rounds: int = 0, **whats: str) -> None:
        results = [{name: await turn() for name, turn in turns.items()} for _ in range(rounds or self._rounds)]
        if any(one.get("missing") or one.get("faults") for turn in results for one in turn.values()):
            raise RuntimeError(f"events are missing or out of order: {results}")
        load = [round(one, 2) for one in os.getloadavg()]
        for key, what in whats.items():
            for name in turns:
                values = [round(turn[name][key], 1) for turn in results]
                line = {"figure": "transports", "system": name, "what": what + LOSSY * self._lossy}
                self._tell({**line, "value": median(values), "value_turns": values, "load": load})

    async def calls(self, count: int, *bare: str) -> None:
        """Each way has a hub of its own, or it would share out the calls among both who answer."""

        async def turn(hub: Worker, caller: Worker, calls: int, inflight: int) -> dict[str, Any]:
            cpu = Cpu(hub.pid)
            result = await caller.ask({"calls": calls, "inflight": inflight})
            return {**result, "cpu": cpu.since()["all"] / (calls + WARM_CALLS) * 1e6}

        async with self._workers() as start:
            turns, firsts, first = {}, {}, await start("websocket", "first")
            for name in (*WAYS, *bare):
                hub = await start(*_hub(name))
                ticket = hub.ready["websocket" if name in bare else name]
                _, caller = await asyncio.gather(
                    *(start("driven", role, ticket=ticket, direct=False) for role in ("answer", "call"))
                )
                turns[name], firsts[name] = partial(turn, hub, caller), partial(first.ask, {"ticket": ticket})
            alone = {name: partial(one, count, 1) for name, one in turns.items()}
            await self._turns(alone, p50_us=P50, p99_us="call p99, us", cpu="hub CPU a call, us")
            await self._turns(
                {way: partial(turns[way], 10 * count, 64) for way in WAYS}, per_second="calls/s, 64 at once"
            )
            await self._turns({way: firsts[way] for way in WAYS}, ms="first answer, ms")

    async def fanout(self, what: str, names: Sequence[str], system: str, roles: Sequence[str], **job: int) -> None:
        async with self._workers() as start:
            turns = {}
            for name in names:
                hub = await start(*_hub(name))
                ticket = hub.ready[name if name in WAYS else "websocket"]
                author, readers = await asyncio.gather(*(start(system, role, ticket=ticket, **job) for role in roles))
                turns[name] = partial(fan_out, Server(hub, {}), author, [readers], job["events"])
            await self._turns(turns, per_second=what)

    async def to_spokes(self, events: int) -> None:
        what = f"deliveries/s, {SUBSCRIBERS} Python subscribers"
        await self.fanout(what, WAYS, "driven", ("publish", "subscribe"), subscribers=SUBSCRIBERS, events=events)

    async def memory(self) -> None:
        async def turn(way: str) -> dict[str, Any]:
            async with self._workers() as start:
                hub = await start("websocket", "hub")
                await start("driven", "idle", ticket=hub.ready[way], subscribers=20)  # what is made once is no spoke's
                before = hub.rss
                await start("driven", "idle", ticket=hub.ready[way], subscribers=IDLE)
                return {"kib": (hub.rss - before) / IDLE / 1024}

        await self._turns({way: partial(turn, way) for way in WAYS}, 1, kib=MEMORY)


@contextmanager
def _lossy() -> Iterator[str]:
    space = f"transports{os.getpid()}"
    run_command("ip", "netns", "add", space)
    try:
        run_command("ip", "-n", space, "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "1")
        chain = "chain arriving { type filter hook input priority 0; numgen random mod 100 < 1 drop; }"
        run_command("ip", "netns", "exec", space, "nft", f"table inet loss {{ {chain}; }}")
        yield space
    finally:
        run_command("ip", "netns", "delete", space, check=False)


async def measure(files: dict[str, str], log: Path, rounds: int, tell: Callable[[dict[str, Any]], None]) -> None:
    os.environ["SSL_CERT_FILE"] = files["ca"]
    run = _Run(files, log, rounds, tell)
    await run.calls(600, "bare_aiohttp", "bare_picows")
    hubs = ("websocket", "bare_websockets")
    await run.fanout(CROWD, hubs, "websocket-peer", ("dispatch", "count"), subscribers=CLIENTS, events=96)
    await run.to_spokes(5_000)
    await run.memory()
    if os.geteuid() == 0:
        with _lossy() as space:
            run = _Run({**files, "namespace": space}, log, rounds, tell)
            await run.calls(200)
            await run.to_spokes(2_000)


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
