"""The spokes that the config key ``dial`` lists. An entry of the form ``@FILE`` is followed while the hub runs."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from broker.discovery.ticket_file import TicketFile, read_ticket
from broker.errors import ConfigError, TicketError, Unreachable
from broker.hub.spokes.dialling import Dialler

__all__ = ["DialList"]

log = logging.getLogger("broker.hub")


class DialList:
    """Keeps a hub dialling the spokes of its config. The constructor reads the files, and raises ConfigError if one
    cannot be read."""

    def __init__(self, entries: Iterable[str]) -> None:
        try:
            self._texts = {entry: read_ticket(entry) for entry in entries}
            """The text of each entry, which for a file is its content when it was last read."""
        except TicketError as error:
            raise ConfigError(str(error), key="dial") from None
        self.files = [entry for entry in self._texts if TicketFile.from_argument(entry)]
        self._node_ids: dict[str, str] = {}
        """The NodeId that is dialled for each entry."""

    def start(self, dialler: Dialler) -> None:
        """Dial the listed spokes, and those that an administrator added in earlier runs. Raise ConfigError for an entry
        that cannot be dialled."""
        try:
            for entry in self._texts:
                self._dial(dialler, entry)
            for ticket in dialler.book.pinned_peers():
                dialler.add_target(ticket)
        except (TicketError, Unreachable) as error:
            raise ConfigError(str(error), key="dial") from None

    def reload(self, dialler: Dialler) -> None:
        """Dial the new ticket of each file that has been rewritten."""
        for entry in self.files:
            self._reload(dialler, entry)

    def _reload(self, dialler: Dialler, entry: str) -> None:
        try:
            text = read_ticket(entry)
        except TicketError:  # the file is missing or being written
            return
        if text == self._texts[entry]:
            return
        self._texts[entry], before = text, self._node_ids[entry]
        try:
            self._dial(dialler, entry)
        except (TicketError, Unreachable) as error:
            log.warning("dial: %s has changed, but the hub keeps its former ticket: %s", entry[1:], error)
            return
        if self._node_ids[entry] != before:
            log.warning("dial: %s has the ticket of another spoke now: %s", entry[1:], self._node_ids[entry][:10])
            if before not in (*self._node_ids.values(), *(ticket.node_id for ticket in dialler.book.pinned_peers())):
                dialler.remove_target(before)

    def _dial(self, dialler: Dialler, entry: str) -> None:
        ticket = dialler.resolve(self._texts[entry])
        dialler.add_target(ticket)
        self._node_ids[entry] = ticket.node_id
