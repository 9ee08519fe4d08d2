"""What a hub says of introductions, read into frozen values, and which of two connections stays.

A detail is wholly right or refused: FrameError 24. Not here: what follows from it (directs.py), and grants
(protocol/access/grants.py).
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from broker.protocol.introductions import IntroduceMessage, RevocationMessage
from broker.protocol.topics.positions import MAX_ID_CHARS

__all__ = ["SIMULTANEOUS_DIAL_WINDOW", "Introduction", "keep_newer", "parse_introduction"]

SIMULTANEOUS_DIAL_WINDOW: Final = 3.0
"""Seconds. Of two connections that are further apart the older one is from before something broke."""
MAX_REASON: Final = 300


class Introduction(NamedTuple):
    """Another spoke: where it is, and what the hub lets one of the two ask the other. ``grant`` None: it is over."""

    node_id: str
    name: str | None
    addrs: tuple[str, ...]
    relays: tuple[str, ...]
    grant: dict[str, Any] | None
    now: float
    """The hub's clock, Unix milliseconds."""
    ref: str
    """Of the one that is asked: what to answer with."""
    reason: str
    shortcut: bool = False
    """No program has asked for it (shortcuts.py)."""


def parse_introduction(detail: Any) -> Introduction:
    """Reads a ``hub.introduce``, or the answer to a call of that name."""
    if isinstance(detail, dict) and "grant" in detail and detail["grant"] is None:
        revocation = RevocationMessage.read(detail)
        return Introduction(revocation.id, None, (), (), None, 0.0, "", str(revocation.reason)[:MAX_REASON])
    message = IntroduceMessage.read(detail)
    name = None if message.name is None else message.name[:MAX_ID_CHARS]
    return Introduction(
        message.id, name, message.addrs, message.relays, message.grant, message.now, message.ref, "", message.shortcut
    )


def keep_newer(me: str, other: str, *, older: tuple[bool, float], newer: tuple[bool, float]) -> bool:
    """Of two connections between the same spokes, each given as (whether this side dialled it, when it was there): when
    both sides dialled at once, the one that the smaller NodeId dialled stays. Both sides come to the same answer."""
    if older[0] == newer[0] or newer[1] - older[1] > SIMULTANEOUS_DIAL_WINDOW:
        return True
    return newer[0] == (me < other)
