"""The kind of source that is a patch between two files. It runs the turns of a maker (makers.py)."""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from io import BytesIO
from itertools import islice
from typing import NamedTuple

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.exchange.makers import Maker, Read, Turn, choose_maker
from broker.hub.exchange.sources import PIECES_PER_READ, OnRead, Source, Storage
from broker.hub.exchange.spool import Spool
from broker.hub.store.worker import ThreadWorker
from broker.protocol.files import Transfer
from broker.runtime.memory import has_memory_for

__all__ = ["Patch", "Patcher"]

log = logging.getLogger("broker.hub")


class Patcher:
    """Runs the turns of all patches one at a time and in order, so that a long patch holds up no other."""

    def __init__(self) -> None:
        self._waiting = deque[Callable[[], bool]]()
        """At most one turn of each patch."""
        self._is_busy = False

    def submit(self, begin: Callable[[], bool]) -> None:
        """Queue a turn. If ``begin`` returns True, `end_turn` must follow later."""
        self._waiting.append(begin)
        if not self._is_busy:
            self.end_turn()

    def cancel(self, begin: Callable[[], bool]) -> None:
        if begin in self._waiting:
            self._waiting.remove(begin)

    def end_turn(self) -> None:
        self._is_busy = True
        while self._waiting:
            if self._waiting.popleft()():
                return
        self._is_busy = False


class _Pieces(NamedTuple):
    hashes: bytes
    packed: list[bytes]


class _Cutter:
    """Cuts a growing patch into compressed pieces."""

    def __init__(self, step: int) -> None:
        self.size = 0
        self.digest = hashlib.sha256()
        self._step = step
        self._rest = b""

    def add(self, data: bytes, *, is_last: bool) -> _Pieces:
        first = self.size // self._step
        self.size += len(data)
        self.digest.update(data)
        data = self._rest + data
        end = len(data) if is_last else len(data) - len(data) % self._step
        pieces = [data[at : at + self._step] for at in range(0, end, self._step)]
        self._rest = data[end:]
        return _Pieces(ext.hash_pieces(first, pieces), ext.pack_pieces(pieces))


