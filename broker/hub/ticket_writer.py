"""Keeps a hub's ticket file up to date, without blocking the hub on the disk."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from pathlib import Path

from broker.errors import ConfigError
from broker.hub import addresses
from broker.runtime.files import describe_error, write_atomically
from broker.runtime.off_loop import BackgroundWriter

__all__ = ["TicketWriter"]

log = logging.getLogger("broker.hub")


class TicketWriter:
    """Writes a hub's newest ticket to a file. Without a ``path`` it does nothing."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._writer = BackgroundWriter()
        self._ticket = ""
        self._error: OSError | None = None
        """Why the last write has failed, until it is tried again."""

    async def write_first(self, ticket: str) -> None:
        """Write the ticket of a starting hub. Raises ConfigError if that fails."""
        self.rewrite(ticket)
        await self.wait()
        if self._path is not None and self._error is not None:
            raise ConfigError(
                f"the ticket cannot be written to {self._path}: {describe_error(self._error, self._path)}\n"
                "make its directory writable for this user, or give another file",
                key="ticket_file",
            )

    def rewrite(self, ticket: str) -> None:
        """Start writing a changed ticket."""
        self._ticket = ticket
        self._error = None
        if self._path is not None:
            self._writer.submit(partial(self._write, self._path, ticket))

    async def wait(self) -> None:
        """Wait until the newest ticket has been written, or that has failed."""
        await self._writer.wait()

    async def retry_failed_writes(self) -> None:
        """Log each failed write and try it again, until cancelled."""
        while self._path is not None:
            await asyncio.sleep(addresses.POLL_INTERVAL)
            if self._error is not None:
                log.error("the ticket file cannot be updated with the hub's new addresses: %s", self._error.strerror)
                self.rewrite(self._ticket)

    def _write(self, path: Path, ticket: str) -> None:
        try:
            write_atomically(path, ticket.encode() + b"\n")
        except OSError as error:
            self._error = error
        else:
            self._error = None
