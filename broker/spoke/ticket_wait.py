"""Starts a spoke as soon as its ticket file has been written."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from broker.discovery.ticket_file import POLL_INTERVAL, TicketFile, TicketNotWritten
from broker.errors import BrokerError
from broker.spoke.component import Component

__all__ = ["TicketWait"]

log = logging.getLogger("broker.spoke")


class TicketWait(Component):
    """The component that retries the start of a spoke whose ticket file is missing or empty."""

    def __init__(self) -> None:
        self.error: BrokerError | None = None
        """Why the latest attempt to start has failed; None unless the spoke is waiting."""
        self._task: asyncio.Task[None] | None = None

    def begin(self, error: TicketNotWritten, start: Callable[[], None]) -> None:
        """Call ``start`` in the background until it succeeds, unless that is being done already."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._retry(start), name="broker-ticket")
            self._record(error)

    async def wait(self, file: TicketFile, stop: asyncio.Event) -> None:
        """Wait until ``file`` holds a ticket or ``stop`` is set, for a caller that then starts the spoke itself."""

        def on_missing(error: TicketNotWritten) -> None:
            self.error = error

        try:
            await file.wait(None, stop, on_missing)
        finally:
            self.error = None

    async def _retry(self, start: Callable[[], None]) -> None:
        while self.error is not None:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                start()
            except BrokerError as error:
                self._record(error)

    def _record(self, error: BrokerError) -> None:
        if str(error) != str(self.error):
            what = "waiting for a ticket" if isinstance(error, TicketNotWritten) else "cannot start yet, still trying"
            log.warning("%s: %s", what, str(error).partition("\n")[0])
        self.error = error

    def on_started(self) -> None:
        self.close()

    async def leave(self) -> None:
        self.close()

    def close(self) -> None:
        self.error = None
        if self._task is not None:
            self._task.cancel()
