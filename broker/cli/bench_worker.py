"""A child process of ``broker bench`` that answers calls or runs many subscribers.

It reads its job as one line of JSON from stdin, and writes one line when it is ready and one with its result. It exits
when stdin is closed.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import orjson

from broker.cli.logs import start_logging
from broker.cli.output import dumps, read_chunks
from broker.errors import BrokerError

if TYPE_CHECKING:
    from broker.spoke.options import SpokeOptions
    from broker.spoke.topics.subscription import Subscription

__all__: list[str] = []

SAMPLE_EVERY = 16
"""The sampling interval of ``broker bench``: a subscriber records the latency of one event in this many."""
POLL_SECONDS = 0.005
VERDICT_TIMEOUT = 1.0
"""Seconds that a benchmark subscriber waits after the last event for its subscription to report whether any
were lost."""
MAX_CONCURRENT_CONNECTS = 50


async def main() -> None:
    """Read this benchmark worker's job (answering calls or subscribing) as JSON from stdin, and run it until it ends or
    stdin is closed."""
    chunks = read_chunks(0)
    job = orjson.loads((await anext(chunks)).partition(b"\n")[0])
    work = asyncio.create_task(_answer(job) if job["role"] == "answer" else _subscribe(job))
    ended = asyncio.create_task(_read_to_end(chunks))
    await asyncio.wait((work, ended), return_when=asyncio.FIRST_COMPLETED)
    if work.done():
        work.result()
    work.cancel()
    ended.cancel()


async def _read_to_end(chunks: AsyncIterator[bytes]) -> None:
    async for _ in chunks:
        pass


def _write_line(value: dict[str, Any]) -> None:
    sys.stdout.buffer.write(dumps(value))
    sys.stdout.buffer.flush()


def _options(job: dict[str, Any]) -> SpokeOptions:
    from broker.spoke.options import SpokeOptions

    counts = job.get("native", False)
    return SpokeOptions(
        relays=tuple(job["relays"]), relay_ca=job["relay_ca"], counts_gossip=counts, direct=job.get("direct")
    )


async def _answer(job: dict[str, Any]) -> None:
    from broker import Spoke

    spoke = Spoke("bench answers", options=_options(job))

    async def echo(input: Any, _call: Any) -> Any:
        return input

    spoke.offer(job["operation"], echo, kind="query", description="Return the input unchanged")
    serving = asyncio.create_task(spoke.run(job["ticket"]))
    await spoke.wait_connected(10.0)
    _write_line({"ready": True})
    await serving


async def _subscribe(job: dict[str, Any]) -> None:
    open_one = _native_subscriber if job["native"] and job["carrier"] != "gossip" else _python_subscriber
    async with AsyncExitStack() as stack:
        gate = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)

        async def opened() -> Any:
            async with gate:
                return await stack.enter_async_context(open_one(job))

        readers = await asyncio.gather(*(opened() for _ in range(job["subscribers"])))
        _write_line({"ready": True})
        async with asyncio.TaskGroup() as group:
            counting = [group.create_task(reader.count()) for reader in readers]
        reports = [task.result() for task in counting]
    _write_line(
        {
            "received": sum(report["received"] for report in reports),
            "ended": max(report["ended"] for report in reports),
            "latencies": [one for report in reports for one in report["latencies"]],
            "verdicts": sorted({report["verdict"] for report in reports if report["verdict"]}),
        }
    )


class _CountingSubscriber:
    """A benchmark subscriber that counts its events and samples their latency. It decodes them as an application would,
    unless the job is ``native``."""

    def __init__(self, events: Subscription, job: dict[str, Any]) -> None:
        self._events, self._expected, self._quiet = events, job["events"], job["quiet"]
        self._native = job["native"]

    async def count(self) -> dict[str, Any]:
        received, ended = 0, time.perf_counter()
        latencies: list[float] = []
        batches: AsyncIterator[Sequence[Any]] = self._events.runs() if self._native else self._events.details()
        while received < self._expected:
            try:
                # Before the first event the publisher may still be waiting for other processes.
                batch = await asyncio.wait_for(anext(batches), self._quiet * (1 if received else 10))
            except (TimeoutError, StopAsyncIteration):
                break
            ended, now = time.perf_counter(), time.monotonic_ns()
            details = () if self._native else batch
            latencies += [(now - detail["t"]) / 1e9 for detail in details if detail["n"] % SAMPLE_EVERY == 0]
            received += len(batch)
        deadline = time.monotonic() + VERDICT_TIMEOUT
        while self._events.verdict == "pending" and time.monotonic() < deadline:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
        return {"received": received, "ended": ended, "latencies": latencies, "verdict": self._events.verdict}


@asynccontextmanager
async def _python_subscriber(job: dict[str, Any]) -> AsyncIterator[_CountingSubscriber]:
    from broker import connect

    async with (
        connect(job["ticket"], name="bench subscribes", options=_options(job)) as spoke,
        spoke.subscribe(job["topic"], max_block=job["quiet"], carrier=job["carrier"]) as events,
    ):
        await spoke.call("hub.topics")  # the answer proves that the hub has processed the subscription
        yield _CountingSubscriber(events, job)


@asynccontextmanager
async def _native_subscriber(job: dict[str, Any]) -> AsyncIterator[Any]:
    from broker.cli.bench_native import native_reader

    async with native_reader(job["ticket"], _options(job), job["topic"], job["events"], job["quiet"]) as reader:
        yield reader


if __name__ == "__main__":
    from broker.runtime.loop import run

    start_logging("warning", "text")
    try:
        run(main())
    except BrokerError as error:
        _write_line({"error": str(error)})
