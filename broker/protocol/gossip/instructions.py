"""The instructions that a swarm's `Overlay` (overlay.py) gives the hub."""

from __future__ import annotations

from typing import Literal, NamedTuple

from broker.protocol.messages import Place

__all__ = ["Action", "AllowPeers", "Effect", "Invite"]


class Invite(NamedTuple):
    """An instruction to send ``topic.swarm`` with the addresses of the NodeIds in ``bootstrap``.

    Without a ``place``, the spoke keeps the one that it has. With ``reserve``, it joins only while it has no hub.
    """

    peer: int
    bootstrap: tuple[str, ...] = ()
    reserve: bool = False
    place: Place | None = None
    patience: float = 0.0


class AllowPeers(NamedTuple):
    """An instruction to tell a spoke that these NodeIds may gossip with it."""

    peer: int
    node_ids: list[str]


class Action(NamedTuple):
    """Any other instruction. Its ``subject`` is a generation for "join" and "leave", and otherwise a connection.

    "relink" means that `Overlay.hub_neighbours` may have changed, and "finish" that all have left a swarm that ends.
    """

    name: Literal["dismiss", "stop_stream", "resume_stream", "join", "leave", "relink", "finish"]
    subject: int = 0


Effect = Invite | AllowPeers | Action
