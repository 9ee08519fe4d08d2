"""Notices that a receiver's path has lost its file, and decides when that is fetched again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from broker.errors import FileError, UsageError
from broker.protocol.files import Transfer
from broker.runtime.clock import Clock
from broker.spoke.files.target import Target

__all__ = ["PathWatch"]

LOOK_INTERVAL: Final = 30.0
"""Seconds between two looks at the path."""
FIRST_DELAY: Final = 30.0
"""Seconds after its return for which a file is not fetched once more. They double with each further loss."""
MAX_DELAY: Final = 3_600.0
"""The most seconds of that delay. A file that has stayed for so long starts afresh."""


class PathWatch:
    """Knows the file that the path should have. Another program that keeps changing it must not use up the line."""

    def __init__(self, clock: Clock, target: Target) -> None:
        self._clock = clock
        self._target = target
        self._file: Transfer | None = None
        self._is_lost = False
        self._had_since = 0.0
        self._delay = 0.0
        """The seconds from `_had_since` until the file may be fetched again."""

    def expect(self, file: Transfer) -> None:
        """Note that the path has a file, and should keep it."""
        if not self.expects(file):
            self._delay = 0.0
        elif self._is_lost:
            self._delay = min(max(2 * self._delay, FIRST_DELAY), MAX_DELAY)
        else:
            return
        self._file = file
        self._is_lost = False
        self._had_since = self._clock.monotonic()

    def forget(self) -> None:
        self._file = None

    def expects(self, file: Transfer) -> bool:
        return self._file is not None and self._file.send == file.send

    def take_loss(self) -> Transfer | None:
        """Return the expected file if the last look at the path has missed it, once for each loss."""
        if not self._has_new_loss():
            return None
        self._is_lost = True
        if self._clock.monotonic() - self._had_since >= MAX_DELAY:
            self._delay = 0.0
        return self._file

    def _has_new_loss(self) -> bool:
        return self._file is not None and not self._is_lost and self._file.sha256 != self._target.sha256

    def until_due(self, file: Transfer | None) -> float:
        """Return the seconds for which a file must not be fetched."""
        if file is None or not (self._is_lost and self.expects(file)):
            return 0.0
        return max(self._had_since + self._delay - self._clock.monotonic(), 0.0)

    async def wait_for_loss(self, refresh: Callable[[], None]) -> None:
        """Call ``refresh`` from time to time, until the path has lost its file or cannot be used."""
        with suppress(FileError, UsageError):  # the receiver's own look meets the error again
            while not self._has_new_loss():
                await asyncio.sleep(LOOK_INTERVAL)
                if self._file is not None and not self._is_lost:
                    await self._target.run(refresh)
