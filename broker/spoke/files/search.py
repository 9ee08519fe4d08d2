"""Asks the hub for a topic's files."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from broker.errors import CallError, CallTimeout, OperationNotFound
from broker.protocol.files import FileList
from broker.spoke.plain_hub import unsupported
from broker.spoke.runtime import SpokeRuntime

__all__ = ["list_files"]

QUERY_TIMEOUT: Final = 30.0
"""Seconds for the first query. They double after a timeout, since on a slow link the answer waits behind files."""
FIRST_PAUSE = 0.2
LONGEST_PAUSE = 5.0


async def list_files(runtime: SpokeRuntime, topic: str, patience: float, **query: Any) -> FileList:
    """Call ``hub.files``, and try again for ``patience`` seconds while the hub is away or busy."""
    now = asyncio.get_running_loop().time
    deadline = now() + patience
    pause = FIRST_PAUSE
    timeout = QUERY_TIMEOUT
    while True:
        try:
            output = await runtime.calls.call(
                FileList.TYPE, {"topic": topic, "restored": True, **query}, timeout=timeout, parent=None
            )
            return FileList.read(output)
        except OperationNotFound:
            raise OperationNotFound(unsupported("files")) from None
        except CallError as error:
            if not (error.retryable or isinstance(error, CallTimeout)) or now() >= deadline:
                raise
            if isinstance(error, CallTimeout) and runtime.link.up:
                timeout *= 2
        await asyncio.sleep(pause * runtime.link.rng.uniform(0.5, 1))
        pause = min(2 * pause, LONGEST_PAUSE)
