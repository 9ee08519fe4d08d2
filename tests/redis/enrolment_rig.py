"""Enrols devices at hubs on Redis."""

from broker import connect
from broker.errors import Refused
from broker.protocol.ticket import Ticket
from tests.rig import FAST, TIMEOUT


def device(hub, invite, name, secret=None):
    ticket = Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs, secret=invite and invite["secret"])
    return connect(ticket, name=name, secret=secret, options=FAST, timeout=3 * TIMEOUT)


async def enrol(hub, invite, name, secret=None):
    """Return whether a device is admitted. If so, it can publish under its name immediately."""
    try:
        async with device(hub, invite, name, secret) as spoke:
            await spoke.publish(f"sales.{name}", 1, confirm=True)
    except Refused:
        return False
    return True
