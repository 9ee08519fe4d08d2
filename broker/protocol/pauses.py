"""Detects that the hub itself was not running, as in a stopped process or a paused virtual machine.

Peers cannot be heard during a pause, and their connections time out. The hub must then wait for them as after a restart
(timeouts.py) before it declares any of them gone.
"""

from __future__ import annotations

from typing import Final

__all__ = ["PauseDetector"]

CHECK_INTERVAL: Final = 1.0
MIN_PAUSE: Final = 4.0
"""The shortest interval between two clock checks, in seconds, from which the hub concludes that its process was
suspended.

A shorter one ends no connection at the default idle timeout.
"""


class PauseDetector:
    """Detects that the process was suspended, from a long interval between two checks.

    Call `check` before acting on a deadline of a peer, and again at the time that `next_check` returns.
    """

    def __init__(self) -> None:
        self._last: tuple[float, float] | None = None

    def check(self, now: float, wall: float) -> float:
        """Return the seconds for which the process was suspended since the previous check, or 0.

        The wall clock counts too, because monotonic time stands still while a machine is suspended.
        """
        last = self._last or (now, wall)
        self._last = (now, wall)
        gap = max(now - last[0], wall - last[1])
        return gap if gap >= MIN_PAUSE else 0.0

    def next_check(self, *, needed: bool) -> float | None:
        """Return when `check` should next look for a suspension of the process, or None.

        No check is ``needed`` while there are no peers to watch, and such idle time does not count as a suspension.
        """
        if not needed:
            self._last = None
        return None if self._last is None else self._last[0] + CHECK_INTERVAL
