"""Finds the events of a topic that the default age spares: its last value, its newest file, and the earlier files from
which patches are made.

It reads the store alone, so it does not depend on what a hub has seen since its start. Where sends overlap it spares
more than the searches of files.py can reach, because an engine deletes only a topic's oldest events.
"""

from __future__ import annotations

from typing import Final

from broker.hub.files import MAX_EARLIER, MAX_EARLIER_SENDS, PIECE_MARK
from broker.hub.store import StoredRun, StoreReader
from broker.protocol.codec import decode
from broker.protocol.files import MAX_READS, Piece

__all__ = ["find_spared"]

TAIL_BYTES: Final = 64 << 10
"""The bytes of a topic's newest events that are read at once. For small events, that is the search's only read."""


def find_spared(store: StoreReader, topic: str, stored: range, old_until: float) -> int:
    """Return the index from which a topic's ``stored`` events are spared. Those up to ``old_until`` are too old."""
    spared = index = stored[-1]
    rows = store.read(topic, stored[-MAX_READS:].start, TAIL_BYTES)
    hashes: list[str] = []
    reads = 0
    while index in stored and reads < MAX_READS:
        reads += 1
        row = _row_with(index, rows) or _row_with(index, rows := store.read(topic, index, 1))
        if row and (piece := _piece_at(row, index)):
            index, is_needed = _find_start(store, row, index, piece, stored.start, is_old=row.at <= old_until)
            if is_needed:
                spared = index
            if is_needed and piece.is_last:
                hashes.append(piece.sha256)
                if len(hashes) > MAX_EARLIER_SENDS or len(set(hashes)) > MAX_EARLIER:
                    break
                reads = 0  # the search for the file before it has its own limit
        index -= 1
    return spared


def _row_with(index: int, rows: list[StoredRun]) -> StoredRun | None:
    return next((row for row in rows if row.start <= index < row.end), None)


def _piece_at(row: StoredRun, index: int) -> Piece | None:
    frame = row.frames[index - row.start] if row.frames else b""
    return Piece.of(decode(frame).detail) if PIECE_MARK in frame else None


def _find_start(
    store: StoreReader, row: StoredRun, index: int, piece: Piece, first: int, *, is_old: bool
) -> tuple[int, bool]:
    """Return the index at which the stored part of a piece's send begins, and whether it may be needed from there on.

    It is not if the send has lost its start or was given up, unless other events lie between its pieces.
    """
    seq = row.first + index - row.start
    first_seq = seq - piece.offset // piece.step
    last_seq = first_seq + max(0, piece.size - 1) // piece.step
    sequence = row.topic, row.publisher, row.epoch
    if first_seq < 1:
        return index, False
    oldest = row if first_seq >= row.first else next(iter(store.find(*sequence, first_seq, 1)), row)
    oldest_seq = max(first_seq, oldest.first, oldest.first + first - oldest.start)
    start = min(oldest.start + oldest_seq - oldest.first, index)
    if index - start > seq - oldest_seq:
        return start, True
    return start, oldest_seq == first_seq and (piece.is_last or not is_old or bool(store.find(*sequence, last_seq, 1)))
