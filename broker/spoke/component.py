"""What a feature of a spoke is to its life. One more feature is one more part in the list of life.py."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from broker.protocol.registration import Registration
from broker.spoke.link.incoming import Acceptor

__all__ = ["Component", "ConnectedHub", "Control", "HubRefusal", "merge_controls"]

Control = Callable[[Any], None]
"""Takes the detail of a message from the hub. It may raise FrameError, which ends the connection."""


class ConnectedHub(NamedTuple):
    """A hub that has registered."""

    node_id: str
    registration: Registration
    max_frame_bytes: int
    """The largest frame that this spoke may send and that hub takes."""
    max_event_bytes: int | None = None
    """The largest event that subscriptions accept from the hub; None if the program set no limit."""


class HubRefusal(NamedTuple):
    """A ``hub.error`` about a topic, a pattern or an operation. The connection goes on."""

    code: str
    message: str
    about: str
    action: str | None
    """What was refused: a topic and an operation may have one name."""


class Component:
    """A part says what it has to do with; of the rest it need not know."""

    controls: Mapping[str, Control] = MappingProxyType({})
    """By the type of message."""

    def extend_registration(self, registration: dict[str, Any]) -> None:
        """Adds to the detail of this spoke's ``hub.register``."""

    def on_started(self) -> None:
        """The spoke has started, and has its NodeId."""

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """There is a connection, to the same hub as before or to another."""

    def on_hub_disconnected(self) -> None:
        """It is gone, with all that was under way."""

    def on_hub_writable(self) -> None:
        """A lane to the hub that refused a send has room again."""

    def on_refusal(self, complaint: HubRefusal) -> None:
        """It may be meant for another part."""

    def admit(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None:
        """Its reason to take an incoming connection (link/incoming.py)."""
        return None

    async def leave(self) -> None:
        """The spoke is about to end; the hub still hears what is sent."""

    def close(self) -> None:
        """The spoke ends. It may be told so twice."""


def merge_controls(parts: Iterable[Component]) -> dict[str, Control]:
    """One table of all. Parts that take the same type get it in their order."""
    table: dict[str, Control] = {}
    for part in parts:
        for type, control in part.controls.items():
            table[type] = _chain(table[type], control) if type in table else control
    return table


def _chain(first: Control, second: Control) -> Control:
    def both(detail: Any) -> None:
        first(detail)
        second(detail)

    return both
