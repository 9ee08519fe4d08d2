"""Runs the hub and its subscribers through a restart, and reduces the rounds to medians."""

from __future__ import annotations

import asyncio
import math
import os
import resource
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import aiohttp
import orjson

from benchmarks.delivery import ERRORS, count_errors, percentile
from benchmarks.processes import READY_TIMEOUT, CpuMeter, Process, Worker, split_evenly
from benchmarks.servers import free_port

__all__ = ["Case", "check", "measure"]

PROCESS_CLIENTS = {"websocket": 2_500, "iroh": 250}
"""The most subscribers in one process, by transport."""
FIRST_CONNECTS = 12
"""First connections under way in all processes together, but at least one in each. Reconnects are not paced."""
TIMEOUT = 300.0
"""Seconds for all clients to connect, and again for all to come back."""
LAST_EVENT_TIMEOUT = 30.0
EXIT_TIMEOUT = 60.0
POLL_SECONDS = 0.2
WINDOW_SECONDS = 10.0
"""How long the hub is watched while idle. It is a multiple of the usual keep-alive periods."""
WINDOW_EVENTS = 10
MAX_DELIVERY_RATE = {"websocket": 10_000, "iroh": 1_000}
"""Deliveries per second above which events come less often, because the clients alone would use up two cores."""
SPARE_FILES = 200

Figure = dict[str, Any]


class Case(NamedTuple):
    transport: str
    clients: int


