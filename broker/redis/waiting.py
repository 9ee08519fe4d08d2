"""Waits for a Redis server that starts at the same time as its client, as after a reboot."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import aclosing
from typing import Final

from broker.redis.server import RedisFails, Server, pauses

__all__ = ["wait_for_redis"]

log = logging.getLogger("broker.hub")

START_TIMEOUT: Final = 30.0
"""Seconds for which an unreachable Redis is awaited."""
LOADING_TIMEOUT: Final = 600.0
"""Seconds for which a Redis that is loading its data is awaited."""


async def wait_for_redis(url: str) -> None:
    """Wait until the Redis server at a URL takes commands, and log each new reason for the wait.

    Raises:
        RedisFails: The wait has timed out, or cannot help, as with a wrong password or an untrusted certificate.
    """
    started, logged = time.monotonic(), ""
    async with aclosing(Server(url)) as server:
        for pause in pauses():
            try:
                await server.execute(("PING",))
            except RedisFails as error:
                reason = str(error)
                timeout = LOADING_TIMEOUT if "is loading" in reason else START_TIMEOUT
                if not error.retryable or "certificate verify failed" in reason:
                    raise
                if time.monotonic() - started >= timeout:
                    raise RedisFails(f"{reason}\nwaited {timeout:g} s: start Redis, or correct its URL") from None
                if reason != logged:
                    log.warning("waiting up to %g s for %s", timeout, logged := reason)
                await asyncio.sleep(pause)
            else:
                return
