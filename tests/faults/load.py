"""A load generator for test_memory_under_load.py that publishes at full speed or runs many subscribers.

The first line on standard input describes the job, and each further line is a command. Each gets one line of JSON in
reply. The process exits when standard input ends.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import orjson

from broker import Spoke, connect, run
from broker.runtime.ffi import attach
from broker.spoke import Subscription

MIN_STALL = 0.25
"""Shortest wait for an event or for buffer space that is reported, in seconds. Scheduling delays are shorter."""
SETTLE_TIMEOUT = 60.0
POLL = 0.05
TIMEOUT = 60.0
"""Seconds allowed for connecting, flushing or a call on a busy machine."""


async def main() -> None:
    commands = await _lines()
    job = orjson.loads(await anext(commands))
    await (_publish if job["role"] == "publish" else _subscribe)(job, commands)


async def _lines() -> AsyncIterator[bytes]:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return aiter(reader)


def _reply(value: Any) -> None:
    sys.stdout.buffer.write(orjson.dumps(value) + b"\n")
    sys.stdout.buffer.flush()


async def _publish(job: dict[str, Any], commands: AsyncIterator[bytes]) -> None:
    """Publish until the next command, then report the number of events and the ``(start, end)`` of each long wait."""
    async with connect(job["ticket"], name="publisher", timeout=TIMEOUT) as spoke:
        _reply("ready")
        stop = asyncio.ensure_future(anext(commands))
        waits: list[tuple[float, float]] = []
        detail, count = "x" * job["size"], 0
        while not stop.done():
            count += 1
            began = time.monotonic()
            await spoke.publish(job["topic"], detail)
            if (ended := time.monotonic()) - began > MIN_STALL:
                waits.append((began, ended))
            if count % 64 == 0:
                await asyncio.sleep(0)  # publish returns at once while there is room
        await spoke.flush(TIMEOUT)
        _reply({"published": count, "waits": waits})
        await anext(commands, None)


async def _subscribe(job: dict[str, Any], commands: AsyncIterator[bytes]) -> None:
    async with AsyncExitStack() as stack:
        stall_log = _StallLog()
        readers = [await stack.enter_async_context(_Reader(job, stall_log)) for _ in range(job["count"])]
        _reply("ready")
        async for line in commands:
            match command := orjson.loads(line):
                case {"published": int(published)}:
                    verdicts = [await reader.verdict(published) for reader in readers]
                    _reply({"verdicts": verdicts, "stalls": stall_log.stalls})
                case "stop":
                    for reader in readers:
                        reader.stop_reading()
                    _reply("stopped")
                case "resume":
                    for reader in readers:
                        reader.resume()
                    _reply("resumed")
                case _:
                    raise ValueError(f"unknown command: {command}")


class _StallLog:
    """Records the ``(start, end)`` of each period in which no subscriber of this process received an event."""

    def __init__(self) -> None:
        self.stalls: list[tuple[float, float]] = []
        self._last = time.monotonic()

    def on_event(self) -> None:
        before, self._last = self._last, time.monotonic()
        if self._last - before > MIN_STALL:
            self.stalls.append((before, self._last))


class _Reader:
    """A spoke with one subscription, whose events it counts."""

    def __init__(self, job: dict[str, Any], stall_log: _StallLog) -> None:
        self._job, self._stall_log, self._stack = job, stall_log, AsyncExitStack()
        self._spoke: Spoke
        self._events: Subscription
        self._got = 0

    async def __aenter__(self) -> _Reader:
        name = self._job["name"]
        self._spoke = await self._stack.enter_async_context(connect(self._job["ticket"], name=name, timeout=TIMEOUT))
        events = self._spoke.subscribe(self._job["topic"], max_block=self._job["max_block"])
        self._events = await self._stack.enter_async_context(events)
        await self._spoke.call("hub.topics", timeout=TIMEOUT)  # a round trip, so that the hub has the subscription
        reading = asyncio.create_task(self._read())
        self._stack.callback(reading.cancel)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._stack.aclose()

    async def _read(self) -> None:
        async for batch in self._events.batches():
            self._got += len(batch)
            self._stall_log.on_event()

    def stop_reading(self) -> None:
        """Stop reading from the connection, which stays open."""
        self._spoke._link._bound.detach()

    def resume(self) -> None:
        link = self._spoke._link
        assert link.endpoint is not None
        attach(link.endpoint, link)

    async def verdict(self, published: int) -> dict[str, Any]:
        """Wait until all events have arrived or are reported lost, or for `SETTLE_TIMEOUT`, and return the counts."""
        try:
            async with asyncio.timeout(SETTLE_TIMEOUT):
                while not self._settled(published):  # noqa: ASYNC110 - a loss raises no event
                    await asyncio.sleep(POLL)
        except TimeoutError:
            pass  # the test checks the unsettled verdict
        lost = sum(b - a + 1 for one in self._events.verdicts for a, b in one.lost)
        merged = sum(one.merged for one in self._events.verdicts)
        return {
            "got": self._got,
            "lost": lost - merged,
            "verdict": self._events.verdict,
            "connects": self._spoke.counts()["connects"],
        }

    def _settled(self, published: int) -> bool:
        verdicts = self._events.verdicts
        known = sum(one.received + sum(b - a + 1 for a, b in one.lost) - one.merged for one in verdicts)
        open = any(one.missing for one in verdicts) or self._events.queued or self._events.verdict == "pending"
        return known == published and not open and self._spoke.connected


if __name__ == "__main__":
    run(main())
