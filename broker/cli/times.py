"""Parses the options of administrative commands that name a time in the past."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime, timedelta

from broker.errors import UsageError
from broker.protocol.units import parse_duration

__all__ = ["PAST", "parse_past"]

PAST = "a duration ago (90s, 15m, 1h30m, 1d) or a time (2031-05-04T12:00)"


def parse_past(option: str, text: str, *, forms: str = PAST, if_future: str = "") -> datetime | timedelta:
    """Return the time, or how long ago it was. Errors name the ``option``, list its ``forms``, and end in ``if_future``
    for a time in the future."""
    if text[:1].isdigit() and text[-1].isalpha():  # a plain number could be a date or a Unix time
        with suppress(ValueError, OverflowError):
            return timedelta(seconds=parse_duration(text))
    try:
        is_future = (at := datetime.fromisoformat(text)).timestamp() > time.time()
    except (ValueError, OverflowError):
        raise UsageError(f"{option} {text[:80]}: give {forms}") from None
    if is_future:
        raise UsageError(f"{option} {text}: that time is in the future{if_future}")
    return at
