"""Schemas of the messages about shortcuts: direct connections that spokes set up automatically for frequent calls."""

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
"""The capability for automatic direct connections between spokes (shortcuts), announced by a hub that allows them and
by a callee that accepts them."""


@dataclass(frozen=True)
class ShortcutRequest(Schema):
    """A caller's request to the hub for an automatic direct connection to the provider of ``operation``, with the
    caller's own addresses."""

    TYPE = "hub.shortcut"
    ref: Tag
    operation: str
    addrs: Any = None
    relays: Any = None


@dataclass(frozen=True)
class ShortcutUpdate(Schema):
    """The hub's notice of the ``operations`` that the receiver may now call directly at the spoke ``id``.

    As the reply to the request ``ref``, it also has that spoke's addresses and a signed permission to call it, or the
    reason why the request was ``refused``. With ``gone``, it tells a callee that its caller ``id`` has disconnected
    from the hub.
    """

    TYPE = "hub.shortcut"
    ref: Tag | None = None
    refused: str | None = None
    id: str = ""
    operations: Annotated[frozenset[str], Field(max_length=MAX_OPERATIONS, fail_fast=True)] = frozenset()
    gone: bool = False


@dataclass(frozen=True)
class CallReport(Schema):
    """A caller's report of the calls that it made over automatic direct connections, for the hub's metrics.

    ``open`` counts the calls in flight. ``us`` has the durations in microseconds of calls of ``operation`` that ended
    with ``code``, and ``last`` the request id of the last of them.
    """

    TYPE = "hub.called"
    open: Annotated[StrictInt, Field(ge=0, le=MAX_CALLS)]
    operation: str = ""
    code: str = ""
    last: Annotated[str, Field(max_length=MAX_REQUEST_ID)] = ""
    us: Annotated[tuple[Number, ...], Field(max_length=MAX_CALLS, fail_fast=True)] = ()
