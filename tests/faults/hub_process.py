"""Runs a hub as a separate process, so that a test can kill, stop or measure it."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson

from tests.cli.forked import COMMAND, environment, popen
from tests.ports import free_port
from tests.rig import TIMEOUT, until

__all__ = ["hub_process"]


class HubProcess:
    """The part of `asyncio.subprocess.Process` that tests need, for a process that asyncio has not started."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self.pid = process.pid
        self.send_signal = process.send_signal
        self.terminate = process.terminate
        self.kill = process.kill

    @property
    def returncode(self) -> int | None:
        return self._process.poll()

    async def wait(self) -> None:
        await until(lambda: self.returncode is not None)


@asynccontextmanager
async def hub_process(
    data: Path, *, http: str = "off", env: Mapping[str, str] | None = None, **config: Any
) -> AsyncIterator[tuple[HubProcess, dict[str, Any]]]:
    """Start a hub and yield the process with its ready line. ``limits__inbox_bytes=1`` sets ``limits.inbox_bytes``."""
    if not (data / "state.json").exists():  # later starts remember this port, which no other test may take meanwhile
        config.setdefault("bind", f"127.0.0.1:{free_port()}")
    settings = {f"BROKER_{key.upper().replace('__', '_')}": str(value) for key, value in config.items()}
    command = [*COMMAND, "hub", "--data", str(data), "--open", "--http", http, "--json"]
    variables = environment(**{**(env or {}), **settings})
    with popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=variables) as process:
        hub = HubProcess(process)
        try:
            ready = orjson.loads(await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), TIMEOUT))
            assert ready["event"] == "ready"
            yield hub, ready
        finally:
            hub.kill()
            await hub.wait()
