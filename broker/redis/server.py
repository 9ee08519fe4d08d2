"""A client for one Redis server: parses its URL, runs commands with a deadline, and raises one error for all failures.

It uses the connections of redis-py's pool directly, because the client's commands reconnect silently and resend what
may have arrived. Replies are bytes, whatever a client decodes. No error message made here contains the password.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import random
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from itertools import count
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from broker.errors import BrokerError, ConnectError, UsageError
from broker.protocol.backoff import backoff_delay

if TYPE_CHECKING:
    from redis.asyncio import ConnectionPool, Redis
    from redis.asyncio.connection import AbstractConnection

__all__ = [
    "SCHEMES",
    "Argument",
    "Command",
    "Missed",
    "RedisFails",
    "Server",
    "pauses",
    "redact_url",
    "script",
    "unwrap_group",
]

REPLY_TIMEOUT: Final = 10.0
"""Seconds to wait for a connection to Redis, and for its reply to a command."""
FIRST_RETRY_DELAY, MAX_RETRY_DELAY = 0.05, 2.0
"""The first and the longest backoff between attempts to reach Redis, in seconds."""
SENTINEL: Final = "redis+sentinel://"
SCHEMES: Final = ("redis://", "rediss://", "unix://", SENTINEL)

_HOST: Final = r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::\d{1,5})?"
_LOCATIONS: Final = re.compile(
    rf"rediss?://{_HOST}(/\d*)?|unix:///.+|redis\+sentinel://{_HOST}(,{_HOST})*/[\w.-]+(/\d+)?", re.ASCII
)
_URL: Final = re.compile(r"(?P<scheme>[a-z+]+://)(?P<who>[^/?#\s]*@)?(?P<place>[^@?#\n]+)(?P<options>\?[^@#\s]*)?")
_PERMANENT_ERRORS: Final = re.compile(
    r"WRONGTYPE|CROSSSLOT|unknown command|compiling script|DB index|executing the script"
)
"""Matches the Redis errors that a retry would repeat, apart from failed logins and missing permissions."""

Argument = bytes | str | int | float
Command = Sequence[Argument]


class RedisFails(ConnectError):
    """Raised when Redis is unreachable, silent or full, or (not ``retryable``) refuses a command. The command may have
    run anyway."""

    code = "REDIS_FAILS"

    def __init__(self, message: str, *, retryable: bool = True) -> None:
        super().__init__(message)
        self.retryable = retryable


class Missed(BrokerError):
    """The error that reports events lost on their way through Redis.

    ``count`` is None if it is unknown how many, or whether any, were lost.
    """

    code = "MISSED"

    def __init__(self, message: str, *, count: int | None = None) -> None:
        super().__init__(message)
        self.count = count


def redact_url(url: str) -> str:
    """Return a Redis URL without its credentials and options.

    Raises UsageError for an invalid URL, without quoting it, because any part of it may be the password.
    """
    parts = _parse_url(url)
    return parts["scheme"] + parts["place"]


def _parse_url(url: str) -> re.Match[str]:
    parts = _URL.fullmatch(url.strip())
    if parts is None or not _LOCATIONS.fullmatch(parts["scheme"] + parts["place"]):
        raise UsageError(
            "invalid Redis URL; expected redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB], unix:///PATH or "
            "redis+sentinel://HOST:PORT,HOST:PORT/NAME\nin a password, write / ? # @ as %2F %3F %23 %40"
        )
    return parts


def _pools(url: str) -> list[ConnectionPool]:
    """Return the connection pools for a Redis URL: the server's, followed by those of its sentinels."""
    parts = _parse_url(url)
    try:
        from redis.asyncio import ConnectionPool, RedisError, Sentinel, SentinelConnectionPool
        from redis.asyncio.connection import parse_url
    except ImportError:
        raise UsageError("Redis support needs the redis package: pip install 'iroh-broker[redis]'") from None
    defaults: dict[str, Any] = {"protocol": 2, "socket_timeout": None}
    try:
        if parts["scheme"] == SENTINEL:
            hosts, name, *db = parts["place"].split("/")
            options = dict(parse_url(f"redis://{parts['who'] or ''}/{''.join(db)}{parts['options'] or ''}"))
            sentinel_options = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": None, "protocol": 2}
            sentinel_options |= {"password": options.pop("sentinel_password", None)}  # type: ignore[dict-item]
            addresses = [(at.hostname, at.port or 26379) for at in (urlsplit(f"//{host}") for host in hosts.split(","))]
            sentinel = Sentinel(addresses, sentinel_kwargs=sentinel_options)  # type: ignore[no-untyped-call]
            pool: ConnectionPool = SentinelConnectionPool(name, sentinel, **defaults | options)  # type: ignore[no-untyped-call]
            pools = [pool, *(one.connection_pool for one in sentinel.sentinels)]
        else:
            pools = [ConnectionPool.from_url(parts[0], **defaults)]
        pools[0].make_connection()  # type: ignore[no-untyped-call]
    except (ValueError, TypeError, RedisError):
        raise UsageError(f"{redact_url(url)}: redis-py rejects the port, or an option after the ?") from None
    return pools


