"""The hubs that a spoke knows: its ticket's, the realm's others as they are told, and where each was last.

Not here: which of them is dialled, and when (link.py).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from broker.discovery.address_book import AddressBook
from broker.discovery.ticket_file import TicketFile
from broker.errors import TicketError
from broker.protocol.registration import Registration
from broker.protocol.ticket import ANYBODY, Ticket

__all__ = ["KnownHubs"]

log = logging.getLogger("broker.spoke")

MAX_HUBS: Final = 16
"""Of a realm, as a spoke remembers them."""


class KnownHubs:
    """``book``: the file of the addresses (None: they are remembered while the process runs)."""

    def __init__(self, book: Path | None) -> None:
        self._book = AddressBook(book)
        self._hubs: dict[str, Ticket] = {}
        """The ticket's own first."""
        self._file: TicketFile | None = None

    def __len__(self) -> int:
        return len(self._hubs)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._hubs

    @property
    def primary(self) -> str | None:
        """The NodeId that the ticket names."""
        return next(iter(self._hubs), None)

    def set_ticket(self, ticket: Ticket, file: TicketFile | None = None) -> None:
        """The spoke's own ticket, and where it is from."""
        self._hubs = {one.node_id: one for one in (ticket, *ticket.others)}
        self._file = file

    def reload_ticket_file(self) -> None:
        """A hub that began anew has written another ticket into the file."""
        if self._file is None:
            return
        with contextlib.suppress(TicketError):  # it is being written, or away
            ticket = self._file.read()
            if ticket.node_id != self.primary:
                log.warning("%s has the ticket of another hub now: %s", self._file.argument[1:], ticket.node_id[:10])
            if ticket.node_id != self.primary or ticket.url:
                self.set_ticket(ticket, self._file)

    def invite_for(self, node_id: str) -> str | None:
        """The secret of the ticket, for the hub that it names."""
        own = self.primary
        return self._hubs[own].secret if own is not None and own in (node_id, ANYBODY) else None

    def nth(self, turn: int) -> Ticket:
        """One after the other, each with all addresses that it may have."""
        given = list(self._hubs.values())[turn % len(self._hubs)]
        known = self._book.find(given.node_id) or given
        addrs = tuple(dict.fromkeys((*known.addrs, *given.addrs)))
        # A hub tells of one relay, its home. When that one fails it is at another of its ticket's.
        relays = tuple(dict.fromkeys((*known.relays, *given.relays)))
        return Ticket(given.node_id, addrs, relays)

    def on_cluster_update(self, hubs: Sequence[Any]) -> None:
        """The hub tells where the realm's other hubs are. Who came by a URL cannot go there."""
        if self.primary == ANYBODY:
            return
        for place in hubs[:MAX_HUBS]:
            with contextlib.suppress(TicketError):  # another version's idea of a place
                one = Ticket.at(place)
                if one.node_id != self.primary and (one.node_id in self._hubs or len(self._hubs) < MAX_HUBS):
                    self._hubs[one.node_id] = one

    def on_registered(self, node_id: str, said: Registration, seen: str | None) -> None:
        """A hub tells where it is; ``seen`` is the address at which it has answered."""
        addrs = tuple(dict.fromkeys((*([seen] if seen else ()), *said.addrs)))
        if node_id in self._hubs and (addrs or said.relays):
            with contextlib.suppress(TicketError):
                self._book.learn(Ticket(node_id, addrs, said.relays))

    def save(self) -> None:
        self._book.save()
