"""The benchmarks of the hub alone: fan-out to native subscribers, its cost per event, and metrics scrapes.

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
from benchmarks.processes import CpuMeter, Worker, split_evenly
from benchmarks.scrape import measure_scrapes
from benchmarks.servers import Server, start_server

__all__ = ["Bench", "fan_out"]

SETTLE_SECONDS = 1.0
EVENT_BYTES = 256


class Bench:
    """Runs these benchmarks and passes each result to ``emit``. ``files`` has the paths of the TLS files."""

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

    async def native(self, systems: Sequence[str], subscribers: int, events: int, processes: int) -> None:
        """Measure deliveries per second from one publisher at full speed to subscribers that decode nothing."""
        events = max(1, round(events * self._scale / COUNT_STEP)) * COUNT_STEP
        async with AsyncExitStack() as stack:
            parts = {}
            for system in systems:
                server = await self._server(system, stack)
                readers = [
                    await self._worker(system, "native", server, stack, subscribers=share, events=events)
                    for share in split_evenly(subscribers, processes)
                ]
                publisher = server.worker if system == "bare" else await self._worker(system, "publish", server, stack)
                parts[system] = (server, publisher, readers)
            await asyncio.sleep(SETTLE_SECONDS)
            turns: dict[str, list[dict[str, Any]]] = {system: [] for system in systems}
            for _ in range(self._rounds):
                for system, (server, publisher, readers) in parts.items():
                    turns[system].append(await fan_out(server, publisher, readers, events))
        for system, results in turns.items():
            names = ("per_second", "server_cpu_us_per_delivery")
            context = {"subscribers": subscribers, "processes": processes, "events": events}
            self._report("fanout-native", system, results, names, **context)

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
                shares = split_evenly(count, 4 if count > 100 else 1)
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
            for name in ("missing", "doubled", "faults")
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
