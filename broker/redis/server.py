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
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from itertools import count
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from broker.errors import BrokerError, ConnectError, UsageError
from broker.protocol.backoff import backoff_delay
from broker.redis.causes import WRONG_HOST_ADVICE, is_wrong_host

if TYPE_CHECKING:
    from redis.asyncio import ConnectionPool, Redis
    from redis.asyncio.connection import AbstractConnection

    from broker.redis.sentinel import Sentinels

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
"""Seconds to wait for a connection to Redis, for its reply to a command, and for it to take `PIECE_BYTES` of a long
command."""
PIECE_BYTES: Final = 256 * 1024
SCAN_FIELDS: Final = 2_000
FIRST_RETRY_DELAY, MAX_RETRY_DELAY = 0.05, 2.0
"""The first and the longest backoff between attempts to reach Redis, in seconds."""
OLDEST_VERSION: Final = 7
"""The first major version of Redis that knows the flags in a script's first line."""
SENTINEL_SCHEMES: Final = ("redis+sentinel://", "rediss+sentinel://")
SCHEMES: Final = ("redis://", "rediss://", "unix://", *SENTINEL_SCHEMES)

_HOST: Final = r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::\d{1,5})?"
_LOCATIONS: Final = re.compile(
    rf"rediss?://{_HOST}(/\d*)?|unix:///.+|rediss?\+sentinel://{_HOST}(,{_HOST})*/[\w.-]+(/\d+)?", re.ASCII
)
_URL: Final = re.compile(r"(?P<scheme>[a-z+]+://)(?P<who>[^/?#\s]*@)?(?P<place>[^@?#\n]+)(?P<options>\?[^@#\s]*)?")
_PERMANENT_ERRORS: Final = re.compile(r"WRONGTYPE|unknown command|compiling script|DB index|executing the script")
"""Matches the Redis errors that a retry would repeat, apart from failed logins and missing permissions."""
_NO_CLUSTER: Final = "Redis Cluster is not supported; use a single primary, with Sentinel for failover"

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
    """Return a Redis URL without its credentials and options, except for the number of the database.

    Raises UsageError for an invalid URL, without quoting it, because any part of it may be the password.
    """
    parts = _parse_url(url)
    database = re.search(r"[?&](db=[0-9]+)(?:&|$)", parts["options"] or "")
    return parts["scheme"] + parts["place"] + (f"?{database[1]}" if database else "")


def _parse_url(url: str) -> re.Match[str]:
    parts = _URL.fullmatch(url.strip())
    if parts is None or not _LOCATIONS.fullmatch(parts["scheme"] + parts["place"]):
        raise UsageError(
            "invalid Redis URL; expected redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB], unix:///PATH or "
            "redis[s]+sentinel://HOST:PORT,HOST:PORT/NAME\nin a password, write / ? # @ as %2F %3F %23 %40"
        )
    return parts


def _open_pool(url: str, on_switch: Callable[[], None]) -> tuple[ConnectionPool, Sentinels | None]:
    """Return the connection pool for a Redis URL, and the sentinels that it names, which call ``on_switch`` after a
    failover."""
    parts = _parse_url(url)
    try:
        from redis.asyncio import Connection, ConnectionPool, RedisError, SentinelConnectionPool, SSLConnection
        from redis.asyncio.connection import parse_url

        from broker.redis.sentinel import Sentinels
    except ImportError:
        raise UsageError("Redis support needs the redis package: pip install 'iroh-broker[redis]'") from None
    defaults: dict[str, Any] = {"protocol": 2, "socket_timeout": None}
    sentinels = None
    try:
        if parts["scheme"] in SENTINEL_SCHEMES:
            hosts, name, *db = parts["place"].split("/")
            options = defaults | parse_url(f"redis://{parts['who'] or ''}/{''.join(db)}{parts['options'] or ''}")
            own = defaults | {key: options.pop(f"sentinel_{key}", None) for key in ("username", "password")}
            has_tls = parts["scheme"].startswith("rediss")
            if has_tls or options.get("ssl"):  # redis-py's option ``ssl`` covers only the primary
                options = _checking_host(options) | {"ssl": True}
            if has_tls:
                own |= {key: value for key, value in options.items() if key.startswith("ssl_")}
            own["connection_class"] = SSLConnection if has_tls else Connection
            places = (urlsplit(f"//{host}") for host in hosts.split(","))
            sentinels = Sentinels([(at.hostname or "", at.port or 26379) for at in places], name, own, on_switch)
            pool: ConnectionPool = SentinelConnectionPool(name, sentinels, **options)  # type: ignore[no-untyped-call]
        else:
            options = defaults | parse_url(parts[0])
            pool = ConnectionPool(**(_checking_host(options) if parts["scheme"] == "rediss://" else options))
        pool.make_connection()  # type: ignore[no-untyped-call]
    except (ValueError, TypeError, RedisError):
        raise UsageError(f"{redact_url(url)}: redis-py rejects the port, or an option after the ?") from None
    return pool, sentinels


