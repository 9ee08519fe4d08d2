"""Helpers to fill and read a ring in tests. Each test event's frame spells out its publisher, epoch and number."""

from __future__ import annotations

from broker.protocol.topics.patterns import SubscribeOptions
from broker.protocol.topics.ring import AppendOutcome, ReadResult, Ring

BLOCK = SubscribeOptions()
DROP = SubscribeOptions(policy="drop_oldest")
CUT = SubscribeOptions(policy="disconnect")
E = "0" * 16
ALL = (10**9, 10**9)


def name(publisher: str, seq: int, epoch: str = E, size: int = 0) -> bytes:
    return f"{publisher}/{epoch}/{seq}".encode().ljust(size)


def fill(ring: Ring, *seqs: int, publisher: str = "a", epoch: str = E) -> None:
    for seq in seqs:
        assert ring.append(publisher, epoch, seq, name(publisher, seq, epoch)) is AppendOutcome.ACCEPTED


def numbers(batch: ReadResult) -> list[int]:
    return [int(frame.rsplit(b"/", 1)[1]) for frame in batch.frames]


def read(ring: Ring, reader: int = 1, now: float = 0.0) -> ReadResult:
    return ring.read(reader, *ALL, now)
