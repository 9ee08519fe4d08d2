"""Finds out what a server is after it has refused a command.

The server is not asked beforehand, because Pub/Sub also works on servers that cannot run our scripts.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final, NamedTuple

from redis.exceptions import NoPermissionError, RedisError, ResponseError

__all__ = ["Identity", "identify"]

IDENTIFY_TIMEOUT: Final = 5.0
"""Seconds for which a server's description of itself is awaited."""


class Identity(NamedTuple):
    """A server's version, such as ``7.0.15``, and its mode: ``standalone``, ``cluster`` or ``sentinel``."""

    version: str
    mode: str

    def is_older_than(self, major: int) -> bool:
        first = self.version.partition(".")[0]
        return first.isdecimal() and int(first) < major


async def identify(connection: Any) -> Identity | None:
    """Ask a server what it is, and close the connection.

    Returns None if it does not say, or if it refuses all commands for now, as it does during a long script.
    """
    try:
        async with asyncio.timeout(IDENTIFY_TIMEOUT):
            with suppress(NoPermissionError):
                await _execute(connection, "PING")
            return await _ask_identity(connection)
    except (RedisError, OSError, ValueError, TypeError, LookupError):
        return None
    finally:
        await connection.disconnect(nowait=True)


async def _ask_identity(connection: Any) -> Identity:
    try:
        reply = await _execute(connection, "HELLO", 2)  # unlike INFO, no ACL can forbid it
    except ResponseError:  # it came with Redis 6
        lines = (await _execute(connection, "INFO", "server")).splitlines()
        # Redis has `redis_version` and `redis_mode`. Valkey calls the second `server_mode`.
        fields = dict(line.removeprefix(b"redis_").removeprefix(b"server_").partition(b":")[::2] for line in lines)
    else:
        fields = dict(zip(reply[::2], reply[1::2], strict=True))
    return Identity(fields[b"version"].decode(), fields[b"mode"].decode())


async def _execute(connection: Any, *command: str | int) -> Any:
    await connection.send_command(*command, check_health=False)
    return await connection.read_response(disable_decoding=True)
