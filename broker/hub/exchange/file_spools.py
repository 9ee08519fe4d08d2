"""Owns the spools of large files, and fills each while its file is uploaded.

An exchange or a patch then needs no read from the store. A spool that lacks pieces, as after a restart, is continued by
the first exchange of its file (sources.py). It lasts until the store deletes the send or the spool is evicted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.exchange.spool import Spool, Spools
from broker.hub.files import PIECE_MARK, FileSearch, decode_contents
from broker.hub.store import StoredRun
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.protocol.codec import decode
from broker.protocol.exchange.messages import MAX_PIECES, MAX_STEP
from broker.protocol.files import Piece, Transfer, convert_once

__all__ = ["FileSpools"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

MIN_SPOOLED_BYTES: Final = 4 * MIB
"""The size below which the cache in memory suffices for a file."""
MAX_WAITING_BYTES: Final = 32 * MIB
"""The most bytes of events that wait to be spooled. Spools never slow an upload down: they fall behind instead."""


class FileSpools(StoreListener):
    """The spools of files on the ``disk``. A hub without a data directory has none."""

    def __init__(self, disk: Spools | None, files: FileSearch, store: TopicStore) -> None:
        self._disk = disk
        self._files = files
        self._store = store
        self._by_topic: dict[str, dict[Transfer, Spool]] = {}
        self._waiting_bytes = 0
        self._is_listening = False

    def watch_uploads(self) -> None:
        """Begin to look at what is stored. Until then, a hub without files does no work here for an event."""
        if self._disk and not self._is_listening:
            self._is_listening = True
            self._store.add_listener(self)

    def find(self, topic: str, transfer: Transfer) -> Spool | None:
        spool = self._by_topic.get(topic, {}).get(_identify(transfer))
        return None if spool is None or spool.is_closed else spool

    def open(self, topic: str, transfer: Transfer) -> Spool | None:
        """Return a file's spool, which is new if it had none. Return None if it can have none."""
        if spool := self.find(topic, transfer):
            return spool
        if spool := self.open_unlisted(topic, transfer, is_patch=False):
            self.watch_uploads()  # also for the deletion of the send
            for name in list(self._by_topic):
                self._drop(name, lambda _: False)
            self._by_topic.setdefault(topic, {})[_identify(transfer)] = spool
        return spool

    def open_unlisted(self, topic: str, transfer: Transfer, *, is_patch: bool) -> Spool | None:
        """Return a spool that the caller must close, unless the file is small or its topic is kept only in memory."""
        if self._disk is None or transfer.size < MIN_SPOOLED_BYTES or not self._files.is_stored(topic):
            return None
        return self._disk.open(is_patch=is_patch)

    def read_pieces(
        self,
        topic: str,
        transfer: Transfer,
        indexes: Sequence[int],
        convert: Callable[[list[bytes]], T],
        then: Callable[[T | None], None],
    ) -> None:
        """Do what `FileSearch.read_pieces` does, but from the file's spool if that has the pieces."""

        def from_store() -> None:
            self._files.read_pieces(topic, transfer, indexes, convert, then)

        spool = self.find(topic, transfer)
        if spool and max(indexes) < spool.count:
            spool.unpack(indexes, transfer.step, convert, lambda done: from_store() if done is None else then(done))
        else:
            from_store()

    # Uploads.

    def on_stored(self, written: Mapping[StoredTopic, list[StoredRun]]) -> None:
        for topic, runs in written.items():
            for run in runs:
                if run.frames and PIECE_MARK in run.frames[0]:
                    self._on_pieces(topic.name, run)

    def _on_pieces(self, topic: str, run: StoredRun) -> None:
        """Spool a run that begins a file, or that continues exactly where the file's spool ends."""
        piece = Piece.of(decode(run.frames[0]).detail)
        if piece is None or piece.step > MAX_STEP:
            return
        index = piece.offset // piece.step
        first = run.first - index
        transfer = Transfer(piece.sha256, piece.size, piece.step, run.publisher, run.epoch, first, first, "sending")
        if transfer.count > MAX_PIECES:
            return
        spool = self.find(topic, transfer) if index else self.open(topic, transfer)
        if spool is None or spool.is_full or spool.count != index:
            return
        if self._waiting_bytes + run.size > MAX_WAITING_BYTES:
            log.info("%s: the upload outruns its spool, so the hub will read the rest of it from the store", topic)
            return
        frames = run.frames[: transfer.count - index]
        self._waiting_bytes += run.size
        spool.append_later(len(frames), partial(_pack, transfer, index, frames), partial(self._on_spooled, run.size))

    def _on_spooled(self, size: int, _is_kept: bool | None) -> None:
        self._waiting_bytes -= size

    # Deletions. Nothing may be served that the store has deleted.

    def on_events_removed(self, topic: str) -> None:
        self._drop(topic, partial(self._files.is_cut, topic))

    def on_topic_deleted(self, topic: str) -> None:
        self._drop(topic, lambda _: True)

    def _drop(self, topic: str, is_gone: Callable[[Transfer], bool]) -> None:
        """Close the spools of a topic's sends that are gone, and forget those that were evicted."""
        spools = self._by_topic.get(topic, {})
        for transfer in [one for one, spool in spools.items() if spool.is_closed or is_gone(one)]:
            spools.pop(transfer).close()
        if not spools:
            self._by_topic.pop(topic, None)


def _identify(transfer: Transfer) -> Transfer:
    """Return a transfer without the fields that change during its upload."""
    content = transfer.sha256, transfer.size, transfer.step
    return Transfer(*content, transfer.author, transfer.epoch, transfer.first, transfer.first, "finished")


def _pack(transfer: Transfer, first: int, frames: list[bytes]) -> list[bytes] | None:
    """Return the compressed pieces in some events, or None if one is not the piece that belongs there."""
    details = [decode(frame).detail for frame in frames]
    contents = decode_contents(transfer, range(first, first + len(frames)), details)
    return None if contents is None else convert_once(ext.pack_pieces, contents)
