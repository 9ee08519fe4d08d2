"""A time as the start of a subscription: its Python values, its text on the command line, and its wire form.

On the wire, ``since`` is ``{"at": seconds since 1970}`` or ``{"ago": seconds}``. Saved positions are objects too, but
their values are never numbers, so a topic named ``at`` or ``ago`` is not mistaken for a time. Only a hub with the
capability `wire.SINCE_TIME` accepts a time.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from broker.errors import FrameError
from broker.protocol.units import parse_duration
from broker.protocol.wire import CloseCode

__all__ = ["StartTime", "parse_start_time", "unix_time_warning"]

MAX_SECONDS: Final = 1e15
"""The largest magnitude of a time on the wire. It is beyond that of every datetime and timedelta."""
UNIX_TIMES: Final = (10**9, 4 * 10**9)
"""The seconds since 1970 from the year 2001 to 2096. A sequence number in this range is probably a mistake."""


@dataclass(frozen=True, slots=True)
class StartTime:
    """The time from which a subscriber wants events, by their arrival at the hub.

    Attributes:
        seconds: Seconds since 1970 or, if ``relative``, seconds before the hub receives the request.
    """

    seconds: float
    relative: bool = False

    @classmethod
    def of(cls, since: object) -> StartTime | None:
        """Convert the ``since`` argument of a subscription. A datetime without a time zone is local time.

        Returns:
            None if ``since`` is not a datetime, a timedelta or a `StartTime`.
        Raises:
            ValueError: The timedelta is negative, or the datetime is out of range.
        """
        if isinstance(since, timedelta):
            if since < timedelta(0):
                raise ValueError(f"since must not be negative: a timedelta says how long ago; got {since!r}")
            return cls(since.total_seconds(), relative=True)
        if isinstance(since, datetime):
            try:
                return cls(since.timestamp())
            except (OverflowError, OSError, ValueError):
                raise ValueError(f"since is out of range: {since!r}; use since='start' for all events") from None
        return since if isinstance(since, StartTime) else None

    @classmethod
    def from_wire(cls, since: object) -> StartTime | None:
        """Read the ``since`` field of a message.

        Returns:
            None if the field has another form, such as saved positions.
        Raises:
            FrameError: The number is out of range.
        """
        if not isinstance(since, dict) or len(since) != 1:
            return None
        ((key, seconds),) = since.items()
        if key not in ("at", "ago") or type(seconds) not in (int, float):
            return None
        lowest = 0.0 if key == "ago" else -MAX_SECONDS
        if not lowest <= seconds <= MAX_SECONDS:
            raise FrameError(
                f"since.{key} must be {lowest:g} to {MAX_SECONDS:g} seconds, not {seconds!r}",
                close_code=CloseCode.BAD_MESSAGE,
            )
        return cls(float(seconds), relative=key == "ago")

    def to_wire(self) -> dict[str, float]:
        """Return the value for the ``since`` field of a message."""
        return {"ago" if self.relative else "at": self.seconds}

    def resolve(self, now: float) -> float:
        """Return the time in seconds since 1970, given the hub's system time ``now``."""
        return now - self.seconds if self.relative else self.seconds


def parse_start_time(text: str) -> datetime | timedelta | None:
    """Return the ISO 8601 time, or the duration with a unit, in the text of ``--since``. Return None for other text,
    including a plain number, which is a sequence number."""
    with suppress(ValueError):
        float(text)
        return None
    with suppress(ValueError):
        return datetime.fromisoformat(text)
    with suppress(ValueError, OverflowError):
        return timedelta(seconds=parse_duration(text))
    return None


def unix_time_warning(since: object) -> str | None:
    """Return a warning if ``since`` is a number that looks like a Unix time, in seconds or a decimal fraction of them
    down to nanoseconds."""
    if isinstance(since, (int, float)):
        for unit in (1, 10**3, 10**6, 10**9):
            if UNIX_TIMES[0] * unit <= since < UNIX_TIMES[1] * unit:
                seconds = since if unit == 1 else since / unit
                return (
                    f"since={since} looks like a Unix time, but a number is a sequence number; to start at that time, "
                    f"pass datetime.fromtimestamp({seconds})"
                )
    return None
