"""One Redis server: its URL, commands with a deadline, and one error for all that goes wrong there.

It speaks on connections of redis-py's pool and not by the client's commands, which mend a connection in silence and
send again what may have arrived. Answers are bytes, whatever a client decodes. No message made here has the password.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from broker.errors import BrokerError, ConnectError, UsageError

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
"""Seconds within which there is a connection, and within which the server answers."""
PAUSE_FIRST, PAUSE_MOST = 0.05, 2.0
"""Seconds between tries."""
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
"""What a server says that it would say again, besides that a login or a permission is wrong."""

Argument = bytes | str | int | float
Command = Sequence[Argument]


class RedisFails(ConnectError):
    """Redis is away, silent or full; or, not ``retryable``, it refuses. A command may have been done nevertheless."""

    code = "REDIS_FAILS"

    def __init__(self, message: str, *, retryable: bool = True) -> None:
        super().__init__(message)
        self.retryable = retryable


class Missed(BrokerError):
    """Events did not come through Redis. ``count`` is None when nobody can say how many, if any."""

    code = "MISSED"

    def __init__(self, message: str, *, count: int | None = None) -> None:
        super().__init__(message)
        self.count = count


def redact_url(url: str) -> str:
    """A URL without login and options. UsageError does not repeat a wrong one: any part of it may be the password."""
    parts = _parse_url(url)
    return parts["scheme"] + parts["place"]


def _parse_url(url: str) -> re.Match[str]:
    parts = _URL.fullmatch(url.strip())
    if parts is None or not _LOCATIONS.fullmatch(parts["scheme"] + parts["place"]):
        raise UsageError(
            "this is no URL of Redis: redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB], unix:///PATH or "
            "redis+sentinel://HOST:PORT,HOST:PORT/NAME\nin a password, write / ? # @ as %2F %3F %23 %40"
        )
    return parts


def _pools(url: str) -> list[ConnectionPool]:
    """The server's, then those of its sentinels."""
    parts = _parse_url(url)
    try:
        from redis.asyncio import ConnectionPool, RedisError, Sentinel, SentinelConnectionPool
        from redis.asyncio.connection import parse_url
    except ImportError:
        raise UsageError("Redis needs its client: pip install 'iroh-broker[redis]'") from None
    ours: dict[str, Any] = {"protocol": 2, "socket_timeout": None}
    try:
        if parts["scheme"] == SENTINEL:
            hosts, name, *db = parts["place"].split("/")
            theirs = dict(parse_url(f"redis://{parts['who'] or ''}/{''.join(db)}{parts['options'] or ''}"))
            asking = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": None, "protocol": 2}
            asking |= {"password": theirs.pop("sentinel_password", None)}  # type: ignore[dict-item]
            places = [(at.hostname, at.port or 26379) for at in (urlsplit(f"//{host}") for host in hosts.split(","))]
            sentinel = Sentinel(places, sentinel_kwargs=asking)  # type: ignore[no-untyped-call]
            pool: ConnectionPool = SentinelConnectionPool(name, sentinel, **ours | theirs)  # type: ignore[no-untyped-call]
            pools = [pool, *(one.connection_pool for one in sentinel.sentinels)]
        else:
            pools = [ConnectionPool.from_url(parts[0], **ours)]
        pools[0].make_connection()  # type: ignore[no-untyped-call]
    except (ValueError, TypeError, RedisError):
        raise UsageError(f"{redact_url(url)}: redis-py does not take its port, or an option after the ?") from None
    return pools


def script(text: str, keys: Sequence[str], *words: Argument) -> Command:
    """The command that runs it. Its text goes along each time, so a server that has restarted needs no preparing."""
    return ("EVAL", text, len(keys), *keys, *words)


def pauses() -> Iterator[float]:
    """Seconds to wait before each further try."""
    pause = PAUSE_FIRST
    while True:
        yield pause * random.uniform(0.5, 1.0)
        pause = min(2 * pause, PAUSE_MOST)


def unwrap_group(error: BaseException) -> BaseException:
    """The error itself, where task groups have wrapped it."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


@contextmanager
def _cancellable() -> Iterator[None]:
    """redis-py sends by ``wait_for``, which in Python 3.11 swallows a cancellation that comes as it ends."""
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            raise asyncio.CancelledError


class Server:
    """Of a URL, or of a client that stays its owner's."""

    def __init__(self, where: str | Redis) -> None:
        if isinstance(where, str):
            self.name, self._owned_pools = f"Redis at {redact_url(where)}", _pools(where)
            self._pool = self._owned_pools[0]
        else:
            self.name, self._owned_pools, self._pool = "Redis", [], where.connection_pool

    async def execute(self, command: Command) -> Any:
        return (await self.execute_all([command]))[0]

    async def execute_all(self, commands: Sequence[Command], *, blocks: float = 0.0) -> list[Any]:
        """In one go, on one connection. ``blocks``: seconds that they may rightly take."""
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
        """One of the pool. It goes back closed unless all went well: there may be answers that nobody has read."""
        from redis.exceptions import AuthenticationError, NoPermissionError, RedisError

        connection = None
        try:
            async with asyncio.timeout(REPLY_TIMEOUT):
                with _cancellable():
                    connection = await self._pool.get_connection()  # type: ignore[no-untyped-call]
            yield connection
        except BaseException as errors:
            if connection is not None:
                await connection.disconnect(nowait=True)
            if not isinstance(error := unwrap_group(errors), RedisError | OSError):
                raise
            why = str(error) or f"no answer within {REPLY_TIMEOUT:g} s"
            refuses = isinstance(error, AuthenticationError | NoPermissionError) or _PERMANENT_ERRORS.search(why)
            # A server repeats a command that it does not know, and redis-py lists the options of sentinels.
            why = re.split(r", with args| : <", why)[0]
            raise RedisFails(f"{self.name}: {why}", retryable=not refuses) from None
        finally:
            if connection is not None:
                await self._pool.release(connection)

    async def aclose(self) -> None:
        await asyncio.gather(*(pool.disconnect() for pool in self._owned_pools), return_exceptions=True)
