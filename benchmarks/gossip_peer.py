"""The worker roles of the gossip benchmarks (gossip.py): hub, publisher and spokes. The job sets the delivery mode."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.load import event_value
from benchmarks.processes import WorkerIO
from broker import Hub, HubConfig, Spoke, SpokeOptions, connect
from broker.config import TopicsConfig

__all__ = ["TOPIC", "WARM_UP_PAUSE", "hub", "publisher", "spokes"]

TOPIC = "bench.events"
CONNECT_SECONDS = 60.0
FLUSH_SECONDS = 60.0
MAX_CONCURRENT_CONNECTS = 16
QUIET_SECONDS = 5.0
"""Events that have not arrived this long after the last delivery count as missing."""
WARM_UP_EVENTS, WARM_UP_PAUSE = 200, 0.02
"""The warm-up events and the seconds between them, as in bare_gossip. A new swarm takes seconds to form its tree."""
YIELD_EVENTS = 64
SAMPLE_INTERVAL = 16
"""The sampling interval for latencies: of each batch, the first event and every SAMPLE_INTERVAL-th after it."""


async def hub(job: dict[str, Any], io: WorkerIO) -> None:
    """Run a hub that answers every request with its byte and repair counters. HTTP is off, so no scrape adds cost."""
    topics = TopicsConfig(**job["topics"])
    async with Hub(HubConfig(open=True, http="", bind="127.0.0.1:0", topics=topics)) as hub:

        async def handle(request: dict[str, Any]) -> dict[str, Any]:
            router = hub.router
            topic = router.topics.by_name.get(TOPIC)
            return {
                "bytes": router.endpoint.counters()["direct_bytes_out"],
                "repairs": router.swarms.totals.repairs_served,
                "merged": router.swarms.totals.repairs_merged,
                "repaired": topic.counters.repaired if topic is not None else 0,
                "carrier": "stream" if topic is None else topic.ingress.name,
            }

        await io.serve(handle, ticket=hub.ticket)


async def publisher(job: dict[str, Any], io: WorkerIO) -> None:
    """Run a publisher that sends warm-up events and then publishes on request."""
    async with connect(job["ticket"], name="bench publishes", timeout=CONNECT_SECONDS) as spoke:

        async def publish(number: int) -> None:
            detail = {**event_value(number, job["size"] - 24), "t": time.monotonic_ns()}
            await spoke.publish(TOPIC, detail, carrier=job["carrier"])

        async def handle(request: dict[str, Any]) -> dict[str, Any]:
            """Publish ``events`` events numbered from ``first``, at ``rate`` per second (0: at full speed)."""
            began = time.monotonic()
            for number in range(request["events"]):
                if request["rate"]:
                    await asyncio.sleep(began + number / request["rate"] - time.monotonic())
                elif number % YIELD_EVENTS == YIELD_EVENTS - 1:
                    await asyncio.sleep(0)
                await publish(request["first"] + number)
            await spoke.flush(FLUSH_SECONDS)
            return {"began": began, "ended": time.monotonic(), "carrier": spoke.carrier(TOPIC)}

        for number in range(-WARM_UP_EVENTS, 0):
            await publish(number)
            await asyncio.sleep(job["pause"])
        await spoke.flush(FLUSH_SECONDS)
        await io.serve(handle)


async def spokes(job: dict[str, Any], io: WorkerIO) -> None:
    """Run ``subscribers`` spokes, each with its own endpoint, that count events and drop some on request.

    With ``native``, events are counted in Rust and only their sequence numbers are checked.
    """
    options = SpokeOptions(counts_gossip=job["native"])
    gate = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)
    async with AsyncExitStack() as stack:

        async def open_reader(number: int) -> CountingSubscriber:
            async with gate:
                spoke = await stack.enter_async_context(
                    connect(job["ticket"], name=f"bench {number}", options=options, timeout=CONNECT_SECONDS)
                )
                subscription = spoke.subscribe(TOPIC, max_block=QUIET_SECONDS, carrier=job["carrier"])
                reader = CountingSubscriber(spoke, await stack.enter_async_context(subscription), job["native"])
                await spoke.call("hub.topics", timeout=CONNECT_SECONDS)  # the hub handles the subscription first
                return reader

        readers = await asyncio.gather(*(open_reader(number) for number in range(job["subscribers"])))
        tasks = [asyncio.create_task(reader.read()) for reader in readers]

        async def handle(request: dict[str, Any]) -> dict[str, Any]:
            match request["do"]:
                case "begin":
                    for reader in readers:
                        reader.begin(request["first"], request["events"])
                    return {}
                case "drop":
                    for reader in readers[: request["readers"]]:
                        reader.drop_once(request["first"], request["last"])
                    return {}
                case "dropped":
                    return {"least": min(len(reader.dropped) for reader in readers[: request["readers"]])}
                case _:
                    return await _result(readers, request["seconds"])

        await io.serve(handle)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _result(readers: list[CountingSubscriber], seconds: float) -> dict[str, Any]:
    """Wait until all events have arrived, deliveries have stopped or ``seconds`` have passed; return the totals."""
    deadline, before, last_progress = time.monotonic() + seconds, -1, time.monotonic()
    while any(reader.left > 0 for reader in readers):
        now, received = time.monotonic(), sum(reader.received for reader in readers)
        if received != before:
            before, last_progress = received, now
        if now > deadline or now - last_progress > QUIET_SECONDS:
            break
        await asyncio.sleep(0.005)
    return {
        "received": sum(reader.received for reader in readers),
        "faults": sum(reader.faults for reader in readers),
        "ended": max(reader.ended for reader in readers),
        "ends": [reader.ended for reader in readers],
        "latencies": [one for reader in readers for one in reader.latencies],
        "verdicts": sorted({reader.subscription.verdict for reader in readers}),
        "carriers": sorted({reader.spoke.carrier(TOPIC) for reader in readers}),
        "asked": sum(reader.spoke.gossip_counts()["repairs_wanted"] for reader in readers),
    }


class CountingSubscriber:
    """Reads one subscription and records its deliveries, ordering faults and latencies."""

    def __init__(self, spoke: Spoke, subscription: Any, native: bool) -> None:
        self.spoke, self.subscription, self.native = spoke, subscription, native
        self.received = self.faults = self.left = 0
        self.ended = 0.0
        self.latencies: list[float] = []
        self.dropped: set[int] = set()
        self._newest = -WARM_UP_EVENTS - 1
        self._first = 0
        self._gap = range(0)
        self._receive = subscription.receive
        subscription.receive = self._receive_with_gap

    def begin(self, first: int, events: int) -> None:
        """Start a measurement of ``events`` events. Late events numbered below ``first`` are not counted."""
        self._first = first
        self.received, self.faults, self.left = 0, 0, events
        self.ended, self.latencies = time.monotonic(), []

    def drop_once(self, first: int, last: int) -> None:
        """Drop the events ``first`` to ``last`` the first time they arrive, as if the network had lost them."""
        self._gap, self.dropped = range(first, last + 1), set()

    def _receive_with_gap(
        self, topic: str, publisher: str, epoch: str, seq: int, events: list[Any], *rest: Any, **more: Any
    ) -> None:
        if not self._gap:
            self._receive(topic, publisher, epoch, seq, events, *rest, **more)
            return
        for offset, event in enumerate(events):
            number = event.detail["n"]
            if number in self._gap and number not in self.dropped:
                self.dropped.add(number)
            else:
                self._receive(topic, publisher, epoch, seq + offset, [event], *rest, **more)

    async def read(self) -> None:
        if self.native:
            async for run in self.subscription.runs():
                self._count(run[0].seq - WARM_UP_EVENTS - 1, run[-1].seq - WARM_UP_EVENTS - 1, len(run))
            return
        async for details in self.subscription.details():
            now = time.monotonic_ns()
            numbers = [detail["n"] for detail in details]
            self._count(numbers[0], numbers[-1], len(numbers))
            self.faults += numbers != list(range(numbers[0], numbers[0] + len(numbers)))
            if numbers[0] >= self._first:
                self.latencies += [(now - detail["t"]) / 1e6 for detail in details[::SAMPLE_INTERVAL]]

    def _count(self, first: int, last: int, count: int) -> None:
        """Count a batch by its first and last event number. A batch with a gap or a duplicate counts as one fault."""
        self.faults += last - first + 1 != count or (first != self._newest + 1 and self._newest > -WARM_UP_EVENTS - 1)
        self._newest = last
        counted = max(0, last - max(first, self._first) + 1)
        self.received += counted
        self.left -= counted
        self.ended = time.monotonic()
