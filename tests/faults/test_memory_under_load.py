"""One of 100 subscribers stops reading for a minute while a publisher sends at full speed.

The hub's memory must stay flat, the publisher must wait no longer than that subscriber's ``max_block``, and all
verdicts must be true.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import orjson
import pytest

from broker import Spoke, connect
from broker.config import LimitsConfig
from broker.hub.topics.lagging import MAX_READ_BYTES
from tests.faults.hub_process import hub_process
from tests.faults.load import MIN_STALL

MIB = 1024 * 1024
SUBSCRIBERS, PROCESSES = 100, 3
"""One subscriber, which stops, has its own process. The others share `PROCESSES` processes."""
MAX_BLOCK, OTHERS_MAX_BLOCK = 2.0, 60.0
"""``max_block`` of the stopped subscriber (the default), and of the others, which must never lose events."""
SIZE = 16_384
"""Bytes of an event's detail. It is large, so that retaining events for the stopped subscriber would show."""
FRAME = SIZE + 256
RING_EVENTS = 1_000
"""Ring capacity. It exceeds a publisher's unacknowledged window (8 MiB), which backpressure needs."""
LANE, SEND_WINDOW, TURN = LimitsConfig().topics_queue_bytes, MIB, 64 * 1024
"""Bytes buffered per connection: in the hub's queue, in QUIC until acknowledged, and between the two
(see the send window and the outbox in gossip_ext/src)."""
SLACK = 32 * MIB
"""Bytes allowed for the allocator's reserves, batches in progress and a reconnect."""
MALLOC_ENV = {"MALLOC_MMAP_THRESHOLD_": str(SIZE)}
"""Makes malloc return an event's memory to the system immediately, so that RSS shows what the hub holds."""
WARM_UP, STOPPED, AFTER = 20.0, 60.0, 5.0
"""Durations of the phases in seconds. The second is extended until `MIN_PUBLISHED_BYTES` were published."""
MIN_PUBLISHED_BYTES = 5 * SLACK
WAIT_TIMEOUT = 300.0
SCHEDULING_SLACK = 2 * MIN_STALL
"""Seconds that the other subscribers may stall beyond ``max_block``.

Their stall starts late, because the publisher first fills its window. It also ends late, after the hub's timer, the
acknowledgement, the next publish and its fan-out have each been scheduled. `MIN_STALL` is the resolution.
"""
COMMAND_TIMEOUT = 180.0
"""Seconds allowed for a reply on a busy machine."""


class Process:
    """A load generator process (load.py), controlled through its standard input and output."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def command(self, what: Any) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(orjson.dumps(what) + b"\n")
        return await self.answer()

    async def answer(self) -> Any:
        assert self._process.stdout is not None
        line = await asyncio.wait_for(self._process.stdout.readline(), COMMAND_TIMEOUT)
        assert line, f"a load process exited: {await self._process.wait()}"
        return orjson.loads(line)

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)


@asynccontextmanager
async def load(**job: Any) -> AsyncIterator[Process]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.faults.load"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=64 * MIB,
    )
    try:
        running = Process(process)
        assert await running.command(job) == "ready"
        yield running
    finally:
        process.send_signal(signal.SIGKILL)
        await process.wait()


class Sample(NamedTuple):
    at: float
    rss: int


class Memory:
    """Samples a process's resident memory once a second."""

    def __init__(self, pid: int) -> None:
        self._status = Path(f"/proc/{pid}/status")
        self.samples: list[Sample] = []

    def now(self) -> int:
        (line,) = [line for line in self._status.read_text().splitlines() if line.startswith("VmRSS:")]
        return int(line.split()[1]) * 1024

    async def watch(self) -> None:
        while True:
            self.samples.append(Sample(time.monotonic(), self.now()))
            await asyncio.sleep(1.0)

    def between(self, begin: float, end: float) -> list[Sample]:
        return [sample for sample in self.samples if begin <= sample.at < end]


def highest(samples: list[Sample]) -> int:
    return max(sample.rss for sample in samples)


Spans = list[tuple[float, float]]


def common(many: list[Spans]) -> Spans:
    """Return the periods in which all processes stalled. A stall of only one is due to scheduling, not to the hub."""
    first, *others = many
    for other in others:
        first = [(max(a, c), min(b, d)) for a, b in first for c, d in other if max(a, c) < min(b, d)]
    return first


def within(spans: Spans, begin: float, end: float) -> float:
    """Return the total seconds of ``spans`` that lie between ``begin`` and ``end``."""
    return sum(max(0.0, min(b, end) - max(a, begin)) for a, b in spans)


async def stop(one: Process, how: str) -> None:
    if how == "SIGSTOP":
        one.signal(signal.SIGSTOP)
    else:
        assert await one.command("stop") == "stopped"


async def resume(one: Process, how: str) -> None:
    if how == "SIGSTOP":
        one.signal(signal.SIGCONT)
    else:
        assert await one.command("resume") == "resumed"


class Run(NamedTuple):
    """The measurements of one run. ``memory``, ``events`` and ``stalled`` cover the time while one subscriber is
    stopped."""

    idle: int
    before: int
    """Resident bytes with a full ring, after all subscribers had received everything."""
    after: int
    """Resident bytes after all but the stopped subscriber had received everything."""
    memory: list[Sample]
    events: int
    stalled: float
    """Seconds in which none of the other subscribers received an event."""
    usual: float
    """Baseline for ``stalled``, measured before the stop and scaled to the same duration."""
    published: int
    others: list[dict[str, Any]]
    stopped_report: dict[str, Any]


