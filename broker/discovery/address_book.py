"""A file of peers' last known addresses, to reach a NodeId after a restart without a relay or lookup service.

An entry has a NodeId, its addresses (newest first), its relays and host names, and the secret of its ticket if it had
one. The file is therefore readable only by its owner. An unreadable file is logged and treated as empty.

A spoke's file also lists the further hubs of its cluster. The list holds only for the ticket with which the spoke has
learned it, because another ticket may be for another cluster, or may leave out a hub that is no longer trusted.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import stat
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import orjson

from broker.errors import TicketError
from broker.protocol.ticket import MAX_ADDRS, MAX_HOSTS, MAX_RELAYS, Ticket
from broker.runtime import system
from broker.runtime.files import read_text, write_atomically
from broker.runtime.off_loop import BackgroundWriter

__all__ = ["MAX_ADDRESSES", "MAX_PEERS", "AddressBook", "combine"]

log = logging.getLogger("broker.addresses")

MAX_PEERS: Final = 1_000
"""Maximum number of address book entries. Beyond it, the least recently updated one is evicted."""
MAX_ADDRESSES: Final = 8
"""Maximum number of addresses that the address book stores for one peer, current and former ones together."""
SAVE_DELAY: Final = 1.0
"""Seconds to wait before saving a change of the address book, so that spokes that connect together cause one write."""


@dataclass(frozen=True, slots=True)
class _Entry:
    address: Ticket
    pinned: bool = False
    """Whether an administrator has pinned this peer, so that the hub dials it after a restart too."""


@dataclass(frozen=True, slots=True)
class _Cluster:
    ticket_digest: str
    hubs: tuple[Ticket, ...]


class AddressBook:
    """The last known addresses of peers, by NodeId. Await `save` at shutdown. Without a ``path`` nothing is saved."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._entries: dict[str, _Entry] = {}
        self._cluster: _Cluster | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._changed = False
        self._writer = BackgroundWriter()
        if path is not None:
            self._read(path)

    @property
    def persistent(self) -> bool:
        return self._path is not None

    def __len__(self) -> int:
        return len(self._entries)

    def find(self, node_id: str) -> Ticket | None:
        """Return the peer's last known addresses, or None if it is unknown."""
        entry = self._entries.get(node_id)
        return None if entry is None else entry.address

    def record(self, address: Ticket) -> Ticket:
        """Record a peer's current addresses, and return them merged with the ones known before."""
        before = self._entries.pop(address.node_id, None)
        if before is None:
            while len(self._entries) >= MAX_PEERS:
                del self._entries[self._eviction_candidate()]
            entry = _Entry(_merged(address, Ticket(address.node_id)))
        else:
            entry = replace(before, address=_merged(address, before.address))
        self._entries[address.node_id] = entry
        if entry != before:
            self._schedule_save()
        return entry.address

    def record_cluster(self, ticket: Ticket, hubs: Sequence[Ticket]) -> None:
        """Record the further hubs of a ticket's cluster, in place of those known before."""
        cluster = _Cluster(_digest(ticket), tuple(hubs)) if hubs else None
        if cluster != self._cluster:
            self._cluster = cluster
            self._schedule_save()

    def find_cluster(self, ticket: Ticket) -> tuple[Ticket, ...]:
        """Return the further hubs that were recorded for this very ticket."""
        if self._cluster is None or self._cluster.ticket_digest != _digest(ticket):
            return ()
        return self._cluster.hubs

    def set_pinned(self, node_id: str, pinned: bool) -> bool:
        """Set whether a peer is pinned, which makes the hub dial it again after a restart. Return whether the address
        book changed."""
        entry = self._entries.get(node_id)
        if entry is None or entry.pinned is pinned:
            return False
        self._entries[node_id] = replace(entry, pinned=pinned)
        self._schedule_save()
        return True

    def pinned_peers(self) -> list[Ticket]:
        return [entry.address for entry in self._entries.values() if entry.pinned]

    async def save(self) -> None:
        """Write the address book's unsaved changes to its file now, even if this is cancelled. A failure is logged."""
        self._start_saving()
        await self._writer.wait()

    def _start_saving(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._path is None or not self._changed:
            return
        content = {"version": 1, "peers": [_row(entry) for entry in self._entries.values()]}
        if (cluster := self._cluster) is not None:
            content["cluster"] = {"ticket": cluster.ticket_digest, "hubs": [hub.place() for hub in cluster.hubs]}
        self._changed = False
        self._writer.submit(partial(self._write, self._path, orjson.dumps(content) + b"\n"))

    def _write(self, path: Path, content: bytes) -> None:
        try:
            write_atomically(path, content, mode=0o600)
        except OSError as error:
            log.error("the address book %s cannot be written: %s", path, error.strerror)
            self._changed = True  # so that the next save tries again

    def _eviction_candidate(self) -> str:
        """Return the NodeId of the address book entry to evict: the oldest that no administrator has pinned, or the
        oldest of all if every entry is pinned."""
        return next((one for one, entry in self._entries.items() if not entry.pinned), next(iter(self._entries)))

    def _schedule_save(self) -> None:
        self._changed = True
        if self._path is not None and self._timer is None:
            with contextlib.suppress(RuntimeError):  # no loop: the caller saves
                self._timer = asyncio.get_running_loop().call_later(SAVE_DELAY, self._start_saving)

    def _read(self, path: Path) -> None:
        try:
            with path.open("rb") as file:
                fields = orjson.loads(read_text(file))
                mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            for row in _rows(fields):
                place = replace(Ticket.at(row), secret=_secret(row))
                self._entries[place.node_id] = _Entry(place, pinned=row.get("kept") is True)
            self._cluster = _read_cluster(fields)
            if system.shared_permissions(mode):
                log.warning("others could read the address book %s (mode %04o), and the secrets in it", path, mode)
                self._schedule_save()  # saving again restricts the file to its owner
        except FileNotFoundError:
            return
        except (OSError, ValueError, TicketError) as error:
            self._entries.clear()
            log.warning("the address book %s cannot be read and starts empty: %s", path, str(error).splitlines()[0])


def combine(first: Ticket, *others: Ticket | None) -> Ticket:
    """Return ``first`` with the addresses, relays and host names of other tickets of the same node added, as far as a
    ticket has capacity for them."""
    tickets = [first, *filter(None, others)]
    return replace(
        first,
        addrs=tuple(dict.fromkeys(one for ticket in tickets for one in ticket.addrs))[:MAX_ADDRS],
        relays=tuple(dict.fromkeys(one for ticket in tickets for one in ticket.relays))[:MAX_RELAYS],
        hosts=tuple(dict.fromkeys(one for ticket in tickets for one in ticket.hosts))[:MAX_HOSTS],
    )


def _merged(new: Ticket, old: Ticket) -> Ticket:
    return Ticket(
        new.node_id,
        tuple(dict.fromkeys((*new.addrs, *old.addrs)))[:MAX_ADDRESSES],
        new.relays or old.relays,
        new.secret or old.secret,
        hosts=new.hosts or old.hosts,
    )


def _row(entry: _Entry) -> dict[str, Any]:
    row = entry.address.place()
    if entry.address.secret is not None:
        row["secret"] = entry.address.secret
    return {**row, "kept": True} if entry.pinned else row


def _rows(content: Any) -> list[dict[str, Any]]:
    match content:
        case {"version": 1, "peers": list(rows)} if len(rows) <= MAX_PEERS and all(type(row) is dict for row in rows):
            return rows
        case {"version": int(version)} if version != 1:
            raise ValueError(f"it has format version {version}, but this program reads only version 1")
        case _:
            raise ValueError(f"it is not an object with at most {MAX_PEERS} peers")


def _read_cluster(content: Any) -> _Cluster | None:
    match content:
        case {"cluster": {"ticket": str(digest), "hubs": list(hubs)}}:
            return _Cluster(digest, tuple(map(Ticket.at, hubs)))
        case _:
            return None


def _digest(ticket: Ticket) -> str:
    hubs = [hub.place() for hub in (ticket, *ticket.others)]
    cluster_key = None if ticket.cluster is None else ticket.cluster.key
    return hashlib.sha256(orjson.dumps([hubs, cluster_key])).hexdigest()


def _secret(row: dict[str, Any]) -> str | None:
    secret = row.get("secret")
    return secret if isinstance(secret, str) else None
