"""A receiver's part in the exchange of one file or patch. It connects the state machine with the disk and the peers."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from broker import _gossip_ext as ext
from broker.errors import BrokerError
from broker.protocol.exchange.machine import MAX_COPIES, TICK, Exchange, Peer, WrongPiece
from broker.protocol.exchange.messages import (
    ContentMessage,
    JoinMessage,
    LeaveMessage,
    NeighboursMessage,
    PacketMessage,
    Role,
)
from broker.protocol.messages import MAX_CONTACTS, Contact
from broker.spoke.files.assembly import PIECES_PER_WRITE, Assembly, Vanished
from broker.spoke.files.neighbour import Neighbour
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime

__all__ = ["Owner", "Share"]

log = logging.getLogger("broker.spoke")

MAX_UNWRITTEN: Final = 128
"""The pieces that wait for the disk before the receiver takes no more."""
WRITE_DELAY: Final = 0.5
"""Seconds for which a piece waits for others to be written with it."""
CACHED_PIECES: Final = 128

State = Literal["waiting", "unlikely", "loading", "whole", "refused", "vanished"]


class Owner(NamedTuple):
    """The follower's state and callbacks for a share. ``uploaded`` counts pieces by the hash of their file."""

    runtime: SpokeRuntime
    target: Target
    uploaded: Counter[str]
    on_state: Callable[[Share], None]
    on_progress: Callable[[int, int], None]


