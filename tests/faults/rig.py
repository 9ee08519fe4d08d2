"""Access to the private state of hubs and spokes that the fault tests inspect or fake."""

from __future__ import annotations

from pathlib import Path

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


def faked(clock: str) -> dict[str, str]:
    """Return environment variables that shift a process's wall clock and leave its monotonic clock unchanged."""
    if not clock:
        return {}
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    return {"LD_PRELOAD": str(library), "FAKETIME": clock, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
