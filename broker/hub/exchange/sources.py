"""The source of an exchange's pieces, and the kind of source that reads a file from a topic's events."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Literal, NamedTuple

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.exchange.file_spools import FileSpools
from broker.hub.exchange.spool import Spool, Spools
from broker.hub.files import FileSearch
from broker.protocol.exchange.messages import MAX_RUN
from broker.protocol.files import Transfer

__all__ = ["PIECES_PER_READ", "OnRead", "PieceCache", "Source", "Storage", "StoredFile"]

PIECES_PER_READ: Final = 64
CACHE_BYTES: Final = 32 * MIB
CACHE_ENTRY_BYTES: Final = 256
"""The memory of a cached piece beside its content."""
WEIGHT_STEPS: Final = 16
"""A piece's weight is a multiple of one in this many, so that sums of weights are exact."""

OnRead = Callable[[list[bytes]], None]
"""A function that is given the compressed pieces of a run."""


class PieceCache:
    """The compressed pieces that were read from the store last, and that no spool has."""

    def __init__(self) -> None:
        self._pieces = OrderedDict[tuple["Source", int], bytes]()
        self._size = 0

    def get(self, source: Source, run: range) -> list[bytes] | None:
        try:
            return [self._pieces[source, index] for index in run]
        except KeyError:
            return None

    def put(self, source: Source, first: int, packed: list[bytes]) -> None:
        for index, piece in enumerate(packed, first):
            self._remove((source, index))
            self._pieces[source, index] = piece
            self._size += len(piece) + CACHE_ENTRY_BYTES
        while self._size > CACHE_BYTES:
            self._remove(next(iter(self._pieces)))

    def forget(self, source: Source) -> None:
        for index in range(source.count):
            self._remove((source, index))

    def _remove(self, key: tuple[Source, int]) -> None:
        if (piece := self._pieces.pop(key, None)) is not None:
            self._size -= len(piece) + CACHE_ENTRY_BYTES


class Storage(NamedTuple):
    """Where sources find and keep pieces. Only patches use the spools in ``memory``."""

    files: FileSearch
    cache: PieceCache
    spools: FileSpools
    memory: Spools


class Source(ABC):
    """A file or patch. ``on_change`` is called when its ``state`` has changed or it has further pieces."""

    def __init__(self, storage: Storage, topic: str, transfer: Transfer, on_change: Callable[[], None]) -> None:
        self.storage = storage
        self.topic = topic
        self.transfer = transfer
        self.state: Literal["ready", "unlikely", "refused"] | None = None
        self.sha256 = transfer.sha256
        self.size = transfer.size
        self.hashes = bytearray()
        self.is_cut = False
        """Whether a purge or retention has deleted events of the transfer."""
        self._on_change = on_change
        self._weights = array("B")
        self._spool: Spool | None = None

    @property
    def count(self) -> int:
        """The pieces that the source has so far."""
        return len(self._weights)

    @property
    @abstractmethod
    def is_worth_keeping(self) -> bool:
        """Whether the source has done work that a later member would need again."""

    @abstractmethod
    def advance(self) -> None:
        """Work on the pieces that have reached the hub since the last call."""

    def weigh(self, run: range) -> float:
        """Return the size of a run on the wire, in pieces that do not compress."""
        return sum(self._weights[run.start : run.stop]) / WEIGHT_STEPS

    def cached(self, run: range) -> list[bytes] | None:
        return self.storage.cache.get(self, run)

    def read(self, run: range, then: OnRead) -> None:
        """Call ``then`` later with the pieces of a run or, if they are gone, become refused."""
        if self._spool and self._spool.has(run):
            self._spool.read(run, lambda packed: then(packed) if packed else self._read_unspooled(run, then))
        else:
            self._read_unspooled(run, then)

    @abstractmethod
    def _read_unspooled(self, run: range, then: OnRead) -> None: ...

    def on_cut(self) -> None:
        """Drop the copies of the pieces, so that nothing is served that the store has deleted."""
        self.is_cut = True
        self._drop_copies()

    def close(self) -> None:
        self.state = "refused"
        self._drop_copies()

    def _drop_copies(self) -> None:
        self.storage.cache.forget(self)
        self._spool = None

    def _add_pieces(self, hashes: bytes, packed_sizes: Iterable[int]) -> None:
        self.hashes += hashes
        for size in packed_sizes:
            share = min(size / self.transfer.step, 1)
            self._weights.append(math.ceil(share * WEIGHT_STEPS))

    def _refuse(self) -> None:
        self.close()
        self._on_change()