class Patch(Source):
    """The patch to a file from the one with the hash ``base``.

    Each turn needs a call of `advance`, so the work pauses while the patch has no members.
    """

    def __init__(
        self,
        storage: Storage,
        topic: str,
        transfer: Transfer,
        on_change: Callable[[], None],
        base: str,
        version: int,
        patcher: Patcher,
    ) -> None:
        super().__init__(storage, topic, transfer, on_change)
        self._patcher = patcher
        self._cutter = _Cutter(transfer.step)
        self._maker: Maker | None = None
        """None before the base is found, and once the patch is ready or refused."""
        self._turn: Turn | None = None
        """The turn that waits or runs."""
        self._has_result = False
        """Whether a later member can use the work so far, even if that is a refusal."""
        storage.files.find_earlier(topic, transfer, base, partial(self._on_base, version))

    @property
    def is_worth_keeping(self) -> bool:
        return self._has_result and not self.is_cut

    def _on_base(self, version: int, base: Transfer | None) -> None:
        if base and self.state != "refused":
            self._maker = choose_maker(base, self.transfer, version)
        if self._maker:
            self._on_change()
        else:
            self._refuse()

    def advance(self) -> None:
        if self._maker and not self._turn:
            count = self.storage.files.count_arrived(self.topic, self.transfer)
            self._turn = self._maker.next_turn(min(count * self.transfer.step, self.transfer.size))
            if self._turn:
                self._patcher.submit(self._begin_turn)

    def on_cut(self) -> None:
        super().on_cut()
        self._refuse()

    def close(self) -> None:
        super().close()
        self._maker = None
        self._turn = None
        self._patcher.cancel(self._begin_turn)

    def _drop_copies(self) -> None:
        if self._spool:
            self._spool.close()
        super()._drop_copies()

    def _read_unspooled(self, run: range, then: OnRead) -> None:
        self._has_result = False
        self.close()

    # A turn computes and reads alternately, and then spools its pieces.

    def _begin_turn(self) -> bool:
        assert self._maker is not None
        self._has_result = has_memory_for(self._maker.memory)
        if self._has_result:
            self._compute(None)
            return True
        message = "%s: the hub cannot spare %d MiB of memory for a patch, so it sends the whole file"
        log.warning(message, self.topic, self._maker.memory // MIB)
        self._refuse()
        return False

    def _compute(self, data: bytes | None) -> None:
        assert self._maker is not None
        assert self._turn is not None
        worker = ThreadWorker()
        worker.submit(partial(_resume, self._maker, self._turn, self._cutter, data), self._on_computed)
        worker.stop()

    def _on_computed(self, result: Read | _Pieces | Exception | None) -> None:
        if self._maker and isinstance(result, Read):
            self._load(result.file, _slices(result), BytesIO())
        elif self._maker and isinstance(result, _Pieces):
            self._keep(result)
        else:
            self._give_up()

    def _load(self, file: Transfer, left: Iterator[tuple[int, slice]], buffer: BytesIO) -> None:
        """Read a few pieces at a time, so that the store commits in between."""
        batch = list(islice(left, PIECES_PER_READ))

        def join(pieces: list[bytes]) -> bytes:
            return b"".join(piece[wanted] for piece, (_, wanted) in zip(pieces, batch, strict=True))

        def on_read(data: bytes | None) -> None:
            if self._maker and data is not None:
                buffer.write(data)
                self._load(file, left, buffer)
            else:
                self._give_up()

        if batch:
            self.storage.spools.read_pieces(self.topic, file, [index for index, _ in batch], join, on_read)
        else:
            with buffer:
                self._compute(buffer.getvalue())

    def _keep(self, pieces: _Pieces) -> None:
        self._add_pieces(pieces.hashes, map(len, pieces.packed))
        if not pieces.packed:
            self._on_kept(True)
            return
        self._spool = self._spool or self._open_spool()
        if self._spool:
            self._spool.append_later(len(pieces.packed), lambda: pieces.packed, self._on_kept)
        else:
            self._on_kept(False)

    def _open_spool(self) -> Spool | None:
        on_disk = self.storage.spools.open_unlisted(self.topic, self.transfer, is_patch=True)
        return on_disk or self.storage.memory.open(is_patch=True)

    def _on_kept(self, is_kept: bool | None) -> None:
        if self._maker and not is_kept:
            log.warning("%s: the hub has too little space for a patch, so it sends the whole file", self.topic)
        if not (self._maker and is_kept):
            self._give_up()
            return
        if self._maker.verdict == "made":
            self.state = "ready"
            self.size = self._cutter.size
            self.sha256 = self._cutter.digest.hexdigest()
            self._maker = None
        else:
            self.state = "unlikely" if self._maker.verdict == "unlikely" else None
        self._turn = None
        self._on_change()
        self._patcher.end_turn()

    def _give_up(self) -> None:
        self._refuse()
        self._patcher.end_turn()


def _resume(maker: Maker, turn: Turn, cutter: _Cutter, data: bytes | None) -> Read | _Pieces | None:
    """Run a turn up to its next read or its end. Return None if the patch has turned out useless."""
    try:
        return next(turn) if data is None else turn.send(data)
    except StopIteration as end:
        return None if maker.verdict == "useless" else cutter.add(end.value, is_last=maker.verdict == "made")


def _slices(read: Read) -> Iterator[tuple[int, slice]]:
    """Yield the index of each piece that a read needs, and which of its bytes."""
    step = read.file.step
    for extent in read.extents:
        for start in range(extent.offset - extent.offset % step, extent.end, step):
            yield start // step, slice(max(extent.offset - start, 0), extent.end - start)
