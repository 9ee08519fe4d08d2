"""One of a hundred subscribers stops reading for a minute while a publisher sends as fast as it may: the hub's memory
stays flat, publishers wait for that one no longer than its patience, and everybody's verdict is true."""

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
from tests.faults.load import SILENCE

MIB = 1024 * 1024
SUBSCRIBERS, PROCESSES = 100, 3
"""One of them is a process of its own, which stops. The others share what is left of the machine."""
PATIENCE, OTHERS_PATIENCE = 2.0, 60.0
"""Of the one, the default. The others may be slow on a machine that has other work: that they get everything is not to
depend on it."""
SIZE = 16_384
"""Bytes of an event's detail: large, so that a hub that keeps them for the one that stopped cannot hide it."""
FRAME = SIZE + 256
RING_EVENTS = 1_000
"""More than a publisher sends before it is acknowledged (8 MiB): else the ring could not wait for anybody."""
LANE, SEND_WINDOW, TURN = LimitsConfig().topics_queue_bytes, MIB, 64 * 1024
"""Of each connection: the hub's queue, what QUIC holds until it is acknowledged, and what is on its way from the one to
the other (gossip_ext/src/net/bind.rs and wire/outbox.rs)."""
LOOSE = 32 * MIB
"""What an allocator holds back, batches that are being handled, and a connection that comes back."""
GIVEN_BACK = {"MALLOC_MMAP_THRESHOLD_": str(SIZE)}
"""What held an event goes back to the system as soon as it is free, so that what is resident is what the hub holds."""
WARM_UP, STOPPED, AFTER = 20.0, 60.0, 5.0
"""Seconds, at least. The second go on until enough was published to see it."""
ENOUGH = 5 * LOOSE
LONGEST = 300.0
TURNS = 2 * SILENCE
"""Seconds of the others' silence that are not the patience. While the hub holds acknowledgements back, its publisher
goes on until its window is full, so the silence begins later than the patience. It ends a few turns of busy processes
after it: the hub's timer, the acknowledgement, the publisher's next events, their fan-out. SILENCE is the least that is
seen."""
ORDER = 180.0
"""Seconds for an answer, on a machine that has other work."""


class Process:
    """One of ours that takes orders."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def order(self, what: Any) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(orjson.dumps(what) + b"\n")
        return await self.answer()

    async def answer(self) -> Any:
        assert self._process.stdout is not None
        line = await asyncio.wait_for(self._process.stdout.readline(), ORDER)
        assert line, f"a process of load ended: {await self._process.wait()}"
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
        assert await running.order(job) == "ready"
        yield running
    finally:
        process.send_signal(signal.SIGKILL)
        await process.wait()


class Sample(NamedTuple):
    at: float
    rss: int


class Memory:
    """A process's resident memory, once a second."""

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
    """When it was silent everywhere: one process that got no turn on a busy machine is not the hub's matter."""
    first, *others = many
    for other in others:
        first = [(max(a, c), min(b, d)) for a, b in first for c, d in other if max(a, c) < min(b, d)]
    return first


def within(spans: Spans, begin: float, end: float) -> float:
    """Seconds of a span."""
    return sum(max(0.0, min(b, end) - max(a, begin)) for a, b in spans)


async def stop(one: Process, how: str) -> None:
    if how == "SIGSTOP":
        one.signal(signal.SIGSTOP)
    else:
        assert await one.order("stop") == "stopped"


async def go_on(one: Process, how: str) -> None:
    if how == "SIGSTOP":
        one.signal(signal.SIGCONT)
    else:
        assert await one.order("go on") == "goes on"


class Run(NamedTuple):
    """What was seen of one run. ``memory`` to ``usual`` are of the time in which the one did not read."""

    idle: int
    before: int
    """Held with a full ring, when everybody had everything."""
    after: int
    """Held when all but the one had everything, and the one still did not read."""
    memory: list[Sample]
    events: int
    silent: float
    """Seconds in which none of the others got anything."""
    usual: float
    """The same of as long a time before the one stopped: what the machine's other work costs."""
    published: int
    others: list[dict[str, Any]]
    its: dict[str, Any]


async def topic(spoke: Spoke) -> dict[str, Any]:
    rows = await spoke.call("hub.topics", timeout=ORDER)
    return next((row for row in rows if row["topic"] == "flood"), {"kept": 0, "events": 0})


async def reached(spoke: Spoke, what: str, number: int) -> None:
    async with asyncio.timeout(LONGEST):
        while (await topic(spoke))[what] < number:  # noqa: ASYNC110 - the hub is another process
            await asyncio.sleep(1.0)


async def quiet(memory: Memory) -> int:
    """What it holds while nothing is published. Called when all has arrived: acknowledgements may still be on their
    way."""
    began = time.monotonic()
    await asyncio.sleep(AFTER)
    return min(sample.rss for sample in memory.between(began, time.monotonic()))


