"""Checks the rate limit that a program or the command gives to a receiver."""

from __future__ import annotations

import math
from numbers import Real
from typing import Final

from broker.errors import UsageError
from broker.protocol.units import RATE_FORMS, parse_rate

__all__ = ["read_limit_rate"]

MIN_RATE: Final = 10_000
"""The lowest limit in bytes a second. A piece cannot be split, and takes about three seconds at this rate."""


def read_limit_rate(value: object, name: str = "limit_rate") -> float:
    """Return the limit in bytes a second, which is infinite for None. Raise UsageError if it is invalid."""
    if value is None:
        return math.inf
    if isinstance(value, bool) or not isinstance(value, Real | str):
        raise UsageError(f"{name} must be {RATE_FORMS}, not {value!r:.60}")
    try:
        rate = parse_rate(value) if isinstance(value, str) else float(value)
    except ValueError as error:
        raise UsageError(f"{name} {error}") from None
    if math.isnan(rate) or rate < MIN_RATE:
        raise UsageError(f"{name} must be at least {MIN_RATE} bytes a second, such as 500kB, not {value!r:.60}")
    return rate
