"""Confirms a writer's commits to Redis, and writes them again when a failover has undone them.

A commit is confirmed once the same connection has shown that Redis syncs before it answers, and that enough replicas
have it. redis_replicas.py decides how many those are, and keeps the commits that some replica may lack.

This module knows nothing of the keys. A commit is a command that replies ``[outcome, number]``, with the number of the
last commit that Redis had before. The outcome is `DONE`, `LOST` if Redis lacks the commit's base, or any other refusal.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from broker.hub.store import StoreError
from broker.hub.store.redis_history import pairs
from broker.hub.store.redis_replicas import Commit, Replicas, ReplicationStatus, Tail
from broker.redis.server import Command, RedisFails, Server

if TYPE_CHECKING:
    from redis.asyncio.connection import AbstractConnection

__all__ = ["STOP_TIMEOUT", "Committer"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

DONE, LOST = b"done", b"lost"
REPLICATION_TIMEOUT: Final = 5.0
"""Seconds that a commit waits for the Redis replicas to confirm it."""
POLL_INTERVAL: Final = 0.1
"""Seconds between checks of the primary while a commit waits for replicas, or while some replica lacks a commit."""
STOP_TIMEOUT: Final = 10.0
"""Seconds that a stopping hub waits for a failover to end, if some replica lacks its commits."""
STOP_LAG_TIMEOUT: Final = 2.0
"""Seconds that a stopping hub waits for its commits to reach every replica, if nothing points to a failover."""

_REPLICATION: Final = ("INFO", "replication")
_SAFE_SETTINGS: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "noeviction",
}
_GET_SETTINGS: Final = ("CONFIG", "GET", *_SAFE_SETTINGS)
_EVICTION_POLICY: Final = re.compile(rb"maxmemory_policy:(\S+)")
_UNSAFE_HINT: Final = "`store.unsafe = true` accepts that acknowledged events may be lost"


class Committer:
    """Runs one writer's commits and reads on Redis, one at a time. Its methods raise RedisFails and StoreError.

    Args:
        get_number: The command that replies with the number of the writer's last commit in Redis, or with nothing.
        unsafe: Whether to accept any settings and, unless ``replicas`` is given, to ignore the replicas.
        replicas: The number of replicas that must confirm a commit; None for the default of `Replicas.required`.
        max_tail_bytes: The size limit of the commits that are kept for a failover.
    """

    def __init__(
        self, server: Server, get_number: Command, *, unsafe: bool, replicas: int | None, max_tail_bytes: int
    ) -> None:
        self._server, self._get_number, self._unsafe = server, get_number, unsafe
        self._ignores_replicas = unsafe and replicas is None
        self.replicas, self._tail = Replicas(replicas), Tail(max_tail_bytes)
        self._busy = asyncio.Lock()
        self._watcher: asyncio.Task[None] | None = None
        self._stop_at = math.inf
        """When a stopping hub gives up on a replica that is merely behind."""
        self._checks: list[Command] | None = None
        """The commands that follow each write to check the server; None at first and after a failure."""
        self._hides_settings = False
        self._is_replicated = False
        """Whether a replica confirmed the last write."""

    async def check_server(self) -> None:
        """Raise StoreError if the server may lose confirmed writes, or does not let the hub see its replicas."""
        if not self._ignores_replicas:
            async with self._busy:
                await self._write(("PING",), needs_replicas=lambda _: False)

    async def execute(self, command: Command) -> Any:
        """Run and confirm a write that has no number, and so is not repeated after a failover. Return its reply."""
        async with self._busy:
            return (await self._write(command, needs_replicas=lambda _: True))[0]

    async def commit(self, command: Command, commit: Commit) -> tuple[bytes, int]:
        """Run a commit's command, and return its reply. If that is `DONE`, the commit is confirmed.

        It is `LOST` only if Redis lacks commits that cannot be written again.
        """
        async with self._busy:
            while self._tail.is_full and self._must_keep_all():
                await asyncio.sleep(POLL_INTERVAL)
                await self._restore()
            reply, status = await self._write(command, needs_replicas=_is_done)
            while reply[0] == LOST and await self._restore():
                reply, status = await self._write(command, needs_replicas=_is_done)
            if status is not None and _is_done(reply):
                self._keep(commit, status)
            return reply[0], reply[1]

    async def read(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of ``read``. It is repeated if it ran on a new primary that still lacked commits."""
        async with self._busy:
            while True:
                result = await read()
                if not await self._restore():
                    return result

    async def aclose(self) -> None:
        """Wait, for at most `STOP_TIMEOUT`, until no failover can undo a confirmed commit."""
        if self._watcher is not None:
            self._stop_at = time.monotonic() + STOP_LAG_TIMEOUT
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._watcher, STOP_TIMEOUT)
        if self._tail:
            log.warning(
                "%d commit(s) may be missing on a replica of %s: a failover to it would lose acknowledged events",
                len(self._tail) + self._tail.dropped,
                self._server.name,
            )

    # The tail.

    @property
    def dropped_commits(self) -> int:
        """The number of commits that the full tail has dropped."""
        return self._tail.total_dropped

    def _must_keep_all(self) -> bool:
        """Return whether a full tail must delay commits instead of dropping its oldest."""
        return not self._tail.dropped and self.replicas.may_be_failing_over(time.monotonic())

    def _keep(self, commit: Commit, status: ReplicationStatus) -> None:
        if self.replicas.expected:
            self._tail.add(commit, status)
        self._tail.release(status, self.replicas.expected)
        if not self._must_keep_all():
            self._tail.trim()
        if self._tail and (self._watcher is None or self._watcher.done()):
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Check the primary until the tail is empty, so that an idle hub restores its commits too."""
        while self._tail:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                async with self._busy:
                    restored = await self._restore()
            except RedisFails as error:
                log.debug("cannot check that Redis has the latest commits: %s", error)
                continue
            now = time.monotonic()
            if restored or self.replicas.may_be_failing_over(now):
                self._stop_at = max(self._stop_at, now + STOP_LAG_TIMEOUT)
            elif now >= self._stop_at:
                return

    async def _restore(self) -> bool:
        """Write the tail's commits again if the primary lacks them, and return whether it did. Otherwise release those
        that have reached every replica."""
        if not self._tail:
            return False
        async with self._server.connection() as connection:
            number, info = await self._server.exchange(connection, [self._get_number, _REPLICATION])
            missing = self._tail.take_missing(stored := int(number or 0))
            if not missing:
                if b"role:master" in info:
                    self._tail.release(self._observe(info), self.replicas.expected)
                return False
            replies = await self._server.exchange(connection, [commit.command for commit in missing])
        if not _is_done(replies[0]) and replies[0][1] == stored:  # a newer writer; the next commit reports that
            self._tail.clear()
            return False
        log.warning(
            "%s lacked %d confirmed commit(s), which the hub has written again", self._server.name, len(missing)
        )
        return True

    # Confirmation.

    async def _write(
        self, command: Command, *, needs_replicas: Callable[[Any], bool]
    ) -> tuple[Any, ReplicationStatus | None]:
        """Run a command and, if its reply calls for it, wait for the replicas. Return the reply, and the primary's
        status just after the command.

        The settings are checked every time, because the connection may now lead to a different server.
        """
        if self._ignores_replicas:
            return await self._server.execute(command), None
        checks, self._checks = self._checks or await self._choose_checks(), None
        async with self._server.connection() as connection:
            reply, info, *settings = await self._server.exchange(connection, [command, *checks])
            if settings:
                self._check_settings(settings[0])
            status = self._observe(info)
            if needs_replicas(reply):
                await self._wait_for_replicas(connection)
        self._checks = checks
        return reply, status

    async def _choose_checks(self) -> list[Command]:
        """Find out which commands the server allows for checking its replicas and settings."""
        if await self._execute_if_allowed(_REPLICATION) is None:
            raise StoreError(
                f"{self._server.name} refuses INFO, so the hub cannot see its replicas: allow it (ACL rule `+info`)\n"
                + _UNSAFE_HINT
            )
        if self._unsafe:
            return [_REPLICATION]
        if len(list(pairs(await self._execute_if_allowed(_GET_SETTINGS) or []))) == len(_SAFE_SETTINGS):
            return [_REPLICATION, _GET_SETTINGS]
        if not self._hides_settings:
            self._hides_settings = True
            log.warning(
                "%s does not show its settings through CONFIG GET. Unless it has `appendonly yes` and `appendfsync "
                "always`, acknowledged events are only as safe as its replicas",
                self._server.name,
            )
        return [_REPLICATION, ("INFO", "memory")]

    async def _execute_if_allowed(self, command: Command) -> Any:
        """Return a command's reply, or None if the server works but refuses this command."""
        try:
            return await self._server.execute(command)
        except RedisFails as error:
            if error.retryable:
                raise
        await self._server.execute(("PING",))  # raises if it was the login that was refused
        return None

    def _check_settings(self, reply: Any) -> None:
        """Raise StoreError if the reply to CONFIG GET, or to INFO in its place, shows a setting that loses data."""
        if isinstance(reply, bytes):
            policy = _EVICTION_POLICY.search(reply)
            actual = {"maxmemory-policy": policy[1].decode()} if policy else {}
        else:
            actual = {key.decode(): value.decode() for key, value in pairs(reply)}
        # A volatile policy evicts only keys that expire. Of the hubs' keys that is the lease, whose loss is safe.
        wrong = [
            f"`{key} {safe}`"
            for key, safe in _SAFE_SETTINGS.items()
            if (value := actual.get(key, safe)) != safe and not value.startswith("volatile-")
        ]
        if wrong:
            raise StoreError(f"{self._server.name} may lose confirmed writes: set {', '.join(wrong)}\n{_UNSAFE_HINT}")

    def _observe(self, info: bytes) -> ReplicationStatus:
        status = ReplicationStatus.parse(info)
        self.replicas.observe(status, time.monotonic())
        return status

    async def _wait_for_replicas(self, connection: AbstractConnection) -> None:
        """Wait until enough replicas have the connection's writes. Raises StoreError after `REPLICATION_TIMEOUT`."""
        deadline = time.monotonic() + REPLICATION_TIMEOUT
        while required := self.replicas.required(time.monotonic()):
            [confirmed] = await self._server.exchange(connection, [("WAIT", required, int(POLL_INTERVAL * 1000))])
            self.replicas.on_waited(confirmed, time.monotonic())
            if confirmed >= required:
                self._is_replicated = True
                return
            if time.monotonic() >= deadline:
                raise StoreError(
                    f"{confirmed} of the {required} required replica(s) of {self._server.name} confirmed a write "
                    f"within {REPLICATION_TIMEOUT:g} s: repair the replicas, or set store.replicas to {confirmed}"
                )
            self._observe(*await self._server.exchange(connection, [_REPLICATION]))
        if self._is_replicated:
            self._is_replicated = False
            log.warning("%s has no replica now, so events are acknowledged when only it has them", self._server.name)


def _is_done(reply: Any) -> bool:
    return bool(reply[0] == DONE)
