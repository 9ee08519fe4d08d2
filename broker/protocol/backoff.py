"""Exponential backoff with jitter, shared by everything that reconnects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ["MAX_EXPONENT", "backoff_delay"]

MAX_EXPONENT: Final = 16
"""The most times that exponential backoff doubles the initial retry delay. 2**16 exceeds every maximum in use and keeps
the numbers small."""


def backoff_delay(
    uniform: Callable[[float, float], float], attempt: int, initial: float, maximum: float, *, floor: float = 0.0
) -> float:
    """Return the seconds to wait before a retry: a random share of ``min(initial * 2**attempt, maximum)``.

    Exactly one random number is drawn, which the simulator's seeds rely on.

    Args:
        uniform: The ``uniform`` method of a random number generator.
        attempt: The number of earlier retries, from 0.
        initial: Upper bound of the first delay, in seconds.
        maximum: Upper bound of every delay, in seconds.
        floor: The smallest share of the bound that is returned. The default, 0, is "full jitter".
    """
    bound = min(initial * 2 ** min(attempt, MAX_EXPONENT), maximum)
    return uniform(floor * bound, bound)
