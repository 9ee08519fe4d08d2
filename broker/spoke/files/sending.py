"""Publishes a file piece by piece."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import stat
from base64 import b64encode
from collections.abc import Awaitable, Callable
from dataclasses import replace
from io import BufferedReader
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from broker.errors import AccessDenied, FileError, UsageError
from broker.protocol.files import FileList, Piece, check_label, convert_once
from broker.protocol.timeouts import ProgressTimeout
from broker.runtime.files import describe_error
from broker.spoke.files.results import Progress, SentFile
from broker.spoke.files.search import list_files
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.publisher import Published

__all__ = ["Sender"]

log = logging.getLogger("broker.spoke")

STEP: Final = 23_040
"""The bytes in a piece. In base64 it fills a gossip batch of the default size, which members can resend."""
OVERHEAD: Final = 400
"""The bytes of a piece's event beside its data and its topic, at most."""
PIECES_PER_READ: Final = 64
TIMEOUT: Final = ProgressTimeout(60.0)
PROGRESS_INTERVAL: Final = 0.1

_locks = WeakValueDictionary[tuple[SpokeRuntime, str], asyncio.Lock]()
"""Makes a spoke's transfers on one topic take turns, because the pieces of each must be consecutive events."""


class Sender:
    """Sends one file to a topic. ``publish`` is the spoke's own method, so that its middleware applies."""

    def __init__(
        self,
        runtime: SpokeRuntime,
        publish: Callable[..., Awaitable[Published]],
        topic: str,
        path: Path,
        label: str | None,
    ) -> None:
        check_label(label)
        self._label = label
        self._runtime = runtime
        self._publish = publish
        self._topic = topic
        self._path = path
        self._first = self._last = Published("", 0)
        self._size = self._step = self._modified = 0

    async def send(self, progress: Progress | None) -> SentFile:
        async with _locks.setdefault((self._runtime, self._topic), asyncio.Lock()):
            with self._runtime.publisher.compressing(self._topic):
                return await self._send(progress)

    async def _send(self, progress: Progress | None) -> SentFile:
        with self._open() as file:
            status = os.fstat(file.fileno())
            self._size = status.st_size
            self._modified = status.st_mtime_ns
            files = await list_files(self._runtime, self._topic, TIMEOUT, size=self._size)
            self._step = min(STEP, self._runtime.link.max_frame_bytes // 2)  # leaves room for a middleware's headers
            self._check_fits(files)
            if files.warning:
                log.warning("%s: sending %s, but %s", self._topic, self._path, files.warning)
            sha256 = await self._hash_now(file)
            sending = asyncio.create_task(self._send_pieces(file, sha256))
            try:
                while progress is not None and not sending.done():
                    await asyncio.wait([sending], timeout=PROGRESS_INTERVAL)
                    progress(self._acknowledged(), self._size)
                await sending
            finally:
                sending.cancel()
        self._check_outcome(await list_files(self._runtime, self._topic, TIMEOUT), sha256)
        return SentFile(self._size, sha256, self._first, self._last)

    def _open(self) -> BufferedReader:
        try:
            if not stat.S_ISREG(mode := self._path.stat().st_mode):
                advice = "send a directory as an archive" if stat.S_ISDIR(mode) else "save its content to one first"
                raise UsageError(f"{self._path} is not a regular file; {advice}")
            return self._path.open("rb")
        except OSError as error:
            raise UsageError(f"{self._path} cannot be read: {describe_error(error, self._path)}") from None

    def _check_fits(self, files: FileList) -> None:
        events = max(1, -(-self._size // self._step))
        size = self._size * 4 // 3 + events * (OVERHEAD + len(self._topic)) + len((self._label or "").encode())
        if size > files.max_bytes or 0 < files.max_events < events:
            raise FileError(
                f"{self._path} was not sent: it needs {size} bytes in {events} events, more than the topic retains\n"
                f"{files.retention}"
            )

    async def _send_pieces(self, file: BufferedReader, sha256: str) -> None:
        size = self._size
        step = self._step
        digest = hashlib.sha256()

        def read(count: int) -> bytes:
            block = file.read(count)
            digest.update(block)
            return block

        file.seek(0)
        for start in range(0, max(size, 1), step * PIECES_PER_READ):
            wanted = min(step * PIECES_PER_READ, size - start)
            block = await asyncio.to_thread(read, wanted)
            offsets = range(0, max(wanted, 1), step)
            for at, text in zip(offsets, convert_once(_encode, (block[at : at + step] for at in offsets)), strict=True):
                piece = Piece(sha256, size, step, start + at, text)
                if len(block) < wanted or (
                    piece.is_last and not sha256 == digest.hexdigest() == await self._hash_now(file, sha256)
                ):
                    raise FileError(
                        f"{self._path} changed while it was being sent, so no receiver takes it; send it again"
                    )
                await self._send_piece(piece)

    async def _hash_now(self, file: BufferedReader, known: str = "") -> str:
        """Return the file's hash: the ``known`` one, unless the file has been modified since it was opened."""
        status = os.fstat(file.fileno())
        if known and (status.st_size, status.st_mtime_ns) == (self._size, self._modified):
            return known
        file.seek(0)
        return (await asyncio.to_thread(hashlib.file_digest, file, "sha256")).hexdigest()

    async def _send_piece(self, piece: Piece) -> None:
        if piece.is_last:
            piece = replace(piece, label=self._label, sent_at=round(self._runtime.link.clock.time(), 3))
        # The last piece is not queued behind others, or a cancelled transfer could still finish.
        confirm = piece.offset + 2 * piece.step >= piece.size
        # By stream even in a swarm: this uplink then carries the piece once, and compressed.
        try:
            sent = await self._publish(self._topic, piece.to_json(), carrier="stream", timeout=TIMEOUT, confirm=confirm)
        except AccessDenied:
            self._runtime.publisher.dismiss_refusals(self._topic)  # or the close would raise for the earlier pieces
            raise
        if piece.offset and sent != (self._last.epoch, self._last.seq + 1):
            raise FileError(f"this spoke published something else on {self._topic} while it was sending {self._path}")
        if not piece.offset:
            self._first = sent
        self._last = sent

    def _acknowledged(self) -> int:
        publication = self._runtime.publisher.publication_of(self._topic, self._last.epoch)
        pieces = 0 if publication is None else publication.acked + 1 - self._first.seq
        return max(0, min(pieces * self._step, self._size))

    def _check_outcome(self, files: FileList, sha256: str) -> None:
        newest = files.newest
        if newest is not None and newest.sha256 != sha256:
            raise FileError(
                f"{newest.author[:10]} sent another file to {self._topic} in the meantime. "
                f"Receivers end up with that one and not with {self._path}"
            )
        if newest is None or newest.oldest > newest.first:
            raise FileError(f"{self._path} was sent, but the hub has already deleted a part of it\n{files.retention}")
        for other in files.with_state("sending"):
            if other.sha256 != sha256:
                message = "%s: %s is sending another file, which will replace %s if it finishes"
                log.warning(message, self._topic, other.author[:10], self._path)


def _encode(contents: list[bytes]) -> list[str]:
    return [b64encode(content).decode() for content in contents]
