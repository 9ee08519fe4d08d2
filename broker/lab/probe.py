"""The NAT lab's caller, which measures its connection to a hub: time to the first response, path changes and calls.

This module also has the service that it calls: ``broker serve TICKET broker.lab.probe:app``. nat.py evaluates the
measurements.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from broker.errors import CallError, ConnectionLost
from broker.runtime.tasks import in_background
from broker.spoke.options import SpokeOptions
from broker.spoke.spoke import Spoke

__all__ = ["OPERATION", "PathProbe", "app"]

OPERATION: Final = "lab.echo"
PATH_POLL_INTERVAL: Final = 0.002
"""Seconds between checks whether the measured connection to the hub is direct or relayed. It is short because a direct
path can appear within milliseconds."""
MAX_CALLS_IN_FLIGHT: Final = 4_096
"""The maximum number of concurrent calls while the NAT probe calls at a fixed rate. Further calls are skipped and
counted."""
CALL_TIMEOUT: Final = 30.0

app = Spoke("echo", options=SpokeOptions(direct=False))  # the lab measures the path to the hub


@app.operation(OPERATION, kind="query")
async def _echo(n: int) -> int:
    """Return the input unchanged."""
    return n


class PathProbe:
    """Measures one spoke's connection to its hub, and passes each observation to ``emit`` as a JSON row."""

    def __init__(self, spoke: Spoke, emit: Callable[[dict[str, Any]], None]) -> None:
        self._spoke = spoke
        self._emit = emit
        self._began = time.monotonic()
        self._path = "none"
        self._direct = asyncio.Event()
        self._durations: list[float] = []
        self._failed: Counter[str] = Counter()
        self._skipped = 0

    @asynccontextmanager
    async def connect(self, ticket: str, timeout: float) -> AsyncIterator[None]:
        """Connect to the hub and make a first call, then report each change of network path (direct or relayed) until
        the context ends. Raises like ``Spoke.wait_connected``."""
        self._began = time.monotonic()
        self._spoke.start(ticket)
        async with in_background(self._watch_path()):
            await self._spoke.wait_connected(timeout)
            await self._spoke.call("hub.topics", timeout=timeout)
            self._emit({"event": "answer", "ms": self._elapsed_ms()})
            yield

    async def wait_direct(self, timeout: float) -> None:
        """Wait until the connection to the hub is direct rather than relayed, or until ``timeout`` seconds
        have passed."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._direct.wait(), timeout)

    async def call_at_full_speed(self, seconds: float, inflight: int) -> None:
        """Make calls for ``seconds``, with ``inflight`` of them at a time, and then emit their statistics."""
        began = time.monotonic()

        async def caller() -> None:
            while time.monotonic() < began + seconds:
                await self._call()

        async with asyncio.TaskGroup() as group:
            for _ in range(inflight):
                group.create_task(caller())
        self._report(time.monotonic() - began)

    async def call_at_rate(self, rate: float, stop: asyncio.Event) -> None:
        """Start ``rate`` calls per second until ``stop`` is set. Then wait for them to finish, and emit their
        statistics."""
        loop = asyncio.get_running_loop()
        calls = set[asyncio.Task[None]]()
        began = turn = loop.time()
        while not stop.is_set():
            if len(calls) < MAX_CALLS_IN_FLIGHT:
                task = asyncio.create_task(self._call())
                calls.add(task)
                task.add_done_callback(calls.discard)
            else:
                self._skipped += 1
            turn += 1 / rate
            await asyncio.sleep(turn - loop.time())
        await asyncio.gather(*calls)
        self._report(loop.time() - began)

    async def _call(self) -> None:
        began = time.monotonic()
        try:
            await self._spoke.call(OPERATION, {"n": 1}, timeout=CALL_TIMEOUT)
        except CallError as error:
            self._fail(error.code, str(error), began)
        except ConnectionLost as error:
            self._fail("ConnectionLost", str(error), began)
        else:
            self._durations.append(time.monotonic() - began)

    def _fail(self, code: str, message: str, began: float) -> None:
        self._failed[code] += 1
        if self._failed[code] == 1:
            lasted = round(1000 * (time.monotonic() - began), 1)
            row = {"event": "failed", "code": code, "message": message, "ms": self._elapsed_ms(), "lasted_ms": lasted}
            self._emit(row)

    def _report(self, seconds: float) -> None:
        done = sorted(self._durations)
        self._emit(
            {
                "event": "calls",
                "path": self._path,
                "calls": len(done),
                "failed": dict(self._failed),
                "left_out": self._skipped,
                "calls_per_s": round(len(done) / seconds, 1),
                "p50_ms": round(1000 * done[len(done) // 2], 3) if done else None,
                "max_ms": round(1000 * done[-1], 3) if done else None,
                "connects": self._spoke.counts()["connects"],
            }
        )

    async def _watch_path(self) -> None:
        while True:
            path = self._current_path()
            if path != self._path:
                self._path = path
                self._emit({"event": "path", "path": path, "ms": self._elapsed_ms()})
                if path == "direct":
                    self._direct.set()
            await asyncio.sleep(PATH_POLL_INTERVAL)

    def _current_path(self) -> str:
        endpoint = self._spoke.endpoint
        paths = endpoint.overview(()).paths if endpoint is not None else []
        return paths[0][1] if paths else "none"

    def _elapsed_ms(self) -> float:
        return round(1000 * (time.monotonic() - self._began), 1)
