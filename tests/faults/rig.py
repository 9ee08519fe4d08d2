"""Access to the private state of hubs and spokes that the flood tests inspect."""

from __future__ import annotations

from broker import Hub, Spoke


def queued_repairs(hub: Hub, conn: int) -> int:
    """Return how many repair requests of a connection wait at the hub."""
    return len(hub.router.lagging._repairs.get(conn, ()))


def open_send_buffers(spoke: Spoke) -> int:
    """Return the number of topics for which a spoke has a send buffer."""
    return len(spoke._publisher._boxes)


def inject_head(spoke: Spoke, publisher: str, epoch: str, seq: int) -> None:
    """Deliver a head to a spoke as if it came from its only swarm."""
    (handle,) = spoke._swarms._handles
    spoke._swarms.headed(handle, publisher, epoch, seq)


def swarm_sequences(spoke: Spoke, topic: str) -> int:
    """Return how many sequences a spoke remembers for the swarm of a topic."""
    return len(spoke._swarms._topics[topic].sequences)
