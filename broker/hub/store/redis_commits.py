"""Confirms a hub's writes to Redis, and keeps its commits until no failover can undo them.

A write is confirmed once the same connection has shown that Redis syncs before it answers, and that enough replicas
have it. redis_replicas.py decides how many those are, and which commits to keep.

This module knows nothing of the keys. A command replies with a list that begins with `DONE`, or else with a refusal.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from broker.hub.store import StoreError
from broker.hub.store.redis_history import pairs
from broker.hub.store.redis_replicas import Commit, Replicas, ReplicationStatus, Tail
from broker.redis.server import Command, RedisFails, Server

if TYPE_CHECKING:
    from redis.asyncio.connection import AbstractConnection

__all__ = ["DONE", "POLL_INTERVAL", "Committer"]

log = logging.getLogger("broker.hub")

DONE: Final = b"done"
REPLICATION_TIMEOUT: Final = 5.0
"""Seconds that a commit waits for the Redis replicas to confirm it."""
POLL_INTERVAL: Final = 0.1
"""Seconds between checks of the primary while a commit waits for replicas."""

_REPLICATION: Final = ("INFO", "replication")
_SAFE_SETTINGS: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "noeviction",
}
_GET_SETTINGS: Final = ("CONFIG", "GET", *_SAFE_SETTINGS)
_INFO_SETTINGS: Final = ("INFO", "memory", "persistence")
"""Shows the eviction policy and ``appendonly`` of a server that refuses CONFIG GET."""
_EVICTION_POLICY: Final = re.compile(rb"maxmemory_policy:(\S+)")
_UNSAFE_HINT: Final = "`store.unsafe = true` accepts that acknowledged events may be lost"


class Committer:
    """Runs one hub's writes and polls on Redis. Its methods raise RedisFails and StoreError.

    Args:
        unsafe: Whether to accept any settings and, unless ``replicas`` is given, to ignore the replicas.
        replicas: The number of replicas that must confirm a commit; None for the default of `Replicas.required`.
        max_tail_bytes: The size limit of the commits that are kept for a failover.
    """

    def __init__(self, server: Server, *, unsafe: bool, replicas: int | None, max_tail_bytes: int) -> None:
        self._server = server
        self._unsafe = unsafe
        self._ignores_replicas = unsafe and replicas is None
        self.replicas = Replicas(replicas, None if self._ignores_replicas else server.sentinels)
        self.tail = Tail(max_tail_bytes)
        self._checks: list[Command] | None = None
        """The commands that follow each write to check the server; None at first and after a failure."""
        self.is_failing = False
        """Whether a write has failed, and none has been confirmed since."""
        self._warnings: set[str] = set()
        self._is_replicated = False
        """Whether a replica confirmed the last write."""

    async def check_server(self) -> None:
        """Raise StoreError if the server may lose confirmed writes, or does not let the hub see its replicas."""
        if self._unsafe:
            self._warn_once("is not checked for settings that lose acknowledged events, because of `store.unsafe`")
        await self.write(("PING",))

    async def write(self, command: Command, keep: Callable[[Any], Commit | None] = lambda reply: None) -> Any:
        """Run a command and return its reply. If that is `DONE`, the write is confirmed.

        ``keep`` returns, for such a reply, the commit to run again after a failover. The settings are checked every
        time, because the connection may now lead to a different server.
        """
        if self._ignores_replicas:
            return await self._server.execute(command)
        checks = self._checks or await self._choose_checks()
        self._checks = None
        was_failing = self.is_failing
        self.is_failing = True
        async with self._server.connection() as connection:
            reply, info, *settings = await self._server.exchange(connection, [command, *checks])
            status = self._observe(info)
            if reply[0] == DONE:  # other hubs' commits build on this one, whether or not it is confirmed
                if self.replicas.expected and (commit := keep(reply)):
                    self.tail.add(commit, status)
                self._release(status)
            if settings:
                self._check_settings(settings[0])
                self._check_failover(status)
                self._check_priorities()
            if reply[0] == DONE:
                await self._wait_for_replicas(connection)
        self._checks, self.is_failing = checks, was_failing and reply[0] != DONE
        return reply

    async def poll(self, command: Command) -> tuple[Any, bool]:
        """Run a read, and return its reply and whether enough replicas have all that it has seen.

        The reply must be `DONE` only if the primary has all commits. Those that every replica has are released.
        """
        if not (self.tail or self.required()):
            return await self._server.execute(command), True
        reply, info = await self._server.execute_all([command, _REPLICATION])
        if reply[0] != DONE or b"role:master" not in info:
            return reply, False
        self._release(status := self._observe(info))
        return reply, sum(offset >= status.offset for offset in status.replicas) >= self.required()

    def required(self) -> int:
        """Return the number of replicas that must confirm a write now."""
        return self.replicas.required(time.monotonic())

    def must_delay(self) -> bool:
        """Return whether the next commit must wait, because the tail is full during what may be a failover."""
        return self.tail.is_full and not self.tail.dropped and self.replicas.may_be_failing_over(time.monotonic())

    def _release(self, status: ReplicationStatus) -> None:
        self.tail.release(status, self.replicas.expected)
        if not self.must_delay():
            self.tail.trim()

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
        self._warn_once(
            "does not show its settings through CONFIG GET (ACL rule `+config|get`). Unless it has `appendfsync "
            "always` and `no-appendfsync-on-rewrite no`, a power cut can lose the newest acknowledged events"
        )
        return [_REPLICATION, _INFO_SETTINGS]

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
            actual["appendonly"] = "yes" if b"aof_enabled:1" in reply else "no"
        else:
            actual = {key.decode(): value.decode() for key, value in pairs(reply)}
        # A volatile policy evicts only keys that expire. Losing those, the lease and the membership, is safe.
        wrong = [
            f"`{key} {safe}`"
            for key, safe in _SAFE_SETTINGS.items()
            if (value := actual.get(key, safe)) != safe and not value.startswith("volatile-")
        ]
        if wrong:
            raise StoreError(f"{self._server.name} may lose confirmed writes: set {', '.join(wrong)}\n{_UNSAFE_HINT}")

    def _check_failover(self, status: ReplicationStatus) -> None:
        """Warn if the hub cannot tell a primary that is cut off from one whose replicas are gone."""
        if not status.replicas:
            return
        if self.replicas.configured == 0:
            self._warn_once(
                "loses acknowledged events if it fails over while its primary is cut off: remove `store.replicas = 0`"
            )
        elif self.replicas.configured is None and not (status.needs_replica or self.replicas.has_all_sentinels):
            self._warn_once(
                "may be replaced unnoticed while it is cut off, so this hub acknowledges nothing without a replica. A "
                "hub that starts meanwhile would: list every sentinel in `store.engine`, or set `min-replicas-to-write "
                "1` on every Redis server, or `store.replicas = 1`"
            )

    def _check_priorities(self) -> None:
        """Warn if Sentinel, which ranks by priority before offset, may promote a replica that lacks a commit."""
        priorities = self.replicas.unequal
        advice = f"give every Redis server the same `replica-priority` (the replicas have {priorities})"
        if priorities and self.replicas.configured is None:
            self._warn_once(f"must have each event on all replicas, since Sentinel prefers some of them: {advice}")
        elif (self.replicas.configured or 0) < len(priorities):
            self._warn_once(
                "can lose acknowledged events in a failover, because Sentinel promotes a preferred replica even if it "
                f"is behind: {advice}, or remove `store.replicas`"
            )

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s %s", self._server.name, text)

    def _observe(self, info: bytes) -> ReplicationStatus:
        status = ReplicationStatus.parse(info)
        self.replicas.observe(status, time.monotonic())
        return status

    async def _wait_for_replicas(self, connection: AbstractConnection) -> None:
        """Wait until enough replicas have the connection's writes. Raises StoreError after `REPLICATION_TIMEOUT`."""
        deadline = time.monotonic() + REPLICATION_TIMEOUT
        while required := self.required():
            [confirmed] = await self._server.exchange(connection, [("WAIT", required, int(POLL_INTERVAL * 1000))])
            self.replicas.on_waited(confirmed, time.monotonic())
            if confirmed >= required:
                self._is_replicated = True
                return
            if time.monotonic() >= deadline:
                raise StoreError(
                    f"{confirmed} of the {required} required replica(s) of {self._server.name} confirmed a write "
                    f"within {REPLICATION_TIMEOUT:g} s: {self._advice(confirmed)}"
                )
            self._observe(*await self._server.exchange(connection, [_REPLICATION]))
        if self._is_replicated:
            self._is_replicated = False
            log.warning("%s has no replica now, so events are acknowledged when only it has them", self._server.name)

    def _advice(self, confirmed: int) -> str:
        """Return what ends a wait for replicas, of which only ``confirmed`` have a write."""
        replicas = self.replicas
        if replicas.is_in_doubt(time.monotonic()):
            return "too few sentinels back this primary, so another may have replaced it; check the network"
        if replicas.configured is None and replicas.unequal:
            return (
                "all must, because their `replica-priority` differs. Repair the replicas, make their priorities equal, "
                f"run `SENTINEL RESET` if you have removed one, or set store.replicas to {confirmed}"
            )
        return f"repair the replicas, or set store.replicas to {confirmed}"
