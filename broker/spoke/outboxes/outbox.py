"""`Outbox` and `BlockingOutbox`: what a program uses of an open outbox."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from broker.errors import Closed
from broker.protocol.timeouts import ProgressTimeout
from broker.protocol.topics.retention import event_options
from broker.runtime.files import StrPath
from broker.runtime.off_loop import finish_in_thread
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.outgoing import copy_headers, sending
from broker.spoke.topics.progress import hard_if_cancelled

if TYPE_CHECKING:  # only a program that opens an outbox loads these, and sqlite3
    from broker.spoke.outboxes.file import OutboxFile
    from broker.spoke.outboxes.manager import OutboxManager
    from broker.spoke.outboxes.sender import OutboxSender

__all__ = ["OUTBOX_BYTES", "BlockingOutbox", "Outbox", "OutboxBacklog", "open_outbox"]

OUTBOX_BYTES: Final = 256 * 1024 * 1024
FLUSH_TIMEOUT: Final = ProgressTimeout(30.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxBacklog:
    """A snapshot of the events that wait in an outbox.

    Attributes:
        events: The number of this key's events that the hub has not acknowledged, including refused ones.
        bytes: The part of the file that is in use, which ``max_bytes`` limits.
        foreign_events: The number of events of other keys, which are not sent.
        refused: The reason for each topic that cannot be sent to the connected hub.
        damaged_files: The damaged files that were set aside for this outbox, in any run, until they are removed.
    """

    events: int
    bytes: int
    foreign_events: int
    refused: Mapping[str, str]
    damaged_files: tuple[Path, ...] = ()


class _OpenOutbox:
    """The methods that need no hub, and so are the same in async and in blocking code."""

    def __init__(self, sender: OutboxSender, middleware: tuple[object, ...]) -> None:
        self._sender = sender
        self._middleware = middleware

    def add(
        self,
        topic: str,
        detail: Any = None,
        *,
        id: str | None = None,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Write an event to the disk, from where it is sent in the background.

        Any thread may call this. It blocks until the disk has the event, and never waits for the hub.

        Args:
            topic: Topic name, without wildcards.
            detail: Payload; must be serialisable as JSON.
            id: An id of your choice, which subscribers read as ``event.id``.
            key: Ordering key. A consumer group processes events with the same key in order.
            headers: Strings to send with the event, which subscribers read as ``event.headers``; at most 8 KiB.
        Raises:
            OutboxFull: The outbox or its disk is full. The event was not added.
            OutboxError: The file cannot be written.
            EventTooLarge: The event exceeds the frame limit.
            TopicError: The topic is invalid.
            ValueError: The payload is not JSON, the key is invalid, or the headers are too large.
            TypeError: The id, or a header's name or value, is not a string.
            Closed: The outbox is closed.
        """
        if not isinstance(id, str | None):
            raise TypeError(f"id must be a string, not {id!r:.60}; use str(id)")
        link = self._sender.runtime.link
        meta: dict[str, Any] = {} if id is None else {"id": id}
        meta["ts"] = int(link.clock.time() * 1000)
        meta |= event_options(key, None, "stream")
        with sending(self._middleware, "publish", topic, copy_headers(headers)) as sent:
            if sent:
                meta["headers"] = sent
            self._sender.file.add(topic, detail, meta, link.max_frame_bytes)
        self._sender.notify()

    def backlog(self) -> OutboxBacklog:
        """Return what waits in the outbox now. Any thread may call this, and it does not block."""
        file = self._sender.file
        return OutboxBacklog(
            events=file.events,
            bytes=file.used_bytes,
            foreign_events=file.foreign_events,
            refused={topic: str(refused.error) for topic, refused in self._sender.progress.refused.items()},
            damaged_files=file.damaged_files,
        )

    def discard_refused(self, topic: str) -> int:
        """Delete for good the events that keep a topic in `OutboxBacklog.refused`.

        That is the oldest event if it is too large or damaged, or all if the hub refuses the whole topic.

        Args:
            topic: Topic name.
        Returns:
            The number of deleted events; 0 if the topic is not refused.
        Raises:
            OutboxError: The file cannot be written.
            Closed: The outbox is closed.
        """
        self._sender.file.check_open()
        return self._sender.runtime.owner.call(partial(self._sender.discard_refused, topic))


class Outbox(_OpenOutbox):
    """A file of events that wait for the hub, as :meth:`Spoke.outbox` opens it."""

    async def flush(self, timeout: float | None = FLUSH_TIMEOUT) -> None:
        """Wait until the hub has acknowledged every event that this key has added so far, in any run.

        Whatever this raises, the unacknowledged events stay. A refusal is raised once the other topics are sent.

        Args:
            timeout: Seconds to wait; None waits indefinitely. The default, 30 s, starts again whenever the oldest event
                is acknowledged.
        Raises:
            CallTimeout: Events are still unacknowledged.
            AccessDenied: The hub does not allow a topic.
            EventTooLarge: An event exceeds the hub's frame limit.
            OutboxError: The file or an event cannot be read, or the hub has no store or acknowledges no events.
            Closed: The outbox or its spoke is closed.
        """
        await self._sender.flush(hard_if_cancelled(timeout))


class BlockingOutbox(_OpenOutbox):
    """A file of events that wait for the hub, as :meth:`Client.outbox` opens it. A ``with`` block closes it."""

    def __init__(
        self, manager: OutboxManager, file: OutboxFile, middleware: tuple[object, ...], loop: Callable[[], OwnerLoop]
    ) -> None:
        super().__init__(manager.attach(file, closes_with_spoke=True), middleware)
        self._manager = manager
        self._loop = loop
        """A method of the client, which also keeps that from being garbage-collected."""

    def flush(self, timeout: float | None = FLUSH_TIMEOUT) -> None:
        """Wait until the hub has acknowledged every event that this key has added so far, in any run.

        Args:
            timeout: Seconds to wait, as for `Outbox.flush`.
        Raises:
            BrokerError: Events are still in the outbox, as for `Outbox.flush`.
        """
        self._sender.file.check_open()
        self._loop().block(partial(self._sender.flush, timeout))

    def close(self) -> None:
        """Send for up to 3 s more, and release the file. Unacknowledged events stay in it."""
        try:
            if not self._sender.file.is_inherited:
                with suppress(Closed):
                    self._loop().block(self._sender.linger)
        finally:
            self._manager.release(self._sender)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.close()
        else:
            self._manager.release(self._sender)


@asynccontextmanager
async def open_outbox(
    manager: OutboxManager, middleware: tuple[object, ...], path: StrPath, max_bytes: int, adopt: bool
) -> AsyncIterator[Outbox]:
    """Keep an outbox open for a block."""
    opened: list[OutboxFile] = []
    try:
        await finish_in_thread(lambda: opened.append(manager.open_file(path, max_bytes, adopt)))
    except asyncio.CancelledError:
        if opened:  # the thread cannot be stopped, and would leave the file locked
            await finish_in_thread(opened[0].close)
        raise
    sender = manager.attach(opened[0], closes_with_spoke=False)
    try:
        yield Outbox(sender, middleware)
        await sender.linger()
    finally:
        await manager.release_in_thread(sender)
