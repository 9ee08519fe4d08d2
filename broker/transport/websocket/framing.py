"""The parts of RFC 6455 that picows leaves to its user: reassembling fragments, pings, the closing handshake, and
combining many frames into one write. connection.py interprets the messages."""

from __future__ import annotations

import asyncio
import logging
import os
import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

from picows import WSFrame, WSListener, WSMsgType, WSTransport

from broker.runtime.clock import Alarm, Clock

__all__ = ["PICOWS_LOGGER", "FramedSocket", "client_frames", "read_server_frames", "server_frames"]

PING_SECONDS: Final = 20.0
"""Seconds between pings; proxies close connections that are idle for 60 s. A peer that neither sends nor reads any
bytes between two pings is considered dead."""
LATE_PING_SECONDS: Final = 1.0
"""Seconds by which the peer's ping may be late before an end that relies on it sends its own."""
CLOSE_SECONDS: Final = 1.0
"""Seconds to wait for the peer's reply to a close frame before aborting the connection."""
MAX_CONTROL_FRAMES: Final = 1_000
"""Maximum number of pings, pongs and empty fragments that a peer may send in one ping interval. No other limit counts
them."""
MAX_REASON_BYTES: Final = 123
NORMAL = 1000
PROTOCOL_ERROR = 1002
INVALID_TEXT = 1007
POLICY = 1008
TOO_BIG = 1009
INVALID_CLOSE_CODES: Final = (0, 1006)
"""Close codes that a peer must never send, but that picows does not reject."""
TEXT: Final = WSMsgType.TEXT
FRAGMENT_BYTES: Final = 16_000
"""The size of a long message's fragments, which fit into one TLS record each. The receiver's read buffer grows to hold
a whole frame, and never shrinks."""
PICOWS_LOGGER: Final = logging.LoggerAdapter(logging.Logger("picows", logging.CRITICAL + 1))
"""A silent logger for picows. We report connections, peers' protocol errors and our callbacks' exceptions ourselves."""


def _header(size: int, mask: int) -> bytes:
    """Return the header of an unfragmented text frame of ``size`` bytes. ``mask`` is 0x80 for a masked frame, otherwise
    0."""
    if size < 126:
        return struct.pack("!BB", 0x81, mask | size)
    return struct.pack("!BBH", 0x81, mask | 126, size) if size < 65_536 else struct.pack("!BBQ", 0x81, mask | 127, size)


def server_frames(texts: Sequence[bytes]) -> bytes:
    """Encode text messages as unmasked WebSocket frames, as a server sends them. The result can be sent to every
    client."""
    parts: list[bytes] = []
    for text in texts:
        parts += _header(len(text), 0), text
    return b"".join(parts)


def read_server_frames(data: bytes) -> Iterator[bytes]:
    """Yield the messages that `server_frames` has encoded."""
    end = 0
    while end < len(data):
        size = data[end + 1]
        start = end + {126: 4, 127: 10}.get(size, 2)
        end = start + (size if size < 126 else int.from_bytes(data[end + 2 : start]))
        yield data[start:end]


