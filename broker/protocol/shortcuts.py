"""What hub and spokes say about shortcuts: calls that leave the hub out by themselves."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Final

from pydantic import Field, StrictInt

from broker.protocol.calls.caller import MAX_CALLS
from broker.protocol.codec import MAX_REQUEST_ID
from broker.protocol.messages import Number, Schema, Tag
from broker.protocol.registration import MAX_OPERATIONS

__all__ = ["SHORTCUT", "CallReport", "ShortcutRequest", "ShortcutUpdate"]

SHORTCUT: Final = "shortcut/1"
"""The capability of a hub that gives shortcuts, and of a spoke to which one may lead."""


@dataclass(frozen=True)
class ShortcutRequest(Schema):
    """To a hub, with the ``addrs`` and ``relays`` of a ``hub.introduce``."""

    TYPE = "hub.shortcut"
    ref: Tag
    operation: str
    addrs: Any = None
    relays: Any = None


@dataclass(frozen=True)
class ShortcutUpdate(Schema):
    """From a hub: the ``operations`` to call directly at ``id`` from now on. As the answer to ``ref`` it is an
    introduction too, or ``refused``. To who is called: its caller ``id`` is ``gone`` from the hub."""

    TYPE = "hub.shortcut"
    ref: Tag | None = None
    refused: str | None = None
    id: str = ""
    operations: Annotated[frozenset[str], Field(max_length=MAX_OPERATIONS, fail_fast=True)] = frozenset()
    gone: bool = False


@dataclass(frozen=True)
class CallReport(Schema):
    """To a hub: calls on shortcuts that have not ended, and the microseconds of some that have, ``last`` the last."""

    TYPE = "hub.called"
    open: Annotated[StrictInt, Field(ge=0, le=MAX_CALLS)]
    operation: str = ""
    code: str = ""
    last: Annotated[str, Field(max_length=MAX_REQUEST_ID)] = ""
    us: Annotated[tuple[Number, ...], Field(max_length=MAX_CALLS, fail_fast=True)] = ()