async def topic(spoke: Spoke) -> dict[str, Any]:
    rows = await spoke.call("hub.topics", timeout=COMMAND_TIMEOUT)
    return next((row for row in rows if row["topic"] == "flood"), {"kept": 0, "events": 0})


async def reached(spoke: Spoke, what: str, number: int) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while (await topic(spoke))[what] < number:  # noqa: ASYNC110 - the hub is another process
            await asyncio.sleep(1.0)


async def quiet(memory: Memory) -> int:
    """Return the hub's lowest resident memory over a few idle seconds, which let the last acknowledgements arrive."""
    began = time.monotonic()
    await asyncio.sleep(AFTER)
    return min(sample.rss for sample in memory.between(began, time.monotonic()))


async def run(how: str, data: Path) -> Run:
    async with (
        hub_process(
            data, env=MALLOC_ENV, store__engine="memory", topics__carrier="stream", topics__ring_events=RING_EVENTS
        ) as (hub, ready),
        connect(ready["ticket"], name="looks", timeout=COMMAND_TIMEOUT) as observer,
        AsyncExitStack() as stack,
    ):
        job = {"ticket": ready["ticket"], "topic": "flood"}
        reading, flood = {**job, "role": "subscribe"}, {**job, "role": "publish", "size": SIZE}
        one = await stack.enter_async_context(load(**reading, count=1, name="stopped", max_block=MAX_BLOCK))
        each = {**reading, "count": (SUBSCRIBERS - 1) // PROCESSES, "max_block": OTHERS_MAX_BLOCK}
        others = [await stack.enter_async_context(load(**each, name="other")) for _ in range(PROCESSES)]
        memory = Memory(hub.pid)
        idle = memory.now()
        watching = asyncio.create_task(memory.watch())
        stack.callback(watching.cancel)
        async with load(**flood) as publisher:
            await reached(observer, "kept", RING_EVENTS)
            first = (await publisher.command("stop"))["published"]
        for process in (one, *others):
            await process.command({"published": first})
        before = await quiet(memory)

        publisher = await stack.enter_async_context(load(**flood))
        await reached(observer, "events", first + 1)
        began = time.monotonic()
        await asyncio.sleep(WARM_UP)

        stopped, already = time.monotonic(), await topic(observer)
        await stop(one, how)
        await asyncio.sleep(STOPPED)
        await reached(observer, "events", already["events"] + MIN_PUBLISHED_BYTES // FRAME)
        ended, now = time.monotonic(), await topic(observer)
        published = first + (await publisher.command("stop"))["published"]
        reports = [await process.command({"published": published}) for process in others]
        after = await quiet(memory)

        await resume(one, how)
        (stopped_report,) = (await one.command({"published": published}))["verdicts"]
        stalls = common([report["stalls"] for report in reports])
        return Run(
            idle,
            before,
            after,
            memory.between(stopped, ended),
            now["events"] - already["events"],
            within(stalls, stopped, ended),
            within(stalls, began, stopped) / (stopped - began) * (ended - stopped),
            published,
            [verdict for report in reports for verdict in report["verdicts"]],
            stopped_report,
        )


@pytest.mark.soak
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("how", ["SIGSTOP", "does not read"])
async def test_a_hubs_memory_is_flat_while_one_of_a_hundred_does_not_read_for_a_minute(
    how: str, tmp_path: Path
) -> None:
    """With SIGSTOP the subscriber's connection times out. Otherwise the connection stays open and is not read. The
    others may stall for ``max_block``, plus their usual stalls on a machine that 100 subscribers share, plus scheduling
    delays."""
    seen = await run(how, tmp_path)
    held = {"idle": seen.idle, "before": seen.before, "highest": highest(seen.memory), "after": seen.after}
    held = {name: size // MIB for name, size in held.items()}
    shown = f"{how}: {seen._replace(memory=[], others=[])}, MiB {held}, load {os.getloadavg()}"
    print(shown)  # noqa: T201 - seen with -s, and when it fails

    # The bound assumes that every connection's queues are full and that the ring has doubled for a blocking subscriber.
    # That happens on a machine that cannot keep up, where all 100 subscribers lag at different positions.
    each = LANE + SEND_WINDOW + TURN + MAX_READ_BYTES
    bound = seen.idle + SUBSCRIBERS * each + 2 * RING_EVENTS * FRAME + SLACK
    assert highest(seen.memory) <= bound, f"more than {bound // MIB} MiB: {shown}"
    # If the hub retained events for the stopped subscriber, memory would grow by all that was published meanwhile.
    kept = seen.events * FRAME
    assert kept // 3 > SLACK, f"too little was published to tell: {shown}"
    assert seen.after <= seen.before + kept // 3, shown

    ends = {(other["got"], other["lost"], other["connects"]) for other in seen.others}
    assert ends == {(seen.published, 0, 1)}, f"{ends}: {shown}"
    statuses = {other["verdict"].partition("(")[0] for other in seen.others}
    assert statuses <= {"complete", "repaired"}, statuses
    assert seen.stalled <= MAX_BLOCK + SCHEDULING_SLACK + seen.usual, shown

    assert seen.stopped_report["got"] + seen.stopped_report["lost"] == seen.published, (
        f"missing events are reported lost: {shown}"
    )
    assert seen.stopped_report["lost"] > 0, f"it was overtaken: {shown}"
    assert seen.stopped_report["verdict"].startswith("lost("), shown
    assert seen.stopped_report["connects"] == (2 if how == "SIGSTOP" else 1), shown
