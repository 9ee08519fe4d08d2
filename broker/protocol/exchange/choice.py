"""Chooses the pieces that a node offers. In the sets here, bit 0 is the peer's first missing piece."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Final

from broker.protocol.exchange.bitmaps import bits_of, first_missing, first_run

CHOICES: Final = 6
"""The runs in an offer."""


def rank_by_rarity(wanted: int, lacked: Iterable[int]) -> list[int]:
    """Return the wanted pieces that all compared peers lack, then those that all but one lack, and so on."""
    tiers = [wanted]
    for lacks in lacked:
        tiers = [rarer | (tier & lacks) for rarer, tier in pairwise([0, *tiers])]
        tiers.append(wanted)
    return tiers


def choose_runs(tiers: list[int], start: int, length: int, random: Callable[[], float]) -> tuple[range, ...]:
    """Return runs of up to ``length`` pieces: from the first tier in order, and then from the others at random.

    No run is longer than the first, and none crosses a multiple of ``length``, so that few fragments are left over.
    """
    runs: list[range] = []
    chosen = 0
    for rank, tier in enumerate(tiers):
        while len(runs) < CHOICES and (bits := tier & ~chosen):
            skipped = _draw_place(bits, start, length, random) if rank else 0
            run = first_run(bits >> skipped, len(runs[0]) if runs else length, start + skipped)
            runs.append(run[: length - run.start % length])
            chosen |= bits_of(runs[-1]) >> start
    return tuple(runs)


def _draw_place(bits: int, start: int, length: int, random: Callable[[], float]) -> int:
    """Return the place of a random piece of a set, rounded down to where a run of ``length`` pieces would begin."""
    place = int(random() * bits.bit_length())
    place += first_missing(~bits >> place)
    return max(place - (start + place) % length, 0)
