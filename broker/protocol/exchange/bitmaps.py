"""Sets of pieces, as integers with one bit for each piece."""

from __future__ import annotations


def all_below(end: int) -> int:
    return (1 << end) - 1


def bits_of(run: range) -> int:
    return all_below(len(run)) << run.start


def first_missing(bits: int) -> int:
    return (~bits & (bits + 1)).bit_length() - 1


def first_run(bits: int, max_length: int, offset: int) -> range:
    """Return the lowest consecutive pieces of a set that is not empty, and whose bit 0 is the piece ``offset``."""
    place = first_missing(~bits)
    length = min(first_missing(bits >> place), max_length)
    return range(offset + place, offset + place + length)
