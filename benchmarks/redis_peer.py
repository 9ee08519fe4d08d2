"""The worker roles for Redis Streams, with redis-py (asyncio, hiredis) over TLS. A subscriber is an XREAD loop."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
from redis.asyncio import Redis

from benchmarks.load import COUNT_STEP, Counter, measure_calls, publish_all
from benchmarks.processes import WorkerIO

KEY, REQUESTS, ANSWERS = "bench.events", "bench.requests", "bench.answers"
READ_EVENTS = 1_000
"""The number of entries per XREAD. Larger values were not faster."""
MAX_STREAM_LENGTH = 100_000
WRITE_EVENTS = 64


def _client(job: dict[str, Any]) -> Redis:
    return Redis(
        host="127.0.0.1", port=job["port"], ssl=True, ssl_ca_certs=job["ca"], protocol=3, single_connection_client=True
    )


async def answer(job: dict[str, Any], io: WorkerIO) -> None:
    reader, writer = _client(job), _client(job)

    async def echo() -> None:
        last: Any = "$"
        while True:
            response = await reader.xread({REQUESTS: last}, count=READ_EVENTS, block=1000)
            if entries := _entries(response):
                last = entries[-1][0]
                async with writer.pipeline(transaction=False) as pipe:
                    for _, fields in entries:
                        value = orjson.dumps(orjson.loads(fields[b"d"]))
                        pipe.xadd(ANSWERS, {"i": fields[b"i"], "d": value}, maxlen=MAX_STREAM_LENGTH)
                    await pipe.execute()

    await writer.xadd(REQUESTS, {"i": "0", "d": "{}"})
    task = asyncio.create_task(echo())
    await io.serve(_ignore_request)
    task.cancel()


async def call(job: dict[str, Any], io: WorkerIO) -> None:
    reader = _client(job)
    writer = Redis(host="127.0.0.1", port=job["port"], ssl=True, ssl_ca_certs=job["ca"], protocol=3)
    waiting: dict[bytes, asyncio.Future[Any]] = {}
    call_count = 0

    async def read() -> None:
        last: Any = "$"
        while True:
            for entry, fields in _entries(await reader.xread({ANSWERS: last}, count=READ_EVENTS, block=1000)):
                last = entry
                if (future := waiting.pop(fields[b"i"], None)) is not None:
                    future.set_result(orjson.loads(fields[b"d"]))

    async def call_once(value: Any) -> Any:
        nonlocal call_count
        call_count += 1
        key = b"%d" % call_count
        future = waiting[key] = asyncio.get_running_loop().create_future()
        await writer.xadd(REQUESTS, {"i": key, "d": orjson.dumps(value)}, maxlen=MAX_STREAM_LENGTH)
        return await future

    task = asyncio.create_task(read())
    await asyncio.sleep(0.2)
    await io.serve(lambda request: measure_calls(call_once, request))
    task.cancel()


async def publish(job: dict[str, Any], io: WorkerIO) -> None:
    client = _client(job)

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        pipe = client.pipeline(transaction=False)
        queued = 0

        async def publish_one(value: dict[str, Any]) -> None:
            nonlocal queued
            pipe.xadd(KEY, {"d": orjson.dumps(value)}, maxlen=MAX_STREAM_LENGTH)
            queued += 1
            if queued == WRITE_EVENTS:
                queued = 0
                await pipe.execute()

        return await publish_all(publish_one, pipe.execute, request)

    await io.serve(handle)


async def subscribe(job: dict[str, Any], io: WorkerIO) -> None:
    counter, events = Counter(), job["events"]

    async def read(client: Redis) -> None:
        last: Any = "0"
        expected = 0
        while True:
            for entry, fields in _entries(await client.xread({KEY: last}, count=READ_EVENTS, block=1000)):
                last = entry
                if orjson.loads(fields[b"d"])["n"] != expected:
                    counter.faults += 1
                expected += 1
                if expected % COUNT_STEP == 0:
                    counter.add(COUNT_STEP)
                    expected %= events

    clients = [_client(job) for _ in range(job["subscribers"])]
    tasks = [asyncio.create_task(read(client)) for client in clients]
    await asyncio.sleep(1)

    async def handle(request: dict[str, Any]) -> dict[str, Any]:
        if request["do"] == "begin":
            counter.begin(events * len(clients))
            return {}
        return await counter.result()

    await io.serve(handle)
    for task in tasks:
        task.cancel()


def _entries(response: Any) -> list[tuple[bytes, dict[bytes, bytes]]]:
    """Return the entries from the response to an XREAD of one key, in RESP 3 or RESP 2 format."""
    if not response:
        return []
    found = next(iter(response.values())) if isinstance(response, dict) else response[0][1]
    return found[0] if found and isinstance(found[0], list) else found


async def _ignore_request(request: dict[str, Any]) -> dict[str, Any]:
    return {}