class StoredFile(Source):
    """A transfer's file. Its pieces are hashed once, from its spool or else from the store. It borrows that spool."""

    def __init__(self, storage: Storage, topic: str, transfer: Transfer, on_change: Callable[[], None]) -> None:
        super().__init__(storage, topic, transfer, on_change)
        self.state = "ready"
        self._is_hashing = False
        self._loading: dict[range, list[tuple[range, OnRead]]] = {}
        """The blocks that are being read from the store, and the runs that wait for each."""

    @property
    def is_worth_keeping(self) -> bool:
        return self.state == "ready" and self.count > 0 and not self.is_cut

    def advance(self) -> None:
        if self._is_hashing or self.state != "ready":
            return
        files = self.storage.files
        spool = self._spool = self.storage.spools.find(self.topic, self.transfer)
        if spool and (new := range(self.count, spool.count)[:PIECES_PER_READ]):
            self._is_hashing = True
            on_hashed = partial(self._on_spool_hashed, spool, new)
            spool.unpack(new, self.transfer.step, partial(ext.hash_pieces, new.start), on_hashed)
        elif new := range(self.count, files.count_arrived(self.topic, self.transfer))[:PIECES_PER_READ]:
            self._is_hashing = True
            files.read_pieces(self.topic, self.transfer, new, partial(_hash_and_pack, new.start), self._on_store_hashed)

    def _on_spool_hashed(self, spool: Spool, run: range, hashes: bytes | None) -> None:
        if hashes is not None:  # otherwise the spool has closed or ends earlier, so the next `advance` reads the store
            self._add_pieces(hashes, spool.sizes(run))
        self._is_hashing = False
        self._on_change()

    def _on_store_hashed(self, result: tuple[bytes, list[bytes]] | None) -> None:
        if result is None or self.state != "ready":
            self._refuse()
            return
        hashes, packed = result
        if self.count == 0 and not self.storage.files.is_cut(self.topic, self.transfer):
            self._spool = self.storage.spools.open(self.topic, self.transfer)
        if self._spool and self._spool.count == self.count:
            self._spool.append_later(len(packed), lambda: packed, partial(self._publish, hashes, packed))
        else:
            self._publish(hashes, packed, False)

    def _publish(self, hashes: bytes, packed: list[bytes], is_spooled: bool | None) -> None:
        if not is_spooled:
            self._cache(self.count, packed)
        self._add_pieces(hashes, map(len, packed))
        self._is_hashing = False
        self._on_change()

    def _read_unspooled(self, run: range, then: OnRead) -> None:
        """Read the whole block around a run, because a row of the store has about as many pieces."""
        first = run.start - run.start % MAX_RUN
        block = range(first, min(first + MAX_RUN, self.count))
        if block in self._loading:
            self._loading[block].append((run, then))
            return
        self._loading[block] = [(run, then)]
        on_loaded = partial(self._on_loaded, block)
        self.storage.files.read_pieces(self.topic, self.transfer, block, ext.pack_pieces, on_loaded)

    def _on_loaded(self, block: range, packed: list[bytes] | None) -> None:
        waiting = self._loading.pop(block)
        if packed is None:
            self._refuse()
            return
        self._cache(block.start, packed)
        for run, then in waiting:
            then(packed[run.start - block.start : run.stop - block.start])

    def _cache(self, first: int, packed: list[bytes]) -> None:
        if self.state == "ready":
            self.storage.cache.put(self, first, packed)


def _hash_and_pack(first: int, pieces: list[bytes]) -> tuple[bytes, list[bytes]]:
    return ext.hash_pieces(first, pieces), ext.pack_pieces(pieces)
