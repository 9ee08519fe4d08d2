"""The loopback benchmarks: calls, fan-out, the hub's cost per event, memory and metrics scrapes.

The systems run at the same time and are measured in turn (A B C A B C ...), so that background load affects all of them
alike. A result is the median of its rounds.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.load import COUNT_STEP
from benchmarks.processes import CpuMeter, Worker
from benchmarks.scrape import measure_scrapes
from benchmarks.servers import OURS, Server, start_server

__all__ = ["Bench", "fan_out"]

SETTLE_SECONDS = 1.0
EVENT_BYTES = 256


class Bench:
    """Runs the loopback benchmarks and passes each result to ``emit``. ``files`` has the paths of the TLS files."""

    def __init__(
        self, files: dict[str, str], directory: Path, rounds: int, scale: float, emit: Callable[[dict[str, Any]], None]
    ) -> None:
        self._files, self._directory, self._rounds, self._scale = files, directory, rounds, scale
        self._emit = emit
        self._log = directory / "log"

    async def _server(self, system: str, stack: AsyncExitStack) -> Server:
        return await start_server(system, self._files, self._directory, stack)

    async def _worker(self, system: str, role: str, server: Server, stack: AsyncExitStack, **job: Any) -> Worker:
        worker = await Worker.launch({"system": system, "role": role, **server.client_settings, **job}, self._log)
        stack.push_async_callback(worker.stop)
        return worker

    # Calls.

    async def calls(self, systems: Sequence[str], inflight: int, calls: int, *, direct: bool = False) -> None:
        """Measure round trips from a caller through the broker to a provider, with JSON handled at both ends.

        With ``direct``, our spokes use their defaults, so they switch to a direct connection after some calls.
        """
        async with AsyncExitStack() as stack:
            callers: dict[str, tuple[Worker, Server]] = {}
            for system in systems:
                server = await self._server(system, stack)
                await self._worker(system, "answer", server, stack)
                callers[system] = (await self._worker(system, "call", server, stack, direct=direct), server)
            await asyncio.sleep(SETTLE_SECONDS)
            request = {"calls": max(200, int(calls * self._scale)), "inflight": inflight}
            turns: dict[str, list[dict[str, Any]]] = {system: [] for system in systems}
            for _ in range(self._rounds):
                for system, (caller, server) in callers.items():
                    cpu = CpuMeter(server.process.pid)
                    result = await caller.request(request)
                    turns[system].append({**result, "server_cpu_us": cpu.lap()["all"] / request["calls"] * 1e6})
        for system, results in turns.items():
            names = ("p50_us", "p99_us", "per_second", "server_cpu_us")
            self._report("direct" if direct else "calls", system, results, names, **request)

    # Fan-out.

    async def fanout(
        self, systems: Sequence[str], subscribers: int, events: int, *, native: bool = False, processes: int = 1
    ) -> None:
        """Measure deliveries per second from one publisher at full speed, from first event to last delivery."""
        events = max(1, round(events * self._scale / COUNT_STEP)) * COUNT_STEP
        async with AsyncExitStack() as stack:
            parts = {}
            for system in systems:
                server = await self._server(system, stack)
                shares = [subscribers // processes + (n < subscribers % processes) for n in range(processes)]
                role = "native" if native else "subscribe"
                readers = [
                    await self._worker(system, role, server, stack, subscribers=share, events=events)
                    for share in shares
                ]
                publisher = server.worker if system == "bare" else await self._worker(system, "publish", server, stack)
                parts[system] = (server, publisher, readers)
            await asyncio.sleep(SETTLE_SECONDS)
            turns: dict[str, list[dict[str, Any]]] = {system: [] for system in systems}
            for _ in range(self._rounds):
                for system, (server, publisher, readers) in parts.items():
                    turns[system].append(await fan_out(server, publisher, readers, events))
        for system, results in turns.items():
            self._report(
                "fanout-native" if native else "fanout",
                system,
                results,
                ("per_second", "server_cpu_us_per_delivery"),
                subscribers=subscribers,
                processes=processes,
                events=events,
            )

    # The hub's cost.

    async def event_cost(self, system: str, subscribers: Sequence[int], events: int, burst: int, pause: float) -> None:
        """Measure what one published event costs the hub, with native subscribers and a paced publisher.

        The CPU time of the Python thread is reported separately (in ``threaded`` mode the network has its own thread).
        Python function calls are counted in separate passes. Some functions run once per event and others once per
        batch, and a busy hub receives one burst in several batches, so read the count together with
        ``events_per_batch``.
        """
        for count in subscribers:
            async with AsyncExitStack() as stack:
                server = await self._server(system, stack)
                shares = [count // 4 + (n < count % 4) for n in range(4)] if count > 100 else [count]
                readers = [
                    await self._worker(system, "native", server, stack, subscribers=n, events=events) for n in shares
                ]
                publisher = await self._worker(system, "publish", server, stack)
                await asyncio.sleep(SETTLE_SECONDS)
                request = {"events": events, "size": EVENT_BYTES, "burst": burst, "pause": pause}
                hub, plain, cpu = server.worker, [], CpuMeter(server.process.pid)
                counted = []
                for _ in range(self._rounds):
                    for reader in readers:
                        await reader.request({"do": "begin"})
                    await hub.request({"do": "profile"})
                    await publisher.request(request)
                    counted.append(await hub.request({"do": "profiled"}))
                for _ in range(self._rounds):
                    for reader in readers:
                        await reader.request({"do": "begin"})
                    cpu.lap()
                    await publisher.request(request)
                    spent = cpu.lap()
                    reports = [await reader.request({"do": "end"}) for reader in readers]
                    plain.append(
                        {
                            "hub_cpu_us": spent["all"] / events * 1e6,
                            "python_thread_cpu_us": spent["main"] / events * 1e6,
                            "missing": sum(one["missing"] for one in reports),
                            "doubled": sum(one["doubled"] for one in reports),
                            "disconnected": [reason for one in reports for reason in one["disconnected"]],
                        }
                    )
                slow = (await hub.request({"do": "look"}))["slow"]
                self._report(
                    "event-cost",
                    system,
                    plain,
                    ("hub_cpu_us", "python_thread_cpu_us"),
                    subscribers=count,
                    events=events,
                    slow=slow,
                    functions_per_event=round(median(one["functions"] for one in counted) / events, 2),
                    functions_per_event_turns=[round(one["functions"] / events, 2) for one in counted],
                    events_per_batch=[round(events / one["batches"], 1) for one in counted],
                    group_send_us_per_batch=[
                        round(one["group_send_seconds"] / one["batches"] * 1e6) for one in counted
                    ],
                )

    async def memory(self, systems: Sequence[str], spokes: int, processes: int) -> None:
        """Measure the hub's memory per connected, registered and idle spoke."""
        for system in systems:
            async with AsyncExitStack() as stack:
                server = await self._server(system, stack)
                await self._worker(system, "idle", server, stack, subscribers=20)  # exclude one-time allocations
                await asyncio.sleep(SETTLE_SECONDS)
                before = server.process.rss
                shares = [spokes // processes + (n < spokes % processes) for n in range(processes)]
                for share in shares:
                    await self._worker(system, "idle", server, stack, subscribers=share)
                await asyncio.sleep(3 * SETTLE_SECONDS)
                kib = (server.process.rss - before) / spokes / 1024
                seen = await server.worker.request({"do": "look"}) if system in OURS else {}
                self._report("memory", system, [{"kib_per_spoke": kib}], ("kib_per_spoke",), spokes=spokes, **seen)

    async def scrape(self, systems: Sequence[str], spokes: int, processes: int) -> None:
        """Measure the cost of a metrics scrape for a hub with ``spokes`` idle spokes."""

        def emit(
            figure: str, system: str, turns: list[dict[str, Any]], names: tuple[str, ...], seen: dict[str, Any]
        ) -> None:
            self._report(figure, system, turns, names, **seen)

        await measure_scrapes(systems, spokes, processes, self._log, emit)

    def _report(
        self, figure: str, system: str, results: list[dict[str, Any]], names: tuple[str, ...], **context: Any
    ) -> None:
        """Emit one result: the medians of the values in ``names``, the values of each round, and the error totals."""
        medians = {name: median(result[name] for result in results) for name in names}
        spread = {f"{name}_turns": [round(result[name], 2) for result in results] for name in names}
        sums = {
            name: sum(result[name] for result in results)
            for name in ("missing", "doubled", "faults", "directly")
            if any(name in result for result in results)
        }
        disconnections = [reason for result in results for reason in result.get("disconnected", ())]
        statuses = sorted({status for result in results for status in result.get("verdicts", ())})
        self._emit(
            {
                "figure": figure,
                "system": system,
                **context,
                **{name: round(value, 3) for name, value in medians.items()},
                **sums,
                **({"verdicts": statuses} if statuses else {}),
                **({"disconnected": disconnections} if disconnections else {}),
                **spread,
                "load": [round(one, 2) for one in os.getloadavg()],
            }
        )


async def fan_out(server: Server, publisher: Worker, readers: Sequence[Worker], events: int) -> dict[str, Any]:
    """Run one round of fan-out, and return the delivery rate, the server's CPU time and the error counts."""
    for reader in readers:
        await reader.request({"do": "begin"})
    cpu = CpuMeter(server.process.pid)
    for reader in readers:
        reader.send({"do": "end"})
    published = await publisher.request({"events": events, "size": EVENT_BYTES})
    reports = [await reader.receive() for reader in readers]
    spent = cpu.lap()["all"]
    received = sum(one["received"] for one in reports)
    seconds = max(one["ended"] for one in reports) - published["began"]
    return {
        "per_second": received / seconds,
        "server_cpu_us_per_delivery": spent / max(received, 1) * 1e6,
        "missing": sum(one["missing"] for one in reports),
        "doubled": sum(one.get("doubled", 0) for one in reports),
        "faults": sum(one["faults"] for one in reports),
        "disconnected": [reason for one in reports for reason in one.get("disconnected", ())],
        "verdicts": sorted({status for one in reports for status in one.get("verdicts", ())}),
    }
