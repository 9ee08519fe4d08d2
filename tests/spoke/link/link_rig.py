"""A spoke's link to its hub, on an endpoint that the test controls."""

from __future__ import annotations

import random
from typing import Any

from broker import Spoke, SpokeOptions
from broker import _gossip_ext as ext
from broker.protocol.ticket import Ticket
from broker.spoke.link.link import Link
from broker.spoke.link.network import BoundTransport
from tests.spoke.link.rig import hub_link


class FakeEndpoint:
    """A fake endpoint with the methods that a link uses. It sends nothing; ``room`` is the capacity of its lane."""

    node_id = "0" * 64

    def __init__(self) -> None:
        self.dialled: list[int] = []
        self.sent: list[bytes] = []
        self.ended: list[tuple[int, int]] = []
        self.room = True

    def addrs(self) -> list[str]:
        return []

    relay_urls = addrs

    def gossip_direct_only(self, direct_only: bool) -> None: ...

    def read_compressed(self, conn: int) -> None: ...

    def dial(self, token: int, *_args: Any, **_options: Any) -> None:
        self.dialled.append(token)

    def write_at_once(self, conn):
        pass

    def send(self, conn: int, frames: list[bytes], lane: int) -> bool:
        if self.room:
            self.sent += frames
        return self.room

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        self.ended.append((conn, code))

    def stats(self, _conn: int) -> None: ...

    def progress(self, _conn: int) -> Any: ...

    def set_awaited(self, conns) -> None:
        pass

    def silences(self) -> list[tuple[int, float]]:
        return []

    def set_peer_addresses(self, _conn: int, _addrs: Any) -> None: ...

    def close(self, _timeout: float) -> None: ...


def link_on(fake: FakeEndpoint, **options: Any) -> Link:
    bound = BoundTransport(fake, lambda: None, fake.close, fake)
    link = hub_link(Spoke(options=SpokeOptions(gossip=False, **options), network=lambda *_: bound, chance=random))
    link.bind()
    return link


def link_to_a_hub(fake: FakeEndpoint, **options: Any) -> Link:
    """Return a link that a known hub has dialled, on connection 1."""
    link = link_on(fake, accept=True, hubs=(TICKET.node_id,), **options)
    link.opened(1, TICKET.node_id, True, 0)
    return link


TICKET = Ticket(node_id=ext.node_id(b"1" * 32), addrs=("127.0.0.1:1",), relays=())
