"""Accepts TCP connections, and serves the newest first when more arrive than the event loop can take.

In the kernel's queue, each client of a returning fleet would wait until just before it gives up. The server would then
spend all its time on handshakes that never finish (docs/decisions/0060).
"""

from __future__ import annotations

import asyncio
import logging
import math
import select
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from broker.runtime.system import open_file_limit
from broker.runtime.tasks import cancel_and_wait

__all__ = ["Acceptor"]

log = logging.getLogger("broker.transport")

MAX_WAITING: Final = 16_384
"""The most accepted connections that wait to be served. As many more wait in the kernel, if the system allows."""
FILE_SHARE: Final = 0.75
"""The share of the limit on open files from which only the next batch of connections is accepted."""
FIRST_BYTE_SECONDS: Final = 10
"""Seconds for which Linux holds back a connection that has sent nothing, so that it displaces no other."""
BATCH_SECONDS: Final = 0.25
"""The time that a batch should take. Its clients are served in step, so a slow one makes all of them time out."""
RETRY_SECONDS: Final = 1.0
HANG_UP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)


class Acceptor:
    """Owns bound sockets, and passes their connections to ``serve``, at most ``batch`` at a time.
    ``on_turned_away`` is called for each client that leaves before its turn."""

    def __init__(
        self,
        listeners: Sequence[socket.socket],
        serve: Callable[[socket.socket], Awaitable[object]],
        batch: int,
        on_turned_away: Callable[[], None] = lambda: None,
    ) -> None:
        self.listeners = listeners
        self._serve = serve
        self._batch = batch
        self._next_batch = 1
        self._served_at = -math.inf
        self._on_turned_away = on_turned_away
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, socket.socket] = {}
        """The connections by file descriptor, oldest first."""
        self._hang_ups = select.poll()
        self._trigger: int | None = None
        self._starting: set[asyncio.Task[None]] = set()
        for listener in listeners:
            listener.listen(MAX_WAITING)
            if sys.platform == "linux":
                with suppress(OSError):
                    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, FIRST_BYTE_SECONDS)
            self._watch(listener)

    async def close(self) -> None:
        """Stop listening, and close the connections that have not been served."""
        for listener in self.listeners:
            self._loop.remove_reader(listener.fileno())
            listener.close()
        if self._trigger is not None:
            self._loop.remove_writer(self._trigger)
        for number in list(self._waiting):
            self._take(number).close()
        await asyncio.sleep(0)  # a task that is cancelled before its start would not close its socket
        await cancel_and_wait(*self._starting)

    def _watch(self, listener: socket.socket) -> None:
        if listener.fileno() >= 0:
            self._loop.add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        # A new file gets the lowest free number, so its number shows how many are open.
        highest = max(self._waiting, default=0)
        scarce = FILE_SHARE * open_file_limit()
        try:
            while len(self._waiting) < (MAX_WAITING if highest < scarce else self._batch):
                connection, _ = listener.accept()
                self._waiting[highest := connection.fileno()] = connection
                self._hang_ups.register(connection, HANG_UP)
        except (BlockingIOError, ConnectionError):
            pass
        except OSError as error:
            log.error("cannot accept HTTP connections, trying again in %g s: %s", RETRY_SECONDS, error)
            self._loop.remove_reader(listener.fileno())
            self._loop.call_later(RETRY_SECONDS, self._watch, listener)
        self._schedule_batch()

    def _schedule_batch(self) -> None:
        """Serve a batch after all sockets that are ready now, which can take the event loop several turns."""
        if self._waiting and self._trigger is None:
            self._trigger = next(reversed(self._waiting))
            self._loop.add_writer(self._trigger, self._serve_batch, self._trigger)  # a new socket is always writable

    def _serve_batch(self, trigger: int) -> None:
        self._loop.remove_writer(trigger)
        self._trigger = None
        now = self._loop.time()
        is_quick = now - self._served_at < BATCH_SECONDS
        self._next_batch = min(self._next_batch + 1, self._batch) if is_quick else max(self._next_batch // 2, 1)
        self._served_at = now
        for number in list(self._waiting)[-self._next_batch :]:
            task = asyncio.create_task(self._start(self._take(number)), name="broker-http-accept")
            self._starting.add(task)
            task.add_done_callback(self._starting.discard)
        for number, _ in self._hang_ups.poll(0):
            if not _has_posted(self._waiting[number]):
                self._take(number).close()
                self._on_turned_away()
        self._schedule_batch()

    def _take(self, number: int) -> socket.socket:
        self._hang_ups.unregister(number)
        return self._waiting.pop(number)

    async def _start(self, connection: socket.socket) -> None:
        with suppress(OSError):  # the client has left, or its TLS handshake has failed
            await self._serve(connection)


def _has_posted(connection: socket.socket) -> bool:
    """Return whether a client has sent a request that has an effect even if nobody reads the response."""
    with suppress(OSError):
        return connection.recv(4, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b"POST"
    return False
