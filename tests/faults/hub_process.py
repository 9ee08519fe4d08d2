"""Runs a hub as a separate process, so that a test can kill, stop or measure it."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson

from tests.rig import TIMEOUT

__all__ = ["hub_process"]


@asynccontextmanager
async def hub_process(
    data: Path, *, http: str = "off", env: Mapping[str, str] | None = None, **config: Any
) -> AsyncIterator[tuple[asyncio.subprocess.Process, dict[str, Any]]]:
    """Start a hub and yield the process with its ready line. ``limits__inbox_bytes=1`` sets ``limits.inbox_bytes``."""
    settings = {f"BROKER_{key.upper().replace('__', '_')}": str(value) for key, value in config.items()}
    environment = {**os.environ, **(env or {}), **settings}
    command = [sys.executable, "-m", "broker", "hub", "--data", str(data), "--open", "--http", http, "--json"]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL, env=environment
    )
    assert process.stdout is not None
    try:
        ready = orjson.loads(await asyncio.wait_for(process.stdout.readline(), TIMEOUT))
        assert ready["event"] == "ready"
        yield process, ready
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGKILL)
        await process.wait()