def client_frames(texts: Sequence[bytes]) -> bytes:
    """Encode text messages as WebSocket frames with a random mask each, as a client must send them."""
    keys = os.urandom(4 * len(texts))
    plain = bytearray()
    masks = bytearray()
    for number, text in enumerate(texts):
        key = keys[4 * number : 4 * number + 4]
        size = len(text)
        head = _header(size, 0x80) + key
        plain += head + text
        masks += bytes(len(head)) + (key * (size // 4 + 1))[:size]
    return (int.from_bytes(plain) ^ int.from_bytes(masks)).to_bytes(len(plain))


class FramedSocket(WSListener):
    """Base class for either end of a WebSocket. It reassembles messages, detects dead peers with pings, and performs
    the closing handshake. Its close codes are those of RFC 6455."""

    ws: WSTransport

    def __init__(self, clock: Clock, max_bytes: int) -> None:
        self._clock = clock
        self._max_bytes = max_bytes
        self._alarm = Alarm(clock, self._check_liveness)
        self._fragments: tuple[bytearray, bool] | None = None
        """The data received so far of a fragmented message, and whether the message is text."""
        self._close_info: tuple[int | None, str, bool] | None = None
        """The close code, the reason and whether the peer closed, once the connection is closing."""
        self._unanswered_ping: bytes | None = None
        self._pinged_at: float | None = None
        self._answer_seconds = PING_SECONDS
        """The time that the peer gets to answer our next ping."""
        self._control_frames = 0
        self._counting_until = 0.0
        self._alive = True
        self._sent_fragments = False
        """Whether we have sent a message in fragments since the peer's last ping."""
        self._read_space = self._unsent = 0
        """The free bytes of the WebSocket's read buffer at the last ping, to detect that part of a frame has arrived
        since. ``_unsent`` is the bytes in the write buffer at that time."""
        self._heartbeat = Alarm(clock, self._send_heartbeat)
        self.paused = False

    def on_message(self, data: bytes, text: bool) -> None:
        """Handle a complete WebSocket message. ``text`` is False for a binary one."""
        raise NotImplementedError

    def on_round_trip(self, round_trip: float) -> None:
        """Handle the round-trip time, in seconds, measured by a ping that was just answered."""

    def on_disconnected(self, code: int | None, reason: str, remote: bool) -> None:
        """Handle the end of the connection; no callback follows. ``code`` is None if neither side sent a close code."""

    def may_skip_ping(self) -> bool:
        """Return whether the ping that the peer has just sent may replace our next one."""
        return False

    def ping(self) -> None:
        self._pinged_at = self._clock.monotonic()
        self.ws.send_ping()

    def send_text(self, text: bytes) -> None:
        """Send a text message, in fragments if it is longer than `FRAGMENT_BYTES`."""
        if len(text) <= FRAGMENT_BYTES:
            self.ws.send(TEXT, text)
            return
        self._sent_fragments = True
        whole = memoryview(text)
        for start in range(0, len(text), FRAGMENT_BYTES):
            end = start + FRAGMENT_BYTES
            self.ws.send(WSMsgType.CONTINUATION if start else TEXT, whole[start:end], fin=end >= len(text))

    def send_close_frame(self, code: int, reason: str, *, remote: bool = False) -> None:
        """Start the closing handshake, or with ``remote`` answer the peer's. Only the first call has an effect."""
        if self._close_info is None:
            self._close_info = (code, reason, remote)
            self._fragments = None
            truncated = reason.encode(errors="replace")[:MAX_REASON_BYTES].decode(errors="ignore")
            self.ws.send_close(cast(Any, code), truncated)  # picows's enum lacks the application codes
            self._alarm.cancel()
            self._alarm.set(self._clock.monotonic() + CLOSE_SECONDS)

    def abort(self) -> None:
        self.ws.disconnect(graceful=False)

    # Callbacks from picows.

    def on_ws_connected(self, transport: WSTransport) -> None:
        self.ws = transport
        self._alarm.set(self._clock.monotonic() + PING_SECONDS)

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        kind = frame.msg_type
        if transport.is_close_frame_sent:
            if kind is WSMsgType.CLOSE:
                transport.disconnect()
        elif frame.rsv1 or frame.rsv2 or frame.rsv3:
            self.send_close_frame(PROTOCOL_ERROR, "reserved bits are set, and no extension was agreed on")
        elif kind is TEXT and frame.fin and self._fragments is None:
            self._on_whole_message(frame.get_payload_as_bytes(), True)
        else:
            self._on_other_frame(kind, frame.get_payload_as_bytes(), frame.fin)

    def on_ws_disconnected(self, transport: WSTransport) -> None:
        self._alarm.cancel()
        self._heartbeat.cancel()
        # The alarms refer to this object, which would keep its TLS buffers until a full garbage collection.
        self._alarm = self._heartbeat = Alarm(self._clock, lambda: None)
        if self._close_info is None and transport.is_close_frame_sent and (sent := transport.close_handshake.sent):
            self._close_info = (sent.code.value, sent.reason, False)  # picows detected a protocol error and closed
        self._close_info = self._close_info or (None, "the connection broke", False)
        self.on_disconnected(*self._close_info)

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused = False
        self._alive = True  # a peer that reads is alive, even if our ping is still queued
        if (ping := self._unanswered_ping) is not None:
            self._unanswered_ping = None
            self.ws.send_pong(ping)

    # Internals.

    def _on_whole_message(self, data: bytes, text: bool) -> None:
        self._alive = True
        if text and not data.isascii():
            try:
                data.decode()
            except UnicodeDecodeError as error:
                self.send_close_frame(INVALID_TEXT, f"a text message is not UTF-8 at byte {error.start}")
                return
        self.on_message(data, text)

    def _on_other_frame(self, kind: WSMsgType, data: bytes, last: bool) -> None:
        """Handle any frame other than an unfragmented text message: a close, ping, pong, fragment or binary message."""
        if kind in (WSMsgType.PING, WSMsgType.PONG) or not (data or last):
            self._count_control_frame()
        self._alive = True
        if self._control_frames > MAX_CONTROL_FRAMES:
            self.send_close_frame(
                POLICY, f"more than {MAX_CONTROL_FRAMES} pings, pongs and empty fragments in {PING_SECONDS:g} s"
            )
        elif kind is WSMsgType.CLOSE:
            code = int.from_bytes(data[:2]) if data else NORMAL
            self.send_close_frame(
                PROTOCOL_ERROR if code in INVALID_CLOSE_CODES else code, data[2:].decode(), remote=True
            )
            self.ws.disconnect()
        elif kind is WSMsgType.PING:
            self._on_ping(data)
        elif kind is not WSMsgType.PONG:
            self._on_fragment(kind, data, last)
        elif self._pinged_at is not None:
            self.on_round_trip(self._clock.monotonic() - self._pinged_at)
            self._pinged_at = None

    def _count_control_frame(self) -> None:
        now = self._clock.monotonic()
        if now >= self._counting_until:
            self._counting_until = now + PING_SECONDS
            self._control_frames = 0
        self._control_frames += 1

    def _on_ping(self, data: bytes) -> None:
        now = self._clock.monotonic()
        if self.paused:
            self._unanswered_ping = data
        else:
            self.ws.send_pong(data)
            if self.may_skip_ping():
                self._alarm.cancel()
                self._alarm.set(now + PING_SECONDS + LATE_PING_SECONDS)
        if self._sent_fragments:
            # While our pings wait behind the fragments, the peer's are its only sign of life. It sends no heartbeat if
            # it has only whole fragments, so we check halfway between its pings, where we cannot just miss one.
            self._sent_fragments = False
            self._alarm.cancel()
            self._alarm.set(now + PING_SECONDS / 2)
        # Waiting for a late ping must not keep a dead peer for more than two intervals.
        dead_at = now + 2 * PING_SECONDS
        self._answer_seconds = min(PING_SECONDS, dead_at - self._alarm.due)

    def _on_fragment(self, kind: WSMsgType, data: bytes, last: bool) -> None:
        if (kind is WSMsgType.CONTINUATION) == (self._fragments is None):
            self.send_close_frame(PROTOCOL_ERROR, "fragments are out of order")
            return
        whole, text = self._fragments = self._fragments or (bytearray(), kind is TEXT)
        whole += data
        if len(whole) > self._max_bytes:
            self.send_close_frame(TOO_BIG, f"frame too large: its fragments have more than {self._max_bytes} bytes")
        elif last:
            self._fragments = None
            self._on_whole_message(bytes(whole), text)

    def _check_liveness(self) -> None:
        """Abort the connection if it is closing or has shown no activity since the last ping; otherwise send the next
        ping."""
        wire = self.ws.underlying_transport
        if self._close_info is not None or wire.is_closing() or not (self._alive or self._has_progressed()):
            self._close_info = self._close_info or (None, "idle timeout", False)
            self.abort()
            return
        self._alive = False
        self.ping()
        now = self._clock.monotonic()
        read_space = self._free_read_space()
        if read_space != self._read_space:
            self._heartbeat.set(now + PING_SECONDS / 2)
        self._read_space, self._unsent = read_space, wire.get_write_buffer_size()
        self._alarm.set(now + self._answer_seconds)
        self._answer_seconds = PING_SECONDS

    def _has_progressed(self) -> bool:
        """Return whether part of a WebSocket frame was received or sent since the last ping. That shows a live peer
        even though pings and pongs are queued behind the frame."""
        unsent = self.ws.underlying_transport.get_write_buffer_size()
        return self._free_read_space() != self._read_space or unsent < self._unsent

    def _free_read_space(self) -> int:
        """Return the free bytes of the read buffer of the WebSocket library, picows. The value changes when part of a
        frame arrives, while picows reports only whole frames."""
        protocol = cast(asyncio.BufferedProtocol, self.ws.underlying_transport.get_protocol())
        return len(memoryview(protocol.get_buffer(-1)))

    def _send_heartbeat(self) -> None:
        """Send an extra WebSocket ping, so that a peer that may still be sending a frame does not consider this side
        dead.

        If a proxy has buffered that frame, our pings are the peer's only sign of life. One ping per interval could just
        miss the peer's own interval.
        """
        if self._close_info is None:
            self.ws.send_ping()
