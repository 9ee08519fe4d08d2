"""The times, sizes, rates and shares in the lab's options, variables and scenario steps: their limits and formats.

protocol/units.py reads the units. Here a bare number is refused wherever its unit would be a guess.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from broker.errors import UsageError
from broker.protocol.units import parse_duration, parse_rate, parse_size

__all__ = [
    "BANDWIDTH",
    "BYTES",
    "FREQUENCY",
    "PERIOD",
    "SHARE",
    "TIME",
    "Quantity",
    "format_bandwidth",
    "parse_bandwidth",
    "parse_delay",
    "parse_line",
    "parse_share",
]

UNLIMITED: Final = "unlimited"
MAX_DELAY_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Quantity:
    """A kind of value that is written as a number and a unit, such as ``20ms``.

    Attributes:
        read: Returns the value of a text with a unit, in the base unit, or raises ValueError.
        units: The units in which values are printed, and what each is worth, smallest first.
        example: Valid values, for error messages.
        allows_bare: Whether a number without a unit is in the base unit. 0 never needs one.
    """

    read: Callable[[str], float]
    units: dict[str, float]
    example: str
    allows_bare: bool = False

    def parse(self, name: str, text: str, low: float = 0, high: float = math.inf) -> float:
        """Return the value of ``text`` in the base unit. Raises UsageError, in which ``name`` is the subject."""
        value = math.nan
        try:
            if (number := float(text)) == 0 or self.allows_bare:
                value = number
        except ValueError:
            with suppress(ValueError):
                value = round(self.read(text.strip()), 12)
        if not 0 <= value < math.inf:
            raise UsageError(f"{name} must be {self.example}; got {text!r:.80}")
        if not low <= value <= high:
            limits = f"at least {self.format(low)}" if value < low else f"at most {self.format(high, digits=7)}"
            raise UsageError(f"{name} must be {limits}; got {text!r:.80}")
        return value

    def format(self, value: float, digits: int = 3) -> str:
        """Write a value, rounded to ``digits`` significant digits, in the largest unit that is not larger than it."""
        value = float(f"{value:.{digits}g}")
        unit = next((unit for unit in reversed(self.units) if self.units[unit] <= value), next(iter(self.units)))
        return f"{value / self.units[unit]:.10g}{unit}"


def _read_bits(text: str) -> float:
    """Return bits per second. Of a line, ``5MB`` is often meant as bits, so bytes count only with ``/s``."""
    return 8 * parse_rate(text) if text.lower().endswith(("bit", "bps", "/s")) else math.nan


TIME: Final = Quantity(parse_duration, {"ms": 0.001, "s": 1}, "a time with a unit, such as 20ms or 0.5s")
PERIOD: Final = Quantity(parse_duration, TIME.units, "a time such as 10s or 2m", allows_bare=True)
BYTES: Final = Quantity(
    parse_size, {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9}, "a number of bytes, such as 1000, 4kB or 0.5MB", True
)
BANDWIDTH: Final = Quantity(
    _read_bits,
    {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9},
    f"bits per second, such as 500kbit, 5mbit or 1gbit, or {UNLIMITED}",
)
SHARE: Final = Quantity(
    lambda text: float(text.removesuffix("%")) / 100, {"%": 0.01}, "a percentage such as 1% or 0.5%"
)
FREQUENCY: Final = Quantity(
    lambda text: float(text.removesuffix("/s")), {"/s": 1}, "a number of events per second, such as 100 or 0.5", True
)


def parse_delay(name: str, text: str) -> float:
    """Return a one-way delay in seconds."""
    return TIME.parse(name, text, 0, MAX_DELAY_SECONDS)


def parse_share(name: str, text: str) -> float:
    """Return a percentage as a share from 0 to 1."""
    return SHARE.parse(name, text, 0, 1)


def parse_bandwidth(name: str, text: str) -> float | None:
    """Return the rate of a line in bit/s, or None if it is unlimited."""
    return None if text.lower() == UNLIMITED else BANDWIDTH.parse(name, text, 1e3, 100e9)


def parse_line(texts: Mapping[str, str], name: Callable[[str], str] = str) -> tuple[float, float, float]:
    """Return a line's ``delay``, ``loss`` and ``uplink`` in bytes a second; 0 for each that ``texts`` lacks.

    Raises:
        UsageError: A value is invalid. ``name`` returns what the message calls a key.
    """
    uplink = parse_bandwidth(name("uplink"), texts.get("uplink", UNLIMITED)) or 0
    delay = texts.get("delay", "0")
    loss = texts.get("loss", "0")
    return parse_delay(name("delay"), delay), parse_share(name("loss"), loss), uplink / 8


def format_bandwidth(bits: float | None) -> str:
    return BANDWIDTH.format(bits, 7) if bits else UNLIMITED
