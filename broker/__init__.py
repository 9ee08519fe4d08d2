"""A message hub for Python: JSON events over iroh, calls and topics, one honest word on every message. It exports::

    Hub, HubConfig         run a hub (or the command ``broker hub``)
    Spoke, SpokeOptions    offer operations, listen to topics
    connect                a connected spoke for the time of a block
    Event, Verdict         what a subscriber is handed, and the truth about what is missing
    Retry, Will            when an event of a name comes again; what the hub says of a spoke that has died
    run                    an event loop that shares its thread with the network (asyncio.run works too)

Errors are in ``broker.errors``. This is a broker of events between programs that trust one hub; it is not a database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from broker import moved as _moved  # noqa: F401 - older names of modules
from broker.errors import Retry
from broker.events import Event
from broker.protocol.topics.sequence import Verdict
from broker.runtime.loop import run
from broker.spoke import Published, Spoke, SpokeOptions, Will, connect
from broker.version import VERSION as __version__

if TYPE_CHECKING:
    from broker.config import HubConfig
    from broker.hub import Hub

__all__ = [
    "Event",
    "Hub",
    "HubConfig",
    "Published",
    "Retry",
    "Spoke",
    "SpokeOptions",
    "Verdict",
    "Will",
    "__version__",
    "connect",
    "run",
]

_OF_HUBS = {"Hub": "broker.hub", "HubConfig": "broker.config"}
"""Loaded when somebody asks for it: spokes do without a hub's modules, and start in half the time."""


def __getattr__(name: str) -> Any:
    from importlib import import_module

    if name in _OF_HUBS:
        return getattr(import_module(_OF_HUBS[name]), name)
    if f"broker.{name}" in _OF_HUBS.values():
        return import_module(f"broker.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
