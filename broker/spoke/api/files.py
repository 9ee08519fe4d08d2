"""The methods of `Spoke` that send and receive files."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from broker.protocol.topics.patterns import check_topic
from broker.runtime.files import StrPath
from broker.spoke.api.publishing import Publishing
from broker.spoke.files.results import Progress, ReceivedFile, SentFile

__all__ = ["Files"]


class Files(Publishing):
    async def send_file(self, topic: str, path: StrPath, *, progress: Progress | None = None) -> SentFile:
        """Publish a file as a series of events, and wait until the hub has acknowledged them.

        To learn who has it, call ``receipts(topic, sent.first, sent.last)`` with the result.

        Args:
            topic: Topic name. Publish nothing else to it.
            path: The file. It must not change until this method returns.
            progress: Called on the spoke's event loop with the acknowledged bytes and the file's size.
        Returns:
            The file's size and hash, and its first and last event.
        Raises:
            FileError: The file is larger than the topic retains, or has changed, or another sender's has replaced it.
            UsageError: The topic is invalid, or the file cannot be read.
            AccessDenied: This spoke may not publish to the topic.
            CallTimeout: The transfer has made no progress for 60 s.
            OperationNotFound: The hub is too old to support files.
        """
        from broker.spoke.files.sending import Sender

        self._check_open()
        check_topic(topic)
        return await self._owner.run(partial(Sender(self._runtime, self.publish, topic, Path(path)).send, progress))

    async def receive_file(
        self,
        topic: str,
        path: StrPath,
        *,
        until_changed: bool = False,
        timeout: float | None = None,
        progress: Progress | None = None,
    ) -> ReceivedFile:
        """Replace a path with the newest file of a topic, or wait for the first.

        The file is verified, and then replaces the path atomically. A later call resumes an interrupted one.

        Args:
            topic: Topic name.
            path: The file to create or replace. Its directory must exist.
            until_changed: Wait for a file that differs from the one at the path, also while none can be had.
            timeout: Seconds for the whole call; None waits indefinitely.
            progress: Called on the spoke's event loop with the bytes that have arrived and the file's size.
        Returns:
            The file's size, hash and sender, and whether the path has changed.
        Raises:
            FileError: The path cannot be written or another receiver has it. Without ``until_changed``, also if the
                sender has stopped halfway or the hub retains no whole file.
            UsageError: The topic is invalid, or the path is not a regular file.
            AccessDenied: This spoke may not subscribe to the topic.
            CallTimeout: The timeout has passed.
            OperationNotFound: The hub is too old to support files.
        """
        from broker.spoke.files.receiving import receiving

        async def receive() -> ReceivedFile:
            async with receiving(self._runtime, topic, Path(path)) as receiver:
                return await receiver.receive(until_changed=until_changed, timeout=timeout, progress=progress)

        self._check_open()
        check_topic(topic)
        return await self._owner.run(receive)
