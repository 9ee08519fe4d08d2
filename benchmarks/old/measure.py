"""Takes old hubs through the parts of the benchmark."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.delivery import count_errors, describe_errors, percentile
from benchmarks.old.clients import GATEWAYS, TIMEOUT, Fleet
from benchmarks.old.history import DEEP_EVERY, Batch, History
from benchmarks.old.hub import LIMITS, NO_LIMIT, NOT_STORED, OldHub, OldStore
from benchmarks.processes import CpuMeter, Worker

__all__ = ["MIN_HISTORY_SECONDS", "PARTS", "Figure", "Plan", "measure"]

WAITS = ("alone", "since", "device", "backup", "check")
"""The parts that time confirmations. They share one hub on SQLite, which is limited by age."""
PARTS = (*WAITS, "cpu", "overload", "writes")
BATCHES = (Batch(readings=10), Batch(readings=60), Batch(events=10))
"""What the part ``writes`` compares with single readings."""
SHALLOW_DEPTH = 10
"""The stored batches of each device, because the usual depth would take many gigabytes."""
MIN_HISTORY_SECONDS = 300
"""The least time that the stored readings must span, so that a limit by age does not use them up during a run."""
POLL_SECONDS = 1.0
SLACK_SECONDS = 2.0
"""Retention works in steps, so it is up to date if no more than the readings of this time are overdue."""
MAX_MISMATCH = 0.05
"""The share by which deletions may differ from readings, beyond that slack."""
CATCH_UP_TIMEOUT = 60.0
AFTERMATH_SECONDS = 3.0
USUAL_WAL_BYTES = 64 << 20
"""The size to which SQLite cuts the write-ahead log back, once it has moved its content into the database."""

Figure = dict[str, Any]


class Plan(NamedTuple):
    """The options of a run. ``depths`` has the stored readings of each device, for each engine that runs."""

    parts: Sequence[str]
    depths: dict[str, int]
    limits: Sequence[str]
    devices: int
    rate: float
    seconds: float
    rounds: int
    checkout: Path


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None]) -> None:
    """Run the plan, and emit a result for each part of each hub."""
    for engine, depth in plan.depths.items():
        waits = [part for part in WAITS if part in plan.parts and engine == "sqlite"]
        limits = [NO_LIMIT] if "cpu" in plan.parts else []
        if limits or "overload" in plan.parts:
            limits += plan.limits
        if not (waits or limits):
            continue
        store = OldStore(engine, History(plan.devices, depth, plan.rate), directory)
        await store.build()
        for _ in range(plan.rounds):
            if waits:
                async with _running(plan, store, "age", has_deep_topic=True) as turn:
                    for part in waits:
                        emit(await turn.measure_readings(part))
            for limit in limits:
                async with _running(plan, store, limit, has_deep_topic=False) as turn:
                    if "cpu" in plan.parts:
                        emit(await turn.measure_readings("cpu"))
                    if "overload" in plan.parts and limit != NO_LIMIT:
                        emit(await turn.measure_overload())
    if "writes" in plan.parts and "sqlite" in plan.depths:
        for history, limit in _ways_to_send(plan):
            store = OldStore("sqlite", history, directory)
            await store.build()
            for _ in range(plan.rounds):
                async with _running(plan, store, limit, has_deep_topic=False) as turn:
                    emit(await turn.measure_writes())


def _ways_to_send(plan: Plan) -> Iterator[tuple[History, str]]:
    """Yield the history and the limit of each hub of the part ``writes``."""
    depth = plan.depths["sqlite"]
    yield History(plan.devices, depth, plan.rate), "age"
    # A small fleet needs more depth, or the limit by age would use up its history during the run.
    shallow = max(min(depth, SHALLOW_DEPTH), math.ceil(MIN_HISTORY_SECONDS * plan.rate / plan.devices))
    for batch in BATCHES:
        yield History(plan.devices, shallow, plan.rate, batch), "age"
    if plan.devices > GATEWAYS:
        yield History(GATEWAYS, depth * plan.devices // GATEWAYS, plan.rate), "age"
    yield History(plan.devices, shallow, plan.rate), NOT_STORED


@asynccontextmanager
async def _running(plan: Plan, store: OldStore, limit: str, *, has_deep_topic: bool) -> AsyncIterator[_Turn]:
    async with AsyncExitStack() as stack:
        hub = OldHub(store, limit, plan.checkout, stack)
        await hub.start(has_deep_topic=has_deep_topic)
        turn = _Turn(plan, store, hub, stack)
        await turn.start()
        yield turn


class _Turn:
    """One hub with its clients."""

    _backend: Worker

    def __init__(self, plan: Plan, store: OldStore, hub: OldHub, stack: AsyncExitStack) -> None:
        self._plan = plan
        self._store = store
        self._hub = hub
        self._stack = stack
        self._fleet = Fleet(store.history.topics, store.history.batch)
        self._slack = SLACK_SECONDS * plan.rate

    async def start(self) -> None:
        self._backend = await self._launch("backend")
        await self._fleet.start(self._hub.url, self._stack)
        await self._catch_up()
        await self._fleet.pace(self._plan.rate, asyncio.create_task(asyncio.sleep(SLACK_SECONDS)))

    async def measure_readings(self, part: str) -> Figure:
        """Measure the fleet's usual readings for as long as the work of ``part`` takes."""
        hub = self._hub
        work = await self._prepare(part)
        await self._catch_up()
        if part != "cpu":  # readings that wait for the volume share commits, which would hide the cost of deleting
            hub.volume.slow_down()
        hub.volume.evict()
        before = await hub.progress()
        hub.volume.lap()
        meters = {name: CpuMeter(process.pid) for name, process in hub.servers.items()}
        began = time.monotonic()

        task = asyncio.ensure_future(work)
        delays = await self._fleet.pace(self._plan.rate, task)

        seconds = time.monotonic() - began
        readings = len(delays)
        result: Figure = {f"{name}_cpu_ms": meter.lap()["all"] / readings * 1e3 for name, meter in meters.items()}
        result["cpu_ms"] = sum(result.values())
        if self._store.engine == "sqlite":
            usage = hub.volume.lap()
            result["written_kb"] = usage.written_bytes / readings / 1e3
            result["write_iops"] = usage.writes / seconds
            result["read_iops"] = usage.reads / seconds
            result["file_mb"] = hub.database.stat().st_size / 1e6
        after = await hub.progress()
        deletions = after.deleted - before.deleted
        result |= {
            "readings": readings,
            "deletions": deletions,
            "commits": after.commits - before.commits,
            "median_ms": percentile(delays, 50) * 1e3,
            "p99_ms": percentile(delays, 99) * 1e3,
            "longest_ms": max(delays) * 1e3,
        }
        failures = self._check_deletions(readings, deletions) if part in ("alone", "cpu") else []
        return await self._complete(part, result | task.result(), failures)

    async def measure_writes(self) -> Figure:
        """Measure the disk writes for a reading. The volume only counts, because waiting readings share commits."""
        hub = self._hub
        history = self._store.history
        await self._catch_up()
        before = await hub.progress()
        hub.volume.lap()

        end = asyncio.create_task(asyncio.sleep(self._plan.seconds))
        batches = len(await self._fleet.pace(self._plan.rate, end))

        usage = hub.volume.lap()
        after = await hub.progress()
        deletions = after.deleted - before.deleted
        readings = batches * history.batch.events * history.batch.readings
        result = {
            "topics": len(history.topics),
            "batch_events": history.batch.events,
            "event_readings": history.batch.readings,
            "batches": batches,
            "deletions": deletions,
            "commits": after.commits - before.commits,
            "written_kb": usage.written_bytes / readings / 1e3,
            "writes": usage.writes / readings,
        }
        return await self._complete("writes", result, self._check_deletions(batches, deletions))

    def _check_deletions(self, readings: int, deletions: int) -> list[str]:
        """Return a failure unless a hub at its limit has deleted as much as it got, and any other nothing."""
        expected = readings if self._hub.limit in LIMITS else 0
        if abs(deletions - expected) > MAX_MISMATCH * expected + self._slack:
            return [f"{readings:,} readings were matched by {deletions:,} deletions"]
        return []

    async def _prepare(self, part: str) -> Awaitable[Figure]:
        """Return the work of a part, which has not begun."""
        history = self._store.history
        request: Figure
        match part:
            case "since":
                middle = history.began + history.readings / history.rate / 2
                request = {"since": middle, "readings": self._plan.devices}
            case "device":
                request = {"last": history.readings // DEEP_EVERY - 1}
            case "backup":
                return self._time_reader(self._hub.run_store_command("--copy", str(self._hub.directory / "backup.db")))
            case "check":
                return self._time_reader(self._hub.run_store_command("--check"))
            case _:
                return asyncio.sleep(self._plan.seconds, {})
        replayer = await self._launch("replayer")
        return self._time_reader(replayer.request(request, TIMEOUT))

    async def _time_reader(self, work: Awaitable[Figure | None]) -> Figure:
        """Time a reader of the store, and then wait for the checkpoint that it may have put off."""
        began = time.monotonic()
        result = await work or {}
        result |= {"reader_seconds": time.monotonic() - began, "wal_mb": self._hub.wal_bytes / 1e6}
        deadline = time.monotonic() + CATCH_UP_TIMEOUT
        while self._hub.wal_bytes > USUAL_WAL_BYTES and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(AFTERMATH_SECONDS)
        return result | {"wal_after_mb": self._hub.wal_bytes / 1e6}

    async def measure_overload(self) -> Figure:
        """Measure how far retention falls behind while the fleet sends at full speed."""
        self._hub.volume.slow_down()
        before = await self._hub.progress()
        sent = self._fleet.sent
        began = time.monotonic()
        flood = asyncio.create_task(self._fleet.flood(self._plan.seconds))
        await asyncio.sleep(self._plan.seconds / 2)
        halfway = await self._hub.progress()
        await asyncio.sleep(began + self._plan.seconds - time.monotonic())
        at_end = await self._hub.progress()
        await flood
        after = await self._hub.progress()
        ended = time.monotonic()
        has_caught_up = await self._catch_up()
        result = {
            "readings_per_second": (self._fleet.sent - sent) / (ended - began),
            "deletions_per_second": (after.deleted - before.deleted) / (ended - began),
            "overdue_halfway": halfway.overdue,
            "overdue_at_end": at_end.overdue,
            "catch_up_seconds": time.monotonic() - ended,
        }
        failures = [] if has_caught_up else [f"retention had not caught up after {CATCH_UP_TIMEOUT:g} s"]
        return await self._complete("overload", result, failures)

    async def _catch_up(self) -> bool:
        """Wait until retention is up to date. Return False if that takes too long."""
        deadline = time.monotonic() + CATCH_UP_TIMEOUT
        while (await self._hub.progress()).overdue > self._slack:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def _complete(self, part: str, result: Figure, failures: list[str]) -> Figure:
        """Label a result, and add a failure unless the backend has had each reading exactly once."""
        deadline = time.monotonic() + CATCH_UP_TIMEOUT
        while True:
            errors = count_errors([(await self._backend.request({}))["ids"]], 1, self._fleet.sent, 0)
            if not errors["missing"] or time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_SECONDS)
        return {
            "part": part,
            "engine": self._store.engine,
            "limit": self._hub.limit,
            **{name: round(value, 3) for name, value in result.items()},
            "failure": describe_errors({**errors, "failures": failures}),
            "load": round(os.getloadavg()[0], 2),
        }

    async def _launch(self, role: str) -> Worker:
        worker = await Worker.launch({"system": "old", "role": role, "url": self._hub.url}, self._store.log)
        self._stack.push_async_callback(worker.kill)
        return worker
