"""The gossip benchmarks: throughput and latency against bare iroh-gossip, the hub's cost by gossip and by stream, the
mode that ``auto`` chooses, and gap repair. The worker processes are in gossip_peer.py and bare_gossip/."""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import orjson

from benchmarks.gossip_peer import WARM_UP_PAUSE
from benchmarks.gossip_report import NATIVE, SUBSCRIBER_KINDS
from benchmarks.processes import KILL_WITH_PARENT, CpuMeter, Worker

__all__ = ["PARTS", "GossipBench", "build_bare"]

PARTS = ("flat", "latency", "cost", "auto", "repair")
HERE = Path(__file__).parent
SIZE = 256
SPOKE_PROCESSES = 2
SETTLE_SECONDS = 2.0
RESULT_SECONDS = 60.0
BARE_SECONDS = 150.0
BUILD_SECONDS = 1_800.0
THROUGHPUT_DELIVERIES = 800_000
"""The deliveries in a throughput run. They last several seconds; a shorter run mostly measures queues filling up."""
LATENCY_RATE = 100.0
COST_RATE = 20.0
"""Events per second while the hub's cost is measured. A delivery takes 0.15 to 0.3 ms of CPU time, so 200 spokes on two
cores manage at most twice this rate. On saturated cores late events are repaired, which distorts the result."""
STEADY_RATE = 200.0
SMALL_UPLINK = 256 << 10
"""An uplink limit, in bytes per second, that streaming 200 events/s to 10 spokes (about 0.8 MB/s) exceeds. The default
limit is far above that traffic."""
AUTO_TIMEOUT = 15.0
GAP_EVENTS = 1_000
DROP_TIMEOUT = 30.0


def build_bare() -> Path:
    """Build the bare iroh-gossip program and return its path. The first build takes minutes, later ones seconds."""
    target = os.environ.get("CARGO_TARGET_DIR") or str(HERE / "bare_gossip" / "target")
    manifest = str(HERE / "bare_gossip" / "Cargo.toml")
    subprocess.run(
        ["cargo", "build", "--quiet", "--locked", "--release", "--manifest-path", manifest],
        env={**os.environ, "CARGO_TARGET_DIR": target},
        check=True,
        timeout=BUILD_SECONDS,
    )
    return Path(target) / "release" / "bare_gossip"


class Swarm:
    """The worker processes of one measurement: a hub, a publisher, and processes that run ``count`` spokes in total."""

    def __init__(self, hub: Worker, publisher: Worker, spokes: list[Worker], count: int) -> None:
        self.hub, self.publisher, self.spokes, self.count = hub, publisher, spokes, count
        self.next = 0

    async def request_all(self, **request: Any) -> list[dict[str, Any]]:
        for worker in self.spokes:
            worker.send(request)
        return [await worker.receive() for worker in self.spokes]

    async def publish(self, events: int, rate: float) -> dict[str, Any]:
        first, self.next = self.next, self.next + events
        return await self.publisher.request({"events": events, "first": first, "rate": rate})

    async def measure_delivery(self, events: int, rate: float) -> dict[str, Any]:
        """Publish events and return the delivery statistics. ``cpu_s`` has the CPU seconds of each process."""
        await self.request_all(do="begin", first=self.next, events=events)
        spent = [(name, CpuMeter(worker.pid)) for name, worker in self._workers()]
        sent = await self.publish(events, rate)
        reports = await self.request_all(do="result", seconds=RESULT_SECONDS)
        cpu = {name: round(one.lap()["all"], 3) for name, one in spent}
        return {**self.summary(sent["began"], events, reports), "cpu_s": cpu}

    def _workers(self) -> list[tuple[str, Worker]]:
        spokes = [(f"spokes {number}", worker) for number, worker in enumerate(self.spokes)]
        return [("hub", self.hub), ("author", self.publisher), *spokes]

    def summary(self, began: float, events: int, reports: Sequence[dict[str, Any]]) -> dict[str, Any]:
        received = sum(report["received"] for report in reports)
        seconds = max(report["ended"] for report in reports) - began
        latencies = sorted(one for report in reports for one in report["latencies"])
        return {
            "delivered_percent": round(100 * received / (events * self.count), 3),
            "missing": events * self.count - received,
            "per_second": round(received / seconds),
            "seconds": round(seconds, 4),
            "p50_ms": _percentile(latencies, 50),
            "p99_ms": _percentile(latencies, 99),
            "faults": sum(report["faults"] for report in reports),
            "verdicts": sorted({value for report in reports for value in report["verdicts"]}),
            "carriers": sorted({value for report in reports for value in report["carriers"]}),
        }


