"""The base class of a spoke's components. To add a feature, subclass it and list the instance in runtime.py."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from broker.protocol.registration import Registration
from broker.protocol.wire import HUB_CAPABILITY

__all__ = [
    "Acceptor",
    "Component",
    "ConnectedHub",
    "Control",
    "HubRefusal",
    "WaitPublished",
    "add_controls",
    "merge_controls",
    "nothing_published",
]

WaitPublished = Callable[[Sequence[str]], Awaitable[None]]
"""Waits until the hub has acknowledged or refused the spoke's events so far on the topics that match some patterns."""

Acceptor = Callable[[int, str], None]
"""A function that takes over an incoming connection, given its id and the peer's NodeId. The connection's frames
follow, ``hub.register`` first."""
Control = Callable[[Any], None]
"""A handler for the payload of one type of control message from the hub. Raising FrameError closes the connection."""


class ConnectedHub(NamedTuple):
    """The hub that a spoke is connected to, with its registration and the size limits that apply to the connection."""

    node_id: str
    registration: Registration
    max_frame_bytes: int
    """The largest frame that both this spoke's options and the hub allow it to send."""
    max_event_bytes: int | None = None
    """The largest event that subscriptions accept from the hub; None if the program set no limit."""

    @property
    def is_plain(self) -> bool:
        """Whether the hub has only the base protocol, because it is not a hub of this package."""
        return HUB_CAPABILITY not in self.registration.capabilities


class HubRefusal(NamedTuple):
    """A ``hub.error`` message that refuses a topic, a pattern or an operation. The connection stays open."""

    code: str
    message: str
    about: str
    action: str | None
    """The action that the hub refused, such as "publish". It is needed because a topic and an operation may have the
    same name."""

    @property
    def is_wait(self) -> bool:
        """Whether the hub refuses nothing, and only says that it makes the events of a topic wait."""
        return self.code == "STORE_FAILS" and self.action == "publish"


class Component:
    """One feature of a spoke, such as publishing or calls. A subclass overrides the lifecycle hooks that it needs."""

    controls: Mapping[str, Control] = MappingProxyType({})
    """The component's handlers for control messages from the hub, by message type."""

    def extend_registration(self, registration: dict[str, Any]) -> None:
        """Add this component's fields to the registration message (``hub.register``) that the spoke sends
        to its hub."""

    def on_started(self) -> None:
        """A hook for components that need the spoke's NodeId: it is called when the spoke starts. Does nothing by
        default."""

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """Handle a new connection to a hub, which may be the same hub as before or another one."""

    def on_hub_disconnected(self) -> None:
        """Handle the end of the connection to the hub. Messages in transit are lost."""

    def on_hub_writable(self) -> None:
        """Resume sending: a queue to the hub that had refused a message has capacity again."""

    def on_refusal(self, refusal: HubRefusal) -> None:
        """Handle the hub's refusal of a topic or operation. Every component is told, so it may concern another one."""

    def on_access_changed(self) -> None:
        """Forget the hub's refusals, because the spoke's permissions have changed. It repeats those that still
        apply."""

    def admit(self, node_id: str, registration: Mapping[str, Any] | None) -> Acceptor | None:
        """Return the callback that takes over an incoming connection, or None if this component does not expect the
        peer."""
        return None

    async def leave(self) -> None:
        """Do this component's last work before the spoke closes, while messages still reach the hub."""

    def close(self) -> None:
        """Release the component's resources when the spoke closes. This may be called twice."""


def merge_controls(components: Iterable[Component]) -> dict[str, Control]:
    """Merge the components' message handlers into one table. Handlers of the same type are called in
    component order."""
    table: dict[str, Control] = {}
    for component in components:
        add_controls(table, component.controls)
    return table


def add_controls(table: dict[str, Control], controls: Mapping[str, Control]) -> None:
    """Add message handlers to a table, after those that it has for the same types."""
    for type, control in controls.items():
        table[type] = _chain(table[type], control) if type in table else control


def _chain(first: Control, second: Control) -> Control:
    def both(detail: Any) -> None:
        first(detail)
        second(detail)

    return both


async def nothing_published(patterns: Sequence[str]) -> None:
    """The `WaitPublished` of a spoke without a publisher."""
