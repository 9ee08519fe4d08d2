"""Sends calls and control messages on one connection to a hub."""

from __future__ import annotations

import logging
from collections import deque
from typing import Final

from broker.protocol.wire import CloseCode
from broker.spoke.link.connections import PeerConnections

__all__ = ["MAX_BACKLOG_BYTES", "HubSender"]

log = logging.getLogger("broker.spoke")

MAX_BACKLOG_BYTES: Final = 8 * 1024 * 1024
"""Maximum bytes of control messages that wait for capacity in a spoke's send queue to the hub. Beyond it, the spoke
assumes that the hub is not reading, and reconnects."""


class HubSender:
    """The priority lane of one connection to a hub, with the control messages that wait for capacity in it."""

    def __init__(self, connections: PeerConnections, conn: int) -> None:
        self._connections, self.conn = connections, conn
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    def try_send(self, frame: bytes) -> bool:
        """Send a frame, or return False if the send queue is full or the connection is gone."""
        return self._connections.send(self.conn, [frame])

    def send_or_queue(self, frame: bytes) -> None:
        """Send a frame, or queue it in order until the send queue has capacity."""
        if not self._backlog and self.try_send(frame):
            return
        self._backlog.append(frame)
        self._backlog_bytes += len(frame)
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            log.warning("the hub does not read what this spoke sends; connecting again")
            self._connections.close(self.conn, CloseCode.SLOW_CONSUMER, "the hub does not read")

    def send_backlog(self) -> None:
        """Send the queued frames, as far as the send queue has capacity."""
        while self._backlog and self.try_send(self._backlog[0]):
            self._backlog_bytes -= len(self._backlog.popleft())
