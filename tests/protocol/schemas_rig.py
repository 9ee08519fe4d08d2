"""Access to the tables in which a running hub and spoke look up the handler of a control message."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from broker import Hub, Spoke
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.registration import Registration
from broker.spoke.component import ConnectedHub
from tests.hub.spokes.rig import message_routes
from tests.spoke.direct.rig import link

Handlers = dict[str, Callable[[Any], None]]


def hub_handlers(hub: Hub, sender: Spoke) -> Handlers:
    """Return the hub's handlers by message type, bound to the connection of ``sender``.

    That connection is marked as another hub's, so that the messages that only hubs may send are parsed too.
    """
    (session,) = hub.router.sessions.by_node[sender.node_id].values()
    session.is_hub = True
    return {type: partial(handler, session) for type, (_, handler) in message_routes(hub).items()}


def spoke_handlers(spoke: Spoke) -> Handlers:
    """Return a spoke's handlers of the messages from its hub, by message type.

    The subscriptions are told that the hub has no capabilities; otherwise they ignore ``topic.head`` unread.
    """
    runtime = spoke._runtime
    runtime.subscriptions.on_hub_connected(ConnectedHub(spoke.hub_node_id, Registration(), MAX_FRAME_BYTES))
    return dict(runtime.controls)


def direct_handlers(spoke: Spoke) -> Handlers:
    """Return a spoke's handlers of the messages on its only direct connection, by message type."""
    return dict(link(spoke)._receivers)
