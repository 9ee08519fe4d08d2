"""Parses durations and sizes as people write them, such as ``1h30m`` and ``512MB``.

A number without a unit is in seconds or bytes. A unit that means different things in different programs is refused.
"""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from typing import Final

__all__ = ["DURATION_FORMS", "RATE_FORMS", "SIZE_FORMS", "parse_duration", "parse_rate", "parse_size"]

DURATION_FORMS: Final = 'a number of seconds, or a duration such as "500ms", "30s", "1h30m" or "7d"'
SIZE_FORMS: Final = 'a whole number of bytes, or a size such as "64KiB", "512MB" or "1GiB"'
RATE_FORMS: Final = 'a number of bytes per second, or a rate such as "10MB/s" or "100Mbit/s"'

_SECONDS: Final = {
    name: Decimal(seconds)
    for seconds, names in (
        ("0.001", "ms msec millisecond milliseconds"),
        ("1", "s sec secs second seconds"),
        ("60", "m min mins minute minutes"),
        ("3600", "h hr hrs hour hours"),
        ("86400", "d day days"),
        ("604800", "w week weeks"),
    )
    for name in names.split()
}
_BYTES: Final = {
    **dict.fromkeys(("b", "byte", "bytes"), Decimal(1)),
    **{
        prefix + suffix: Decimal(base) ** power
        for power, prefix in enumerate("kmgtp", 1)
        for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
    },
}
_BITS: Final = {
    prefix + suffix: Decimal(1000) ** power / 8
    for power, prefix in enumerate(("", "k", "m", "g", "t"))
    for suffix in ("bit", "bits")
}
_QUANTITY: Final = re.compile(r"([0-9]{1,30}(?:\.[0-9]{1,30})?|\.[0-9]{1,30})\s*([A-Za-z]+)\s*")
_MAX_QUOTED: Final = 80


def parse_duration(text: str) -> float:
    """Return the seconds in a plain number, or in numbers with the units ms, s, m, h, d and w, largest first.

    Raises:
        ValueError: The text is not a duration. The message completes a sentence about the key or option.
    """
    with suppress(ValueError):
        return float(text)
    rest = text.strip()
    total = Decimal(0)
    previous = Decimal("inf")
    while (part := _QUANTITY.match(rest)) and (unit := _SECONDS.get(part[2].lower(), previous)) < previous:
        if part[2] == "M":
            raise ValueError(f"{_quote(text)} could mean minutes or months; write m for minutes, or d for days")
        rest = rest[part.end() :]
        total = total + Decimal(part[1]) * unit
        previous = unit
        if not rest:
            return float(total)
    raise ValueError(f"must be {DURATION_FORMS}, not {_quote(text)}")


def parse_size(text: str) -> int:
    """Return the bytes in a whole number, or in a number with a unit such as MB (1000²) or MiB (1024²), rounded down.

    Raises:
        ValueError: The text is not a size. The message completes a sentence about the key or option.
    """
    with suppress(ValueError):
        return int(text)
    with suppress(ValueError):
        if (number := float(text)).is_integer():
            return int(number)
    return int(_with_unit(text, text.strip(), _BYTES, SIZE_FORMS))


def parse_rate(text: str) -> float:
    """Return the bytes per second in a plain number, or in a size or a number of bits with an optional ``/s``.

    Raises:
        ValueError: The text is not a rate. The message completes a sentence about the key or option.
    """
    with suppress(ValueError):
        return float(text)
    amount = text.strip().removesuffix("/s").replace("bps", "bit")
    return float(_with_unit(text, amount, _BYTES | _BITS, RATE_FORMS))


def _with_unit(text: str, amount: str, units: dict[str, Decimal], forms: str) -> Decimal:
    """Return the bytes in ``amount``, a number with one of ``units``. Errors quote ``text`` and describe ``forms``."""
    if (match := _QUANTITY.fullmatch(amount)) is not None:
        number, unit = match.groups()
        # Docker reads 512m as MiB and Kubernetes reads 512M as MB. Mb is the symbol of a megabit.
        if re.fullmatch(r"[kmgtpKMGTP]|[KMGTP]b", unit):
            prefix = number + unit[0].upper()
            bits = f"{prefix}bit/s for bits, " if f"{unit[0].lower()}bit" in units else ""
            raise ValueError(
                f"the unit of {_quote(text)} is ambiguous; write {bits}{prefix}B for bytes in powers of 1000, "
                f"or {prefix}iB for powers of 1024"
            )
        if unit.lower() in units:
            return Decimal(number) * units[unit.lower()]
    raise ValueError(f"must be {forms}, not {_quote(text)}")


def _quote(text: str) -> str:
    return repr(text[:_MAX_QUOTED])
