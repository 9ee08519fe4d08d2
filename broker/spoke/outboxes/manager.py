"""Opens and closes a spoke's outboxes, and passes them what the hub says."""

from __future__ import annotations

import logging
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any, Final

from broker.errors import OutboxDamaged
from broker.protocol.messages import AckListMessage, AckMessage
from broker.protocol.text import format_count
from broker.protocol.topics.verdict import Repair
from broker.runtime.files import StrPath
from broker.runtime.off_loop import finish_in_thread
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.outboxes.file import OutboxFile
from broker.spoke.outboxes.rescue import set_aside
from broker.spoke.outboxes.sender import OutboxSender
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.publisher import REFUSAL_CODES

__all__ = ["OutboxManager"]

log = logging.getLogger("broker.spoke")

MIN_BYTES: Final = 16 * 1024
"""The lowest limit of an outbox. An empty file takes a part of it, and the error catches a forgotten unit."""


class OutboxManager(Component):
    """The component for all open outboxes of a spoke. It is created for the first, and outlives the spoke's runs."""

    def __init__(self, runtime: SpokeRuntime) -> None:
        self._senders: tuple[OutboxSender, ...] = ()
        self.follow(runtime)

    def follow(self, runtime: SpokeRuntime) -> None:
        """Send through this run of the spoke, after the previous one has closed."""
        self._runtime = runtime
        self._senders = tuple(sender for sender in self._senders if not sender.file.is_inherited)
        for sender in self._senders:
            sender.runtime = runtime
        controls = {"topic.ack": self._on_ack, "topic.acks": self._on_ack_list, "topic.rewind": self._on_rewind}
        runtime.add_last(self, controls)
        runtime.repairs.consult(self._on_repair)
        runtime.publisher.outbox_queues = lambda: [sender.queue for sender in self._senders]

    # In any thread.

    def open_file(self, path: StrPath, max_bytes: int, adopt: bool) -> OutboxFile:
        """Open a file for the spoke's key. This reads all of it, and replaces it if it is damaged."""
        if type(max_bytes) is not int or max_bytes < MIN_BYTES:
            raise ValueError(f"max_bytes must be a whole number of bytes, at least {MIN_BYTES}; got {max_bytes!r:.60}")
        if not isinstance(adopt, bool):  # "false" from the environment must not adopt
            raise TypeError(f"adopt must be True or False, not {adopt!r:.60}")
        link = self._runtime.link
        now_ms = int(link.clock.time() * 1000)
        path = Path(path).resolve()
        open_it = partial(OutboxFile, path, link.future_node_id, max_bytes, adopt=adopt, now_ms=now_ms)
        try:
            file = open_it()
        except OutboxDamaged as damage:  # a device that does not start cannot be repaired from afar
            set_aside(path, damage)
            return open_it()
        if names := ", ".join(one.name for one in file.damaged_files):
            log.warning("the outbox %s was damaged, and may have lost events; check and remove %s", path, names)
        return file

    def attach(self, file: OutboxFile, *, closes_with_spoke: bool) -> OutboxSender:
        """Send a file's events whenever the spoke is connected, until `release`."""
        sender = OutboxSender(file, self._runtime, closes_with_spoke=closes_with_spoke)
        self._runtime.owner.post(partial(self._attach, sender))
        return sender

    def release(self, sender: OutboxSender) -> None:
        """Stop sending an outbox's events, and close its file."""
        if not sender.file.is_inherited:
            self._runtime.owner.call(partial(self._release, sender))

    async def release_in_thread(self, sender: OutboxSender) -> None:
        """Do what `release` does, without blocking the caller's event loop while the file is flushed."""
        owner = self._runtime.owner
        if sender.file.is_inherited or not owner.call(partial(self._detach, sender)):
            return
        try:
            await finish_in_thread(sender.file.close)
        finally:
            owner.call(partial(self._on_released, sender))

    def gauges(self) -> Counter[str]:
        """Return the sums over the open outboxes, for the metrics."""
        sums = Counter[str]()
        for sender in self._senders:
            sums["events"] += sender.file.events
            sums["bytes"] += sender.file.used_bytes
            sums["limit_bytes"] += sender.file.max_bytes
            sums["foreign_events"] += sender.file.foreign_events
            sums["damaged_files"] += len(sender.file.damaged_files)
            sums["refused_topics"] += len(sender.progress.refused)
        return sums

    # On the spoke's event loop.

    def _attach(self, sender: OutboxSender) -> None:
        self._senders = (*self._senders, sender)
        if self._runtime.link.up:
            sender.start()

    def _release(self, sender: OutboxSender) -> None:
        if self._detach(sender):
            sender.file.close()
            self._on_released(sender)

    def _detach(self, sender: OutboxSender) -> bool:
        """Stop sending an outbox's events. Return False if that was done already."""
        if sender not in self._senders:
            return False
        self._senders = tuple(other for other in self._senders if other is not sender)
        sender.stop()
        return True

    def _on_released(self, sender: OutboxSender) -> None:
        sender.on_released()
        if count := sender.file.events:
            log.warning("the outbox %s keeps %s for the next run", sender.file.path, format_count(count, "event"))

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        for sender in self._senders:
            sender.start()

    def on_hub_disconnected(self) -> None:
        for sender in self._senders:
            sender.queue.reset()
            sender.wake()

    def on_hub_writable(self) -> None:
        for sender in self._senders:
            sender.wake()

    def on_refusal(self, refusal: HubRefusal) -> None:
        if refusal.is_wait:
            for sender in self._senders:
                sender.queue.on_held(refusal.about, refusal.message, self._runtime.link.clock.monotonic())
                sender.wake()
        elif refusal.code in REFUSAL_CODES and refusal.action in (None, "publish"):
            for sender in self._senders:
                sender.queue.on_denied(refusal.about, refusal.message)
                sender.wake()

    def on_access_changed(self) -> None:
        for sender in self._senders:
            sender.queue.ask_again()
            sender.wake()

    def close(self) -> None:
        for sender in self._senders:
            if sender.closes_with_spoke:
                self._release(sender)
            else:
                sender.stop()

    def _on_ack(self, detail: Any) -> None:
        self._apply_acks([AckMessage.read(detail)])

    def _on_ack_list(self, detail: Any) -> None:
        self._apply_acks(AckListMessage.read(detail).acks)

    def _apply_acks(self, acks: list[AckMessage]) -> None:
        now = self._runtime.link.clock.monotonic()
        for sender in self._senders:
            for ack in acks:
                if ack.storeless:
                    sender.queue.on_storeless(ack.topic, ack.epoch, now)
                else:
                    sender.queue.on_ack(ack.topic, ack.epoch, ack.seq, now)
            sender.wake()

    def _on_rewind(self, detail: Any) -> None:
        for sender in self._senders:
            sender.queue.on_rewind()
            sender.wake()

    def _on_repair(self, repair: Repair) -> int:
        """Have requested events sent, and return the number up to which no outbox has them."""
        for sender in self._senders:
            if (deleted := sender.queue.on_repair(repair.topic, repair.epoch, repair.last)) is not None:
                sender.wake()
                return min(deleted, repair.last)
        may_come_later = any(sender.file.events for sender in self._senders)
        return 0 if may_come_later else repair.last
