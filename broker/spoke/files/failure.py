"""Turns an installer's exception into the line of error in a receipt, and decides whether a reboot is expected."""

from __future__ import annotations

import os
from pathlib import Path
from subprocess import CalledProcessError
from typing import Final, NamedTuple

from broker.protocol.reports.files import REBOOT_SECONDS

__all__ = ["CommandFailed", "Failure"]

REBOOT_STATUS: Final = 75
"""The exit status with which an installer announces a reboot. It is EX_TEMPFAIL of sysexits.h."""
SHUTDOWN_SECONDS: Final = 3.0
"""Seconds for which a follower holds any other failure back, in case the installer has begun a reboot."""


class CommandFailed(CalledProcessError):
    """The failure of an installer's command whose output is in the log already."""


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
    stderr = error.stderr.decode(errors="replace") if isinstance(error.stderr, bytes) else str(error.stderr or "")
    return ": ".join([f"{program} {how}", *stderr.strip().splitlines()[-1:]])
