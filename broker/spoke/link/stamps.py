"""Keeps the stamps that hubs give a spoke, and shows them in its registration (protocol/log/stamp.py)."""

from __future__ import annotations

from typing import Any

from broker.protocol.log.stamp import MAX_STAMPS, StampMessage
from broker.spoke.component import Component
from broker.spoke.link.link import Link

__all__ = ["StampKeeper"]


class StampKeeper(Component):
    """The component that makes a spoke a witness of how far its hub's store had got."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._stamps: dict[str, str] = {}
        """The last stamp of each hub, with the most recent hub last."""
        self.controls = {StampMessage.TYPE: self._on_stamp}

    def _on_stamp(self, detail: Any) -> None:
        stamp = StampMessage.read(detail).stamp
        self._stamps.pop(hub := self._link.hub_node_id, None)
        self._stamps[hub] = stamp
        if len(self._stamps) > MAX_STAMPS:
            del self._stamps[next(iter(self._stamps))]

    def extend_registration(self, registration: dict[str, Any]) -> None:
        registration["stamps"] = list(self._stamps.values())