class GossipBench:
    """Runs the gossip benchmarks and passes each result to ``emit``."""

    def __init__(self, log: Path, rounds: int, scale: float, emit: Callable[[dict[str, Any]], None]) -> None:
        self._log, self._rounds, self._scale = log, rounds, scale
        self._emit = emit
        self._bytes: dict[tuple[str, int], float] = {}
        """The measured bytes that the hub sends per event, by delivery mode and number of spokes."""

    def _report(self, figure: str, system: str, subscribers: int, **values: Any) -> None:
        load = [round(one, 2) for one in os.getloadavg()]
        self._emit({"figure": figure, "system": system, "subscribers": subscribers, **values, "load": load})

    def _events(self, count: int) -> int:
        return max(50, int(count * self._scale))

    async def run(self, parts: Sequence[str], flat: Sequence[int], cost: Sequence[int], bare: Path) -> None:
        """Run the named parts. ``flat`` and ``cost`` are the numbers of spokes for the throughput and cost parts."""
        for count in flat:
            if "flat" in parts:
                await self._compare_with_bare(
                    "gossip-flat", bare, count, self._events(THROUGHPUT_DELIVERIES // count), 0
                )
        if "latency" in parts:
            await self._compare_with_bare("gossip-latency", bare, max(flat), self._events(500), LATENCY_RATE)
        for count in cost:
            # The hub's gossip traffic depends on its position in the broadcast tree, which differs in every swarm.
            turns = ["gossip"] * self._rounds + ["stream"]
            for carrier in turns if "cost" in parts else ():
                await self._cost(carrier, count)
            if "auto" in parts and "cost" in parts:
                await self._auto_between(count)
        if "auto" in parts:
            for uplink in (SMALL_UPLINK, None):
                await self._auto(min(cost), uplink)
        if "repair" in parts:
            await self._repair(max(flat) * 2)

    @asynccontextmanager
    async def _swarm(
        self, carrier: str, count: int, *, pause: float = WARM_UP_PAUSE, native: bool = False, **topics: Any
    ) -> AsyncIterator[Swarm]:
        """Start a swarm. ``pause`` is the seconds between warm-up events; with ``native``, spokes count in Rust."""
        async with AsyncExitStack() as stack:

            async def worker(role: str, **job: Any) -> Worker:
                one = await Worker.launch({"system": "gossip", "role": role, **job}, self._log)
                stack.push_async_callback(one.stop)
                return one

            hub = await worker("hub", topics={"carrier": carrier, **topics})
            job = {"ticket": hub.ready["ticket"], "carrier": carrier, "size": SIZE, "pause": pause}
            shares = [count // SPOKE_PROCESSES + (n < count % SPOKE_PROCESSES) for n in range(SPOKE_PROCESSES)]
            spokes = [await worker("spokes", subscribers=share, native=native, **job) for share in shares if share]
            publisher = await worker("publisher", **job)
            await asyncio.sleep(SETTLE_SECONDS)
            yield Swarm(hub, publisher, spokes, count)

    async def _compare_with_bare(self, figure: str, bare: Path, count: int, events: int, rate: float) -> None:
        for turn in range(self._rounds):
            for system in SUBSCRIBER_KINDS if not rate else ("gossip",):
                async with self._swarm("gossip", count, native=system == NATIVE) as swarm:
                    self._report(
                        figure, system, count, turn=turn, events=events, **await swarm.measure_delivery(events, rate)
                    )
            self._report(figure, "bare", count, turn=turn, events=events, **await self._bare(bare, count, events, rate))

    async def _bare(self, bare: Path, count: int, events: int, rate: float) -> dict[str, Any]:
        command = (str(bare), str(count), str(events), str(SIZE), str(rate))
        with self._log.open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *KILL_WITH_PARENT, *command, stdout=asyncio.subprocess.PIPE, stderr=log
            )
        try:
            async with asyncio.timeout(BARE_SECONDS):
                out, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode:
            raise RuntimeError(f"bare_gossip exited with status {process.returncode}; see the log of the run")
        value: dict[str, Any] = orjson.loads(out)
        return {
            "delivered_percent": round(100 * value["received"] / value["expected"], 3),
            "per_second": round(value["received"] / value["seconds"]),
            **{name: value[name] for name in ("seconds", "stuck", "p50_ms", "p99_ms", "lagged")},
        }

    async def _cost(self, carrier: str, count: int) -> None:
        """Measure the hub's CPU time and bytes per event, minus what an idle period of the same length costs."""
        events = self._events(1_000)
        async with self._swarm(carrier, count, pause=1 / COST_RATE) as swarm:
            seconds = events / COST_RATE
            before = await _measure_hub(swarm, asyncio.sleep(seconds / 2))
            cpu, sent, result = await _measure_hub(swarm, swarm.measure_delivery(events, COST_RATE))
            after = await _measure_hub(swarm, asyncio.sleep(seconds / 2))
            idle_cpu, idle_bytes = before[0] + after[0], before[1] + after[1]
            share = result["seconds"] / seconds
            repairs = (await swarm.hub.request({"do": "look"}))["repairs"]
        self._bytes[carrier, count] = (sent - idle_bytes * share) / events
        self._report(
            "gossip-cost",
            carrier,
            count,
            events=events,
            hub_cpu_us=round((cpu - idle_cpu * share) / events * 1e6, 1),
            hub_bytes=round((sent - idle_bytes * share) / events),
            idle_cpu_ms_per_s=round(idle_cpu / seconds * 1e3, 1),
            idle_bytes_per_s=round(idle_bytes / seconds),
            repairs_served=repairs,
            **{name: result[name] for name in ("delivered_percent", "missing", "verdicts", "carriers", "faults")},
        )

    async def _auto_between(self, count: int) -> None:
        """Measure ``auto`` with an uplink limit between the costs of gossip and streams, so only the cheaper fits."""
        gossip, stream = (max(1.0, self._bytes[carrier, count]) for carrier in ("gossip", "stream"))
        budget = int(math.sqrt(gossip * stream) * COST_RATE)
        await self._auto(count, budget, COST_RATE, cheaper="gossip" if gossip < stream else "stream")

    async def _auto(
        self, count: int, uplink: int | None, rate: float = STEADY_RATE, *, cheaper: str | None = None
    ) -> None:
        """Report the delivery mode that ``auto`` chooses for an uplink limit in bytes per second (None: default)."""
        topics: dict[str, Any] = {} if uplink is None else {"uplink_bytes": uplink}
        async with self._swarm("auto", count, **topics) as swarm:
            events, seconds = 0, time.monotonic()
            carrier = "stream"
            while time.monotonic() - seconds < (AUTO_TIMEOUT if uplink is not None else AUTO_TIMEOUT / 3):
                await swarm.publish(int(rate), rate)
                events += int(rate)
                carrier = (await swarm.hub.request({"do": "look"}))["carrier"]
                if carrier == "gossip":
                    break
            result = await swarm.measure_delivery(int(rate), rate)
        self._report(
            "gossip-auto", "auto", count, uplink_bytes=uplink, cheaper=cheaper, carrier=carrier, before=events,
            **{name: result[name] for name in ("delivered_percent", "missing", "verdicts", "faults", "carriers")},
        )  # fmt: skip

    async def _repair(self, count: int) -> None:
        """Drop GAP_EVENTS events at one spoke, then at all, and time the repair from the event that reveals the gap."""
        async with self._swarm("gossip", count) as swarm:
            for affected in (1, count):
                self._report("gossip-repair", "gossip", count, **await self._measure_gap(swarm, affected))

    async def _measure_gap(self, swarm: Swarm, affected: int) -> dict[str, Any]:
        first = swarm.next
        readers = 1 if affected == 1 else swarm.count
        workers = swarm.spokes[:1] if affected == 1 else swarm.spokes
        for worker in workers:
            await worker.request({"do": "drop", "readers": readers, "first": first, "last": first + GAP_EVENTS - 1})
        await swarm.request_all(do="begin", first=first, events=GAP_EVENTS + 1)
        start = await swarm.hub.request({"do": "look"})
        cpu = CpuMeter(swarm.hub.pid)
        await swarm.publish(GAP_EVENTS, STEADY_RATE * 5)
        deadline = time.monotonic() + DROP_TIMEOUT
        for worker in workers:
            while (await worker.request({"do": "dropped", "readers": readers}))["least"] < GAP_EVENTS:
                if time.monotonic() > deadline:
                    raise RuntimeError("the events to be dropped did not arrive in time")
                await asyncio.sleep(0.05)
        before = await swarm.hub.request({"do": "look"})
        publishing = cpu.lap()["all"]
        sent = await swarm.publish(1, 0)
        reports = await swarm.request_all(do="result", seconds=RESULT_SECONDS)
        after = await swarm.hub.request({"do": "look"})
        ends = sorted(end for report in reports for end in report["ends"])
        return {
            "holes": affected,
            "hole_events": GAP_EVENTS,
            "seconds": round(ends[-1] - sent["began"], 4),
            "median_seconds": round(ends[len(ends) // 2] - sent["began"], 4),
            "hub_cpu_ms": round(cpu.lap()["all"] * 1e3, 2),
            "hub_cpu_ms_publishing": round(publishing * 1e3, 2),
            "hub_bytes": after["bytes"] - before["bytes"],
            "repairs_too_early": before["repairs"] - start["repairs"],
            "repairs_served": after["repairs"] - before["repairs"],
            "repairs_merged": after["merged"] - before["merged"],
            "repaired_events": after["repaired"] - before["repaired"],
            **{
                name: value
                for name, value in swarm.summary(sent["began"], GAP_EVENTS + 1, reports).items()
                if name in ("delivered_percent", "missing", "verdicts", "faults")
            },
        }


async def _measure_hub(swarm: Swarm, work: Any) -> tuple[float, int, Any]:
    """Await ``work``, and return the hub's CPU seconds and sent bytes during it, and the result of ``work``."""
    before = (await swarm.hub.request({"do": "look"}))["bytes"]
    cpu = CpuMeter(swarm.hub.pid)
    result = await work
    spent = cpu.lap()["all"]
    return spent, (await swarm.hub.request({"do": "look"}))["bytes"] - before, result


def _percentile(ordered: Sequence[float], percent: int) -> float | None:
    return round(ordered[min(len(ordered) - 1, len(ordered) * percent // 100)], 3) if ordered else None
