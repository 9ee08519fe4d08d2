"""Takes a server and its fleet through the phases of a round, and reduces the rounds to medians."""

from __future__ import annotations

import asyncio
import math
import os
import resource
import signal
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import psutil

from benchmarks.delivery import ERRORS, count_errors
from benchmarks.many.clients import TIMEOUT
from benchmarks.many.server import PEERS, Server
from benchmarks.old.history import History
from benchmarks.processes import CpuMeter, Worker

__all__ = ["Case", "Round", "check", "measure"]

PROCESS_CLIENTS, PROCESS_IROH_CLIENTS = 2_500, 250
"""The most devices in one process."""
BOOTS = 12
"""Boots under way in all processes together, but at least one in each."""
POLL_SECONDS = 0.2
IDLE_SECONDS = 20.0
"""How long the server is watched while idle. It is a multiple of the usual keep-alive periods."""
READING_SECONDS = 60.0
READINGS_A_DAY = 86_400 / READING_SECONDS
DEPTH = 100
"""The readings that the server keeps of each device."""
DELETION_SECONDS = 10.0
"""How long after the last reading its deletion may come. Any later, and the phase would lack much of their cost."""
OUTAGE_SECONDS = 45.0
"""Long enough for the hub to call every device absent, and to drop those on WebSocket."""
PUSHES = 3
SPARE_FILES = 200

Figure = dict[str, Any]


class Case(NamedTuple):
    """A number of devices, and one of `CLIENTS`."""

    variant: str
    clients: int


