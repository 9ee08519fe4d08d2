"""The time for which a restarted hub waits for its previous spokes to reconnect."""

from __future__ import annotations

from typing import Final

__all__ = ["RECONNECT_TIME"]

RECONNECT_TIME: Final = 45.0
"""Seconds after a hub's start within which a live spoke with default options reconnects, however long the outage was:
a dial that is about to fail (10 s), the longest backoff (30 s), and a margin for the next dial."""