def check(case: Case) -> None:
    """Raise the limit on open files for this process and its children. Raise ValueError if it is still too low."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    if case.transport == "websocket" and case.clients + SPARE_FILES > limit:
        raise ValueError(f"{case.clients} WebSocket clients need more than {limit} open files; raise ulimit -Hn")


async def measure(case: Case, rounds: int, scale: float, directory: Path, emit: Callable[[Figure], None]) -> None:
    """Run ``rounds`` rounds, each with a new hub, and emit one result. ``scale`` shortens the watched periods."""
    turns, failures = [], set()
    for _ in range(rounds):
        async with AsyncExitStack() as stack:
            data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
            try:
                turns.append(await _Round(case, data, directory / "log", stack).run(WINDOW_SECONDS * min(scale, 1)))
                failures.update(turns[-1].pop("failures"))
            except (OSError, RuntimeError, aiohttp.ClientError) as error:
                failures.add(str(error) or type(error).__name__)
    figure: Figure = {"figure": "many", "system": "ours", **case._asdict(), "failures": sorted(failures)}
    for name in turns[0] if turns else ():
        values = [round(turn[name], 3) for turn in turns]
        figure |= {name: sum(values) if name in ERRORS else median(values), f"{name}_turns": values}
    emit(figure | {"load": [round(one, 2) for one in os.getloadavg()]})


class _Round:
    def __init__(self, case: Case, data: Path, log: Path, stack: AsyncExitStack) -> None:
        self._case, self._data, self._log, self._stack = case, data, log, stack
        self._port = free_port()
        self._groups: list[Worker] = []

    async def run(self, window: float) -> Figure:
        clients = self._case.clients
        hub, ticket = await self._start_hub()
        interval = window / WINDOW_EVENTS * max(1, clients / MAX_DELIVERY_RATE[self._case.transport])
        publisher = await self._launch("publisher", ticket=ticket, interval=interval)
        await self._launch_subscribers(ticket)

        empty_rss, cpu, began = hub.rss, CpuMeter(hub.pid), time.monotonic()
        await self._ask({"do": "connect"})
        if not await self._wait_for_all({"do": "subscribed"}, TIMEOUT):
            raise TimeoutError(f"not all clients connected within {TIMEOUT:g} s")
        result: Figure = {"connect_seconds": time.monotonic() - began}
        result["connect_cpu_ms"] = cpu.lap()["all"] / clients * 1e3

        await asyncio.sleep(window)
        result["idle_cpu_percent"] = cpu.lap()["all"] / window * 100
        result["kib_per_client"] = (hub.rss - empty_rss) / clients / 1024

        await publisher.request({"do": "start"})
        await asyncio.sleep(interval * WINDOW_EVENTS)
        idle_seconds = result["idle_cpu_percent"] / 100 * interval * WINDOW_EVENTS
        result["delivery_cpu_us"] = (cpu.lap()["all"] - idle_seconds) / (WINDOW_EVENTS * clients) * 1e6

        hub.process.terminate()
        await asyncio.wait_for(hub.process.wait(), EXIT_TIMEOUT)
        # The old hub cannot have delivered this event, so a subscriber that has it is back.
        first_new = len((await publisher.request({"do": "look"}))["sent"])
        hub, _ = await self._start_hub()
        cpu, restarted = CpuMeter(hub.pid), time.monotonic()
        are_back = await self._wait_for_all({"do": "reached", "id": first_new}, TIMEOUT)
        result["back_cpu_ms"] = cpu.lap()["all"] / clients * 1e3

        await asyncio.sleep(interval * WINDOW_EVENTS / 4)
        sent = (await publisher.request({"do": "stop"}))["sent"]
        await self._wait_for_all({"do": "reached", "id": len(sent) - 1}, LAST_EVENT_TIMEOUT)
        result["kib_per_client_after"] = (hub.rss - empty_rss) / clients / 1024
        result["refusals"] = await self._count_refusals()
        result |= _evaluate(await self._ask({"do": "report"}), clients, sent, first_new, restarted)
        if not are_back:
            result["failures"].append(f"not all clients were back within {TIMEOUT:g} s")
        return result | {"back_ratio": result["back_seconds"] / result["connect_seconds"]}

    async def _start_hub(self) -> tuple[Process, str]:
        command = [sys.executable, "-m", "broker", "hub", "--open", "--json", "--data", str(self._data / "hub")]
        command += ["--http", f"127.0.0.1:{self._port}"]
        limit = {"BROKER_WEB_CONNECTIONS_PER_ADDRESS": str(self._case.clients + 1_000)}  # all come from one address
        hub = await Process.start(*command, log=self._log, env=os.environ | limit, stdout=asyncio.subprocess.PIPE)
        self._stack.push_async_callback(hub.kill)
        assert hub.process.stdout is not None
        if not (line := await asyncio.wait_for(hub.process.stdout.readline(), READY_TIMEOUT)):
            raise RuntimeError("the hub did not start")
        return hub, orjson.loads(line)["ticket"]

    async def _launch(self, role: str, **job: Any) -> Worker:
        worker = await Worker.launch({"system": "many", "role": role, **job}, self._log)
        self._stack.push_async_callback(worker.kill)
        return worker

    async def _launch_subscribers(self, ticket: str) -> None:
        transport, clients = self._case
        address = ticket if transport == "iroh" else f"ws://127.0.0.1:{self._port}/ws"
        shares = split_evenly(clients, max(2, math.ceil(clients / PROCESS_CLIENTS[transport])))
        job = {"address": address, "concurrency": max(1, FIRST_CONNECTS // len(shares)), "timeout": TIMEOUT}
        job["processes"] = len(shares)
        self._groups = await asyncio.gather(*(self._launch("subscribers", count=share, **job) for share in shares))

    async def _ask(self, request: Figure) -> list[Figure]:
        return await asyncio.gather(*(group.request(request, TIMEOUT) for group in self._groups))

    async def _wait_for_all(self, request: Figure, timeout: float) -> bool:
        """Repeat ``request`` until its counts add up to all clients. Return False if ``timeout`` passes first."""
        deadline = time.monotonic() + timeout
        while sum(one["count"] for one in await self._ask(request)) < self._case.clients:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def _count_refusals(self) -> float:
        async with aiohttp.request("GET", f"http://127.0.0.1:{self._port}/metrics", raise_for_status=True) as response:
            lines = (await response.text()).splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith("broker_refused_total"))


def _evaluate(
    reports: Sequence[Figure], clients: int, sent: Sequence[float], first_new: int, restarted: float
) -> Figure:
    """Derive the delays, the time to come back and the errors from what the subscribers have recorded."""
    inboxes = [ids for report in reports for ids in report["ids"]]
    arrivals = [
        list(zip(ids, times, strict=True))
        for report in reports
        for ids, times in zip(report["ids"], report["times"], strict=True)
    ]
    # The last event of the window may have met the shutdown.
    delays = [at - sent[id] for events in arrivals for id, at in events if id < min(first_new, WINDOW_EVENTS) - 1]
    now = time.monotonic()
    back = [next((at for id, at in events if id >= first_new), now) - restarted for events in arrivals]
    errors = count_errors([*inboxes, *[[]] * (clients - len(inboxes))], 1, len(sent), 1)
    failed, verdicts = (sum((Counter(one[key]) for one in reports), Counter[str]()) for key in ("failures", "verdicts"))
    return {
        "delivery_p50_ms": percentile(delays, 50) * 1e3,
        "delivery_p99_ms": percentile(delays, 99) * 1e3,
        "back_p50_seconds": percentile(back, 50),
        "back_seconds": max(back, default=0),
        "deliveries": clients * len(sent),
        **{status: verdicts[status] for status in ("complete", "repaired", "pending", "unknown", "lost")},
        **errors,
        "failures": [f"{count:,} clients ended with {name}" for name, count in failed.items()],
    }
