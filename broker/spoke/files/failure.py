"""Turns an installer's exception into a receipt's line of error, and into a failure, a reboot or a postponement."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random
from subprocess import CalledProcessError
from typing import Final, NamedTuple

from broker.errors import Postpone
from broker.protocol.reports.files import REBOOT_SECONDS

__all__ = ["REBOOT_STATUS", "CommandFailed", "Failure", "Postponement"]

REBOOT_STATUS: Final = 75
"""The exit status with which an installer announces a reboot. It is EX_TEMPFAIL of sysexits.h."""
SHUTDOWN_SECONDS: Final = 3.0
"""Seconds for which a follower holds any other failure back, in case the installer has begun a reboot."""
MIN_DELAY: Final = 1.0
"""The least seconds until a postponed installer runs again, since each run costs the hub a query."""
MAX_DELAY: Final = 7 * 86_400.0
SPREAD_SHARE: Final = 0.1
"""The share by which a delay grows at random, so that the devices of a fleet do not ask the hub at the same time."""
MAX_SPREAD: Final = 30.0
"""The most seconds of that growth, or a device that waits for the start of a short window could miss it."""


class CommandFailed(CalledProcessError):
    """The failure of an installer's command whose output is in the log already."""

    @property
    def last_line(self) -> str | None:
        """The last line of the command's stderr, if it has printed any."""
        return _last_line(self)


class Postponement(NamedTuple):
    """A run of an installer that took ``seconds``, and asked for another from the monotonic time ``retry_at`` on."""

    why: str
    seconds: float
    retry_at: float

    @classmethod
    def of(cls, error: Postpone, began_at: float, now: float, rng: Random) -> Postponement:
        delay = min(max(error.after or 0.0, MIN_DELAY), MAX_DELAY)
        spread = rng.uniform(0, min(delay * SPREAD_SHARE, MAX_SPREAD))
        why = str(error.why or "").strip() or "the installer gave no reason"
        return cls(why, now - began_at, now + delay + spread)


class Failure(NamedTuple):
    """A run of an installer that did not succeed. It counts as failed from the monotonic time ``final_at``."""

    text: str
    is_reboot: bool
    final_at: float

    @classmethod
    def of(cls, error: BaseException, now: float, *, is_following: bool) -> Failure:
        text, status = _describe(error)
        if status == REBOOT_STATUS:
            return cls(text, True, now + REBOOT_SECONDS)
        return cls(text, False, now + SHUTDOWN_SECONDS if is_following else now)


def _describe(error: BaseException) -> tuple[str, object]:
    """Return an exception's text, and its exit status if it has one."""
    if isinstance(error, CalledProcessError):
        return _describe_command(error), error.returncode
    text = f"{type(error).__name__}: {error}".removesuffix(": ")
    return text, error.code if isinstance(error, SystemExit) else None


def _describe_command(error: CalledProcessError) -> str:
    """Name the program without its arguments, and add the last line of its stderr, where programs put the cause."""
    has_arguments = isinstance(error.cmd, list | tuple) and error.cmd
    program = Path(os.fsdecode(error.cmd[0])).name if has_arguments else "the command"
    status = error.returncode
    how = f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"
    return ": ".join(filter(None, [f"{program} {how}", _last_line(error)]))


def _last_line(error: CalledProcessError) -> str | None:
    stderr = error.stderr.decode(errors="replace") if isinstance(error.stderr, bytes) else str(error.stderr or "")
    lines = stderr.strip().splitlines()
    return lines[-1] if lines else None
