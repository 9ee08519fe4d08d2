"""Resolves the host names of tickets with the system's resolver, so that /etc/hosts and search domains apply.

``getaddrinfo`` cannot be interrupted. In asyncio's executor, a lookup that hangs would hold a thread that the program
needs, and delay its exit. Each lookup therefore runs in a daemon thread, which all callers for that name share.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from typing import Final, TypeVar

from broker.runtime import system

__all__ = ["MAX_LOOKUPS", "RESOLVE_TIMEOUT", "ResolveError", "finish_from_thread", "last_answer", "resolve"]

T = TypeVar("T")

RESOLVE_TIMEOUT: Final = 5.0
"""Seconds for which a caller waits for one host name by default."""
MAX_LOOKUPS: Final = 32
"""Maximum number of host names that a process resolves at the same time, and so of the threads that do it."""
MAX_ANSWER: Final = 8
"""Maximum number of addresses that are used for one host name."""
MAX_REMEMBERED: Final = 256
"""Maximum number of host names whose last answer is remembered."""

_Outcome = tuple[str, ...] | str
"""The addresses of a host name, or the reason why it has none."""


class ResolveError(Exception):
    """A host name could not be resolved. The message names it and gives the reason."""


class _Lookups:
    """The lookups in progress in this process, with the callers that wait for each, and the last answers."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, set[asyncio.Future[_Outcome]]] = {}
        self.answers: dict[str, tuple[str, ...]] = {}

    async def wait_for(self, host: str) -> _Outcome:
        future: asyncio.Future[_Outcome] = asyncio.get_running_loop().create_future()
        with self._lock:
            if host not in self._waiting:
                if len(self._waiting) >= MAX_LOOKUPS:
                    return f"the resolver has not answered {MAX_LOOKUPS} earlier lookups"
                try:
                    threading.Thread(target=self._run, args=(host,), name="broker-resolver", daemon=True).start()
                except RuntimeError as error:
                    return str(error)
            self._waiting.setdefault(host, set()).add(future)
        try:
            return await future
        finally:
            with self._lock:
                self._waiting.get(host, set()).discard(future)

    def _run(self, host: str) -> None:
        outcome = _look_up(host)
        with self._lock:
            waiting = self._waiting.pop(host)
            self.answers.pop(host, None)
            if not isinstance(outcome, str):
                if len(self.answers) >= MAX_REMEMBERED:
                    del self.answers[next(iter(self.answers))]
                self.answers[host] = outcome
        for future in waiting:
            finish_from_thread(future, outcome)


_lookups = _Lookups()
system.register_at_fork(after_in_child=_lookups.reset)  # the child has none of the threads


async def resolve(host: str, timeout: float = RESOLVE_TIMEOUT) -> tuple[str, ...]:
    """Look up a ``name:port``, and return its ``ip:port`` addresses, sorted with IPv4 first.

    Raises:
        ResolveError: The name has no address, or the resolver gave no answer within ``timeout`` seconds.
    """
    try:
        async with asyncio.timeout(timeout):
            outcome = await _lookups.wait_for(host)
    except TimeoutError:
        outcome = f"no answer within {timeout:g} s"
    if isinstance(outcome, str):
        raise ResolveError(f"the host name {host.rpartition(':')[0]} cannot be resolved: {outcome}")
    return outcome


def last_answer(host: str) -> tuple[str, ...]:
    """Return the addresses that the latest finished lookup of a ``name:port`` found, even if it ended after its caller
    had stopped waiting. This makes a resolver usable that always takes longer than a dial."""
    return _lookups.answers.get(host, ())


def _look_up(host: str) -> _Outcome:
    name = host.rpartition(":")[0]
    port = int(host.rpartition(":")[2])
    try:
        rows = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    # Sorted, so that a server that rotates its records does not look like a change of address.
    found = sorted({str(row[4][0]) for row in rows} - {"0.0.0.0", "::"}, key=lambda ip: (":" in ip, ip))
    addresses = tuple(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip in found if "%" not in ip)
    return addresses[:MAX_ANSWER] or "it has no address that can be dialled"


def finish_from_thread(future: asyncio.Future[T], outcome: T) -> None:
    """Give a future its result from another thread, unless it is cancelled or its event loop has closed."""

    def finish() -> None:
        if not future.done():
            future.set_result(outcome)

    with contextlib.suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(finish)
