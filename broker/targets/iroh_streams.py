"""Sends and receives frames for an event target on a connection of another iroh library, such as PyPI's ``iroh``.

The connection must have the minimal interface of the base specification: ``open_bi`` and ``accept_bi``, which return a
``(send, recv)`` pair or an object with ``send()`` and ``recv()``; ``write_all`` and ``read_exact`` on those streams;
and ``remote_node_id()`` or ``remote_id()``. These are used if present: ``read`` (for large reads), ``close``,
``closed``, ``close_reason``, ``finish``, ``stopped`` and datagrams.

Data is read eagerly and written in large chunks, because of measurements on PyPI's iroh 1.2.0: a write costs 100 ns per
byte under the GIL plus two thread switches, and its reader fails once about 4,100 small writes are unread. Every wait
that the peer controls has a deadline.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Callable
from typing import Any, NoReturn, cast

from broker.errors import Closed, ConnectionLost, EventTooLarge, FrameError
from broker.protocol.codec import MAX_FRAME_BYTES, FrameReader, frame
from broker.protocol.wire import CloseCode
from broker.targets.event_target import Close
from broker.targets.remote import Receiver

__all__ = ["StreamTransport", "open_stream"]

log = logging.getLogger("broker.targets")

OPEN_TIMEOUT = 10.0
"""Seconds within which the peer of a new connection must open the stream, or allow this side to open it."""
FRAME_TIMEOUT = 30.0
"""Seconds for which a partly received frame may stall before its connection is closed. On an accepted connection, the
first frame counts as started when the stream opens."""
MIN_FRAME_RATE = 1_000
"""The minimum average rate, in bytes per second, at which a frame must arrive after a grace period of one frame
timeout. It limits how long a slow sender can occupy a buffer. The Rust extension applies the same rule."""
WRITE_TIMEOUT = 30.0
"""Seconds within which the peer must accept one written chunk. Otherwise its connection is closed."""
CLOSE_TIMEOUT = 1.0
"""Seconds for which closing waits for the peer to acknowledge the last bytes, or to send its close code."""

WRITE_QUEUE_BYTES = 1_048_576
"""Capacity of a connection's send queue. An empty queue accepts any single frame, so the largest frame always fits."""
MAX_WRITE_BYTES = 32_768
"""Maximum bytes in one write to a QUIC stream. A write of this size blocks the event loop for 3 ms in PyPI's iroh,
which copies byte by byte."""
MAX_READ_BYTES = 262_144
"""Maximum bytes in one read from a QUIC stream, if the iroh library can return whatever data is available."""
MAX_REASON_BYTES = 256

_CLOSED_BY_PEER = re.compile(r"closed by peer: (?:(?P<reason>.*) \(code (?P<code>\d+)\)|(?P<bare>\d+))", re.DOTALL)


class _Terminate(Exception):
    """Raised in one of a connection's tasks to stop all of them. ``close`` describes how the connection ended."""

    def __init__(self, close: Close) -> None:
        self.close = close


async def open_stream(connection: Any, *, accepted: bool, open_timeout: float) -> tuple[Any, Any]:
    """Open or accept a connection's bidirectional stream, and return its (send, recv) halves. Raise ConnectionLost if
    the connection ends first, or, with code 37, after ``open_timeout`` seconds."""
    try:
        async with asyncio.timeout(open_timeout):
            stream = await (connection.accept_bi() if accepted else connection.open_bi())
    except TimeoutError:
        problem = "opened no stream" if accepted else "allowed no stream to be opened"
        reason = f"the peer {problem} within {open_timeout:g} s"
        _close_connection(connection, CloseCode.NO_STREAM, reason)
        raise ConnectionLost(reason, close_code=CloseCode.NO_STREAM, reason=reason) from None
    except Exception as error:
        close = _describe_close(connection, error)
        raise ConnectionLost(
            f"the connection ended before its stream was open: {close.reason}",
            close_code=close.code,
            reason=close.reason,
        ) from error
    return stream if isinstance(stream, tuple) else (stream.send(), stream.recv())


