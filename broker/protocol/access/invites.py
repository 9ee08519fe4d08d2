"""The forms of an invite that do not reveal its secret: the hash that a hub stores, and what a spoke tells a relay."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from broker.protocol.ticket import Ticket

__all__ = ["RelayGrounds", "invite_hash", "relay_grounds"]


class RelayGrounds(NamedTuple):
    """An endpoint's grounds for being admitted at a relay that does not list its NodeId.

    Attributes:
        hubs: The NodeIds of the hubs that may vouch for it, starting with the one that issued ``invite``.
        invite: The hash of its invite. The relay receives only a proof that is derived from this and the NodeId.
        relay_secrets: The secrets of a hub's relay tickets. The relay receives only signatures.
    """

    hubs: Sequence[str] = ()
    invite: str | None = None
    relay_secrets: Sequence[bytes] = ()


def invite_hash(secret: str) -> str:
    """Return the SHA-256 of an invite's secret in hex. The invite cannot be redeemed with it."""
    return hashlib.sha256(secret.encode("utf-8", "replace")).hexdigest()


def relay_grounds(ticket: Ticket | None) -> RelayGrounds:
    """Return the grounds on which the holder of ``ticket`` asks relays to admit it."""
    if ticket is None or ticket.url is not None:
        return RelayGrounds()
    hubs = [hub.node_id for hub in (ticket, *ticket.others)]
    return RelayGrounds(hubs, None if ticket.secret is None else invite_hash(ticket.secret))