def check(case: Case) -> None:
    """Raise the limit on open files for this process and its children. Raise ValueError if it is still too low."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    if case.variant != "iroh" and case.clients + SPARE_FILES > limit:
        raise ValueError(f"{case.clients} clients need more than {limit} open files; raise ulimit -Hn")


async def measure(
    case: Case, rounds: int, scale: float, files: dict[str, str], directory: Path, emit: Callable[[Figure], None]
) -> None:
    """Run ``rounds`` rounds, each with a new server, and emit one result. ``scale`` shortens the phases."""
    turns, failures, log = list[Figure](), set(), directory / "log"
    for _ in range(rounds):
        async with AsyncExitStack() as stack:
            data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
            history = History(case.clients, DEPTH, case.clients / READING_SECONDS)
            turn = Round(case, Server(case.variant, history, data, files, log), log, stack)
            turns.append(turn.result)
            try:
                await turn.run(min(scale, 1))
            except (OSError, RuntimeError, psutil.Error) as error:
                failures.add(f"{turn.phase}: {str(error) or type(error).__name__}")
    # The peers promise less than exactly once and in order, so their deviations do not fail the run.
    name, system = ("many-peer", case.variant) if case.variant in PEERS else ("many", "ours")
    figure: Figure = {"figure": name, "system": system, **case._asdict(), "failures": sorted(failures)}
    for name in max(turns, key=len):
        values = [round(one[name], 3) for one in turns if name in one]
        figure |= {name: sum(values) if name in ERRORS else median(values), f"{name}_turns": values}
    emit(figure | {"load": [round(one, 2) for one in os.getloadavg()]})


class Round:
    """One server with its backend and its devices."""

    _backend: Worker

    def __init__(self, case: Case, server: Server, log: Path, stack: AsyncExitStack) -> None:
        self._case, self._server, self._log, self._stack = case, server, log, stack
        self._groups: list[Worker] = []
        self._pushes = self._readings = 0
        self.phase, self.result = "start", Figure()

    async def run(self, scale: float) -> None:
        server, result = self._server, self.result
        self._stack.push_async_callback(server.kill)
        await server.start_old()
        job = await server.invite(self._case.clients)
        self._backend = await self._launch("backend", **server.job)
        await self._push()
        result["empty_mib"] = server.process.rss / 2**20

        await self._launch_devices(job)
        async with self._measuring("enrol"):
            await self._ask(do="boot")
        await self._send_readings(READING_SECONDS * scale / 2)
        async with self._measuring("disconnect"):
            await asyncio.gather(*(group.kill() for group in self._groups))
            await asyncio.sleep((OUTAGE_SECONDS if self._case.variant == "iroh" else IDLE_SECONDS / 2) * scale)
        await self._launch_devices(job)
        async with self._measuring("boot"):
            await self._ask(do="boot")
        result["enrol_ratio"] = result["enrol_cpu_ms"] / result["boot_cpu_ms"]

        await asyncio.sleep(IDLE_SECONDS * scale / 2)
        await self._verify_deletions()
        async with self._measuring("idle", pings=False):
            await asyncio.sleep(IDLE_SECONDS * scale)
        await self._measure_readings(READING_SECONDS * scale)
        async with self._measuring("broadcast"):
            await self._push_to_all()
        await self._survive_faults(scale)
        await self._evaluate()

    async def _measure_readings(self, seconds: float) -> None:
        """Record what one reading of each device costs the server, with the deletions that they cause."""
        result = self.result
        earlier = self._readings
        if volume := self._server.volume:
            volume.evict()
            volume.lap()
        async with self._measuring("readings", pings=False):
            await self._send_readings(seconds)
        result["daily_written_gb"] = result["readings_written_kb"] * self._case.clients * READINGS_A_DAY / 1e6
        if volume:
            usage = volume.lap()
            result["readings_write_iops"] = usage.writes / result["readings_seconds"]
            result["readings_read_iops"] = usage.reads / result["readings_seconds"]
        if (deleted := await self._server.count_deleted()) is not None:
            result["readings_deletions"] = deleted - earlier
        await self._verify_deletions()

    async def _verify_deletions(self) -> None:
        """Raise RuntimeError unless the server soon has deleted one old reading for each new one."""
        deadline = time.monotonic() + DELETION_SECONDS
        while (deleted := await self._server.count_deleted()) not in (None, self._readings):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self._readings:,} readings were matched by {deleted:,} deletions")
            await asyncio.sleep(POLL_SECONDS)

    async def _survive_faults(self, scale: float) -> None:
        """Freeze all devices for a while, and then restart the server. Both make them miss configurations."""
        async with self._measuring("outage"):
            self._signal_devices(signal.SIGSTOP)
            for _ in range(PUSHES):
                await asyncio.sleep(OUTAGE_SECONDS * scale / PUSHES)
                await self._push()
        async with self._measuring("return"):
            self._signal_devices(signal.SIGCONT)
            await self._push_to_all()
        self.result["dropped"] = sum(connects > 1 for _, connects, _ in await self._report())
        await self._server.stop()
        await self._server.start()
        async with self._measuring("restart", pings=False):
            await self._push()  # the backend's own reconnect is no stall
            async with self._watching("restart"):
                await self._push_to_all()
        async with self._watching("readings"):
            await self._send_readings(READING_SECONDS * scale / 2)

    async def _evaluate(self) -> None:
        self.phase, deadline = "report", time.monotonic() + OUTAGE_SECONDS
        while True:
            readings = count_errors([(await self._backend.request({"do": "report"}))["ids"]], 1, self._readings, 0)
            if not readings["missing"] or time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_SECONDS)
        inboxes, _, verdicts = zip(*await self._report(), strict=True)
        configs, counts = count_errors(inboxes, 1, self._pushes, 1), Counter(verdicts)
        self.result |= {name: configs[name] + readings[name] for name in ERRORS}
        self.result["deliveries"] = self._case.clients * self._pushes + self._readings
        self.result["stall_ms"] = max(value for name, value in self.result.items() if name.endswith("_stall_ms"))
        if any(verdicts):
            self.result |= {one: counts[one] for one in ("complete", "repaired", "pending", "unknown", "lost")}

    @asynccontextmanager
    async def _watching(self, phase: str) -> AsyncIterator[None]:
        await self._backend.request({"do": "watch"})
        yield
        self.result[f"{phase}_stall_ms"] = (await self._backend.request({"do": "stall"}, TIMEOUT))["seconds"] * 1e3

    @asynccontextmanager
    async def _measuring(self, phase: str, *, pings: bool = True) -> AsyncIterator[None]:
        """Record what a phase costs the server. CPU time and writes are for each device."""
        self.phase, server, clients = phase, self._server.process, self._case.clients
        counters = psutil.Process(server.pid).io_counters
        async with self._watching(phase) if pings else AsyncExitStack():
            cpu, written, began = CpuMeter(server.pid), counters().write_bytes, time.monotonic()
            yield
            used, seconds = cpu.lap()["all"], time.monotonic() - began
        self.result |= {
            f"{phase}_seconds": seconds,
            f"{phase}_cpu_ms": used / clients * 1e3,
            f"{phase}_cpu_percent": used / seconds * 100,
            f"{phase}_written_kb": (counters().write_bytes - written) / clients / 1e3,
            f"{phase}_mib": server.rss / 2**20,
        }

    async def _launch(self, role: str, **job: Any) -> Worker:
        worker = await Worker.launch({"system": "many", "role": role, **job}, self._log, TIMEOUT)
        self._stack.push_async_callback(worker.kill)
        return worker

    async def _launch_devices(self, job: Figure) -> None:
        variant, clients = self._case
        count = max(2, math.ceil(clients / (PROCESS_IROH_CLIENTS if variant == "iroh" else PROCESS_CLIENTS)))
        job = job | {"concurrency": max(1, BOOTS // count), "processes": count}
        launches = (self._launch("devices", numbers=[*range(first, clients, count)], **job) for first in range(count))
        self._groups = await asyncio.gather(*launches)

    def _signal_devices(self, number: int) -> None:
        for group in self._groups:
            group.process.send_signal(number)

    async def _ask(self, **request: Any) -> list[Figure]:
        return await asyncio.gather(*(group.request(request, 2 * TIMEOUT) for group in self._groups))

    async def _report(self) -> list[tuple[list[int], int, str]]:
        return [device for group in await self._ask(do="report") for device in group["devices"]]

    async def _send_readings(self, seconds: float) -> None:
        await self._ask(do="readings", first=self._readings, seconds=seconds)
        self._readings += self._case.clients

    async def _push(self) -> None:
        await self._backend.request({"do": "push", "id": self._pushes}, TIMEOUT)
        self._pushes += 1

    async def _push_to_all(self) -> None:
        """Publish a configuration, and wait for as long as further devices get it."""
        await self._push()
        fewest = deadline = math.inf
        while lacking := sum(one["devices"] for one in await self._ask(do="lacking", id=self._pushes - 1)):
            if lacking < fewest:
                fewest, deadline = lacking, time.monotonic() + TIMEOUT
            elif time.monotonic() > deadline:
                raise TimeoutError(f"none of the last {lacking:,} devices got the configuration in {TIMEOUT:g} s")
            await asyncio.sleep(POLL_SECONDS)
