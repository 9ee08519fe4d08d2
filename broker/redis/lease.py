"""One of several processes does a job: the one whose token stands under a key that expires.

A holder that was frozen may believe in its lease after it has passed on. So each script that writes for the job begins
with FENCE, and Redis refuses it. Tokens are random, not counted: a server that comes back empty would count again.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from typing import Final

from broker.redis.server import RedisFails, Server, script

__all__ = ["FENCE", "Lease"]

TERM_SECONDS: Final = 5.0
"""Seconds for which a lease holds after it was last renewed."""
POLLS_PER_TERM: Final = 10
"""Times a term that its holder renews it, and that the others ask for it."""

FENCE: Final = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end\n"
"""The first key is the lease's, the first word its token. The answer is None when it is another's."""

_ACQUIRE: Final = """#!lua flags=allow-oom
local token = redis.call('GET', KEYS[1])
if token and token:match('^%S+') ~= ARGV[1]:match('^%S+') then return token end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return ARGV[1]
"""
_EXPIRE: Final = f"#!lua flags=allow-oom\n{FENCE}return redis.call('PEXPIRE', KEYS[1], ARGV[2])"


class Lease:
    """``who`` is one word that no other process has."""

    def __init__(self, server: Server, key: str, owner: str) -> None:
        self._server, self.key, self._owner = server, key, owner
        self.token = ""
        """Of the last term that began here."""
        self.holder = ""
        """The token that was last seen there; its first word says whose it is."""
        self._until = 0.0

    @property
    def held(self) -> bool:
        """Nobody else can have it yet, unless Redis has forgotten it."""
        return time.monotonic() < self._until

    async def acquire(self) -> bool:
        """Begins a new term, unless another one has the lease. What is under way from an earlier term is refused."""
        token, asked = f"{self._owner} {secrets.token_hex(8)}", time.monotonic()
        self.holder = (
            await self._server.execute(script(_ACQUIRE, [self.key], token, int(TERM_SECONDS * 1000)))
        ).decode()
        if self.holder == token:
            self.token, self._until = token, asked + TERM_SECONDS
        return self.holder == token

    async def wait_poll_interval(self) -> None:
        await asyncio.sleep(TERM_SECONDS / POLLS_PER_TERM)

    async def hold(self) -> None:
        """Renews it, and returns when the term is over: Redis says so, or has not answered for as long as it lasts."""
        while self.held:
            with suppress(RedisFails, TimeoutError):
                async with asyncio.timeout(self._until - time.monotonic()):
                    await self.wait_poll_interval()
                    asked = time.monotonic()
                    self._until = asked + TERM_SECONDS if await self._expire(TERM_SECONDS) else 0.0

    async def release(self) -> None:
        """The next one need not wait, if Redis hears this."""
        held, self._until = self.held, 0.0
        if held:
            with suppress(RedisFails, TimeoutError):
                async with asyncio.timeout(1):
                    await self._expire(0)

    async def _expire(self, seconds: float) -> bool:
        return bool(await self._server.execute(script(_EXPIRE, [self.key], self.token, int(seconds * 1000))))
