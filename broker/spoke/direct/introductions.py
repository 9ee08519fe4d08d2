"""Parses the hub's introductions, which give a spoke the addresses of another and permission for direct calls, and
picks one of two connections to the same peer."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from broker.protocol.introductions import IntroduceMessage, RevocationMessage
from broker.protocol.topics.positions import MAX_ID_CHARS

__all__ = ["SIMULTANEOUS_DIAL_WINDOW", "Introduction", "keep_newer", "parse_introduction"]

SIMULTANEOUS_DIAL_WINDOW: Final = 3.0
"""Seconds within which two direct connections between the same two spokes count as dialled simultaneously. If they are
further apart, the older one is presumed broken."""
MAX_REASON: Final = 300


class Introduction(NamedTuple):
    """The hub's message that prepares a direct connection: another spoke's addresses, and a signed permission (grant)
    for calls between the two. A ``grant`` of None revokes the introduction."""

    node_id: str
    name: str | None
    addrs: tuple[str, ...]
    relays: tuple[str, ...]
    grant: dict[str, Any] | None
    now: float
    """The hub's clock, in Unix milliseconds, when it sent this introduction of another spoke."""
    ref: str
    """The correlation id that the called spoke must quote when it tells the hub whether it accepts the direct
    connection."""
    reason: str
    shortcut: bool = False
    """Whether the direct connection is being set up automatically, rather than because a program asked for it."""


def parse_introduction(detail: Any) -> Introduction:
    """Parse the hub's introduction of another spoke for a direct connection: a ``hub.introduce`` message, or the result
    of a call of that name. Raise FrameError if it is malformed."""
    if isinstance(detail, dict) and "grant" in detail and detail["grant"] is None:
        revocation = RevocationMessage.read(detail)
        return Introduction(revocation.id, None, (), (), None, 0.0, "", str(revocation.reason)[:MAX_REASON])
    message = IntroduceMessage.read(detail)
    name = None if message.name is None else message.name[:MAX_ID_CHARS]
    return Introduction(
        message.id, name, message.addrs, message.relays, message.grant, message.now, message.ref, "", message.shortcut
    )


def keep_newer(me: str, other: str, *, older: tuple[bool, float], newer: tuple[bool, float]) -> bool:
    """Return whether the newer of two connections between the spokes ``me`` and ``other`` is the one to keep.

    Each connection is given as (whether this side dialled it, when it opened). If both sides dialled simultaneously,
    the one dialled by the smaller NodeId is kept, so that both make the same choice.
    """
    if older[0] == newer[0] or newer[1] - older[1] > SIMULTANEOUS_DIAL_WINDOW:
        return True
    return newer[0] == (me < other)
