"""Access to hub internals for the Redis tests."""

from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode


def unsent_proxy_bytes(hub):
    """Return the bytes from the group coordinator that a hub has not yet passed on to its members."""
    return sum(len(frame) for frames in hub.router.coordinator._unsent.values() for frame in frames)


@contextmanager
def partitioned(*hubs):
    """Close the connections between hubs, and every new one before it has registered."""

    def refuse(router, session, detail):
        if is_hub := any(session.node_id == hub.node_id for hub in hubs):
            router.close(session.peer, CloseCode.NORMAL, "partitioned")
        return is_hub

    with ExitStack() as stack:
        for router in (hub.router for hub in hubs):
            stack.enter_context(patch.object(router.links, "on_register", partial(refuse, router)))
            for session in router.sessions.hubs():
                refuse(router, session, None)
        yield


def stop_forwarding(hub):
    """Keep a hub from sending its new events over its links, so that the others get them only from the log."""
    hub.router.topics._fan_out._listeners.pop()


SECRET = "5e" * 32


def place(hub):
    """Return a ticket that leads to this hub, and not to any hub of its cluster."""
    return replace(Ticket.decode(hub.ticket), others=(), cluster=None).encode()