async def run(how: str, data: Path) -> Run:
    async with (
        hub_process(
            data, env=GIVEN_BACK, store__engine="memory", topics__carrier="stream", topics__ring_events=RING_EVENTS
        ) as (hub, ready),
        connect(ready["ticket"], name="looks", timeout=ORDER) as looking,
        AsyncExitStack() as stack,
    ):
        job = {"ticket": ready["ticket"], "topic": "flood"}
        reading, flood = {**job, "role": "subscribe"}, {**job, "role": "publish", "size": SIZE}
        one = await stack.enter_async_context(load(**reading, count=1, name="stopped", patience=PATIENCE))
        each = {**reading, "count": (SUBSCRIBERS - 1) // PROCESSES, "patience": OTHERS_PATIENCE}
        others = [await stack.enter_async_context(load(**each, name="other")) for _ in range(PROCESSES)]
        memory = Memory(hub.pid)
        idle = memory.now()
        watching = asyncio.create_task(memory.watch())
        stack.callback(watching.cancel)
        async with load(**flood) as publisher:
            await reached(looking, "kept", RING_EVENTS)
            first = (await publisher.order("stop"))["published"]
        for process in (one, *others):
            await process.order({"published": first})
        before = await quiet(memory)

        publisher = await stack.enter_async_context(load(**flood))
        await reached(looking, "events", first + 1)
        began = time.monotonic()
        await asyncio.sleep(WARM_UP)

        stopped, already = time.monotonic(), await topic(looking)
        await stop(one, how)
        await asyncio.sleep(STOPPED)
        await reached(looking, "events", already["events"] + ENOUGH // FRAME)
        ended, now = time.monotonic(), await topic(looking)
        published = first + (await publisher.order("stop"))["published"]
        reports = [await process.order({"published": published}) for process in others]
        after = await quiet(memory)

        await go_on(one, how)
        (its,) = (await one.order({"published": published}))["verdicts"]
        silences = common([report["silences"] for report in reports])
        return Run(
            idle,
            before,
            after,
            memory.between(stopped, ended),
            now["events"] - already["events"],
            within(silences, stopped, ended),
            within(silences, began, stopped) / (stopped - began) * (ended - stopped),
            published,
            [verdict for report in reports for verdict in report["verdicts"]],
            its,
        )


@pytest.mark.soak
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("how", ["SIGSTOP", "does not read"])
async def test_a_hubs_memory_is_flat_while_one_of_a_hundred_does_not_read_for_a_minute(
    how: str, tmp_path: Path
) -> None:
    """``SIGSTOP``: its connection dies of silence on the way. ``does not read``: it lives, and takes nothing.

    The others are to lose no more than its patience. What is measured is longer by what they go without anyway on two
    cores that a hundred subscribers share (``usual``, of the time before), and by some turns of processes."""
    seen = await run(how, tmp_path)
    held = {"idle": seen.idle, "before": seen.before, "highest": highest(seen.memory), "after": seen.after}
    held = {name: size // MIB for name, size in held.items()}
    shown = f"{how}: {seen._replace(memory=[], others=[])}, MiB {held}, load {os.getloadavg()}"
    print(shown)  # noqa: T201 - seen with -s, and when it fails

    # Every queue of every connection full, and the ring grown to twice what it holds for one that blocks. On a machine
    # that cannot keep up with the publisher they are: all hundred are behind, each somewhere else.
    each = LANE + SEND_WINDOW + TURN + MAX_READ_BYTES
    bound = seen.idle + SUBSCRIBERS * each + 2 * RING_EVENTS * FRAME + LOOSE
    assert highest(seen.memory) <= bound, f"more than {bound // MIB} MiB: {shown}"
    # Flat: kept for the one that does not read, it would be higher by all that was published meanwhile.
    kept = seen.events * FRAME
    assert kept // 3 > LOOSE, f"too little was published to tell: {shown}"
    assert seen.after <= seen.before + kept // 3, shown

    ends = {(other["got"], other["lost"], other["connects"]) for other in seen.others}
    assert ends == {(seen.published, 0, 1)}, f"{ends}: {shown}"
    words = {other["verdict"].partition("(")[0] for other in seen.others}
    assert words <= {"complete", "repaired"}, words
    assert seen.silent <= PATIENCE + TURNS + seen.usual, shown

    assert seen.its["got"] + seen.its["lost"] == seen.published, f"what did not come is named: {shown}"
    assert seen.its["lost"] > 0, f"it was overtaken: {shown}"
    assert seen.its["verdict"].startswith("lost("), shown
    assert seen.its["connects"] == (2 if how == "SIGSTOP" else 1), shown
