"""``@FILE`` in place of a ticket: the file in which a hub writes it, which may come later, and later have another.

Not here: what a ticket says (protocol/ticket.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from dataclasses import dataclass
from typing import Final

from broker import _gossip_ext as ext
from broker.errors import TicketError
from broker.protocol.ticket import Ticket
from broker.protocol.values import as_utf8

__all__ = ["LOOK_INTERVAL", "NotYet", "TicketFile", "is_awaited", "read_ticket"]

log = logging.getLogger("broker.spoke")

MOST_BYTES: Final = 65_536
"""A wrong path to something large is seen without reading it."""
LOOK_INTERVAL: Final = 0.25
"""Seconds between looks for a file that is not there yet."""


class NotYet(TicketError):
    """There is no ticket in the file, and there may be one at any moment."""


def read_ticket(argument: str) -> str:
    """A ticket argument's text; of ``@FILE``, the file's."""
    if not argument.startswith("@"):
        _check_not_a_path(argument)
        return argument
    path = argument[1:]
    try:
        with open(path, "rb") as file:
            content = file.read(MOST_BYTES + 1)
    except OSError as error:
        kind = NotYet if isinstance(error, FileNotFoundError) else TicketError
        raise kind(
            f"the ticket file {path} cannot be read: {error.strerror}\n"
            "a hub writes it with `broker hub --ticket-file FILE` once it accepts connections"
        ) from None
    if not content.strip():
        raise NotYet(f"{path} is not a ticket file: it is empty")
    if len(content) > MOST_BYTES:
        raise TicketError(f"{path} is not a ticket file: too long")
    return as_utf8(content).decode("utf-8", "replace").strip()


def _check_not_a_path(argument: str) -> None:
    """Raise TicketError for the name of an existing file that was given without its ``@``."""
    try:
        Ticket.read(argument)
    except TicketError:
        if os.path.isfile(argument) and not ext.is_node_id(argument):  # a hub also dials by NodeId
            raise TicketError(
                f"{argument} is a file, not a ticket: write @{argument} to read the ticket from it"
            ) from None


def is_awaited(argument: str) -> bool:
    """Whether this is a ``@FILE`` without a ticket yet."""
    try:
        read_ticket(argument)
    except NotYet:
        return True
    return False


@dataclass(frozen=True, slots=True)
class TicketFile:
    """``argument`` is ``@FILE``."""

    argument: str

    @staticmethod
    def named(ticket: str | Ticket) -> TicketFile | None:
        """None for a ticket itself."""
        return TicketFile(ticket) if isinstance(ticket, str) and ticket.startswith("@") else None

    def read(self) -> Ticket:
        """Raises TicketError."""
        return Ticket.read(read_ticket(self.argument))

    async def wait(self, timeout: float | None, over: asyncio.Event | None = None) -> None:
        """Returns as soon as there is a ticket, or it is ``over``. Raises TicketError for a file with something else in
        it, and for none at the deadline."""
        over = over or asyncio.Event()
        waits = False
        try:
            async with asyncio.timeout(timeout):
                while not over.is_set():
                    try:
                        self.read()
                        return
                    except NotYet as error:
                        if not waits:
                            log.warning("waiting for a ticket: %s", str(error).partition("\n")[0])
                        waits = True
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(over.wait(), LOOK_INTERVAL)
        except TimeoutError:
            self.read()
