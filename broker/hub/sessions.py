"""The connections of a hub: who is there, what goes out to them, and their end.

Messages gather per connection and cross the border once a batch. Not here: events of topics, which have a lane of
their own (fan_out.py), and what a message means (router.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from broker.config import LimitsConfig
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.protocol.access.policy import Action
from broker.protocol.codec import decode, encode
from broker.protocol.wire import CloseCode
from broker.transport import CALLS, Transport

__all__ = ["MAX_ABOUT_CHARS", "MAX_ERROR_CHARS", "Sessions"]

log = logging.getLogger("broker.hub")

MAX_ABOUT_CHARS = 255
"""A whole topic or pattern."""
MAX_ERROR_CHARS = 300
"""Characters of a complaint: it quotes what may be as long as a frame."""
FLUSH_BYTES = 262_144
"""Messages to one peer that are sent before the batch is over, so that what a batch can ask for is not held at once."""
MAX_BACKLOG_BYTES = 2 * 1024 * 1024
"""Bytes that wait for a peer whose CALLS lane is full; beyond it, it is disconnected."""


class Sessions(dict[int, Session]):
    """By connection. ``spare`` leaves out of what a peer does not read what it can do without."""

    def __init__(
        self,
        transport: Transport,
        limits: LimitsConfig,
        metrics: HubMetrics,
        *,
        shed: Callable[[int, list[bytes]], list[bytes]],
    ) -> None:
        super().__init__()
        self._transport, self._metrics, self._shed = transport, metrics, shed
        self.max_frame_bytes = limits.max_frame_bytes
        self.by_node: dict[str, dict[int, Session]] = {}
        """Connections by NodeId."""
        self._out: dict[int, list[bytes]] = {}
        """What the batch has brought for each peer's CALLS lane."""
        self._out_bytes: dict[int, int] = {}
        self.backlog: dict[int, list[bytes]] = {}
        """What a lane did not take."""

    # Who is there.

    def add(self, session: Session) -> None:
        self[session.peer] = session
        self.by_node.setdefault(session.node_id, {})[session.peer] = session

    def remove(self, conn: int) -> Session | None:
        """A connection has ended. None: it was no session."""
        if (session := self.pop(conn, None)) is None:
            return None
        for waiting in (self._out, self._out_bytes, self.backlog):
            waiting.pop(conn, None)
        of_node = self.by_node[session.node_id]
        del of_node[conn]
        if not of_node:
            del self.by_node[session.node_id]
        return session

    def hubs(self) -> list[Session]:
        """The realm's other hubs that are here now."""
        return [session for session in self.values() if session.is_hub and session.registered]

    def close(self, peer: int, code: int, reason: str) -> None:
        """Ends one connection. Its ``closed`` follows."""
        session = self.get(peer)
        if session is not None:
            if session.closing:
                return
            session.closing = True
        if code >= CloseCode.EMPTY_FRAME and code != CloseCode.KICKED:
            log.warning("closing %s: %s (code %d)", session.name if session else peer, reason, code)
            self._metrics.record_protocol_error(code)
        self._transport.close_connection(peer, code, reason)

    def close_slow_consumer(self, peer: int, reason: str) -> None:
        """Close the connection of a subscriber that does not read fast enough."""
        self.close(peer, CloseCode.SLOW_CONSUMER, f"slow consumer: {reason}")

    # What became of the events that they were to get.

    def count_queue_full(self, peer: int) -> None:
        """Its queue was full."""
        if (session := self.get(peer)) is not None:
            session.times_queue_full += 1

    def log_demoted(self, peer: int, topic: str, behind: int) -> None:
        """Nobody waits for it any more."""
        if (session := self.get(peer)) is not None:
            who = f"{session.name} ({session.node_id[:10]})"
            log.warning("%s is %d events behind on %s: nobody waits for it any more", who, behind, topic)

    def count_lost(self, peer: int, count: int) -> None:
        """So many were named lost to it."""
        if (session := self.get(peer)) is not None:
            session.dropped += count

    # What goes out.

    def send(self, peer: int, type: str, detail: Any) -> None:
        """One message, with the batch's others."""
        self.queue(peer, encode(type, detail))

    def queue(self, peer: int, frame: bytes) -> None:
        """The same, encoded. Of one that no frame takes the peer is told."""
        if (frames := self._out.get(peer)) is None:
            if peer not in self:
                return
            frames = self._out[peer] = []
            self._out_bytes[peer] = 0
        if len(frame) > self.max_frame_bytes:
            frame = self._replace_oversized(self[peer], frame)
        frames.append(frame)
        self._out_bytes[peer] += len(frame)
        if self._out_bytes[peer] > FLUSH_BYTES:
            self._flush_peer(peer)

    def send_error(self, peer: int, code: str, message: str, about: str | None, action: Action | None = None) -> None:
        """A hub.error: something is wrong, and the connection goes on. ``action``: what the peer wanted to do with what
        it is about, which may be the name of a topic and of an operation."""
        self._metrics.record_protocol_error(code.lower())
        about = None if about is None else about[:MAX_ABOUT_CHARS]
        detail = {"code": code, "message": message[:MAX_ERROR_CHARS], "about": about}
        self.send(peer, "hub.error", detail if action is None else {**detail, "action": action})

    def deny(self, session: Session, action: Action, name: str) -> None:
        self.send_error(session.peer, "ACCESS_DENIED", session.grant.denial(action, name), name, action)

    def is_congested(self, peer: int, extra_bytes: int) -> bool:
        """Who answers many, or asks for much, is not to be disconnected for what others send it at once."""
        held = self.backlog.get(peer)
        return held is not None and sum(map(len, held)) + extra_bytes > MAX_BACKLOG_BYTES // 2

    def flush(self) -> None:
        """The batch is over."""
        while self._out:
            self._flush_peer(next(iter(self._out)))

    def on_drained(self, conn: int) -> None:
        """Its lane has room again."""
        if (held := self.backlog.pop(conn, None)) is not None and not self._transport.send(conn, held, CALLS):
            self.backlog[conn] = held

    def _flush_peer(self, peer: int) -> None:
        frames = self._out.pop(peer)
        del self._out_bytes[peer]
        session = self.get(peer)
        if session is None or session.closing:
            return
        if (held := self.backlog.get(peer)) is not None:
            held += frames
            if sum(map(len, held)) > MAX_BACKLOG_BYTES:
                # Calls are never dropped: those of who does not read them end with an error at their callers.
                why = "slow consumer: the queue of calls and control messages is full"
                self.close(peer, CloseCode.SLOW_CONSUMER, why)
        elif not self._transport.send(peer, frames, CALLS) and self._transport.stats(peer) is not None:
            self.backlog[peer] = self._shed(peer, frames)

    def _replace_oversized(self, session: Session, frame: bytes) -> bytes:
        """What is sent instead of a frame that is above the limit: that there was one."""
        self._metrics.record_limit("frame_bytes")
        most = self.max_frame_bytes
        what = f"{decode(frame).type} has {len(frame)} bytes, a frame at most {most} (limits.max_frame_bytes)"
        log.error("not sent to %s: %s", session.name, what)
        return encode("hub.error", {"code": "LIMIT", "message": what, "about": None})