def script(text: str, keys: Sequence[str], *arguments: Argument) -> Command:
    """Return the EVAL command for a Lua script. The text is sent each time, so a restarted server needs no
    preparation."""
    return ("EVAL", text, len(keys), *keys, *arguments)


def pauses() -> Iterator[float]:
    """Return an endless iterator of the seconds to wait before each further attempt to reach Redis, with exponential
    backoff and jitter."""
    return (
        backoff_delay(random.uniform, attempt, FIRST_RETRY_DELAY, MAX_RETRY_DELAY, floor=0.5) for attempt in count()
    )


def unwrap_group(error: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups, or the exception itself."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


@contextmanager
def _cancellable() -> Iterator[None]:
    """Re-raise a cancellation that the block swallowed. redis-py sends through ``wait_for``, which in Python 3.11
    swallows one that arrives as it ends."""
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            raise asyncio.CancelledError


class Server:
    """Runs commands on one Redis server, given by a URL or by a redis-py client that the caller still has to close."""

    def __init__(self, where: str | Redis) -> None:
        if isinstance(where, str):
            self.name, self._owned_pools = f"Redis at {redact_url(where)}", _pools(where)
            self._pool = self._owned_pools[0]
        else:
            self.name, self._owned_pools, self._pool = "Redis", [], where.connection_pool
        # Before 5.3, redis-py requires a command name that it does not use. Later versions warn if they get one.
        name = inspect.signature(self._pool.get_connection).parameters.get("command_name")
        self._borrow_arguments = ("",) if name is not None and name.default is name.empty else ()

    async def execute(self, command: Command) -> Any:
        return (await self.execute_all([command]))[0]

    async def execute_all(self, commands: Sequence[Command], *, blocks: float = 0.0) -> list[Any]:
        """Pipeline Redis commands on one connection and return their replies. ``blocks`` adds seconds to the timeout,
        for blocking commands."""
        async with self.connection() as connection:
            return await self.exchange(connection, commands, blocks)

    async def exchange(
        self, connection: AbstractConnection, commands: Sequence[Command], blocks: float = 0
    ) -> list[Any]:
        async with asyncio.timeout(REPLY_TIMEOUT + blocks):
            await self.send(connection, commands)
            return [await connection.read_response(True, math.inf) for _ in commands]

    @staticmethod
    async def send(connection: AbstractConnection, commands: Sequence[Command]) -> None:
        with _cancellable():
            await connection.send_packed_command(connection.pack_commands(commands), check_health=False)

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[AbstractConnection]:
        """Borrow a Redis connection from the pool, and turn its errors into RedisFails. After an error it is closed,
        because it may have unread replies."""
        from redis.exceptions import AuthenticationError, NoPermissionError, RedisError

        connection = None
        try:
            async with asyncio.timeout(REPLY_TIMEOUT):
                with _cancellable():
                    connection = await self._pool.get_connection(*self._borrow_arguments)  # type: ignore[no-untyped-call]
            yield connection
        except BaseException as errors:
            if connection is not None:
                await connection.disconnect(nowait=True)
            if not isinstance(error := unwrap_group(errors), RedisError | OSError):
                raise
            reason = str(error) or f"no answer within {REPLY_TIMEOUT:g} s"
            permanent = isinstance(error, AuthenticationError | NoPermissionError) or _PERMANENT_ERRORS.search(reason)
            # Cut off what may hold secrets: Redis quotes an unknown command, and redis-py lists sentinels' options.
            reason = re.split(r", with args| : <", reason)[0]
            raise RedisFails(f"{self.name}: {reason}", retryable=not permanent) from None
        finally:
            if connection is not None:
                await self._pool.release(connection)

    async def aclose(self) -> None:
        await asyncio.gather(*(pool.disconnect() for pool in self._owned_pools), return_exceptions=True)