class StreamTransport:
    """A :class:`~broker.targets.remote.FrameTransport` over one stream of another iroh library. Its reader and writer
    tasks run until either side closes the connection."""

    def __init__(
        self,
        connection: Any,
        stream: tuple[Any, Any],
        *,
        accepted: bool,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        frame_timeout: float = FRAME_TIMEOUT,
        write_timeout: float = WRITE_TIMEOUT,
        queue_bytes: int = WRITE_QUEUE_BYTES,
    ) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._connection = connection
        self._accepted = accepted
        self._send, self._recv = stream
        self._frame_timeout = frame_timeout
        self._write_timeout = write_timeout
        self._queue_bytes = queue_bytes
        self.node_id = _node_id(connection)
        self._out = bytearray()
        self._unread = 0
        """The bytes of the current frame that remain to be read, if the iroh library has only ``read_exact``."""
        self._writing = 0
        self._refused = False
        self._ending: Close | None = None
        self._work = asyncio.Event()
        self._listening = asyncio.Event()
        self._ended = False

    def attach(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._runner = asyncio.create_task(self._run(), name=f"iroh-event-target-{self.node_id[:8]}")

    def listen(self) -> None:
        self._listening.set()

    def send(self, payload: bytes) -> bool:
        if self._ended or self._ending is not None:
            return False
        queued = len(self._out) + self._writing
        if queued and queued + len(payload) + 4 > self._queue_bytes:
            self._refused = True
            return False
        self._out += frame(payload)
        self._work.set()
        return True

    def send_datagram(self, payload: bytes) -> None:
        limit = self._datagram_limit()
        if limit is not None and len(payload) > limit:
            raise EventTooLarge(
                f"the event is {len(payload)} bytes and the datagram limit is {limit}; send it reliably, or send less",
                size=len(payload),
                limit=limit,
            )
        try:
            self._connection.send_datagram(payload)
        except Exception as error:
            # The connection has closed or the path's size limit has just shrunk; a datagram may be lost anyway.
            log.debug("a datagram was not sent: %s", _error_text(error))

    def fail(self, error: FrameError) -> None:
        self._finish(Close(error.close_code, str(error), remote=False, error=error))
        self._runner.cancel()

    async def end(self, code: int, reason: str) -> None:
        if self._ending is None and not self._ended:
            self._ending = Close(code, reason, remote=False, error=None)
            self._work.set()
        done, _ = await asyncio.wait([self._runner], timeout=2 * CLOSE_TIMEOUT)
        if not done:
            self._finish(Close(code, reason, remote=False, error=None))
            self._runner.cancel()
            await asyncio.wait([self._runner])

    # Reader and writer tasks.

    async def _run(self) -> None:
        jobs = [self._read(), self._write(), self._refuse_streams()]
        if hasattr(self._connection, "read_datagram"):
            jobs.append(self._read_datagrams())
        try:
            async with asyncio.TaskGroup() as group:
                for job in jobs:
                    group.create_task(job)
        except* _Terminate as group_error:
            self._finish(cast("_Terminate", group_error.exceptions[0]).close)
        except* asyncio.CancelledError:
            self._finish(_internal_close("cancelled"))
        except* Exception:
            log.exception("an event target failed; its connection is closed")
            self._finish(_internal_close("internal error"))

    async def _read(self) -> None:
        """Pass on the frames that arrive, until the stream ends or fails."""
        await self._listening.wait()
        loop = asyncio.get_running_loop()
        reader = FrameReader(self.max_frame_bytes)
        partial_bytes = 0
        # When the awaited frame began, or None while none is due. A peer that has dialled us owes its first at once.
        began = loop.time() if self._accepted else None
        while True:
            deadline = None
            if began is not None:
                # Each byte earns time at MIN_FRAME_RATE, but no pause may exceed the frame timeout.
                deadline = min(began + partial_bytes / MIN_FRAME_RATE, loop.time()) + self._frame_timeout
            data = await self._read_some(deadline)
            if not data:
                await self._on_stream_end(reader)
            frames = self._parse_or_terminate(reader.feed, data)
            partial_bytes += len(data) - sum(len(frame) + 4 for frame in frames)
            if frames:
                self._receiver.on_frames(frames)
            if reader.fault is not None:
                self._raise_protocol_error(reader.fault)
            if frames or began is None:
                began = loop.time() if partial_bytes else None

    async def _read_some(self, deadline: float | None) -> bytes:
        """Read the available bytes from the QUIC stream before ``deadline``. If the iroh library has only
        ``read_exact``, read the next header or chunk of a frame."""
        try:
            async with asyncio.timeout_at(deadline):
                if hasattr(self._recv, "read"):
                    return bytes(await self._recv.read(MAX_READ_BYTES))
                return await self._read_exact()
        except TimeoutError:
            problem = (
                f"a frame was silent for {self._frame_timeout:g} s, or slower than {MIN_FRAME_RATE} bytes a second"
            )
            self._raise_protocol_error(FrameError(problem, close_code=CloseCode.FRAME_TOO_SLOW))
        except _Terminate:
            raise
        except Exception as error:
            raise _Terminate(_describe_close(self._connection, error)) from error

    async def _read_exact(self) -> bytes:
        if not self._unread:
            header = bytes(await self._recv.read_exact(4))
            self._unread = int.from_bytes(header, "big")  # FrameReader rejects an invalid size before the next read
            return header
        # Progress is visible only between reads, so read what the slowest allowed peer sends in half the timeout.
        size = int(min(self._unread, max(MIN_FRAME_RATE, MIN_FRAME_RATE * self._frame_timeout / 2)))
        self._unread -= size
        return bytes(await self._recv.read_exact(size))

    async def _on_stream_end(self, reader: FrameReader) -> NoReturn:
        """Terminate the connection after the peer has finished its stream, waiting briefly for the peer's
        close code."""
        self._parse_or_terminate(lambda _: reader.finish(), b"")
        if hasattr(self._connection, "closed"):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT):
                    await self._connection.closed()
                raise _Terminate(_describe_close(self._connection, None))
        raise _Terminate(Close(CloseCode.NORMAL, "the peer ended its stream", remote=True, error=None))

    def _parse_or_terminate(self, read: Callable[[bytes], Any], data: bytes) -> Any:
        try:
            return read(data)
        except FrameError as error:
            self._raise_protocol_error(error)

    def _raise_protocol_error(self, error: FrameError) -> NoReturn:
        raise _Terminate(Close(error.close_code, str(error), remote=False, error=error)) from error

    async def _write(self) -> None:
        while True:
            await self._work.wait()
            self._work.clear()
            while self._out:
                await self._write_chunk()
            if self._ending is not None:
                await self._finish_stream()
                raise _Terminate(self._ending)

    async def _write_chunk(self) -> None:
        chunk = bytes(self._out[:MAX_WRITE_BYTES])
        del self._out[:MAX_WRITE_BYTES]
        self._writing = len(chunk)
        try:
            async with asyncio.timeout(self._write_timeout):
                await self._send.write_all(chunk)
        except TimeoutError:
            problem = f"the peer read nothing for {self._write_timeout:g} s"
            self._raise_protocol_error(FrameError(problem, close_code=CloseCode.SLOW_CONSUMER))
        except Exception as error:
            raise _Terminate(_describe_close(self._connection, error)) from error
        self._writing = 0
        if self._refused and len(self._out) <= self._queue_bytes // 2:
            self._refused = False
            self._receiver.on_drained()

    async def _finish_stream(self) -> None:
        """Finish the send stream and wait for the peer's acknowledgement, because closing a QUIC connection discards
        data in flight."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self._send.finish()
                await self._send.stopped()

    async def _refuse_streams(self) -> None:
        """Close the connection if the peer opens a second stream."""
        try:
            await self._connection.accept_bi()
        except Exception as error:
            log.debug("no more streams: %s", _error_text(error))  # the reader task reports how the connection ended
        else:
            self._raise_protocol_error(
                FrameError("a second stream on one connection", close_code=CloseCode.SECOND_STREAM)
            )

    async def _read_datagrams(self) -> None:
        await self._listening.wait()
        while True:
            try:
                payload = bytes(await self._connection.read_datagram())
            except Exception as error:
                log.debug("no more datagrams: %s", _error_text(error))
                return
            self._receiver.on_datagram(payload)

    # Closing.

    def _finish(self, close: Close) -> None:
        if self._ended:
            return
        self._ended = True
        _close_connection(self._connection, close.code or CloseCode.NORMAL, close.reason)
        self._receiver.on_closed(close)

    def _datagram_limit(self) -> int | None:
        """Return the size limit of a datagram in bytes: 0 if datagrams are unsupported, or None if the iroh library
        does not report a limit."""
        if not hasattr(self._connection, "send_datagram"):
            return 0
        if not hasattr(self._connection, "max_datagram_size"):
            return None
        return int(self._connection.max_datagram_size() or 0)


def _internal_close(reason: str) -> Close:
    return Close(CloseCode.INTERNAL, reason, remote=False, error=Closed(f"the event target was closed: {reason}"))


def _node_id(connection: Any) -> str:
    name = "remote_node_id" if hasattr(connection, "remote_node_id") else "remote_id"
    return str(getattr(connection, name)())


def _close_connection(connection: Any, code: int, reason: str) -> None:
    """Close another iroh library's connection, ignoring errors. The minimal interface that such a connection must have
    lacks ``close``, and the connection may already be closed."""
    if hasattr(connection, "close"):
        with contextlib.suppress(Exception):
            connection.close(int(code), reason.encode()[:MAX_REASON_BYTES])


def _describe_close(connection: Any, error: Exception | None) -> Close:
    """Build the `Close` for an ended connection by parsing the close reason text of PyPI's iroh. Without a close code
    in it, assume that the network path failed."""
    text = ""
    if hasattr(connection, "close_reason"):
        with contextlib.suppress(Exception):
            text = str(connection.close_reason() or "")
    if (match := _CLOSED_BY_PEER.fullmatch(text)) is not None:
        code = int(match["code"] or match["bare"])
        reason = match["reason"] or ""
        lost = ConnectionLost(f"the peer closed the connection: {reason} (code {code})", close_code=code, reason=reason)
        return Close(code, reason, remote=True, error=None if code == CloseCode.NORMAL else lost)
    reason = text or (_error_text(error) if error is not None else "the connection is gone")
    return Close(None, reason, remote=True, error=ConnectionLost(f"the connection was lost: {reason}", reason=reason))


def _error_text(error: Exception) -> str:
    """Return an exception's message. PyPI's IrohError provides it only through ``message()``."""
    message = getattr(error, "message", None)
    return str(message()) if callable(message) else str(error) or type(error).__name__
