"""RFC 6455 above picows, which reads frames: whole messages, pings, the closing handshake, and many frames in a write.

Not here: what a message means (connection.py).
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
import sys
from collections.abc import Sequence
from typing import Any, Final, cast

from picows import WSFrame, WSListener, WSMsgType, WSTransport

from broker.runtime.clock import Alarm, Clock

__all__ = ["QUIET", "Socket", "joined", "masked"]

PING_SECONDS: Final = 20.0
"""Proxies cut what is silent for 60 s. A peer that neither sends nor takes bytes between two pings is dead."""
CLOSE_SECONDS: Final = 1.0
MOST_SMALL_TALK: Final = 1_000
"""Pings, pongs and empty fragments from one ping of ours to the next: no other limit sees them."""
REASON_BYTES: Final = 123
NORMAL, PROTOCOL_ERROR, INVALID_TEXT, POLICY, TOO_BIG = 1000, 1002, 1007, 1008, 1009
NEVER_SENT: Final = (0, 1006)
"""Close codes that picows lets through."""
TEXT: Final = WSMsgType.TEXT

log = logging.getLogger("broker.transport")


class _CallbackErrors(logging.Logger):
    """A logger for picows that passes on only the exceptions raised by our callbacks, which picows catches.

    picows also logs each connection and each protocol error of a peer. We report and count those ourselves.
    """

    def handle(self, record: logging.LogRecord) -> None:
        if "WSListener." in record.msg:
            log.error("a WebSocket callback failed; its connection is closed", exc_info=sys.exception())


QUIET: Final = logging.LoggerAdapter(_CallbackErrors("picows", logging.WARNING))


def _header(size: int, mask: int) -> bytes:
    if size < 126:
        return struct.pack("!BB", 0x81, mask | size)
    return struct.pack("!BBH", 0x81, mask | 126, size) if size < 65_536 else struct.pack("!BBQ", 0x81, mask | 127, size)


def joined(texts: Sequence[bytes]) -> bytes:
    """Text messages as a server writes them: the same bytes for every client."""
    parts: list[bytes] = []
    for text in texts:
        parts += _header(len(text), 0), text
    return b"".join(parts)


def masked(texts: Sequence[bytes]) -> bytes:
    """The same as a client writes them, each with a mask of its own."""
    keys, plain, masks = os.urandom(4 * len(texts)), bytearray(), bytearray()
    for number, text in enumerate(texts):
        key, size = keys[4 * number : 4 * number + 4], len(text)
        head = _header(size, 0x80) + key
        plain += head + text
        masks += bytes(len(head)) + (key * (size // 4 + 1))[:size]
    return (int.from_bytes(plain) ^ int.from_bytes(masks)).to_bytes(len(plain))


class Socket(WSListener):
    """Either side of a WebSocket. Codes are the RFC's."""

    ws: WSTransport

    def __init__(self, clock: Clock, most_bytes: int) -> None:
        self._clock, self._most_bytes = clock, most_bytes
        self._alarm = Alarm(clock, self._look)
        self._begun: tuple[bytearray, bool] | None = None
        """The fragments so far, and whether they are text."""
        self._end: tuple[int | None, str, bool] | None = None
        self._unanswered: bytes | None = None
        self._pinged: float | None = None
        self._small_talk = 0
        self._lives = True
        self._read_space = self._unsent = 0
        """Free bytes of the read buffer and bytes in the write buffer, at the last ping."""
        self._heartbeat = Alarm(clock, self._send_heartbeat)
        self.paused = False

    def message(self, data: bytes, text: bool) -> None:
        raise NotImplementedError

    def measured(self, round_trip: float) -> None:
        """A ping was answered."""

    def gone(self, code: int | None, reason: str, remote: bool) -> None:
        """The last word. ``code`` is None when neither side said one."""

    def ping(self) -> None:
        self._pinged = self._clock.monotonic()
        self.ws.send_ping()

    def goodbye(self, code: int, reason: str, *, remote: bool = False) -> None:
        if self._end is None:
            self._end, self._begun = (code, reason, remote), None
            fits = reason.encode(errors="replace")[:REASON_BYTES].decode(errors="ignore")
            self.ws.send_close(cast(Any, code), fits)  # its enum lacks the codes of applications
            self._alarm.cancel()
            self._alarm.set(self._clock.monotonic() + CLOSE_SECONDS)

    def abort(self) -> None:
        self.ws.disconnect(graceful=False)

    # What picows tells.

    def on_ws_connected(self, transport: WSTransport) -> None:
        self.ws = transport
        self._alarm.set(self._clock.monotonic() + PING_SECONDS)

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        kind = frame.msg_type
        if transport.is_close_frame_sent:
            if kind is WSMsgType.CLOSE:
                transport.disconnect()
        elif frame.rsv1 or frame.rsv2 or frame.rsv3:
            self.goodbye(PROTOCOL_ERROR, "reserved bits are set, and no extension was agreed on")
        elif kind is TEXT and frame.fin and self._begun is None:
            self._whole(frame.get_payload_as_bytes(), True)
        else:
            self._other(kind, frame.get_payload_as_bytes(), frame.fin)

    def on_ws_disconnected(self, transport: WSTransport) -> None:
        self._alarm.cancel()
        self._heartbeat.cancel()
        if self._end is None and transport.is_close_frame_sent and (sent := transport.close_handshake.sent):
            self._end = (sent.code.value, sent.reason, False)  # picows has found the fault
        self._end = self._end or (None, "the connection broke", False)
        self.gone(*self._end)

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused, self._lives = False, True  # who reads lives, though our ping may be far behind
        if (ping := self._unanswered) is not None:
            self._unanswered = None
            self.ws.send_pong(ping)

    # Inside.

    def _whole(self, data: bytes, text: bool) -> None:
        self._lives = True
        if text and not data.isascii():
            try:
                data.decode()
            except UnicodeDecodeError as error:
                self.goodbye(INVALID_TEXT, f"a text message is not UTF-8 at byte {error.start}")
                return
        self.message(data, text)

    def _other(self, kind: WSMsgType, data: bytes, last: bool) -> None:
        self._small_talk += kind in (WSMsgType.PING, WSMsgType.PONG) or not (data or last)
        self._lives = True
        if self._small_talk > MOST_SMALL_TALK:
            self.goodbye(POLICY, f"more than {MOST_SMALL_TALK} pings, pongs and empty fragments in {PING_SECONDS:g} s")
        elif kind is WSMsgType.CLOSE:
            code = int.from_bytes(data[:2]) if data else NORMAL
            self.goodbye(PROTOCOL_ERROR if code in NEVER_SENT else code, data[2:].decode(), remote=True)
            self.ws.disconnect()
        elif kind is WSMsgType.PING:
            if self.paused:
                self._unanswered = data
            else:
                self.ws.send_pong(data)
        elif kind is not WSMsgType.PONG:
            self._fragment(kind, data, last)
        elif self._pinged is not None:
            self.measured(self._clock.monotonic() - self._pinged)
            self._pinged = None

    def _fragment(self, kind: WSMsgType, data: bytes, last: bool) -> None:
        if (kind is WSMsgType.CONTINUATION) == (self._begun is None):
            self.goodbye(PROTOCOL_ERROR, "fragments are out of order")
            return
        whole, text = self._begun = self._begun or (bytearray(), kind is TEXT)
        whole += data
        if len(whole) > self._most_bytes:
            self.goodbye(TOO_BIG, f"frame too large: its fragments have more than {self._most_bytes} bytes")
        elif last:
            self._begun = None
            self._whole(bytes(whole), text)

    def _look(self) -> None:
        wire = self.ws.underlying_transport
        if self._end is not None or wire.is_closing() or not (self._lives or self._has_progressed()):
            self._end = self._end or (None, "idle timeout", False)
            self.abort()
            return
        self._lives, self._small_talk = False, 0
        self.ping()
        now, read_space = self._clock.monotonic(), self._free_read_space()
        if read_space != self._read_space:
            self._heartbeat.set(now + PING_SECONDS / 2)
        self._read_space, self._unsent = read_space, wire.get_write_buffer_size()
        self._alarm.set(now + PING_SECONDS)

    def _has_progressed(self) -> bool:
        """Return whether part of a frame has arrived or left since the last ping. Pings and pongs wait behind it."""
        unsent = self.ws.underlying_transport.get_write_buffer_size()
        return self._free_read_space() != self._read_space or unsent < self._unsent

    def _free_read_space(self) -> int:
        """Return the free bytes of picows's read buffer. It reports only whole frames, but this changes sooner."""
        protocol = cast(asyncio.BufferedProtocol, self.ws.underlying_transport.get_protocol())
        return len(memoryview(protocol.get_buffer(-1)))

    def _send_heartbeat(self) -> None:
        """Send an extra ping while a frame may be arriving. If a proxy has buffered that frame, our pings are its
        sender's only sign of life, and one per interval could just miss the sender's interval."""
        if self._end is None:
            self.ws.send_ping()
