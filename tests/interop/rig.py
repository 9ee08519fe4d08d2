"""The ticket of a hub that was written from the protocol alone."""

from __future__ import annotations

from broker.protocol.ticket import Ticket
from tests.interop.foreign import ForeignHub


def ticket(hub: ForeignHub) -> str:
    return Ticket(hub.node_id, tuple(hub.addrs)).encode()
