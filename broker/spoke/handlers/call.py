"""`Call`: the message that an operation's handler and middleware receive."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

__all__ = ["Call", "DirectCall"]


@dataclass(frozen=True, slots=True)
class Call:
    """The context of the call that a handler is serving: its ``request_id``, its ``operation`` id, the caller's
    ``identity`` and its ``headers``.

    A handler receives it through a parameter that is named ``call`` or annotated with this class.
    """

    request_id: str
    operation: str
    identity: dict[str, Any]
    """The caller's identity as verified by the hub: ``id`` (its NodeId), ``scopes`` and ``resources``."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers that the caller sent; empty if it sent none. The hub does not verify them."""


class DirectCall(Call):
    """The context of a call that arrived on a direct connection from another spoke. Its ``identity`` comes from the
    connection's NodeId and the hub's signed permission (grant)."""

    __slots__ = ()
