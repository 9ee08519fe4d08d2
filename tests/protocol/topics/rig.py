"""Feeds events to a sequence tracker, and reads its verdict."""

from __future__ import annotations

from typing import Any

from broker.protocol.topics.sequence import Sequences, Verdict

T, A, E = "t", "a" * 64, "0" * 16


def feed(seqs: Sequences[int], *numbers: int, now: float = 0.0) -> list[int]:
    out: list[int] = []
    for number in numbers:
        out += seqs.on_event(T, A, E, number, number, now)
    return out


def verdict(seqs: Sequences[Any], epoch: str = E) -> Verdict:
    found = seqs.verdict(T, A, epoch)
    assert found is not None
    return found