def _checking_host(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a TLS connection with the check of the host's name, which redis-py 5 omits by default."""
    return {"ssl_check_hostname": options.get("ssl_cert_reqs") != "none"} | options


def _describe(error: BaseException) -> tuple[str, bool]:
    """Return the reason for an error of redis-py or of a socket, and whether a retry may succeed."""
    from redis.exceptions import AskError, AuthenticationError, ClusterCrossSlotError, NoPermissionError

    reason = str(error) or f"no answer within {REPLY_TIMEOUT:g} s"
    if is_wrong_host(error):
        return f"{reason}\n{WRONG_HOST_ADVICE}", True
    if isinstance(error, AskError | ClusterCrossSlotError):  # a proxy to several shards may not say that it is one
        return _NO_CLUSTER, False
    permanent = isinstance(error, AuthenticationError | NoPermissionError) or _PERMANENT_ERRORS.search(reason)
    return reason.partition(", with args")[0], not permanent  # Redis quotes an unknown command, secrets included


def _pieces(buffers: Iterable[bytes]) -> Iterator[list[bytes | memoryview]]:
    """Regroup buffers into lists of `PIECE_BYTES` each, without copying them."""
    piece: list[bytes | memoryview] = []
    free = PIECE_BYTES
    for buffer in buffers:
        rest: bytes | memoryview = buffer
        while len(rest) > free:
            rest = memoryview(rest)
            yield [*piece, rest[:free]] if free else piece
            piece = []
            rest = rest[free:]
            free = PIECE_BYTES
        piece.append(rest)
        free -= len(rest)
    yield piece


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


@asynccontextmanager
async def _progress_timeout(seconds: float) -> AsyncIterator[Callable[[], None]]:
    """Raise TimeoutError if the block goes ``seconds`` without calling the function that it is given."""
    now = asyncio.get_running_loop().time

    def on_progress() -> None:
        if not timeout.expired() and (timeout.when() or 0) < now() + 0.9 * seconds:  # a new timer costs time
            timeout.reschedule(now() + seconds)

    async with asyncio.timeout(seconds) as timeout:
        yield on_progress


class Server:
    """Runs commands on one Redis server, given by a URL or by a redis-py client that the caller still has to close."""

    def __init__(self, where: str | Redis) -> None:
        self._owns_pool = isinstance(where, str)
        if isinstance(where, str):
            self.name = f"Redis at {redact_url(where)}"
            self._pool, self.sentinels = _open_pool(where, self._on_switch)
        else:
            self.name = "Redis"
            self._pool = where.connection_pool
            self.sentinels = None
        self._loans: set[asyncio.Timeout] = set()
        """For each borrowed connection, the timeout by which a failover interrupts its user."""
        # Before 5.3, redis-py requires a command name that it does not use. Later versions warn if they get one.
        name = inspect.signature(self._pool.get_connection).parameters.get("command_name")
        self._borrow_arguments = ("",) if name is not None and name.default is name.empty else ()

    @property
    def database(self) -> int:
        """The number of the Redis database in use."""
        return int(self._pool.connection_kwargs.get("db") or 0)

    async def execute(self, command: Command) -> Any:
        return (await self.execute_all([command]))[0]

    async def scan_hash(self, key: str) -> dict[bytes, bytes]:
        """Read a hash in steps, between which Redis serves others. A field that changes meanwhile may be outdated."""
        fields: dict[bytes, bytes] = {}
        cursor = b"0"
        async with self.connection() as connection:  # a cursor means nothing to another server
            while True:
                [(cursor, found)] = await self.exchange(connection, [("HSCAN", key, cursor, "COUNT", SCAN_FIELDS)])
                fields.update(zip(found[::2], found[1::2], strict=True))
                if cursor == b"0":
                    return fields

    async def execute_all(self, commands: Sequence[Command], *, blocks: float = 0.0) -> list[Any]:
        """Pipeline Redis commands on one connection and return their replies. ``blocks`` adds seconds to the timeout,
        for blocking commands."""
        async with self.connection() as connection:
            return await self.exchange(connection, commands, blocks)

    async def exchange(
        self, connection: AbstractConnection, commands: Sequence[Command], blocks: float = 0
    ) -> list[Any]:
        """Send commands on a borrowed connection and return their replies. Only a lack of progress times out, so a
        large command gets through a slow link."""
        async with _progress_timeout(REPLY_TIMEOUT + blocks) as on_progress:
            for piece in _pieces(connection.pack_commands(commands)):
                with _cancellable():
                    await connection.send_packed_command(piece, check_health=False)  # type: ignore[arg-type]
                on_progress()
            replies = []
            for _ in commands:
                replies.append(await connection.read_response(True, math.inf))
                on_progress()
            return replies

    @staticmethod
    async def send(connection: AbstractConnection, commands: Sequence[Command]) -> None:
        with _cancellable():
            await connection.send_packed_command(connection.pack_commands(commands), check_health=False)

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[AbstractConnection]:
        """Borrow a Redis connection from the pool, and turn its errors into RedisFails. After an error it is closed,
        because it may have unread replies. A Sentinel failover interrupts the block with RedisFails."""
        from redis.exceptions import RedisError

        connection = None
        loan = asyncio.timeout(None)
        try:
            async with loan:
                self._loans.add(loan)
                try:
                    async with asyncio.timeout(REPLY_TIMEOUT):
                        with _cancellable():
                            connection = await self._pool.get_connection(*self._borrow_arguments)  # type: ignore[no-untyped-call]
                            await self._follow_primary(connection)
                    yield connection
                finally:
                    self._loans.remove(loan)
        except BaseException as errors:
            if connection is not None:
                await connection.disconnect(nowait=True)
            if not isinstance(error := unwrap_group(errors), RedisError | OSError):
                raise
            if loan.expired():
                reason, retryable = "Sentinel has promoted another primary", True
            elif unsupported := await self._explain_refusal(error):
                reason, retryable = unsupported, False
            else:
                reason, retryable = _describe(error)
            raise RedisFails(f"{self.name}: {reason}", retryable=retryable) from None
        finally:
            if connection is not None:
                await self._pool.release(connection)

    async def _explain_refusal(self, error: BaseException) -> str | None:
        """Return why the server is unsupported, if it has refused a command and that may be the reason."""
        from redis.exceptions import NoPermissionError, OutOfMemoryError, ReadOnlyError, ResponseError

        from broker.redis.diagnosis import identify

        has_own_reason = isinstance(error, NoPermissionError | OutOfMemoryError | ReadOnlyError)
        if has_own_reason or not isinstance(error, ResponseError):
            return None
        # A cluster refuses any other database.
        options: dict[str, Any] = self._pool.connection_kwargs | {"db": 0, "protocol": 2}
        with _cancellable():
            identity = await identify(self._pool.connection_class(**options))
        if identity is None:
            return None
        if identity.mode == "cluster":
            return _NO_CLUSTER
        if identity.is_older_than(OLDEST_VERSION):
            return f"version {identity.version} is too old: Redis {OLDEST_VERSION} or later is needed"
        return None

    async def _follow_primary(self, connection: Any) -> None:
        """Reconnect an idle connection that leads to a former primary."""
        if self.sentinels and (connection.host, connection.port) != await self.sentinels.discover_master(""):
            await connection.disconnect(nowait=True)
            await connection.connect()

    def _on_switch(self) -> None:
        for loan in self._loans:
            if not loan.expired():
                loan.reschedule(0)

    async def aclose(self) -> None:
        if self.sentinels is not None:
            await self.sentinels.aclose()
        if self._owns_pool:
            await asyncio.gather(self._pool.disconnect(), return_exceptions=True)
