"""The stages through which a connection goes while no packet arrives on it, before it times out."""

from __future__ import annotations

from enum import IntEnum

__all__ = ["Liveness"]


class Liveness(IntEnum):
    """How long a connected spoke has sent nothing. A packet from the spoke makes it RESPONSIVE again."""

    RESPONSIVE = 0
    SILENT = 1
    """The spoke has not answered a packet. New work goes to other spokes."""
    ABSENT = 2
    """The spoke has been silent for ``limits.idle_timeout``, and may well be dead. It keeps its connection, its calls
    and its subscriptions, but whatever other spokes wait for goes on as if it had disconnected."""