class Share:
    """Joins an exchange."""

    def __init__(self, owner: Owner, join: JoinMessage) -> None:
        self._owner, self.join, self._link = owner, join, owner.runtime.link
        self._counts, self._now = owner.runtime.file_counts, self._link.clock.monotonic
        self.state: State = "whole" if join.is_whole else "waiting"
        self.name, self.neighbours = list[str](), dict[str, Neighbour]()
        self._exchange: Exchange | None = None
        self._task: asyncio.Task[None] | None = None
        self._assigned: dict[str, tuple[Contact, Role]] = {}
        """The neighbours that wait for the exchange to start."""
        self._writes, self._reads, self._cache = dict[int, bytes](), list[tuple[Peer, int]](), dict[int, bytes]()
        self._has_work, self._is_ticking, self._has_left = asyncio.Event(), False, False
        send, stats = self._link.send_control_frame, self._link.stats()
        self._hub = Peer(lambda data: send(PacketMessage.wrap(join.number, data)), "hub", stats.rtt if stats else 0.0)
        send(join.frame())

    def leave(self) -> None:
        if not self._has_left:
            self._has_left = True
            for node_id in list(self.neighbours):
                self._remove(node_id)
            self._link.send_control_frame(LeaveMessage(self.join.number).frame())
            self._has_work.set()
            self._exchange = None

    def on_message(self, message: ContentMessage | NeighboursMessage | PacketMessage) -> None:
        if self._has_left:
            return
        if isinstance(message, NeighboursMessage):
            self._on_neighbours(message)
        elif isinstance(message, PacketMessage):
            try:
                if self._exchange:
                    self._exchange.receive(self._hub, message.unwrap(), self._now())
            except WrongPiece:
                self._counts["wrong"] += 1
                self._set_state("refused")
        elif message.state != "ready":
            self._set_state(message.state)
        elif self._task is None and message.sha256 and message.size <= self.join.transfer.size:
            self.name = [self.join.topic, message.sha256]
            assembly = Assembly(self._owner.target, self.join.transfer, message.sha256, message.size)
            self._task = asyncio.create_task(self._run(assembly), name="broker-file")

    def _set_state(self, state: State) -> None:
        if not self._has_left and state != self.state:
            self.state = state
            self._owner.on_state(self)

    # The disk.

    async def _run(self, assembly: Assembly) -> None:
        try:
            exchange = self._start(assembly.count, await self._on_disk(assembly.load))
            while not self._has_left:
                if self.state != "whole":
                    await self._note_progress(assembly, exchange)
                await self._has_work.wait()
                self._has_work.clear()
                writes, reads, self._writes, self._reads = self._writes, self._reads, {}, []
                pieces = await self._on_disk(partial(_write_and_read, assembly, writes, {one for _, one in reads}))
                for peer, index in reads:
                    self._send_piece(peer, index, pieces[index])
        except Vanished:
            self._set_state("vanished")
        except Exception as error:  # events need less disk space, and report an error that persists
            if not isinstance(error, BrokerError):
                log.exception("%s: the exchange of pieces has failed", self.join.topic)
            self._set_state("refused")
        finally:
            assembly.close()

    async def _on_disk(self, work: Callable[[], Any]) -> Any:
        result = None if self._has_left else await self._owner.target.run(lambda: None if self._has_left else work())
        if self._has_left:
            raise Vanished
        return result

    def _start(self, count: int, have: int) -> Exchange:
        file, now, random = self.join.transfer, self._now(), self._link.rng.random
        allowance = math.ceil(MAX_COPIES * file.count) - self._owner.uploaded[file.sha256]
        self._exchange = exchange = Exchange(
            count, self._upload, random, now, sink=self, have=have, allowance=allowance
        )
        self._connect(exchange)
        if not self.join.is_whole:
            exchange.add(self._hub, now)
            self._set_state("loading")
        return exchange

    async def _note_progress(self, assembly: Assembly, exchange: Exchange) -> None:
        file, base, pieces = self.join.transfer, self.join.base, exchange.have.bit_count() - len(self._writes)
        if pieces:
            done = file.size * pieces // exchange.count if base else min(pieces * file.step, file.size)
            self._owner.on_progress(done, file.size)
        if assembly.is_whole and base and not await self._on_disk(partial(assembly.apply, base)):
            self._set_state("refused")
        elif assembly.is_whole:
            self._set_state("whole")

    def has_room(self) -> bool:
        return len(self._writes) < MAX_UNWRITTEN

    def unpack(self, packed: bytes) -> bytes | None:
        with suppress(ValueError):
            return ext.decompress(packed, self.join.transfer.step)
        return None

    def write(self, index: int, data: bytes, packed: bytes) -> None:
        self._counts["received"] += 1
        self._writes[index], self._cache[index] = data, packed
        if len(self._cache) > CACHED_PIECES:
            del self._cache[next(iter(self._cache))]
        if len(self._writes) >= PIECES_PER_WRITE or (self._exchange and self._exchange.is_whole):
            self._has_work.set()
        elif len(self._writes) == 1:
            self._link.timers.call_later(WRITE_DELAY, self._has_work.set)

    def _upload(self, peer: Peer, index: int) -> None:
        if index in self._cache:
            self._send_piece(peer, index, self._cache[index])
        else:
            self._reads.append((peer, index))
            self._has_work.set()

    # The neighbours.

    def _send_piece(self, peer: Peer, index: int, packed: bytes) -> None:
        if self._exchange and peer in self._exchange.peers:
            self._counts["sent"] += 1
            self._owner.uploaded[self.join.transfer.sha256] += 1
            peer.send(peer.data_packet(index, packed))

    def _on_neighbours(self, message: NeighboursMessage) -> None:
        for node_id in (*message.remove, *(contact.id for contact, _ in message.add)):
            self._assigned.pop(node_id, None)
            self._remove(node_id)
        self._assigned |= {one[0].id: one for one in message.add[: MAX_CONTACTS - len(self._assigned)]}
        if self._exchange:
            self._connect(self._exchange)

    def _connect(self, exchange: Exchange) -> None:
        while self._assigned:
            _, (contact, role) = self._assigned.popitem()
            if self.join.uploads and ext.is_node_id(contact.id):
                on_failed = partial(self._give_up, contact.id)
                self.neighbours[contact.id] = Neighbour(self._link, exchange, self.name, contact, role, on_failed)
                self._owner.runtime.directs.peers.also_admit(contact.id, 1)
                exchange.roles.append(role)
        self._tick_after(0)

    def _give_up(self, node_id: str, is_wrong: bool) -> None:
        if is_wrong:
            self._counts["wrong"] += 1
        self._link.send_control_frame(LeaveMessage(self.join.number, node_id, is_wrong).frame())
        self._remove(node_id)

    def _remove(self, node_id: str) -> None:
        if self._exchange and (neighbour := self.neighbours.pop(node_id, None)):
            self._exchange.roles.remove(neighbour.role)
            neighbour.close()
            self._owner.runtime.directs.peers.also_admit(node_id, -1)

    def _tick_after(self, delay: float) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self._link.timers.call_later(delay, self._tick)

    def _tick(self) -> None:
        self._is_ticking, now = False, self._now()
        if (exchange := self._exchange) is None:
            return
        for neighbour in list(self.neighbours.values()):
            neighbour.tick(now)
        exchange.tick(now)
        if self.state == "whole" and exchange.allowance < 1 and not any(peer.turns for peer in exchange.peers):
            self.leave()
        if self.neighbours or not exchange.is_whole:
            self._tick_after(TICK)
        else:
            self._cache.clear()


def _write_and_read(assembly: Assembly, writes: dict[int, bytes], reads: set[int]) -> dict[int, bytes]:
    if writes:
        assembly.write(writes)
    return {index: ext.compress(data) for index, data in assembly.read(reads).items()}
