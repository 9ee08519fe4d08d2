"""The forms of an invite that do not reveal its secret: the hash that a hub stores, and what a spoke tells a relay."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeGuard

from broker.protocol.ticket import Ticket

__all__ = ["ID_LENGTH", "RelayGrounds", "invite_hash", "invite_id", "is_invite_id", "relay_grounds"]

ID_LENGTH: Final = 16
"""Hex digits of an invite's id, which is the start of its hash. The whole hash would admit its holder at relays."""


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


def invite_id(secret: str) -> str:
    """Return the id by which administrators name the invite with this secret."""
    return invite_hash(secret)[:ID_LENGTH]


def is_invite_id(value: object) -> TypeGuard[str]:
    """Return whether a value has the form of an invite's id."""
    return isinstance(value, str) and re.fullmatch(f"[0-9a-f]{{{ID_LENGTH}}}", value) is not None


def relay_grounds(ticket: Ticket | None) -> RelayGrounds:
    """Return the grounds on which the holder of ``ticket`` asks relays to admit it."""
    if ticket is None or ticket.url is not None:
        return RelayGrounds()
    hubs = [hub.node_id for hub in (ticket, *ticket.others)]
    return RelayGrounds(hubs, None if ticket.secret is None else invite_hash(ticket.secret))
