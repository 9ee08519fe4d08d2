"""Renews a lease from a thread, while work on a large fleet occupies its holder's event loop.

At other times that loop renews the lease, so that a process which hangs loses it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from broker.redis.server import Command, RedisFails, Server

__all__ = ["Renewal"]


class Renewal(threading.Thread):
    """A thread that sends a command every ``interval`` seconds if ``is_needed``, on a connection of its own.

    After each true reply it calls ``on_renewed`` with the monotonic time at which it sent the command.
    """

    def __init__(
        self,
        url: str,
        command: Command,
        interval: float,
        is_needed: Callable[[], bool] = lambda: True,
        on_renewed: Callable[[float], None] = lambda _: None,
    ) -> None:
        super().__init__(name="broker-lease", daemon=True)
        self._url = url
        self._command = command
        self._interval = interval
        self._is_needed = is_needed
        self._on_renewed = on_renewed
        self._ended = threading.Event()

    def end(self) -> None:
        """Send no further command. One may still be under way until `join` returns."""
        self._ended.set()

    def run(self) -> None:
        while not self._ended.wait(self._interval):
            if self._is_needed():
                self._renew_while_needed()

    def _renew_while_needed(self) -> None:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            server = Server(self._url)
            while True:
                sent_at = time.monotonic()
                with suppress(RedisFails):  # the holder's own commands report an outage
                    if runner.run(server.execute(self._command)) and not self._ended.is_set():
                        self._on_renewed(sent_at)
                if self._ended.wait(self._interval) or not self._is_needed():
                    break
            runner.run(server.aclose())
