"""Starts, controls and stops the child processes of a benchmark. Workers exchange JSON lines with the main process."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import orjson
import psutil

__all__ = [
    "AGAINST_VARIABLE",
    "KILL_WITH_PARENT",
    "CpuMeter",
    "Process",
    "Worker",
    "WorkerIO",
    "peak_kib",
    "split_evenly",
]

AGAINST_VARIABLE = "BROKER_BENCH_AGAINST"
"""The environment variable with the directory of the checkout that runs the system ``before`` (``--against``)."""

KILL_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL", "--")
"""The prefix of every command. With it, Linux kills the process when its parent dies, even if that is by SIGKILL."""

READY_TIMEOUT = 120.0
STOP_TIMEOUT = 5.0
MAX_LINE_BYTES = 16 << 20


def split_evenly(count: int, processes: int) -> list[int]:
    """Return how many of ``count`` clients each process runs. Processes that would have none are left out."""
    return [len(range(n, count, processes)) for n in range(min(count, processes))]


def peak_kib(pid: int) -> int:
    """Return the peak memory of a running process in KiB."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


class CpuMeter:
    """Measures the CPU time of a process by thread, from the scheduler's nanosecond counters."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._last = self._read()

    def _read(self) -> dict[str, int]:
        threads: dict[str, int] = {}
        for task in Path(f"/proc/{self._pid}/task").iterdir():
            try:
                name = "main" if task.name == str(self._pid) else (task / "comm").read_text().strip()
                threads[name] = threads.get(name, 0) + int((task / "schedstat").read_text().split()[0])
            except OSError:
                continue  # the thread has ended meanwhile
        return threads

    def lap(self) -> dict[str, float]:
        """Return the CPU seconds since the last call, by thread name (``main`` is the first thread) and as ``all``."""
        now, last = self._read(), self._last
        self._last = now
        spent = {name: (ns - last.get(name, 0)) / 1e9 for name, ns in now.items()}
        return {**spent, "all": sum(spent.values())}


class Process:
    """A child process, which its owner must stop before the run ends."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.pid = process.pid

    @classmethod
    async def start(cls, *command: str, log: Path, **options: Any) -> Self:
        with log.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                *KILL_WITH_PARENT, *command, stderr=errors, limit=MAX_LINE_BYTES, start_new_session=True, **options
            )
        return cls(process)

    @property
    def rss(self) -> int:
        return int(psutil.Process(self.pid).memory_info().rss)

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process has not exited after STOP_TIMEOUT."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            if self.process.returncode is not None:
                return
            self.process.send_signal(number)
            try:
                async with asyncio.timeout(STOP_TIMEOUT):
                    await self.process.wait()
            except TimeoutError:
                continue

    async def kill(self) -> None:
        """Send SIGKILL, for a process whose graceful shutdown would take longer than the measurement."""
        with suppress(ProcessLookupError):
            self.process.kill()
        await self.process.wait()


class Worker(Process):
    """A process that runs benchmarks.worker. It reads requests from stdin and writes responses to stdout."""

    @classmethod
    async def launch(cls, job: dict[str, Any], log: Path, timeout: float = READY_TIMEOUT) -> Self:
        """Start a worker for ``job`` and wait until it is ready. Its first message is stored in ``ready``."""
        pipe = asyncio.subprocess.PIPE
        worker = await cls.start(sys.executable, "-m", "benchmarks.worker", log=log, stdin=pipe, stdout=pipe)
        try:
            worker.ready = await worker.request(job, timeout)
        except BaseException:
            await worker.stop()
            raise
        return worker

    ready: dict[str, Any]

    async def request(self, request: dict[str, Any], timeout: float = 120.0) -> dict[str, Any]:
        """Send a request and return the response."""
        self.send(request)
        return await self.receive(timeout)

    def send(self, request: dict[str, Any]) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(orjson.dumps(request) + b"\n")

    async def receive(self, timeout: float = 120.0) -> dict[str, Any]:
        assert self.process.stdout is not None
        async with asyncio.timeout(timeout):
            line = await self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"a worker exited early with status {await self.process.wait()}; see the log of the run")
        value: dict[str, Any] = orjson.loads(line)
        if "failed" in value:
            raise RuntimeError(f"a worker failed: {value['failed']}")
        return value


class WorkerIO:
    """The worker's end of the JSON line protocol with the main process."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    @classmethod
    async def open(cls) -> Self:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=MAX_LINE_BYTES)
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(0, "rb", closefd=False))
        return cls(reader)

    async def receive(self) -> dict[str, Any] | None:
        """Return the next request, or None when stdin is closed."""
        line = await self._reader.readline()
        return orjson.loads(line) if line else None

    def send(self, value: dict[str, Any]) -> None:
        sys.stdout.buffer.write(orjson.dumps(value) + b"\n")
        sys.stdout.buffer.flush()

    async def serve(self, handle: Callable[[dict[str, Any]], Any], **ready: Any) -> None:
        """Report that the worker is ready, then answer each request with ``handle`` until stdin is closed."""
        self.send({"ready": True, **ready})
        while (request := await self.receive()) is not None:
            self.send(await handle(request))
