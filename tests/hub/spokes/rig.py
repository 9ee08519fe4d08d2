"""Access to the hub's dial targets and message handlers."""

from __future__ import annotations

from typing import Any

from broker import Hub


def dial_targets(hub: Hub) -> list[dict[str, Any]]:
    """Return one row for each peer that the hub dials, with its connection status and last failure."""
    return hub._dials.rows()


def message_routes(hub: Hub) -> dict[str, Any]:
    """Return the live table of the hub's (component, handler) for each control message type."""
    return hub.router._routes
