"""A child process of ``broker bench`` that answers calls or runs many subscribers.

It reads its job as one line of JSON from stdin, and writes one line when it is ready and one with its result. It exits
when stdin is closed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import orjson

from broker import Spoke, connect, run
from broker import _gossip_ext as ext
from broker.cli.logs import start_logging
from broker.cli.output import print_json, read_chunks
from broker.discovery.connector import Connector
from broker.discovery.relays import plan_endpoint, read_authorities
from broker.errors import BrokerError, ConnectionLost, Unreachable
from broker.protocol.codec import decode, encode
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach
from broker.spoke import Subscription
from broker.spoke.options import SpokeOptions

__all__: list[str] = []

SAMPLE_EVERY = 16
"""The sampling interval of ``broker bench``: a subscriber records the latency of one event in this many."""
VERDICT_TIMEOUT = 1.0
"""Seconds that a benchmark subscriber waits after the last event for its subscription to report whether any
were lost."""
MAX_CONCURRENT_CONNECTS = 50

CONNECT_SECONDS = 20.0
POLL_SECONDS = 0.005


class NativeReader:
    """A minimal benchmark subscriber that counts events in Rust without decoding them, on an endpoint and connection of
    its own. It implements ``broker.runtime.ffi.Handler``.

    It registers and subscribes like any spoke. After that the extension counts its frames without passing them to
    Python, so ``broker bench --native`` measures the hub and not the subscriber.
    """

    def __init__(self, endpoint: ext.Endpoint, topic: str, expected: int, quiet: float) -> None:
        self._endpoint = endpoint
        self._topic = topic
        self._expected = expected
        self._quiet = quiet
        self._conn: int | None = None
        self.subscribed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.connector = Connector(endpoint, endpoint, SystemClock(), self._on_dial_failed)

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if self.connector.on_opened(conn, token) is None:
            return
        self._conn = conn
        registration = {"operations": [], "protocol": 1, "name": "bench counts", "capabilities": ["topic.ack"]}
        # The hub answers this call only after it has processed the subscription.
        call = {"requestId": "ready", "operationId": "hub.topics", "input": None}
        hello = [
            encode("hub.register", registration),
            encode("__subscribe", {"topics": [self._topic], "patience": self._quiet}),
            encode("call.requested", call),
        ]
        self._endpoint.send(conn, hello)

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for frame in frames:
            message = decode(frame)
            if message.type in ("call.responded", "call.error") and not self.subscribed.done():
                self.subscribed.set_result(None)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn != self._conn:
            return
        self._conn = None
        self._fail(ConnectionLost(f"the hub closed the connection: {reason}", close_code=code, reason=reason))

    def drained(self, conn: int) -> None:
        """Ignore the notification that the send queue has capacity again, because this subscriber never
        waits to send."""

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.connector.on_dial_failed(token, kind, code, message)

    def _on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._fail(Unreachable(f"the hub did not answer: {message}"))

    def datagram(self, conn: int, payload: bytes) -> None:
        """Ignore a datagram; the benchmark sends none."""

    def batch_done(self, size: int) -> None:
        """Ignore the notification that a batch of network input has been handled, because this subscriber buffers
        nothing."""

    def _fail(self, error: Exception) -> None:
        if not self.subscribed.done():
            self.subscribed.set_exception(error)

    async def count(self) -> dict[str, Any]:
        """Count the incoming events until all have arrived or none has for a while, and return the benchmark's result
        for this subscriber.

        This polls the connection's frame counter. The few other frames that the hub sends (``topic.head``) are counted
        too, so the count is capped at the expected number.
        """
        assert self._conn is not None
        self._endpoint.count_only(self._conn)
        before = self._frames()
        received = 0
        ended = time.perf_counter()
        while received < self._expected and time.perf_counter() - ended < self._quiet * (1 if received else 10):
            await asyncio.sleep(POLL_SECONDS)
            if (now := self._frames() - before) > received:
                received = now
                ended = time.perf_counter()
        return {"received": min(received, self._expected), "ended": ended, "latencies": [], "verdict": None}

    def _frames(self) -> int:
        stats = self._endpoint.stats(self._conn) if self._conn is not None else None
        return stats.frames_received if stats is not None else 0


@asynccontextmanager
async def _native_subscriber(job: dict[str, Any]) -> AsyncIterator[NativeReader]:
    """Connect a benchmark subscriber that counts events in Rust, with an endpoint of its own, and yield it once it is
    subscribed."""
    hub = Ticket.decode(job["ticket"])
    options = _options(job)
    address, relays = plan_endpoint(hub, options.relays)
    endpoint = ext.Endpoint.bind(
        ext.generate_secret(), bind=address, relay_urls=relays, relay_ca=read_authorities(options.relay_ca)
    )
    try:
        reader = NativeReader(endpoint, job["topic"], job["events"], job["quiet"])
        detach = attach(endpoint, reader)
        reader.connector.dial(1, hub)
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await reader.subscribed
            yield reader
        finally:
            reader.connector.close()
            detach()
    finally:
        endpoint.close(0.1)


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


def _options(job: dict[str, Any]) -> SpokeOptions:
    counts = job.get("native", False)
    return SpokeOptions(
        relays=tuple(job["relays"]), relay_ca=job["relay_ca"], counts_gossip=counts, direct=job.get("direct")
    )


async def _answer(job: dict[str, Any]) -> None:
    spoke = Spoke("bench answers", options=_options(job))

    async def echo(input: Any, _call: Any) -> Any:
        return input

    spoke.offer(job["operation"], echo, kind="query", description="Return the input unchanged")
    serving = asyncio.create_task(spoke.run(job["ticket"]))
    await spoke.wait_connected(10.0)
    print_json({"ready": True})
    await serving


async def _subscribe(job: dict[str, Any]) -> None:
    open_one = _native_subscriber if job["native"] and job["carrier"] != "gossip" else _python_subscriber
    async with AsyncExitStack() as stack:
        gate = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)

        async def opened() -> Any:
            async with gate:
                return await stack.enter_async_context(open_one(job))

        readers = await asyncio.gather(*(opened() for _ in range(job["subscribers"])))
        print_json({"ready": True})
        async with asyncio.TaskGroup() as group:
            counting = [group.create_task(reader.count()) for reader in readers]
        reports = [task.result() for task in counting]
    print_json(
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
        self._events = events
        self._expected = job["events"]
        self._quiet = job["quiet"]
        self._native = job["native"]

    async def count(self) -> dict[str, Any]:
        received = 0
        ended = time.perf_counter()
        latencies: list[float] = []
        batches: AsyncIterator[Sequence[Any]] = self._events.runs() if self._native else self._events.details()
        while received < self._expected:
            try:
                # Before the first event the publisher may still be waiting for other processes.
                batch = await asyncio.wait_for(anext(batches), self._quiet * (1 if received else 10))
            except (TimeoutError, StopAsyncIteration):
                break
            ended = time.perf_counter()
            now = time.monotonic_ns()
            details = () if self._native else batch
            latencies += [(now - detail["t"]) / 1e9 for detail in details if detail["n"] % SAMPLE_EVERY == 0]
            received += len(batch)
        deadline = time.monotonic() + VERDICT_TIMEOUT
        while self._events.verdict == "pending" and time.monotonic() < deadline:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
        return {"received": received, "ended": ended, "latencies": latencies, "verdict": self._events.verdict}


@asynccontextmanager
async def _python_subscriber(job: dict[str, Any]) -> AsyncIterator[_CountingSubscriber]:
    async with (
        connect(job["ticket"], name="bench subscribes", options=_options(job)) as spoke,
        spoke.subscribe(job["topic"], max_block=job["quiet"], carrier=job["carrier"]) as events,
    ):
        yield _CountingSubscriber(events, job)


if __name__ == "__main__":
    start_logging("warning", "text")
    try:
        run(main())
    except BrokerError as error:
        print_json({"error": str(error)})
